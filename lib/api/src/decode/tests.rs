//! Tests of decoding: accepted bodies, rejections and warnings, with the exact messages.
#![allow(clippy::unwrap_used)]
use super::*;
use crate::registry;
use serde_json::json;

fn expected(kind: &str) -> ExpectedType<'static> {
    ExpectedType::for_resource(
        registry::all().iter().find(|resource| resource.key.kind == kind).unwrap(),
    )
    .unwrap()
}

fn error_message(kind: &str, body: &str) -> String {
    let status = decode(body.as_bytes(), expected(kind), FieldValidation::Strict).unwrap_err();
    assert_eq!((status.code, status.reason.as_str()), (400, "BadRequest"));
    status.message
}

fn clean(kind: &str, body: &Value) -> Value {
    decode(body.to_string().as_bytes(), expected(kind), FieldValidation::Ignore).unwrap().object
}

#[test]
fn strict_decoding_reports_all_unknown_and_duplicate_fields() {
    let body = r#"{"spec":{"replicas":1,"foo":2,"replicas":3,"template":{"spec":{"containers":[{"name":"a"},{"name":"b","imagee":"x"}]}}},"bar":1}"#;
    assert_eq!(
        error_message("Deployment", body),
        "Deployment in version \"v1\" cannot be handled as a Deployment: strict decoding error: \
         unknown field \"spec.foo\", duplicate field \"spec.replicas\", unknown field \
         \"spec.template.spec.containers[1].imagee\", unknown field \"bar\""
    );
    let decoded = decode(body.as_bytes(), expected("Deployment"), FieldValidation::Warn).unwrap();
    assert_eq!(decoded.warnings.len(), 4);
    assert_eq!(decoded.warnings[0], "unknown field \"spec.foo\"");
    assert_eq!(decoded.object["spec"]["replicas"], 3);
    assert_eq!(decoded.object["kind"], "Deployment");
    assert_eq!(decoded.object["apiVersion"], "apps/v1");
    assert!(decoded.object.get("bar").is_none());
    assert!(
        decode(body.as_bytes(), expected("Deployment"), FieldValidation::Ignore)
            .unwrap()
            .warnings
            .is_empty()
    );
}

#[test]
fn last_second_of_year_9999_is_accepted() {
    let spec = json!({"spec": {"renewTime": "9999-12-31T23:59:59.000000Z"}});
    assert_eq!(clean("Lease", &spec)["spec"], spec["spec"]);
}

#[test]
fn nested_crd_schemas_are_pruned_and_type_checked() {
    let inner = |kept: &Value, more: &Value| {
        let mut schema = kept.clone();
        schema.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({
            "spec": {
                "versions": [{
                    "schema": {
                        "openAPIV3Schema": {
                            "type": "object",
                            "default": {"title": "x", "made-up": 1},
                            "properties": {
                                "list": {"items": schema, "enum": [{"made-up": 1}]},
                                "map": {"additionalProperties": schema},
                                "any": {"additionalProperties": true},
                            },
                        },
                    },
                }],
            },
        })
    };
    let kept = json!({"type": "object", "items": {"type": "string"}});
    let sent = inner(&kept, &json!({"made-up": 1, "items": {"type": "string", "x-other": {}}}));
    let decoded = decode(
        sent.to_string().as_bytes(),
        expected("CustomResourceDefinition"),
        FieldValidation::Strict,
    )
    .unwrap();
    let schema = |object: &Value| object["spec"]["versions"][0]["schema"].clone();
    assert_eq!(schema(&decoded.object), schema(&inner(&kept, &json!({}))));
    let schema = "JSONSchemaProps.spec.versions.schema.openAPIV3Schema.properties.items";
    for (invalid, expected_text) in [
        (
            json!({"minLength": "x"}),
            format!(
                "cannot unmarshal string into Go struct field {schema}.minLength of type int64"
            ),
        ),
        (
            json!({"enum": 1}),
            format!("cannot unmarshal number into Go struct field {schema}.enum of type []v1.JSON"),
        ),
        (json!({"additionalProperties": "x"}), "boolean or JSON schema expected".to_owned()),
    ] {
        let message =
            error_message("CustomResourceDefinition", &inner(&kept, &invalid).to_string());
        assert!(message.ends_with(&expected_text), "{message}");
    }
}

#[test]
fn duplicate_map_keys_are_reported() {
    let body = r#"{"data":{"a":"1","a":"2"}}"#;
    assert!(
        error_message("ConfigMap", body)
            .ends_with("strict decoding error: duplicate field \"data.a\"")
    );
}

