//! Decoding of request bodies and patches for custom resources.
//!
//! Takes JSON and a CRD version. Returns the pruned object, with its metadata normalized like that
//! of any other object and a warning for each unknown or duplicate field, or the Status that
//! rejects it.

use serde_json::{Map, Value};

use super::{crd::Version, prune, schema::Schema};
use crate::{
    decode::{
        self, DecodeError, Decoded, Dialect, FieldValidation, go_json_type, go_syntax_error,
        strict_error, walk_value,
    },
    field::FieldError,
    object::meta,
    path::Path,
    schema::{self, Type},
    status::Status,
};

/// Limit on reported unknown and duplicate fields.
const WARNINGS_MAX: usize = 100;
const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// How to handle nulls in fields that are neither nullable nor defaulted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nulls {
    /// Prune them.
    Drop,
    /// Keep them, so that validation rejects them.
    Keep,
}

/// Decodes the body of a create or update.
///
/// # Errors
/// 400 BadRequest with the message of Kubernetes' decoder; 422 if the kind does not match.
pub fn decode(
    body: &[u8],
    api_version: &str,
    kind: &str,
    version: &Version,
    validation: FieldValidation,
) -> Result<Decoded, Status> {
    let unrecognized =
        |error: DecodeError| decode::unrecognized_body_error(kind, body, &error.to_string());
    let (mut object, duplicates) = match decode::parse(body) {
        Ok(parsed) => parsed,
        Err(error) => {
            return Err(unrecognized(
                DecodeError::Syntax(go_syntax_error(&error, body)).in_type_meta(),
            ));
        }
    };
    let (found_kind, found_version) = kind_and_version(&object, body).map_err(unrecognized)?;
    if found_version != api_version {
        let message = format!(
            "the API version in the data ({found_version}) does not match the expected API \
             version ({api_version})"
        );
        return Err(Status::bad_request(message));
    }
    let cannot_handle =
        |error: String| decode::cannot_handle_kind((&found_kind, api_version), kind, &error);
    let strict_errors = clean(&mut object, version, Nulls::Drop, duplicates)
        .map_err(|error| cannot_handle(error.to_string()))?;
    if found_kind != kind {
        let error =
            FieldError::invalid("kind", &found_kind.as_str().into(), format!("must be {kind}"));
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        return Err(Status::invalid(group, &found_kind, meta::name(&object), &[error]));
    }
    match validation {
        FieldValidation::Ignore => Ok(Decoded { object, warnings: Vec::new() }),
        FieldValidation::Warn => Ok(Decoded { object, warnings: strict_errors }),
        FieldValidation::Strict if strict_errors.is_empty() => {
            Ok(Decoded { object, warnings: Vec::new() })
        }
        FieldValidation::Strict => Err(cannot_handle(strict_error(&strict_errors))),
    }
}

/// The `kind` and `apiVersion` of a body.
///
/// # Errors
/// The body is not an object, `kind` is missing, or either field is not a string.
fn kind_and_version(object: &Value, body: &[u8]) -> Result<(String, String), DecodeError> {
    if !matches!(object, Value::Object(_) | Value::Null) {
        return Err(decode::not_an_object_error(object).in_type_meta());
    }
    let text =
        |field: &'static str| match &object[field] {
            Value::Null => Ok(String::new()),
            Value::String(text) => Ok(text.clone()),
            other => Err(DecodeError::NonStringTypeMeta { json_type: go_json_type(other), field }
                .in_type_meta()),
        };
    let version = text("apiVersion")?;
    let kind = text("kind")?;
    match kind.as_str() {
        "" => Err(DecodeError::MissingKind { body: String::from_utf8_lossy(body).into_owned() }),
        _ => Ok((kind, version)),
    }
}

/// Prunes unknown fields and normalizes metadata. Returns `warnings` followed by a warning for each
/// unknown field.
pub fn clean(
    object: &mut Value,
    version: &Version,
    nulls: Nulls,
    mut warnings: Vec<String>,
) -> Result<Vec<String>, DecodeError> {
    let mut unknown = Vec::new();
    if let Some(metadata) = object.get_mut("metadata") {
        unknown.extend(clean_metadata(metadata, "metadata")?);
    }
    if let Some(schema) = version.schema() {
        if !version.preserve_unknown_fields {
            prune::prune(object, schema, true, Some(&mut unknown));
            if nulls == Nulls::Drop {
                prune::prune_nulls(object, schema);
            }
        }
        check_embedded_resources(object, schema, &Path::ROOT, &mut unknown)?;
    }
    warnings.extend(unknown.into_iter().map(|path| format!("unknown field \"{path}\"")));
    warnings.truncate(WARNINGS_MAX);
    Ok(warnings)
}

