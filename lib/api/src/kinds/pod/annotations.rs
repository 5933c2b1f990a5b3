//! Validation of well-known pod annotations: the mirror pod marker, the deletion cost, and the
//! legacy seccomp and AppArmor annotations.
//!
//! <https://kubernetes.io/docs/reference/labels-annotations-taints/>

use serde_json::Value;

use super::profiles::{APPARMOR, SECCOMP, SECCOMP_OF_POD};
use crate::{
    check::{At, Errors},
    kinds::volume::paths,
    object::meta,
};

/// Marks a mirror pod, the API representation of a static pod.
const MIRROR: &str = "kubernetes.io/config.mirror";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
/// Prefix for a profile that is installed on the node.
const LOCALHOST: &str = "localhost/";
const CONTAINERS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

pub(super) fn is_mirror(pod: &Value) -> bool {
    meta::annotation(pod, MIRROR).is_some()
}

/// Validates the annotations of a pod or pod template against its `spec`.
pub(super) fn check(annotations: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
    let mirror = one(annotations, MIRROR);
    let cost = one(annotations, DELETION_COST);
    if mirror.is_set() && spec.get("nodeName").is_empty() {
        mirror.invalid("must set spec.nodeName if mirror pod annotation is set", errors);
    }
    if cost.is_set() && !is_cost(cost.text()) {
        cost.invalid("must be a 32bit integer", errors);
    }
    for (key, profile) in
        each(annotations).filter(|(key, _)| *key == SECCOMP_OF_POD || key.starts_with(SECCOMP))
    {
        check_seccomp(&profile.with_path(format!("{}.{key}", annotations.path)), errors);
    }
    for (key, profile) in each(annotations) {
        let Some(name) = key.strip_prefix(APPARMOR) else { continue };
        if !containers(spec).any(|container| container.get("name").text() == name) {
            profile.quote(&name.into(), "container not found", errors);
        }
        if !matches!(profile.text(), "" | "runtime/default" | "unconfined")
            && !profile.text().starts_with(LOCALHOST)
        {
            profile.invalid(format!("invalid AppArmor profile name: {:?}", profile.text()), errors);
        }
    }
}

/// Looks up an annotation, with its field path for errors.
fn one<'a>(annotations: &At<'a>, key: &str) -> At<'a> {
    At::new(
        annotations.value.get(key).unwrap_or(&Value::Null),
        format!("{}[{key}]", annotations.path),
    )
}

fn each<'a>(annotations: &At<'a>) -> impl Iterator<Item = (&'a str, At<'a>)> + use<'a> {
    let path = annotations.path.clone();
    let members = annotations.value.as_object().into_iter().flatten();
    members.map(move |(key, value)| (key.as_str(), At::new(value, format!("{path}[{key}]"))))
}

fn containers<'a>(spec: &At<'a>) -> impl Iterator<Item = At<'a>> + use<'a> {
    let spec = spec.clone();
    CONTAINERS.iter().flat_map(move |list| spec.items(list))
}

fn is_cost(text: &str) -> bool {
    text.parse::<i32>()
        .is_ok_and(|_| !text.starts_with('+') && (text == "0" || !text.starts_with('0')))
}

fn check_seccomp(profile: &At<'_>, errors: &mut Errors) {
    match (profile.text(), profile.text().strip_prefix(LOCALHOST)) {
        ("runtime/default" | "docker/default" | "unconfined", _) => {}
        (_, Some(file)) => {
            paths::relative(&At { value: &file.into(), path: profile.path.clone() }, errors)
        }
        _ => profile.invalid("must be a valid seccomp profile", errors),
    }
}

/// Requires seccomp and AppArmor profiles to match if they are set in both an annotation and a
/// field.
pub(super) fn check_profiles(annotations: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
    const FIELD: &str = "securityContext.seccompProfile";
    compare(&spec.get(FIELD), &one(annotations, SECCOMP_OF_POD), "seccomp", errors);
    for container in containers(spec) {
        let annotation = one(annotations, &format!("{SECCOMP}{}", container.get("name").text()));
        compare(&container.get(FIELD), &annotation, "seccomp", errors);
    }
    if spec.get("os.name").text() == "windows" {
        return;
    }
    let of_pod = spec.get("securityContext.appArmorProfile");
    for container in containers(spec) {
        let annotation = one(annotations, &format!("{APPARMOR}{}", container.get("name").text()));
        let own = container.get("securityContext.appArmorProfile");
        let profile = if own.is_set() { own } else { of_pod.with_path(own.path) };
        compare(&profile, &annotation, "apparmor", errors);
    }
}

