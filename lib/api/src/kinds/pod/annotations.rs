//! Validation of well-known pod annotations: the mirror pod marker, the deletion cost, and the
//! legacy seccomp and AppArmor annotations.
//!
//! <https://kubernetes.io/docs/reference/labels-annotations-taints/>

use serde_json::Value;

use super::profiles::{
    APPARMOR_CONTAINER_PREFIX, SECCOMP_CONTAINER_PREFIX, SECCOMP_POD_ANNOTATION,
};
use crate::{
    check::{At, Errors},
    kinds::volume::paths,
    object::meta,
};

/// Marks a mirror pod, the API representation of a static pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
const DELETION_COST_ANNOTATION: &str = "controller.kubernetes.io/pod-deletion-cost";
/// Prefix for a profile that is installed on the node.
const LOCALHOST_PREFIX: &str = "localhost/";
const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

pub(super) fn is_mirror(pod: &Value) -> bool {
    meta::annotation(pod, MIRROR_ANNOTATION).is_some()
}

/// Validates the annotations of a pod or pod template against its `spec`.
pub(super) fn check(annotations: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
    let mirror = annotation_at(annotations, MIRROR_ANNOTATION);
    let cost = annotation_at(annotations, DELETION_COST_ANNOTATION);
    if mirror.is_set() && spec.get("nodeName").is_empty() {
        mirror.invalid("must set spec.nodeName if mirror pod annotation is set", errors);
    }
    if cost.is_set() && !is_valid_deletion_cost(cost.text()) {
        cost.invalid("must be a 32bit integer", errors);
    }
    for (key, profile) in annotation_entries(annotations).filter(|(key, _)| {
        *key == SECCOMP_POD_ANNOTATION || key.starts_with(SECCOMP_CONTAINER_PREFIX)
    }) {
        check_seccomp(&profile.with_path(format!("{}.{key}", annotations.path)), errors);
    }
    for (key, profile) in annotation_entries(annotations) {
        let Some(name) = key.strip_prefix(APPARMOR_CONTAINER_PREFIX) else { continue };
        if !containers(spec).any(|container| container.get("name").text() == name) {
            profile.invalid_value(&name.into(), "container not found", errors);
        }
        if !matches!(profile.text(), "" | "runtime/default" | "unconfined")
            && !profile.text().starts_with(LOCALHOST_PREFIX)
        {
            profile.invalid(format!("invalid AppArmor profile name: {:?}", profile.text()), errors);
        }
    }
}

/// Looks up an annotation, with its field path for errors.
fn annotation_at<'a>(annotations: &At<'a>, key: &str) -> At<'a> {
    At::new(
        annotations.value.get(key).unwrap_or(&Value::Null),
        format!("{}[{key}]", annotations.path),
    )
}

fn annotation_entries<'a>(
    annotations: &At<'a>,
) -> impl Iterator<Item = (&'a str, At<'a>)> + use<'a> {
    let path = annotations.path.clone();
    let entries = annotations.value.as_object().into_iter().flatten();
    entries.map(move |(key, value)| (key.as_str(), At::new(value, format!("{path}[{key}]"))))
}

fn containers<'a>(spec: &At<'a>) -> impl Iterator<Item = At<'a>> + use<'a> {
    let spec = spec.clone();
    CONTAINER_LISTS.iter().flat_map(move |list| spec.items(list))
}

fn is_valid_deletion_cost(text: &str) -> bool {
    text.parse::<i32>()
        .is_ok_and(|_| !text.starts_with('+') && (text == "0" || !text.starts_with('0')))
}

fn check_seccomp(profile: &At<'_>, errors: &mut Errors) {
    match (profile.text(), profile.text().strip_prefix(LOCALHOST_PREFIX)) {
        ("runtime/default" | "docker/default" | "unconfined", _) => {}
        (_, Some(file)) => {
            paths::check_relative(&At { value: &file.into(), path: profile.path.clone() }, errors);
        }
        _ => profile.invalid("must be a valid seccomp profile", errors),
    }
}

/// Requires seccomp and AppArmor profiles to match if they are set in both an annotation and a
/// field.
pub(super) fn check_profiles(annotations: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
    const FIELD: &str = "securityContext.seccompProfile";
    check_profile_matches(
        &spec.get(FIELD),
        &annotation_at(annotations, SECCOMP_POD_ANNOTATION),
        "seccomp",
        errors,
    );
    for container in containers(spec) {
        let annotation = annotation_at(
            annotations,
            &format!("{SECCOMP_CONTAINER_PREFIX}{}", container.get("name").text()),
        );
        check_profile_matches(&container.get(FIELD), &annotation, "seccomp", errors);
    }
    if spec.get("os.name").text() == "windows" {
        return;
    }
    let pod_profile = spec.get("securityContext.appArmorProfile");
    for container in containers(spec) {
        let annotation = annotation_at(
            annotations,
            &format!("{APPARMOR_CONTAINER_PREFIX}{}", container.get("name").text()),
        );
        let container_profile = container.get("securityContext.appArmorProfile");
        let profile = if container_profile.is_set() {
            container_profile
        } else {
            pod_profile.with_path(container_profile.path)
        };
        check_profile_matches(&profile, &annotation, "apparmor", errors);
    }
}

