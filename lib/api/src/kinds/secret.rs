//! The strategy for Secret objects.

use base64::{Engine, prelude::BASE64_STANDARD};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::{
    common::{AGE, NAME, age, column, default, name},
    config_map::{BYTES_MAX, count_keys, decoded_bytes, validate_keys},
};
use crate::{
    check::validate::{IMMUTABLE, immutable},
    decode::go_syntax_error,
    field::FieldError,
    object::{meta, text},
    strategy::{Column, Strategy},
};

const COLUMNS: &[Column] = &[
    NAME,
    column("Type", "string", 0, "Type of the secret."),
    column("Data", "string", 0, "Number of keys."),
    AGE,
];

const TLS_TYPE: &str = "kubernetes.io/tls";
/// The start marker of a PEM block.
const PEM_BEGIN: &[u8] = b"-----BEGIN ";
/// Annotation with the name of the ServiceAccount that a token belongs to.
const SERVICE_ACCOUNT_NAME_ANNOTATION: &str = "kubernetes.io/service-account.name";

/// The decoded value of `data[key]`, or `None` if it is missing or invalid base64.
fn decode_value(secret: &Value, key: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD.decode(secret["data"].get(key)?.as_str()?).ok()
}

/// Checks the keys and annotations that each built-in Secret type requires.
/// <https://kubernetes.io/docs/concepts/configuration/secret/#secret-types>
fn check_type(secret: &Value, errors: &mut Vec<FieldError>) {
    let mut require = |key: &str| errors.push(FieldError::required(format!("data[{key}]"), ""));
    let lacks = |key: &str| secret["data"].get(key).is_none();
    match text(secret, "/type") {
        TLS_TYPE => ["tls.crt", "tls.key"].into_iter().filter(|key| lacks(key)).for_each(require),
        "kubernetes.io/basic-auth" if lacks("username") && lacks("password") => {
            ["username", "password"].into_iter().for_each(require);
        }
        "kubernetes.io/ssh-auth"
            if decode_value(secret, "ssh-privatekey").is_none_or(|key| key.is_empty()) =>
        {
            require("ssh-privatekey");
        }
        "kubernetes.io/dockercfg" if lacks(".dockercfg") => require(".dockercfg"),
        "kubernetes.io/dockerconfigjson" if lacks(".dockerconfigjson") => {
            require(".dockerconfigjson");
        }
        "kubernetes.io/dockercfg" => check_json(secret, ".dockercfg", errors),
        "kubernetes.io/dockerconfigjson" => check_json(secret, ".dockerconfigjson", errors),
        "kubernetes.io/service-account-token"
            if meta::annotation(secret, SERVICE_ACCOUNT_NAME_ANNOTATION)
                .is_none_or(str::is_empty) =>
        {
            errors.push(FieldError::required(
                format!("metadata.annotations[{SERVICE_ACCOUNT_NAME_ANNOTATION}]"),
                "",
            ));
        }
        _ => {}
    }
}

fn check_json(secret: &Value, key: &str, errors: &mut Vec<FieldError>) {
    let bytes = decode_value(secret, key).unwrap_or_default();
    if let Err(error) = serde_json::from_slice::<Map<String, Value>>(&bytes) {
        let detail = go_syntax_error(&error, &bytes);
        errors.push(FieldError::invalid(
            format!("data[{key}]"),
            &json!("<secret contents redacted>"),
            detail,
        ));
    }
}

pub struct SecretStrategy;

