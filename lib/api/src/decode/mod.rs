//! Decoding of request bodies into objects.
//!
//! Takes JSON bytes and the type that the endpoint expects. Returns the object without unknown
//! fields, together with any warnings, or the Status that rejects it. Error messages match those of
//! Kubernetes' decoder, because users search for them.
//!
//! Invariant: a decoded object contains only fields of its type, each with the declared shape.

mod any;
mod error;
mod mismatch;
mod scalar;
mod syntax;
mod walk;

use serde_json::{Map, Value};

use crate::object::text;
use crate::schema::{self, Type};
use crate::status::Status;

pub(crate) use any::{parse, parse_with};
pub use error::{DecodeError, TimeError};
pub use mismatch::not_an_object;
pub(crate) use mismatch::{go_json_type, not_an_object_error};
pub(crate) use scalar::is_zero;
pub use scalar::{decode_base64, normalize_time};
pub use syntax::go_syntax_error;
pub use walk::Dialect;
use walk::Problems;
pub(crate) use walk::{walk_changes, walk_text, walk_value};

/// The scheme name in Kubernetes' error for a delete body that is not DeleteOptions.
const OPTIONS_SCHEME: &str =
    "k8s.io/apimachinery/pkg/apis/meta/internalversion/scheme/register.go:27";

/// How a request handles unknown and duplicate fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FieldValidation {
    /// Drop them silently.
    Ignore,
    /// Drop them and return a warning for each. The default.
    #[default]
    Warn,
    /// Reject the request.
    Strict,
}

impl FieldValidation {
    /// Parses the `fieldValidation` query parameter; `None` for an invalid value.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "" | "Warn" => Some(Self::Warn),
            "Ignore" => Some(Self::Ignore),
            "Strict" => Some(Self::Strict),
            _ => None,
        }
    }
}

/// The object type that an endpoint accepts.
#[derive(Clone, Copy, Debug)]
pub struct ExpectedType<'a> {
    /// Empty for the core group.
    pub group: &'a str,
    pub version: &'a str,
    pub kind: &'a str,
    /// Type in the schema table.
    pub type_: &'static Type,
    /// Whether an API version and kind are built in. Selects the error for a body of another kind.
    pub(crate) is_registered: fn(&str, &str) -> bool,
}

impl ExpectedType<'_> {
    fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.to_owned()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }
}

/// A decoded request body.
#[derive(Clone, Debug, PartialEq)]
pub struct Decoded {
    /// Always has `kind` and `apiVersion`.
    pub object: Value,
    /// Texts of `Warning:` headers.
    pub warnings: Vec<String>,
}

/// Decodes the body of a create or update.
///
/// # Errors
/// 400 BadRequest for invalid JSON, a different kind, a field of the wrong type or, in strict mode,
/// an unknown or duplicate field.
pub fn decode(
    body: &[u8],
    expected: ExpectedType<'_>,
    validation: FieldValidation,
) -> Result<Decoded, Status> {
    match walk_text(body, expected.type_) {
        Ok(walked) => into_decoded(walked, expected, validation),
        // Go decodes `null`, which an empty YAML document converts to, as an object without fields.
        Err(_) if body.trim_ascii() == b"null" => decode_object(Map::new(), expected, validation),
        Err(error) => Err(unparsable_body_error(expected.kind, body, &error.to_string())),
    }
}

/// Decodes a body that was already parsed from another encoding.
pub fn decode_object(
    object: Map<String, Value>,
    expected: ExpectedType<'_>,
    validation: FieldValidation,
) -> Result<Decoded, Status> {
    into_decoded(walk_value(object.into(), expected.type_, Dialect::Json), expected, validation)
}

fn into_decoded(
    (mut object, problems): (Value, Problems),
    expected: ExpectedType<'_>,
    validation: FieldValidation,
) -> Result<Decoded, Status> {
    check_kind(&mut object, expected)?;
    if let Some(error) = problems.error {
        return Err(cannot_be_handled(&object, expected, &error));
    }
    let warnings = match validation {
        FieldValidation::Ignore => Vec::new(),
        FieldValidation::Warn => problems.strict_errors,
        FieldValidation::Strict if problems.strict_errors.is_empty() => Vec::new(),
        FieldValidation::Strict => {
            return Err(cannot_be_handled(
                &object,
                expected,
                &strict_error(&problems.strict_errors),
            ));
        }
    };
    Ok(Decoded { object, warnings })
}

/// The error for unknown or duplicate fields in strict mode.
pub(crate) fn strict_decoding_error(
    expected: ExpectedType<'_>,
    strict_errors: &[String],
) -> Status {
    cannot_be_handled(&Value::Null, expected, &strict_error(strict_errors))
}