fn check_profile_matches(
    profile: &At<'_>,
    annotation: &At<'_>,
    description: &str,
    errors: &mut Errors,
) {
    if profile.is_absent() || annotation.is_absent() {
        return;
    }
    let [type_, name] = ["type", "localhostProfile"].map(|field| profile.get(field));
    let annotated = annotation.text();
    let types_match = match type_.text() {
        "Unconfined" => annotated == "unconfined",
        "RuntimeDefault" => {
            annotated == "runtime/default"
                || description == "seccomp" && annotated == "docker/default"
        }
        "Localhost" => annotated.starts_with(LOCALHOST_PREFIX),
        _ => true,
    };
    if !types_match {
        type_.forbidden(format!("{description} type in annotation and field must match"), errors);
    } else if type_.text() == "Localhost"
        && annotated.strip_prefix(LOCALHOST_PREFIX) != name.value.as_str()
    {
        name.forbidden(format!("{description} profile in annotation and field must match"), errors);
    }
}

/// Rejects adding, changing or removing the mirror pod and AppArmor annotations.
pub(super) fn check_update(new: &Value, old: &Value, errors: &mut Errors) {
    let immutable_description = |key: &str| match key {
        MIRROR_ANNOTATION => Some("mirror pod annotation"),
        key => key.starts_with(APPARMOR_CONTAINER_PREFIX).then_some("AppArmor annotations"),
    };
    let [new, old] = [new, old].map(|pod| At::root(pod).get("metadata.annotations"));
    for (key, previous) in annotation_entries(&old)
        .filter(|(key, previous)| new.value.get(key) != Some(previous.value))
    {
        immutable_description(key).into_iter().for_each(|description| {
            previous.forbidden(format!("may not remove or update {description}"), errors);
        });
    }
    for (key, added) in annotation_entries(&new).filter(|(key, _)| old.value.get(key).is_none()) {
        immutable_description(key)
            .into_iter()
            .for_each(|description| added.forbidden(format!("may not add {description}"), errors));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn texts(errors: &Errors) -> Vec<String> {
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn well_known_annotation_values_are_validated() {
        for (key, value, expected) in [
            (
                MIRROR_ANNOTATION,
                "x",
                "a[kubernetes.io/config.mirror]: Invalid value: \"x\": must set spec.nodeName if \
                 mirror pod annotation is set",
            ),
            (
                DELETION_COST_ANNOTATION,
                "08",
                "a[controller.kubernetes.io/pod-deletion-cost]: Invalid value: \"08\": must be a \
                 32bit integer",
            ),
            (DELETION_COST_ANNOTATION, "-8", ""),
            (SECCOMP_POD_ANNOTATION, "docker/default", ""),
            (
                SECCOMP_POD_ANNOTATION,
                "x",
                "a.seccomp.security.alpha.kubernetes.io/pod: Invalid value: \"x\": must be a \
                 valid seccomp profile",
            ),
            (
                "container.apparmor.security.beta.kubernetes.io/d",
                "unconfined",
                "a[container.apparmor.security.beta.kubernetes.io/d]: Invalid value: \"d\": \
                 container not found",
            ),
            (
                "container.apparmor.security.beta.kubernetes.io/c",
                "x",
                "a[container.apparmor.security.beta.kubernetes.io/c]: Invalid value: \"x\": \
                 invalid AppArmor profile name: \"x\"",
            ),
        ] {
            let annotations = json!({ key: value });
            let spec = json!({"containers": [{"name": "c"}]});
            let mut errors = Errors::new();
            check(&At::new(&annotations, "a"), &At::new(&spec, "spec"), &mut errors);
            assert_eq!(texts(&errors).join("\n"), expected);
        }
    }

    #[test]
    fn seccomp_annotation_and_field_must_match() {
        let errors_for = |annotation: &str, type_: &str| {
            let spec = json!({
                "securityContext": {"seccompProfile": {"type": type_, "localhostProfile": "a"}},
            });
            let annotations = json!({ SECCOMP_POD_ANNOTATION: annotation });
            let mut errors = Errors::new();
            check_profiles(&At::new(&annotations, ""), &At::new(&spec, "spec"), &mut errors);
            texts(&errors)
        };
        assert_eq!(errors_for("docker/default", "RuntimeDefault"), [""; 0]);
        assert_eq!(errors_for("localhost/a", "Localhost"), [""; 0]);
        let at = "spec.securityContext.seccompProfile";
        assert_eq!(
            errors_for("unconfined", "RuntimeDefault"),
            [format!("{at}.type: Forbidden: seccomp type in annotation and field must match")]
        );
        let expected = format!(
            "{at}.localhostProfile: Forbidden: seccomp profile in annotation and field must match"
        );
        assert_eq!(errors_for("localhost/b", "Localhost"), [expected]);
    }

    #[test]
    fn mirror_pod_annotation_is_immutable() {
        let pod = |annotations: Value| json!({"metadata": { "annotations": annotations }});
        let errors_for = |new: Value, old: Value| {
            let mut errors = Errors::new();
            check_update(&pod(new), &pod(old), &mut errors);
            texts(&errors)
        };
        let mirror = json!({ MIRROR_ANNOTATION: "x" });
        let other = json!({"a": "b"});
        let at = "metadata.annotations[kubernetes.io/config.mirror]: Forbidden: may not";
        assert_eq!(errors_for(other.clone(), json!({})), [""; 0]);
        assert_eq!(
            errors_for(mirror.clone(), other.clone()),
            [format!("{at} add mirror pod annotation")]
        );
        assert_eq!(
            errors_for(other, mirror.clone()),
            [format!("{at} remove or update mirror pod annotation")]
        );
        assert_eq!(
            errors_for(json!({ MIRROR_ANNOTATION: "y" }), mirror),
            [format!("{at} remove or update mirror pod annotation")]
        );
    }
}
