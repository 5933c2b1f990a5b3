//! The legacy AppArmor and seccomp annotations, which are superseded by `securityContext` fields.
//!
//! Copies a new pod's AppArmor annotations to the corresponding fields, and produces warnings for
//! pods and pod templates that use the annotations.
//!
//! <https://kubernetes.io/docs/tutorials/security/apparmor/#api-reference>

use serde_json::{Value, json};

use crate::{
    check::At,
    kinds::common::{items, items_mut},
    object::{Pointer, meta, text},
};

pub(super) const APPARMOR_CONTAINER_PREFIX: &str =
    "container.apparmor.security.beta.kubernetes.io/";
pub(super) const SECCOMP_POD_ANNOTATION: &str = "seccomp.security.alpha.kubernetes.io/pod";
pub(super) const SECCOMP_CONTAINER_PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";
const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// Converts an AppArmor annotation value to an `appArmorProfile`. `None` if the value is not
/// recognized.
fn apparmor_profile_from_annotation(annotation: &str) -> Option<Value> {
    match annotation {
        "unconfined" => Some(json!({ "type": "Unconfined" })),
        "runtime/default" => Some(json!({ "type": "RuntimeDefault" })),
        _ => {
            let name = annotation
                .strip_prefix("localhost/")
                .filter(|name| !name.is_empty() && name.trim() == *name)?;
            Some(json!({ "type": "Localhost", "localhostProfile": name }))
        }
    }
}

/// Sets a new pod's `appArmorProfile` fields from its legacy annotations.
pub(super) fn set_from_annotations(pod: &mut Value) {
    if text(pod, "/spec/os/name") == "windows" {
        return;
    }
    let pod_profile = pod.at("/spec/securityContext/appArmorProfile").cloned();
    for list in CONTAINER_LISTS {
        let annotated_profiles: Vec<Option<Value>> = items(pod, &format!("/spec/{list}"))
            .map(|container| {
                apparmor_profile_from_annotation(meta::annotation(
                    pod,
                    &format!("{APPARMOR_CONTAINER_PREFIX}{}", text(container, "/name")),
                )?)
            })
            .collect();
        for (container, profile) in items_mut(pod, &format!("/spec/{list}")).zip(annotated_profiles)
        {
            let is_unset =
                container.at("/securityContext/appArmorProfile").is_none_or(Value::is_null);
            if let Some(profile) =
                profile.filter(|profile| is_unset && Some(profile) != pod_profile.as_ref())
            {
                container["securityContext"]["appArmorProfile"] = profile;
            }
        }
    }
}

/// Adds warnings for the non-functional seccomp annotations and the deprecated AppArmor
/// annotations.
pub(super) fn check(pod_or_template: &At<'_>, warnings: &mut Vec<String>) {
    let spec = pod_or_template.get("spec");
    let is_pod = pod_or_template.path.is_empty();
    let mut warn = |key: &str, notice: &str| {
        warnings
            .push(format!("{}[{key}]: {notice}", pod_or_template.get("metadata.annotations").path));
    };
    let annotation = |key: &str| meta::annotation(pod_or_template.value, key);
    let seccomp = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
    if spec.get("securityContext.seccompProfile").is_absent()
        && annotation(SECCOMP_POD_ANNOTATION).is_some()
    {
        warn(SECCOMP_POD_ANNOTATION, seccomp);
    }
    let pod_profile = spec.get("securityContext.appArmorProfile");
    for container in CONTAINER_LISTS.iter().flat_map(|list| spec.items(list)) {
        let context = container.get("securityContext");
        let name = container.get("name").text();
        let seccomp_key = format!("{SECCOMP_CONTAINER_PREFIX}{name}");
        let apparmor_key = format!("{APPARMOR_CONTAINER_PREFIX}{name}");
        if context.get("seccompProfile").is_absent() && annotation(&seccomp_key).is_some() {
            warn(&seccomp_key, seccomp);
        }
        // For a pod, `set_from_annotations` has already copied the annotation to the field.
        let container_profile = context.get("appArmorProfile");
        let annotated_profile = annotation(&apparmor_key).map(apparmor_profile_from_annotation);
        let should_warn = match &annotated_profile {
            None => false,
            Some(None) => container_profile.is_absent(),
            Some(Some(profile)) if container_profile.is_absent() => {
                !is_pod && profile != pod_profile.value
            }
            Some(Some(profile)) => is_pod && profile == container_profile.value,
        };
        if should_warn {
            warn(
                &apparmor_key,
                "deprecated since v1.30; use the \"appArmorProfile\" field instead",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apparmor_annotations_are_copied_to_fields() {
        let annotations = json!({
            format!("{APPARMOR_CONTAINER_PREFIX}a"): "localhost/x",
            format!("{APPARMOR_CONTAINER_PREFIX}b"): "runtime/default",
            format!("{APPARMOR_CONTAINER_PREFIX}c"): "?",
        });
        let mut pod = json!({"metadata": {"annotations": annotations}, "spec": {
            "securityContext": {"appArmorProfile": {"type": "RuntimeDefault"}},
            "containers": [{"name": "a"}, {"name": "b"}, {"name": "c"}]}});
        set_from_annotations(&mut pod);
        assert_eq!(
            pod["spec"]["containers"],
            json!([
                {
                    "name": "a",
                    "securityContext": {
                        "appArmorProfile": {"type": "Localhost", "localhostProfile": "x"},
                    },
                },
                {"name": "b"},
                {"name": "c"},
            ])
        );
        let mut warnings = Vec::new();
        check(&At::root(&pod), &mut warnings);
        let expected = |name: &str| {
            format!(
                "metadata.annotations[{APPARMOR_CONTAINER_PREFIX}{name}]: deprecated since v1.30; \
                 use the \"appArmorProfile\" field instead"
            )
        };
        assert_eq!(warnings, [expected("a"), expected("c")]);
    }
}