/// Normalizes metadata as ObjectMeta, and returns the paths of its unknown fields.
fn clean_metadata(metadata: &mut Value, path: &str) -> Result<Vec<String>, DecodeError> {
    let type_: &'static Type =
        schema::find(OBJECT_META).ok_or(DecodeError::MissingObjectMetaType)?;
    if metadata.is_null() {
        *metadata = Value::Object(Map::new());
    }
    if !metadata.is_object() {
        return Err(DecodeError::WrongType {
            json_type: go_json_type(metadata),
            go_type: "v1.ObjectMeta",
        });
    }
    let (cleaned, problems) = walk_value(metadata.take(), type_, Dialect::Json);
    if let Some(error) = problems.error {
        return Err(DecodeError::InvalidMetadata(error));
    }
    *metadata = cleaned;
    let strip = |finding: &String| {
        let field =
            finding.strip_prefix("unknown field \"").and_then(|field| field.strip_suffix('"'));
        field.map(|field| format!("{path}.{field}"))
    };
    Ok(problems.strict_errors.iter().filter_map(strip).collect())
}

/// Checks that an embedded resource's `apiVersion` and `kind` are strings, and normalizes its
/// metadata.
fn clean_embedded_resource(
    object: &mut Map<String, Value>,
    path: &Path<'_>,
    unknown: &mut Vec<String>,
) -> Result<(), DecodeError> {
    for name in ["apiVersion", "kind"] {
        if let Some(other) = object.get(name).filter(|value| !value.is_string()) {
            let error = FieldError::invalid(format!("{path}.{name}"), other, "must be a string");
            return Err(DecodeError::InvalidEmbeddedResource(error));
        }
    }
    if let Some(metadata) = object.get_mut("metadata") {
        let path = format!("{path}.metadata");
        let original = metadata.clone();
        match clean_metadata(metadata, &path) {
            Ok(found) => unknown.extend(found),
            Err(error) => {
                let error = FieldError::invalid(path, &original, error.to_string());
                // Restore the original metadata, so that `repair_embedded` can keep its valid
                // fields.
                *metadata = original;
                return Err(DecodeError::InvalidEmbeddedResource(error));
            }
        }
    }
    Ok(())
}