impl Strategy for SecretStrategy {
    fn set_defaults(&self, object: &mut Value) {
        let Some(map) = object.as_object_mut() else { return };
        default(map, "type", "Opaque");
        // Merge `stringData` into `data`, overwriting existing keys.
        if let Some(Value::Object(string_data)) = map.remove("stringData") {
            let data = map.entry("data").or_insert_with(|| Value::Object(Map::new()));
            for (key, value) in string_data {
                data[key] = json!(BASE64_STANDARD.encode(value.as_str().unwrap_or_default()));
            }
        }
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        validate_keys(object, "data", &mut errors);
        if decoded_bytes(object, "data") > BYTES_MAX {
            errors.push(FieldError::too_long("data", BYTES_MAX));
        }
        for (key, value) in object["data"].as_object().into_iter().flatten() {
            if BASE64_STANDARD.decode(value.as_str().unwrap_or_default()).is_err() {
                errors.push(FieldError::invalid(
                    format!("data[{key}]"),
                    &json!("<secret contents redacted>"),
                    "illegal base64 data",
                ));
            }
        }
        check_type(object, &mut errors);
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        immutable(new, old, "/type", &mut errors);
        for field in ["immutable", "data"] {
            if old["immutable"] == json!(true) && new.get(field) != old.get(field) {
                errors.push(FieldError::forbidden(
                    field,
                    format!("{IMMUTABLE} when `immutable` is set"),
                ));
            }
        }
        errors.extend(self.validate(new));
        errors
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>) -> Vec<String> {
        let is_tls = text(object, "/type") == TLS_TYPE;
        let missing_pem_warning = |key: &str, description: &str| {
            let has_pem = decode_value(object, key).is_some_and(|bytes| {
                bytes.windows(PEM_BEGIN.len()).any(|start| start == PEM_BEGIN)
            });
            (is_tls && !has_pem)
                .then(|| format!("tls: failed to find any PEM data in {description} input"))
        };
        missing_pem_warning("tls.crt", "certificate")
            .or_else(|| missing_pem_warning("tls.key", "key"))
            .into_iter()
            .collect()
    }

    fn selectable_fields(&self) -> &'static [&'static str] {
        &["type"]
    }

    fn columns(&self) -> &'static [Column] {
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![
            name(object),
            json!(text(object, "/type")),
            json!(count_keys(object, &["data"])),
            age(object, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(type_: &str, data: &[(&str, &str)]) -> Vec<String> {
        let data: Map<String, Value> = data
            .iter()
            .map(|(key, text)| ((*key).to_owned(), json!(BASE64_STANDARD.encode(text))))
            .collect();
        let secret = json!({ "type": format!("kubernetes.io/{type_}"), "data": data });
        SecretStrategy.validate(&secret).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn built_in_secret_types_require_their_keys() {
        let no_errors: [&str; 0] = [];
        assert_eq!(errors("basic-auth", &[("password", "")]), no_errors);
        assert_eq!(
            errors("basic-auth", &[]),
            ["data[username]: Required value", "data[password]: Required value"]
        );
        assert_eq!(
            errors("ssh-auth", &[("ssh-privatekey", "")]),
            ["data[ssh-privatekey]: Required value"]
        );
        assert_eq!(errors("tls", &[("tls.crt", "")]), ["data[tls.key]: Required value"]);
        assert_eq!(errors("dockerconfigjson", &[(".dockerconfigjson", "{}")]), no_errors);
        let invalid = errors("dockerconfigjson", &[(".dockerconfigjson", "{")]);
        assert_eq!(
            invalid,
            ["data[.dockerconfigjson]: Invalid value: \"<secret contents redacted>\": unexpected \
              end of JSON input"]
        );
        let annotation = "metadata.annotations[kubernetes.io/service-account.name]: Required value";
        assert_eq!(errors("service-account-token", &[]), [annotation]);
    }

    #[test]
    fn decoded_size_is_limited_to_one_mebibyte() {
        let secret =
            |bytes: usize| json!({"data": {"release": BASE64_STANDARD.encode("x".repeat(bytes))}});
        assert_eq!(SecretStrategy.validate(&secret(BYTES_MAX)), vec![]);
        let actual = SecretStrategy.validate(&secret(BYTES_MAX + 1));
        assert_eq!(actual[0].to_string(), "data: Too long: may not be more than 1048576 bytes");
    }

    #[test]
    fn tls_secret_without_pem_data_produces_warning() {
        let warnings = |certificate: &str| {
            let data = json!({ "tls.crt": BASE64_STANDARD.encode(certificate), "tls.key": "" });
            SecretStrategy.warnings(&json!({ "type": TLS_TYPE, "data": data }), None)
        };
        assert_eq!(
            warnings("a certificate"),
            ["tls: failed to find any PEM data in certificate input"]
        );
        assert_eq!(
            warnings("-----BEGIN CERTIFICATE-----"),
            ["tls: failed to find any PEM data in key input"]
        );
    }
}