fn compare(profile: &At<'_>, annotation: &At<'_>, what: &str, errors: &mut Errors) {
    if profile.is_absent() || annotation.is_absent() {
        return;
    }
    let [type_, name] = ["type", "localhostProfile"].map(|field| profile.get(field));
    let annotated = annotation.text();
    let is_same = match type_.text() {
        "Unconfined" => annotated == "unconfined",
        "RuntimeDefault" => {
            annotated == "runtime/default" || what == "seccomp" && annotated == "docker/default"
        }
        "Localhost" => annotated.starts_with(LOCALHOST),
        _ => true,
    };
    if !is_same {
        type_.forbidden(format!("{what} type in annotation and field must match"), errors);
    } else if type_.text() == "Localhost"
        && annotated.strip_prefix(LOCALHOST) != name.value.as_str()
    {
        name.forbidden(format!("{what} profile in annotation and field must match"), errors);
    }
}

/// Rejects adding, changing or removing the mirror pod and AppArmor annotations.
pub(super) fn check_update(new: &Value, old: &Value, errors: &mut Errors) {
    let lasting = |key: &str| match key {
        MIRROR => Some("mirror pod annotation"),
        key => key.starts_with(APPARMOR).then_some("AppArmor annotations"),
    };
    let [new, old] = [new, old].map(|pod| At::root(pod).get("metadata.annotations"));
    for (key, before) in each(&old).filter(|(key, before)| new.value.get(key) != Some(before.value))
    {
        lasting(key)
            .into_iter()
            .for_each(|what| before.forbidden(format!("may not remove or update {what}"), errors));
    }
    for (key, added) in each(&new).filter(|(key, _)| old.value.get(key).is_none()) {
        lasting(key)
            .into_iter()
            .for_each(|what| added.forbidden(format!("may not add {what}"), errors));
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
        for (key, value, wanted) in [
            (
                MIRROR,
                "x",
                "a[kubernetes.io/config.mirror]: Invalid value: \"x\": must set spec.nodeName if \
                 mirror pod annotation is set",
            ),
            (
                DELETION_COST,
                "08",
                "a[controller.kubernetes.io/pod-deletion-cost]: Invalid value: \"08\": must be a \
                 32bit integer",
            ),
            (DELETION_COST, "-8", ""),
            (SECCOMP_OF_POD, "docker/default", ""),
            (
                SECCOMP_OF_POD,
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
            assert_eq!(texts(&errors).join("\n"), wanted);
        }
    }

    #[test]
    fn seccomp_annotation_and_field_must_match() {
        let found = |annotation: &str, type_: &str| {
            let spec = json!({
                "securityContext": {"seccompProfile": {"type": type_, "localhostProfile": "a"}},
            });
            let annotations = json!({ SECCOMP_OF_POD: annotation });
            let mut errors = Errors::new();
            check_profiles(&At::new(&annotations, ""), &At::new(&spec, "spec"), &mut errors);
            texts(&errors)
        };
        assert_eq!(found("docker/default", "RuntimeDefault"), [""; 0]);
        assert_eq!(found("localhost/a", "Localhost"), [""; 0]);
        let at = "spec.securityContext.seccompProfile";
        assert_eq!(
            found("unconfined", "RuntimeDefault"),
            [format!("{at}.type: Forbidden: seccomp type in annotation and field must match")]
        );
        let wanted = format!(
            "{at}.localhostProfile: Forbidden: seccomp profile in annotation and field must match"
        );
        assert_eq!(found("localhost/b", "Localhost"), [wanted]);
    }

    #[test]
    fn mirror_pod_annotation_is_immutable() {
        let pod = |annotations: Value| json!({"metadata": { "annotations": annotations }});
        let found = |new: Value, old: Value| {
            let mut errors = Errors::new();
            check_update(&pod(new), &pod(old), &mut errors);
            texts(&errors)
        };
        let mirror = json!({ MIRROR: "x" });
        let other = json!({"a": "b"});
        let at = "metadata.annotations[kubernetes.io/config.mirror]: Forbidden: may not";
        assert_eq!(found(other.clone(), json!({})), [""; 0]);
        assert_eq!(
            found(mirror.clone(), other.clone()),
            [format!("{at} add mirror pod annotation")]
        );
        assert_eq!(
            found(other, mirror.clone()),
            [format!("{at} remove or update mirror pod annotation")]
        );
        assert_eq!(
            found(json!({ MIRROR: "y" }), mirror),
            [format!("{at} remove or update mirror pod annotation")]
        );
    }
}
