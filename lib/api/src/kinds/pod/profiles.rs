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

pub(super) const APPARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
pub(super) const SECCOMP_OF_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
pub(super) const SECCOMP: &str = "container.seccomp.security.alpha.kubernetes.io/";
const LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// Converts an AppArmor annotation value to an `appArmorProfile`. `None` if the value is not
/// recognized.
fn field_of(annotation: &str) -> Option<Value> {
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
    let of_pod = pod.at("/spec/securityContext/appArmorProfile").cloned();
    for list in LISTS {
        let wanted: Vec<Option<Value>> = items(pod, &format!("/spec/{list}"))
            .map(|container| {
                field_of(meta::annotation(pod, &format!("{APPARMOR}{}", text(container, "/name")))?)
            })
            .collect();
        for (container, profile) in items_mut(pod, &format!("/spec/{list}")).zip(wanted) {
            let is_unsaid =
                container.at("/securityContext/appArmorProfile").is_none_or(Value::is_null);
            if let Some(profile) =
                profile.filter(|profile| is_unsaid && Some(profile) != of_pod.as_ref())
            {
                container["securityContext"]["appArmorProfile"] = profile;
            }
        }
    }
}

/// Adds warnings for the non-functional seccomp annotations and the deprecated AppArmor
/// annotations.
pub(super) fn check(holder: &At<'_>, found: &mut Vec<String>) {
    let spec = holder.get("spec");
    let is_pod = holder.path.is_empty();
    let mut tell = |key: &str, since: &str| {
        found.push(format!("{}[{key}]: {since}", holder.get("metadata.annotations").path));
    };
    let annotation = |key: &str| meta::annotation(holder.value, key);
    let seccomp = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
    if spec.get("securityContext.seccompProfile").is_absent()
        && annotation(SECCOMP_OF_POD).is_some()
    {
        tell(SECCOMP_OF_POD, seccomp);
    }
    let of_pod = spec.get("securityContext.appArmorProfile");
    for container in LISTS.iter().flat_map(|list| spec.items(list)) {
        let context = container.get("securityContext");
        let name = container.get("name").text();
        let old_seccomp = format!("{SECCOMP}{name}");
        let old_apparmor = format!("{APPARMOR}{name}");
        if context.get("seccompProfile").is_absent() && annotation(&old_seccomp).is_some() {
            tell(&old_seccomp, seccomp);
        }
        // For a pod, `set_from_annotations` has already copied the annotation to the field.
        let own = context.get("appArmorProfile");
        let stands_for = annotation(&old_apparmor).map(field_of);
        let is_reported = match &stands_for {
            None => false,
            Some(None) => own.is_absent(),
            Some(Some(profile)) if own.is_absent() => !is_pod && profile != of_pod.value,
            Some(Some(profile)) => is_pod && profile == own.value,
        };
        if is_reported {
            tell(
                &old_apparmor,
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
            format!("{APPARMOR}a"): "localhost/x",
            format!("{APPARMOR}b"): "runtime/default",
            format!("{APPARMOR}c"): "?",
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
        let mut found = Vec::new();
        check(&At::root(&pod), &mut found);
        let expected = |name: &str| {
            format!(
                "metadata.annotations[{APPARMOR}{name}]: deprecated since v1.30; use the \
                 \"appArmorProfile\" field instead"
            )
        };
        assert_eq!(found, [expected("a"), expected("c")]);
    }
}