/// Decodes the body of a delete. An empty body yields the default options.
///
/// # Errors
/// 400 BadRequest, as for [`decode`].
pub fn decode_delete_options(body: &[u8]) -> Result<Value, Status> {
    let Some(type_) = schema::find("io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions") else {
        return Err(Status::internal_error("no type for DeleteOptions"));
    };
    if body.is_empty() {
        return Ok(Value::Object(Map::new()));
    }
    if body.trim_ascii() == b"null" {
        return Ok(Value::Object(Map::new()));
    }

    let (object, problems) = walk_text(body, type_)
        .map_err(|error| Status::bad_request(error.in_type_meta().to_string()))?;
    if let Some(error) = problems.error {
        return Err(Status::bad_request(error));
    }
    // Reject other kinds, so that an object sent by mistake does not trigger a deletion.
    let kind = text(&object, "/kind");
    if matches!(kind, "" | "DeleteOptions") {
        return Ok(object);
    }
    let version = text(&object, "/apiVersion");
    Err(Status::bad_request(format!(
        "no kind {kind:?} is registered for version {version:?} in scheme {OPTIONS_SCHEME:?}"
    )))
}

/// Formats strict decoding errors as one message.
#[must_use]
pub fn strict_error(strict_errors: &[String]) -> String {
    format!("strict decoding error: {}", strict_errors.join(", "))
}

fn cannot_be_handled(object: &Value, expected: ExpectedType<'_>, error: &str) -> Status {
    let kind = object["kind"].as_str().unwrap_or(expected.kind);
    let version = object["apiVersion"].as_str().unwrap_or(expected.version);
    cannot_handle_kind((kind, version), expected.kind, error)
}

/// The error for a body with a known kind and version but invalid contents.
pub(crate) fn cannot_handle_kind(
    (kind, version): (&str, &str),
    expected: &str,
    error: &str,
) -> Status {
    let version = version.rsplit('/').next().unwrap_or(version);
    Status::bad_request(format!(
        "{kind} in version {version:?} cannot be handled as a {expected}: {error}"
    ))
}

/// Rejects a body that is not a JSON object; `expected` is the endpoint's kind.
#[must_use]
pub fn unparsable_body_error(expected: &str, body: &[u8], error: &str) -> Status {
    unrecognized_body_error(
        expected,
        body,
        &format!("couldn't get version/kind; json parse error: {error}"),
    )
}

/// Rejects a body whose kind cannot be determined; `expected` is the endpoint's kind.
#[must_use]
pub fn unrecognized_body_error(expected: &str, body: &[u8], error: &str) -> Status {
    let summary = summarize(body);
    Status::bad_request(format!(
        "the object provided is unrecognized (must be of type {expected}): {error} ({summary})"
    ))
}

/// Fills in a missing `kind` or `apiVersion`, and rejects values that do not match the endpoint.
fn check_kind(object: &mut Value, expected: ExpectedType<'_>) -> Result<(), Status> {
    let expected_version = expected.api_version();
    for (field, value) in [("kind", expected.kind), ("apiVersion", expected_version.as_str())] {
        if object[field].as_str().unwrap_or_default().is_empty() {
            object[field] = value.into();
        }
    }
    // Clients that join group and version send `/v1` for the core group.
    if let Some(version) =
        object["apiVersion"].as_str().and_then(|version| version.strip_prefix('/'))
    {
        object["apiVersion"] = version.to_owned().into();
    }
    let kind = object["kind"].as_str().unwrap_or_default();
    let version = object["apiVersion"].as_str().unwrap_or_default();
    if kind == expected.kind && version == expected_version {
        return Ok(());
    }
    if !(expected.is_registered)(version, kind) {
        let error = format!(
            "no kind {kind:?} is registered for version {version:?} in scheme \
             \"pkg/api/legacyscheme/scheme.go:30\""
        );
        return Err(cannot_be_handled(object, expected, &error));
    }
    if kind == expected.kind {
        return Err(Status::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version \
             ({expected_version})"
        )));
    }
    let short_version = version.rsplit('/').next().unwrap_or(version);
    let package =
        expected.group.split('.').next().filter(|group| !group.is_empty()).unwrap_or("core");
    let error = format!(
        "converting ({short_version}.{kind}) to ({package}.{}): unknown conversion",
        expected.kind
    );
    Err(cannot_be_handled(object, expected, &error))
}

/// The start of a body for error messages: as text if it begins with `{`, otherwise as hexadecimal.
fn summarize(body: &[u8]) -> String {
    const LENGTH_MAX: usize = 30;
    let start = &body[..body.len().min(LENGTH_MAX)];
    let ellipsis = if body.len() > LENGTH_MAX { " ..." } else { "" };
    match body.first() {
        None => "<empty>".to_owned(),
        Some(b'{') => format!("{}{ellipsis}", String::from_utf8_lossy(start)),
        Some(_) => {
            let digits: String = start.iter().map(|byte| format!("{byte:02x}")).collect();
            format!("{digits}{ellipsis}")
        }
    }
}

#[cfg(test)]
mod tests;
