//! Parses the query options of a write: `dryRun`, `fieldValidation`, `fieldManager` and `force`.

use http::header;
use kontiki_api::{
    decode::FieldValidation,
    field::FieldError,
    managed::{default_manager, validate_manager},
    status::Status,
};

use crate::service::Call;

/// Options of a create, update or patch.
#[derive(Clone, Debug, Default)]
pub struct WriteOptions {
    pub dry_run: bool,
    /// `fieldValidation`: how unknown and duplicate fields are handled.
    pub validation: FieldValidation,
    /// The field manager; derived from `User-Agent` by default.
    pub manager: String,
    /// Whether an apply takes ownership of conflicting fields.
    pub force: bool,
}

/// Parses a request's write options. `kind` is `CreateOptions`, `UpdateOptions` or `PatchOptions`;
/// `is_apply` is set for an apply patch.
///
/// # Errors
/// 422 with all validation errors.
pub fn parse(call: &Call, kind: &str, is_apply: bool) -> Result<WriteOptions, Status> {
    let info = &call.info;
    let mut errors = Vec::new();
    let field_manager = info.parameter("fieldManager");
    match (is_apply, field_manager.is_empty(), info.query.contains_key("force")) {
        (true, true, _) => {
            errors.push(FieldError::required("fieldManager", "is required for apply patch"));
        }
        (false, _, true) if kind == "PatchOptions" => {
            errors.push(FieldError::forbidden("force", "may not be specified for non-apply patch"));
        }
        _ => {}
    }
    errors.extend(validate_manager(field_manager, "fieldManager"));
    let dry_run = call.dry_run_option().unwrap_or_else(|error| {
        errors.push(error);
        false
    });
    let text = info.parameter("fieldValidation");
    let validation = FieldValidation::parse(text).unwrap_or_else(|| {
        errors.push(FieldError::not_supported(
            "fieldValidation",
            &text.into(),
            &["", "Ignore", "Strict", "Warn"],
        ));
        FieldValidation::Ignore
    });
    if !errors.is_empty() {
        return Err(Status::invalid("meta.k8s.io", kind, "", &errors));
    }
    let user_agent = call
        .headers
        .get(header::USER_AGENT)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    Ok(WriteOptions {
        dry_run,
        validation,
        manager: default_manager(field_manager, user_agent),
        force: info.flag("force"),
    })
}