#[test]
fn type_errors_match_go_messages() {
    for (kind, body, tail) in [
        (
            "Deployment",
            r#"{"spec":{"replicas":"3"}}"#,
            "json: cannot unmarshal string into Go struct field DeploymentSpec.spec.replicas of \
             type int32",
        ),
        (
            "Deployment",
            r#"{"spec":"x"}"#,
            "json: cannot unmarshal string into Go struct field Deployment.spec of type \
             v1.DeploymentSpec",
        ),
        (
            "Deployment",
            r#"{"spec":{"replicas":1.5}}"#,
            "json: cannot unmarshal number 1.5 into Go struct field DeploymentSpec.spec.replicas \
             of type int32",
        ),
        (
            "Deployment",
            r#"{"spec":{"replicas":99999999999}}"#,
            "json: cannot unmarshal number 99999999999 into Go struct field \
             DeploymentSpec.spec.replicas of type int32",
        ),
        (
            "Pod",
            r#"{"spec":{"containers":{}}}"#,
            "json: cannot unmarshal object into Go struct field PodSpec.spec.containers of type \
             []v1.Container",
        ),
        (
            "Pod",
            r#"{"spec":{"containers":[{"image":5}]}}"#,
            "json: cannot unmarshal number into Go struct field Container.spec.containers.image \
             of type string",
        ),
        (
            "Pod",
            r#"{"metadata":{"labels":{"a":1}}}"#,
            "json: cannot unmarshal number into Go struct field ObjectMeta.metadata.labels of \
             type string",
        ),
        (
            "Pod",
            r#"{"metadata":{"labels":[]}}"#,
            "json: cannot unmarshal array into Go struct field ObjectMeta.metadata.labels of type \
             map[string]string",
        ),
        (
            "Pod",
            r#"{"metadata":{"creationTimestamp":"x"}}"#,
            r#"parsing time "x" as "2006-01-02T15:04:05Z07:00": cannot parse "x" as "2006""#,
        ),
        (
            "Pod",
            r#"{"metadata":{"creationTimestamp":"0000-01-01T00:00:00+01:00"}}"#,
            r#"parsing time "0000-01-01T00:00:00+01:00": year outside of range [0,9999] in UTC"#,
        ),
        ("Secret", r#"{"data":{"a":"%"}}"#, "illegal base64 data at input byte 0"),
        (
            "Pod",
            r#"{"spec":{"containers":[{"resources":{"limits":{"cpu":"a lot"}}}]}}"#,
            "quantities must match the regular expression \
             '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'",
        ),
    ] {
        assert_eq!(
            error_message(kind, body),
            format!("{kind} in version \"v1\" cannot be handled as a {kind}: {tail}")
        );
    }
}

#[test]
fn wrong_kind_and_invalid_json_are_rejected() {
    for (body, message) in [
        (
            "",
            "the object provided is unrecognized (must be of type Pod): couldn't get \
             version/kind; json parse error: unexpected end of JSON input (<empty>)",
        ),
        (
            "x: y",
            "the object provided is unrecognized (must be of type Pod): couldn't get \
             version/kind; json parse error: invalid character 'x' looking for beginning of value \
             (783a2079)",
        ),
        (
            r#"{"kind":"Foo"}"#,
            "Foo in version \"v1\" cannot be handled as a Pod: no kind \"Foo\" is registered for \
             version \"v1\" in scheme \"pkg/api/legacyscheme/scheme.go:30\"",
        ),
        (
            r#"{"apiVersion":"v2"}"#,
            "Pod in version \"v2\" cannot be handled as a Pod: no kind \"Pod\" is registered for \
             version \"v2\" in scheme \"pkg/api/legacyscheme/scheme.go:30\"",
        ),
        (
            r#"{"kind":"Deployment","apiVersion":"apps/v1"}"#,
            "Deployment in version \"v1\" cannot be handled as a Pod: converting (v1.Deployment) \
             to (core.Pod): unknown conversion",
        ),
    ] {
        assert_eq!(error_message("Pod", body), message);
    }
}

#[test]
fn values_are_normalized_to_their_served_form() {
    let pod = clean(
        "Pod",
        &json!({
            "metadata": {
                "name": "a",
                "labels": {},
                "annotations": {"x": null},
                "creationTimestamp": null,
                "finalizers": [],
            },
            "spec": {
                "nodeSelector": {},
                "volumes": [{"name": "v", "emptyDir": {}}],
                "containers": [{
                    "name": "c",
                    "command": [],
                    "resources": {"limits": {"cpu": 1, "memory": "1Gi"}},
                }],
            },
            "status": {"startTime": "2026-01-02T03:04:05.678+01:00"},
        }),
    );
    assert_eq!(
        pod,
        json!({
            "kind": "Pod",
            "apiVersion": "v1",
            "metadata": {"name": "a", "annotations": {"x": ""}},
            "spec": {
                "volumes": [{"name": "v", "emptyDir": {}}],
                "containers": [{
                    "name": "c",
                    "resources": {"limits": {"cpu": "1", "memory": "1Gi"}},
                }],
            },
            "status": {"startTime": "2026-01-02T02:04:05Z"},
        })
    );
    let lease = clean("Lease", &json!({"spec": {"renewTime": "2026-01-02T03:04:05.678Z"}}));
    assert_eq!(lease["spec"]["renewTime"], "2026-01-02T03:04:05.678000Z");
    for kind in ["Lease", "Node"] {
        assert_eq!(
            clean(kind, &json!({"metadata": {"name": "a"}}))["spec"],
            json!({}),
            "an absent spec is decoded as an empty object"
        );
    }
    let claim = clean("ResourceClaim", &json!({"status": {"allocation": {}}}));
    assert_eq!(claim["status"]["allocation"], json!({"devices": {}}));
}

#[test]
fn managed_fields_are_passed_through_unchanged() {
    let fields = json!({"f:metadata": {"f:labels": {".": {}}}, "x": null});
    let pod = clean("Pod", &json!({"metadata": {"managedFields": [{"fieldsV1": fields}]}}));
    assert_eq!(pod["metadata"]["managedFields"][0]["fieldsV1"], fields);
}

#[test]
fn normalization_is_idempotent() {
    let type_ = expected("Pod").type_;
    let pod = clean(
        "Pod",
        &json!({"spec": {"containers": [{"name": "c", "ports": [{"containerPort": 80}]}]}}),
    );
    let (renormalized, problems) = walk_value(pod.clone(), type_, Dialect::Json);
    assert_eq!(renormalized, pod);
    assert!(problems.strict_errors.is_empty() && problems.error.is_none());
    let (_, problems) = walk_value(
        json!({"spec": {"x": 1, "b": 2, "nodeName": 5}, "a": 1}),
        type_,
        Dialect::Converter,
    );
    assert_eq!(
        problems.strict_errors,
        ["unknown field \"a\"", "unknown field \"spec.b\"", "unknown field \"spec.x\""]
    );
    assert_eq!(problems.error.unwrap(), "cannot convert int64 to string");
}

#[test]
fn converter_dialect_truncates_int32_and_wraps_base64_errors() {
    let walked =
        |kind: &str, object: Value| walk_value(object, expected(kind).type_, Dialect::Converter);
    let (pod, problems) = walked("Pod", json!({"spec": {"priority": 2_147_483_648_i64}}));
    assert_eq!(
        (&pod["spec"]["priority"], problems.error),
        (&json!(i32::MIN), None),
        "the value is truncated to 32 bits without a decoding error"
    );
    let (_, problems) = walked("Secret", json!({"data": {"a": "%"}}));
    assert_eq!(
        problems.error.unwrap(),
        "error decoding from json: illegal base64 data at input byte 0"
    );
}

#[test]
fn delete_options_may_be_empty() {
    assert_eq!(decode_delete_options(b"").unwrap(), json!({}));
    let body = br#"{"apiVersion":"v1","kind":"DeleteOptions","gracePeriodSeconds":0,"preconditions":{"uid":"u"}}"#;
    assert_eq!(decode_delete_options(body).unwrap()["preconditions"]["uid"], "u");
    assert!(decode_delete_options(br#"{"gracePeriodSeconds":"x"}"#).is_err());
    assert_eq!(decode_delete_options(b" null").unwrap(), json!({}));
}

#[test]
fn delete_body_of_another_kind_is_rejected() {
    let error =
        decode_delete_options(br#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{"name":"a"}}"#)
            .unwrap_err();
    let message = r#"no kind "ConfigMap" is registered for version "v1" in scheme "k8s.io/apimachinery/pkg/apis/meta/internalversion/scheme/register.go:27""#;
    assert_eq!((error.code, error.message.as_str()), (400, message));
}

#[test]
fn field_with_disabled_feature_gate_is_dropped() {
    let container = json!({"name": "a", "lifecycle": {"stopSignal": "SIGUSR1"}, "tty": false});
    let spec = json!({
        "containers": [container],
        "schedulingGroup": {"podGroupName": "g"},
        "hostNetwork": false,
    });
    assert_eq!(
        clean("Pod", &json!({"spec": spec}))["spec"],
        json!({"containers": [{"name": "a"}]})
    );
}
