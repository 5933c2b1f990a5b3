//! The pod subresources `ephemeralcontainers`, for debugging a running pod, and `resize`, for
//! changing its resources.

use serde_json::Value;

use super::{annotations, resize, validation};
use crate::{check::At, field::FieldError, internal, kinds::common::items, object::text};

const EPHEMERAL: &str = "ephemeralcontainers";
const RESIZE: &str = "resize";

/// Keeps the submitted fields that the subresource may change and resets the rest to `old`.
pub fn prepare(subresource: &str, new: &mut Value, old: &Value) {
    let submitted = new.clone();
    let metadata = &submitted["metadata"];
    *new = old.clone();
    for field in ["managedFields", "resourceVersion"] {
        if let Some(value) = metadata.get(field) {
            new["metadata"][field] = value.clone();
        }
    }
    match subresource {
        EPHEMERAL => copy_field(&submitted["spec"], "ephemeralContainers", &mut new["spec"]),
        RESIZE if has_same_containers(&submitted, old) => {
            copy_field(&submitted["spec"], "resources", &mut new["spec"]);
            for list in ["containers", "initContainers"] {
                for (index, container) in items(&submitted["spec"], &format!("/{list}")).enumerate()
                {
                    for field in ["resources", "resizePolicy"] {
                        copy_field(container, field, &mut new["spec"][list][index]);
                    }
                }
            }
        }
        // The container lists differ. Keep the submitted spec, so that validation reports the
        // mismatch.
        _ => new["spec"] = submitted["spec"].clone(),
    }
}

/// Copies a field from `submitted`, or removes it if `submitted` lacks it.
fn copy_field(submitted: &Value, field: &str, new: &mut Value) {
    match (submitted.get(field), new.as_object_mut()) {
        (Some(value), Some(new)) => drop(new.insert(field.to_owned(), value.clone())),
        (None, Some(new)) => drop(new.remove(field)),
        _ => {}
    }
}

fn container_names(pod: &Value, list: &str) -> Vec<String> {
    items(&pod["spec"], &format!("/{list}"))
        .map(|container| container["name"].as_str().unwrap_or_default().to_owned())
        .collect()
}

fn has_same_containers(new: &Value, old: &Value) -> bool {
    ["containers", "initContainers"]
        .iter()
        .all(|list| container_names(new, list) == container_names(old, list))
}

/// Validates an update through `subresource`.
pub fn validate(subresource: &str, new: &Value, old: &Value) -> Vec<FieldError> {
    match subresource {
        EPHEMERAL => validate_ephemeral(new, old),
        RESIZE => resize::validate(new, old),
        _ => Vec::new(),
    }
}

fn validate_ephemeral(new: &Value, old: &Value) -> Vec<FieldError> {
    if annotations::is_mirror(old) {
        return vec![FieldError::forbidden(
            "[]",
            "static pods do not support ephemeral containers",
        )];
    }
    let mut errors = validation::validate_with_ratcheting(new, old);
    let containers = At::root(new).get("spec.ephemeralContainers");
    for previous in items(&old["spec"], "/ephemeralContainers") {
        let name = text(previous, "/name");
        match containers.elements().find(|container| container.get("name").text() == name) {
            None => containers.forbidden(
                format!("existing ephemeral containers {name:?} may not be removed\n"),
                &mut errors,
            ),
            Some(current) if current.value != previous => {
                let difference =
                    internal::unified_diff("core.EphemeralContainer", previous, current.value);
                let detail = format!(
                    "existing ephemeral containers {name:?} may not be changed\n{difference}"
                );
                containers.forbidden(detail, &mut errors);
            }
            Some(_) => {}
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(resources: &Value) -> Value {
        json!({
            "metadata": {"name": "p", "labels": {"a": "b"}},
            "spec": {
                "restartPolicy": "Always",
                "dnsPolicy": "Default",
                "containers": [
                    {
                        "name": "a",
                        "image": "i",
                        "imagePullPolicy": "Always",
                        "terminationMessagePolicy": "File",
                        "resources": resources,
                    },
                ],
            },
            "status": {"phase": "Running"},
        })
    }

    fn details(errors: &[FieldError]) -> Vec<String> {
        errors.iter().map(FieldError::message).collect()
    }

    #[test]
    fn resize_ignores_changes_other_than_resources() {
        let old = pod(&json!({"requests": {"cpu": "1"}}));
        let mut new = pod(&json!({"requests": {"cpu": "2"}}));
        new["metadata"]["labels"] = json!({});
        new["spec"]["containers"][0]["image"] = json!("other");
        new["status"] = json!({});
        prepare(RESIZE, &mut new, &old);
        assert_eq!(new["spec"]["containers"][0]["resources"]["requests"]["cpu"], "2");
        assert_eq!(
            (&new["spec"]["containers"][0]["image"], &new["status"], &new["metadata"]),
            (&json!("i"), &old["status"], &old["metadata"])
        );
        assert_eq!(details(&validate(RESIZE, &new, &old)), Vec::<String>::new());
    }

    #[test]
    fn ephemeral_containers_get_standard_container_validation() {
        let old = pod(&json!({}));
        let mut new = old.clone();
        let mounts = json!([{"name": "v", "mountPath": "/v"}]);
        new["spec"]["ephemeralContainers"] =
            json!([{"name": "../x", "image": "i", "volumeMounts": mounts}]);
        let fields: Vec<_> =
            validate(EPHEMERAL, &new, &old).into_iter().map(|error| error.field).collect();
        let at = "spec.ephemeralContainers[0]";
        assert_eq!(fields, [format!("{at}.name"), format!("{at}.volumeMounts[0].name")]);
        let mut mirror = old;
        mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
        assert_eq!(
            details(&validate(EPHEMERAL, &new, &mirror)),
            ["Forbidden: static pods do not support ephemeral containers"]
        );
    }

    #[test]
    fn ephemeral_containers_can_be_added_but_not_changed_or_removed() {
        let mut old = pod(&json!({}));
        let mut new = old.clone();
        new["spec"]["ephemeralContainers"] = json!([{"name": "d", "image": "i"}]);
        new["spec"]["hostNetwork"] = json!(true);
        prepare(EPHEMERAL, &mut new, &old);
        assert_eq!(
            (new["spec"].get("hostNetwork"), validate(EPHEMERAL, &new, &old).len()),
            (None, 0)
        );
        old.clone_from(&new);
        new["spec"]["ephemeralContainers"][0]["image"] = json!("j");
        assert_eq!(validate(EPHEMERAL, &new, &old).len(), 1);
        new["spec"]["ephemeralContainers"] = json!([{"name": "a", "image": "i"}, {"name": "e"}]);
        let actual = details(&validate(EPHEMERAL, &new, &old));
        assert_eq!(actual.len(), 3, "{actual:?}");
    }
}