/// Checks and normalizes all embedded resources.
fn check_embedded_resources(
    value: &mut Value,
    schema: &Schema,
    path: &Path<'_>,
    unknown: &mut Vec<String>,
) -> Result<(), DecodeError> {
    match value {
        Value::Object(map) => {
            if schema.embedded_resource {
                clean_embedded_resource(map, path, unknown)?;
            }
            for (name, value) in map.iter_mut() {
                let Some(field) = schema.member(name) else { continue };
                check_embedded_resources(value, field, &schema.child_path(path, name), unknown)?;
            }
        }
        Value::Array(items) => {
            let Some(item_schema) = &schema.items else { return Ok(()) };
            for (index, item) in items.iter_mut().enumerate() {
                check_embedded_resources(item, item_schema, &Path::Index(path, index), unknown)?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// Normalizes the embedded resources in a value, dropping malformed and unknown metadata fields.
pub fn clean_embedded(value: &mut Value, schema: &Schema) {
    // The second pass cannot fail after the repair.
    for _ in 0..2 {
        if check_embedded_resources(value, schema, &Path::ROOT, &mut Vec::new()).is_ok() {
            return;
        }
        repair_embedded(value, schema);
    }
}

/// Drops malformed `apiVersion`, `kind` and metadata fields from embedded resources. These may have
/// been stored before the CRD declared the embedded resource, and would make the object impossible
/// to read or update.
pub fn repair_embedded(value: &mut Value, schema: &Schema) {
    match value {
        Value::Object(map) => {
            if schema.embedded_resource {
                repair_resource(map);
            }
            for (name, value) in map.iter_mut() {
                if let Some(field) = schema.member(name) {
                    repair_embedded(value, field);
                }
            }
        }
        Value::Array(items) => {
            if let Some(item_schema) = &schema.items {
                items.iter_mut().for_each(|item| repair_embedded(item, item_schema));
            }
        }
        _ => {}
    }
}

fn repair_resource(object: &mut Map<String, Value>) {
    object
        .retain(|name, value| !matches!(name.as_str(), "apiVersion" | "kind") || value.is_string());
    match object.get_mut("metadata") {
        Some(Value::Object(metadata)) => repair_metadata(metadata),
        _ => drop(object.remove("metadata")),
    }
}

/// Drops metadata fields whose values do not match their ObjectMeta types.
fn repair_metadata(metadata: &mut Map<String, Value>) {
    metadata.retain(|name, value| {
        let mut single_field = Value::Object(Map::from_iter([(name.clone(), value.clone())]));
        clean_metadata(&mut single_field, "").is_ok()
    });
}

/// Drops `labels` and `annotations` that have non-string values. These may have been stored without
/// validation, and would make the object impossible to read or delete.
pub fn repair_root_metadata(object: &mut Value) {
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return };
    let has_non_strings = |field: &Value| {
        field.as_object().is_some_and(|entries| entries.values().any(|text| !text.is_string()))
    };
    if ["labels", "annotations"].iter().filter_map(|name| metadata.get(*name)).any(has_non_strings)
    {
        repair_metadata(metadata);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::custom::crd::Crd;
    use serde_json::json;

    fn crd(schema: Value) -> Crd {
        Crd::parse(&json!({"spec": {"group": "g", "names": {"kind": "K"},
            "versions": [{"name": "v1", "schema": {"openAPIV3Schema": schema}}]}}))
    }

    #[test]
    fn unknown_and_duplicate_fields_are_reported() {
        let crd = crd(json!({
            "type": "object",
            "properties": {
                "spec": {
                    "type": "object",
                    "properties": {
                        "a": {"type": "string"},
                        "e": {
                            "type": "object",
                            "x-kubernetes-embedded-resource": true,
                            "x-kubernetes-preserve-unknown-fields": true,
                        },
                    },
                },
            },
        }));
        let version = crd.version("v1").unwrap();
        let body = br#"{"apiVersion": "g/v1", "kind": "K", "metadata": {"name": "x", "unknownMeta": 1}, "spec": {"a": "1", "a": "2", "z": 1,
            "e": {"metadata": {"name": "p", "y": 1}}}}"#;
        let error = decode(body, "g/v1", "K", version, FieldValidation::Strict).unwrap_err();
        assert_eq!(
            error.message,
            "K in version \"v1\" cannot be handled as a K: strict decoding error: duplicate field \
             \"spec.a\", unknown field \"metadata.unknownMeta\", unknown field \"spec.z\", unknown \
             field \"spec.e.metadata.y\""
        );
        let decoded = decode(body, "g/v1", "K", version, FieldValidation::Warn).unwrap();
        assert_eq!(decoded.warnings.len(), 4);
        assert_eq!(
            decoded.object,
            json!({
                "apiVersion": "g/v1",
                "kind": "K",
                "metadata": {"name": "x"},
                "spec": {"a": "2", "e": {"metadata": {"name": "p"}}},
            })
        );
    }

    #[test]
    fn preserve_unknown_fields_disables_pruning() {
        let schema =
            json!({"openAPIV3Schema": {"type": "object", "properties": {"a": {"type": "string"}}}});
        let mut crd = json!({
            "spec": {
                "group": "g",
                "names": {"kind": "K"},
                "versions": [{"name": "v1", "schema": schema}],
            },
        });
        let object = json!({
            "apiVersion": "g/v1",
            "kind": "K",
            "metadata": {"name": "x"},
            "a": null,
            "spec": {"replicas": 1},
        });
        let kept = |crd: &Value| {
            let crd = Crd::parse(crd);
            let decoded = decode(
                object.to_string().as_bytes(),
                "g/v1",
                "K",
                &crd.versions[0],
                FieldValidation::Strict,
            );
            decoded.is_ok_and(|decoded| decoded.object == object)
        };
        assert!(!kept(&crd));
        crd["spec"]["preserveUnknownFields"] = json!(true);
        assert!(kept(&crd));
    }

    #[test]
    fn malformed_embedded_resource_is_rejected() {
        let inner = json!({
            "type": "object",
            "x-kubernetes-embedded-resource": true,
            "x-kubernetes-preserve-unknown-fields": true,
        });
        let input = [
            json!({"type": "array", "items": inner}),
            json!({"type": "object", "additionalProperties": inner}),
        ];
        let crd = crd(json!({
            "type": "object",
            "properties": {"e": inner, "list": input[0], "map": input[1]},
        }));
        let version = crd.version("v1").unwrap();
        for (input, path) in [
            (r#""list": [{"kind": "X"}, {"kind": 1}]"#, "list[1]"),
            (r#""map": {"a": {"kind": 1}}"#, "map[a]"),
        ] {
            let body = format!(r#"{{"apiVersion": "g/v1", "kind": "K", {input}}}"#);
            let error =
                decode(body.as_bytes(), "g/v1", "K", version, FieldValidation::Warn).unwrap_err();
            assert!(
                error
                    .message
                    .ends_with(&format!(": {path}.kind: Invalid value: 1: must be a string")),
                "{}",
                error.message
            );
        }
        for (embedded, expected) in [
            (json!({"kind": 1}), "e.kind: Invalid value: 1: must be a string"),
            (
                json!({"metadata": {"labels": {"a": 1}}}),
                "e.metadata: Invalid value: {\"labels\":{\"a\":1}}: json: cannot unmarshal number \
                 into Go struct field ObjectMeta.labels of type string",
            ),
        ] {
            let body = json!({"apiVersion": "g/v1", "kind": "K", "e": embedded}).to_string();
            let error =
                decode(body.as_bytes(), "g/v1", "K", version, FieldValidation::Warn).unwrap_err();
            assert_eq!(
                error.message,
                format!("K in version \"v1\" cannot be handled as a K: {expected}")
            );
        }
    }

    #[test]
    fn malformed_stored_embedded_resource_is_repaired() {
        let inner = json!({
            "type": "object",
            "x-kubernetes-embedded-resource": true,
            "x-kubernetes-preserve-unknown-fields": true,
        });
        let crd =
            crd(json!({"type": "object", "properties": {"e": {"type": "array", "items": inner}}}));
        let schema = crd.version("v1").unwrap().schema().unwrap();
        for (stored, read) in [
            (json!({"kind": 1, "apiVersion": "v1", "x": 1}), json!({"apiVersion": "v1", "x": 1})),
            (
                json!({"metadata": {"name": "x", "labels": {"a": 1, "b": "c"}}}),
                json!({"metadata": {"name": "x"}}),
            ),
            (json!({"kind": "K", "metadata": "x"}), json!({"kind": "K"})),
        ] {
            let mut object = json!({"e": [stored]});
            repair_embedded(&mut object, schema);
            assert_eq!(object, json!({"e": [read]}));
        }
    }

    #[test]
    fn integral_floats_are_decoded_as_integers() {
        let crd = crd(json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}));
        let version = crd.version("v1").unwrap();
        let decoded = decode(
            br#"{"apiVersion": "g/v1", "kind": "K", "a": 100.0, "b": 0.5, "c": 1e3}"#,
            "g/v1",
            "K",
            version,
            FieldValidation::Warn,
        )
        .unwrap();
        assert_eq!(
            (decoded.object["a"].to_string(), decoded.object["b"].to_string()),
            ("100".to_owned(), "0.5".to_owned())
        );
        assert_eq!(decoded.object["c"].to_string(), "1000");
    }

    #[test]
    fn malformed_body_or_wrong_kind_is_rejected_with_kubernetes_message() {
        let crd = crd(json!({"type": "object"}));
        let version = crd.version("v1").unwrap();
        let unrecognized = "the object provided is unrecognized (must be of type K): ";
        let prefix = "K in version \"v1\" cannot be handled as a K: json: cannot unmarshal ";
        for (body, code, message) in [
            (
                r#"{"apiVersion": "g/v1"}"#,
                400,
                format!(
                    "{unrecognized}Object 'Kind' is missing in '{{\"apiVersion\": \"g/v1\"}}' \
                     ({{\"apiVersion\": \"g/v1\"}})"
                ),
            ),
            (
                r#"{"kind": "K"}"#,
                400,
                "the API version in the data () does not match the expected API version (g/v1)"
                    .into(),
            ),
            (
                r#"{"kind":3}"#,
                400,
                format!(
                    "{unrecognized}couldn't get version/kind; json parse error: json: cannot \
                     unmarshal number into Go struct field .kind of type string ({{\"kind\":3}})"
                ),
            ),
            (
                r#"{"apiVersion": "g/v1", "kind": "X", "metadata": {"name": "a"}}"#,
                422,
                "X.g \"a\" is invalid: kind: Invalid value: \"X\": must be K".into(),
            ),
            (
                r#"{"apiVersion": "g/v1", "kind": "K", "metadata": {"labels": {"a": 1}}}"#,
                400,
                format!("{prefix}number into Go struct field ObjectMeta.labels of type string"),
            ),
            (
                r#"{"apiVersion": "g/v1", "kind": "K", "metadata": "x"}"#,
                400,
                format!("{prefix}string into Go value of type v1.ObjectMeta"),
            ),
            (
                "",
                400,
                format!(
                    "{unrecognized}couldn't get version/kind; json parse error: unexpected end of \
                     JSON input (<empty>)"
                ),
            ),
            (
                "[]",
                400,
                format!(
                    "{unrecognized}couldn't get version/kind; json parse error: json: cannot \
                     unmarshal array into Go value of type struct {{ APIVersion string \
                     \"json:\\\"apiVersion,omitempty\\\"\"; Kind string \
                     \"json:\\\"kind,omitempty\\\"\" }} (5b5d)"
                ),
            ),
        ] {
            let error =
                decode(body.as_bytes(), "g/v1", "K", version, FieldValidation::Warn).unwrap_err();
            assert_eq!((error.code, error.message), (code, message), "{body}");
        }
    }
}
