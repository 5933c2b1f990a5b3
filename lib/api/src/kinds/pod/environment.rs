//! Validation of container environment variables, and of the downward API references that variables
//! and volume files use.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/downward-api/>

use serde_json::json;

use crate::{
    check::{At, Errors},
    field::FieldError,
    kinds::volume::paths,
    names,
};

/// Field paths supported in downward API volumes.
pub(super) const VOLUME_FIELD_PATHS: &[&str] = &[
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
];
/// Field paths supported in environment variables.
const ENV_FIELD_PATHS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
/// Other recognized pod field labels. Unsupported and unknown labels produce different errors.
const OTHER_FIELD_PATHS: &[&str] = &[
    "metadata.annotations",
    "metadata.labels",
    "spec.restartPolicy",
    "spec.schedulerName",
    "status.phase",
    "spec.host",
];
const RESOURCES: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const DIVISORS: &[&str] =
    &["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];
const SOURCES: &[&str] =
    &["fieldRef", "resourceFieldRef", "configMapKeyRef", "secretKeyRef", "fileKeyRef"];

/// Validates a container's `env` and `envFrom`.
pub(super) fn check(container: &At<'_>, errors: &mut Errors) {
    for variable in container.items("env") {
        variable.get("name").require_valid_name(names::environment_variable, errors);
        check_value_from(&variable, errors);
    }
    let env_from = container.get("envFrom");
    for from in env_from.elements() {
        from.get("prefix").validate_if_non_empty(names::environment_variable, errors);
        let sources = ["configMapRef", "secretRef"].map(|field| from.get(field));
        for source in sources.iter().filter(|source| source.is_set()) {
            source.get("name").require_valid_name(names::dns_subdomain, errors);
        }
        match sources.iter().filter(|source| source.is_set()).count() {
            0 => env_from.invalid_value(
                &json!(""),
                "must specify one of: `configMapRef` or `secretRef`",
                errors,
            ),
            1 => {}
            _ => env_from.invalid_value(
                &json!(""),
                "may not have more than one field specified at a time",
                errors,
            ),
        }
    }
}

fn check_value_from(variable: &At<'_>, errors: &mut Errors) {
    let source = variable.get("valueFrom");
    if source.is_absent() {
        return;
    }
    let [field, resource] = ["fieldRef", "resourceFieldRef"].map(|field| source.get(field));
    if field.is_set() {
        check_field_ref(&field, ENV_FIELD_PATHS, errors);
    }
    if resource.is_set() {
        check_resource_field_ref(&resource, false, errors);
    }
    for key in ["configMapKeyRef", "secretKeyRef"]
        .map(|field| source.get(field))
        .iter()
        .filter(|key| key.is_set())
    {
        key.get("name").validate_with(names::dns_subdomain, errors);
        key.get("key").require_valid_name(names::config_map_key, errors);
    }
    check_file_key_ref(&source.get("fileKeyRef"), errors);
    let detail = match SOURCES.iter().filter(|field| source.get(field).is_set()).count() {
        0 => {
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, \
             `secretKeyRef` or `fileKeyRef`"
        }
        _ if !variable.get("value").is_empty() => "may not be specified when `value` is not empty",
        1 => return,
        _ => "may not have more than one field specified at a time",
    };
    source.invalid_value(&json!(""), detail, errors);
}

/// Validates a `fileKeyRef`, which selects a key from an env file in a volume.
fn check_file_key_ref(file: &At<'_>, errors: &mut Errors) {
    if file.is_set() {
        file.get("key").require_valid_name(names::environment_variable, errors);
        file.get("volumeName").require_valid_name(names::dns_label, errors);
        if file.get("path").must_be_set(errors) {
            paths::check_no_backsteps(&file.get("path"), errors);
        }
    }
}

/// Requires each `fileKeyRef` to reference one of the pod's `emptyDir` volumes.
pub(super) fn check_file_volumes(spec: &At<'_>, errors: &mut Errors) {
    let containers = ["initContainers", "containers", "ephemeralContainers"]
        .into_iter()
        .flat_map(|list| spec.items(list));
    let files = containers
        .flat_map(|container| container.items("env"))
        .map(|variable| variable.get("valueFrom.fileKeyRef"));
    for name in files.filter(At::is_set).map(|file| file.get("volumeName")) {
        match spec.items("volumes").find(|volume| volume.get("name").text() == name.text()) {
            None => name.not_found(errors),
            Some(volume) if volume.get("emptyDir").is_absent() => {
                name.invalid("referenced volume must be of type emptyDir", errors);
            }
            Some(_) => {}
        }
    }
}

/// Splits a subscripted path such as `metadata.labels['app']` into path and key.
fn split_subscript(path: &str) -> Option<(&str, &str)> {
    let (path, key) = path.strip_suffix("']")?.split_once("['")?;
    (!path.is_empty()).then_some((path, key))
}

/// Validates a `fieldRef`.
pub(super) fn check_field_ref(field: &At<'_>, supported: &[&str], errors: &mut Errors) {
    let version = field.get("apiVersion");
    let path = field.get("fieldPath");
    if !version.must_be_set(errors) || !path.must_be_set(errors) {
        return;
    }
    if version.text() != "v1" {
        return path.invalid(
            format!("error converting fieldPath: unsupported pod version: {}", version.text()),
            errors,
        );
    }
    let is_known = |path: &str| {
        [ENV_FIELD_PATHS, OTHER_FIELD_PATHS].iter().any(|fields| fields.contains(&path))
    };
    match split_subscript(path.text()) {
        Some(("metadata.annotations", key)) => {
            names::qualified_name(&key.to_lowercase())
                .into_iter()
                .for_each(|detail| field.invalid_value(&json!(key), detail, errors));
        }
        Some(("metadata.labels", key)) => {
            names::qualified_name(key)
                .into_iter()
                .for_each(|detail| field.invalid_value(&json!(key), detail, errors));
        }
        Some(_) => {
            let detail = format!(
                "error converting fieldPath: field label does not support subscript: {}",
                path.text()
            );
            path.invalid(detail, errors);
        }
        None if !is_known(path.text()) => {
            path.invalid(
                format!("error converting fieldPath: field label not supported: {}", path.text()),
                errors,
            );
        }
        None if path.text() == "spec.host" && supported.contains(&"spec.nodeName") => {}
        None => path.string_one_of(supported, errors),
    }
}

/// Validates a `resourceFieldRef` and its divisor. In a volume (`is_volume`), `containerName` is
/// required.
pub(super) fn check_resource_field_ref(source: &At<'_>, is_volume: bool, errors: &mut Errors) {
    let container = source.get("containerName");
    let resource = source.get("resource");
    let divisor = source.get("divisor");
    let is_huge_pages = |name: &str| {
        name.starts_with("requests.hugepages-") || name.starts_with("limits.hugepages-")
    };
    let name = resource.text();
    if is_volume && container.is_empty() {
        container.required("", errors);
    } else if name.is_empty() {
        resource.required("", errors);
    } else if !RESOURCES.contains(&name) && !is_huge_pages(name) {
        errors.push(FieldError::not_supported(&resource.path, resource.value, RESOURCES));
    }
    if matches!(divisor.text(), "" | "0") {
        return;
    }
    let (divisors, resource_kind) =
        match name.split_once('.').map_or("", |(_, resource_kind)| resource_kind) {
            "cpu" => (&["1m", "1"][..], "cpu"),
            "memory" => (DIVISORS, "memory"),
            "ephemeral-storage" => (DIVISORS, "local ephemeral storage"),
            _ if is_huge_pages(name) => (DIVISORS, "hugepages"),
            _ => return,
        };
    if !divisors.contains(&divisor.text()) {
        let list = if resource_kind == "cpu" { "1m and 1".to_owned() } else { DIVISORS.join(", ") };
        divisor.invalid_value(
            &json!(name),
            format!("only divisor's values {list} are supported with the {resource_kind} resource"),
            errors,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn value_from_requires_one_valid_source() {
        let first_error = |variable: Value| {
            let container = json!({ "env": [variable] });
            let mut errors = Vec::new();
            check(&At::new(&container, "c"), &mut errors);
            errors.first().map(ToString::to_string).unwrap_or_default()
        };
        let field = |path: &str| {
            json!({
                "name": "A",
                "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": path}},
            })
        };
        let at = "c.env[0].valueFrom";
        for (variable, error) in [
            (field("metadata.labels['a']"), String::new()),
            (field("spec.host"), String::new()),
            (
                field("spec.x"),
                format!(
                    "{at}.fieldRef.fieldPath: Invalid value: \"spec.x\": error converting \
                     fieldPath: field label not supported: spec.x"
                ),
            ),
            (
                json!({"name": "A", "valueFrom": {}}),
                format!(
                    "{at}: Invalid value: \"\": must specify one of: `fieldRef`, \
                     `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`"
                ),
            ),
            (
                json!({
                    "name": "A",
                    "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu", "divisor": "2"}},
                }),
                format!(
                    "{at}.resourceFieldRef.divisor: Invalid value: \"limits.cpu\": only divisor's \
                     values 1m and 1 are supported with the cpu resource"
                ),
            ),
        ] {
            assert_eq!(first_error(variable), error);
        }
    }

    #[test]
    fn file_key_ref_must_reference_an_empty_dir_volume() {
        let env = json!([{
            "name": "A",
            "valueFrom": {"fileKeyRef": {"key": "K", "path": "f", "volumeName": "v"}},
        }]);
        let first_error = |volumes: Value| {
            let spec = json!({"containers": [{ "env": env }], "volumes": volumes});
            let mut errors = Vec::new();
            check_file_volumes(&At::new(&spec, "spec"), &mut errors);
            errors.first().map(ToString::to_string).unwrap_or_default()
        };
        let at = "spec.containers[0].env[0].valueFrom.fileKeyRef.volumeName";
        assert_eq!(first_error(json!([])), format!("{at}: Not found: \"v\""));
        assert_eq!(
            first_error(json!([{"name": "v", "configMap": {}}])),
            format!("{at}: Invalid value: \"v\": referenced volume must be of type emptyDir")
        );
        assert_eq!(first_error(json!([{"name": "v", "emptyDir": {}}])), "");
    }
}
