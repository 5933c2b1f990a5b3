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
pub(super) const FIELDS_OF_FILES: &[&str] = &[
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
];
/// Field paths supported in environment variables.
const FIELDS_OF_VARIABLES: &[&str] = &[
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
const OTHER_FIELDS: &[&str] = &[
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
        check_source(&variable, errors);
    }
    let all = container.get("envFrom");
    for from in all.each() {
        from.get("prefix").named(names::environment_variable, errors);
        let given = ["configMapRef", "secretRef"].map(|field| from.get(field));
        for source in given.iter().filter(|source| source.is_set()) {
            source.get("name").require_valid_name(names::dns_subdomain, errors);
        }
        match given.iter().filter(|source| source.is_set()).count() {
            0 => {
                all.quote(&json!(""), "must specify one of: `configMapRef` or `secretRef`", errors)
            }
            1 => {}
            _ => all.quote(
                &json!(""),
                "may not have more than one field specified at a time",
                errors,
            ),
        }
    }
}

fn check_source(variable: &At<'_>, errors: &mut Errors) {
    let source = variable.get("valueFrom");
    if source.is_absent() {
        return;
    }
    let [field, resource] = ["fieldRef", "resourceFieldRef"].map(|field| source.get(field));
    if field.is_set() {
        check_field(&field, FIELDS_OF_VARIABLES, errors);
    }
    if resource.is_set() {
        check_resource(&resource, false, errors);
    }
    for key in ["configMapKeyRef", "secretKeyRef"]
        .map(|field| source.get(field))
        .iter()
        .filter(|key| key.is_set())
    {
        key.get("name").validate_with(names::dns_subdomain, errors);
        key.get("key").require_valid_name(names::config_map_key, errors);
    }
    check_file(&source.get("fileKeyRef"), errors);
    let wrong = match SOURCES.iter().filter(|field| source.get(field).is_set()).count() {
        0 => {
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, \
             `secretKeyRef` or `fileKeyRef`"
        }
        _ if !variable.get("value").is_empty() => "may not be specified when `value` is not empty",
        1 => return,
        _ => "may not have more than one field specified at a time",
    };
    source.quote(&json!(""), wrong, errors);
}

/// Validates a `fileKeyRef`, which selects a key from an env file in a volume.
fn check_file(file: &At<'_>, errors: &mut Errors) {
    if file.is_set() {
        file.get("key").require_valid_name(names::environment_variable, errors);
        file.get("volumeName").require_valid_name(names::dns_label, errors);
        if file.get("path").must_be_set(errors) {
            paths::no_back_steps(&file.get("path"), errors);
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
fn split(path: &str) -> Option<(&str, &str)> {
    let (path, key) = path.strip_suffix("']")?.split_once("['")?;
    (!path.is_empty()).then_some((path, key))
}

/// Validates a `fieldRef`.
pub(super) fn check_field(field: &At<'_>, supported: &[&str], errors: &mut Errors) {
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
        [FIELDS_OF_VARIABLES, OTHER_FIELDS].iter().any(|fields| fields.contains(&path))
    };
    match split(path.text()) {
        Some(("metadata.annotations", key)) => {
            names::qualified_name(&key.to_lowercase())
                .into_iter()
                .for_each(|why| field.quote(&json!(key), why, errors));
        }
        Some(("metadata.labels", key)) => {
            names::qualified_name(key)
                .into_iter()
                .for_each(|why| field.quote(&json!(key), why, errors));
        }
        Some(_) => {
            let why = format!(
                "error converting fieldPath: field label does not support subscript: {}",
                path.text()
            );
            path.invalid(why, errors);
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

/// Validates a `resourceFieldRef` and its divisor. In a volume (`is_file`), `containerName` is
/// required.
pub(super) fn check_resource(source: &At<'_>, is_file: bool, errors: &mut Errors) {
    let container = source.get("containerName");
    let resource = source.get("resource");
    let divisor = source.get("divisor");
    let pages = |name: &str| {
        name.starts_with("requests.hugepages-") || name.starts_with("limits.hugepages-")
    };
    let name = resource.text();
    if is_file && container.is_empty() {
        container.required("", errors);
    } else if name.is_empty() {
        resource.required("", errors);
    } else if !RESOURCES.contains(&name) && !pages(name) {
        errors.push(FieldError::not_supported(&resource.path, resource.value, RESOURCES));
    }
    if matches!(divisor.text(), "" | "0") {
        return;
    }
    let (known, what) = match name.split_once('.').map_or("", |(_, what)| what) {
        "cpu" => (&["1m", "1"][..], "cpu"),
        "memory" => (DIVISORS, "memory"),
        "ephemeral-storage" => (DIVISORS, "local ephemeral storage"),
        _ if pages(name) => (DIVISORS, "hugepages"),
        _ => return,
    };
    if !known.contains(&divisor.text()) {
        let list = if what == "cpu" { "1m and 1".to_owned() } else { DIVISORS.join(", ") };
        divisor.quote(
            &json!(name),
            format!("only divisor's values {list} are supported with the {what} resource"),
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
        let first = |variable: Value| {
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
            assert_eq!(first(variable), error);
        }
    }

    #[test]
    fn file_key_ref_must_reference_an_empty_dir_volume() {
        let env = json!([{
            "name": "A",
            "valueFrom": {"fileKeyRef": {"key": "K", "path": "f", "volumeName": "v"}},
        }]);
        let first = |volumes: Value| {
            let spec = json!({"containers": [{ "env": env }], "volumes": volumes});
            let mut errors = Vec::new();
            check_file_volumes(&At::new(&spec, "spec"), &mut errors);
            errors.first().map(ToString::to_string).unwrap_or_default()
        };
        let at = "spec.containers[0].env[0].valueFrom.fileKeyRef.volumeName";
        assert_eq!(first(json!([])), format!("{at}: Not found: \"v\""));
        assert_eq!(
            first(json!([{"name": "v", "configMap": {}}])),
            format!("{at}: Invalid value: \"v\": referenced volume must be of type emptyDir")
        );
        assert_eq!(first(json!([{"name": "v", "emptyDir": {}}])), "");
    }
}
