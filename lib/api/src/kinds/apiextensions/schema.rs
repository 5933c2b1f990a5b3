//! Validation of one CRD version's schema: its structure, defaults, validation rules and their
//! cost.

use serde_json::Value;

use super::keywords;
use crate::{
    check::{At, Errors},
    custom::{costs, defaults, rules, schema::Schema, structural},
    field::FieldError,
    object::Pointer,
};

/// Keywords allowed at the schema root if the status subresource is enabled. They permit validating
/// the status on its own.
const ROOT_KEYWORDS_WITH_STATUS: [&str; 22] = [
    "Description",
    "Type",
    "Format",
    "Title",
    "Maximum",
    "ExclusiveMaximum",
    "Minimum",
    "ExclusiveMinimum",
    "MaxLength",
    "MinLength",
    "Pattern",
    "MaxItems",
    "MinItems",
    "UniqueItems",
    "MultipleOf",
    "Required",
    "Items",
    "Properties",
    "ExternalDocs",
    "Example",
    "XPreserveUnknownFields",
    "XValidations",
];

pub(super) fn check(schema: &At<'_>, version: &Value, errors: &mut Errors) {
    let root = schema.get("openAPIV3Schema");
    if root.is_absent() {
        return;
    }
    if version.at("/subresources/status").is_some_and(Value::is_object) {
        check_root(&root, errors);
    }
    if root.value["nullable"] == true {
        root.get("nullable").forbidden("nullable cannot be true at the root", errors);
    }
    let parsed = Schema::parse(root.value);
    let mut is_structural_and_valid = false;
    let uses_schema_keyword = keywords::has_schema_keyword(root.value);
    if keywords::is_convertible_to_structural(root.value) && !uses_schema_keyword {
        let errors_before = errors.len();
        errors.extend(structural::validate(&root.path, &parsed));
        if errors.len() == errors_before {
            defaults::check(&root.path, &parsed, errors);
        }
        is_structural_and_valid = errors.len() == errors_before;
    }
    let errors_before = errors.len();
    keywords::check(root.value, &root.path, errors);
    if uses_schema_keyword && errors.len() == errors_before {
        errors.push(FieldError::invalid(
            &root.path,
            &"".into(),
            "OpenAPIV3Schema 'schema' is not supported",
        ));
    }
    if is_structural_and_valid && errors.len() == errors_before {
        let (_, compile_errors) = rules::compile(&parsed, &root.path);
        errors.extend(if compile_errors.is_empty() {
            costs::check(&parsed, &root.path)
        } else {
            compile_errors
        });
    }
}

fn check_root(root: &At<'_>, errors: &mut Errors) {
    let type_ = root.get("type");
    if !type_.is_empty() && type_.text() != "object" {
        let detail = "only \"object\" is allowed as the type at the root of the schema if the \
                      status subresource is enabled";
        type_.invalid(detail, errors);
    }
    let is_allowed = |name: &String| {
        let name = name
            .strip_prefix("x-kubernetes-")
            .map_or(name.clone(), |extension| format!("x{}", extension.replace('-', "")));
        ROOT_KEYWORDS_WITH_STATUS.iter().any(|allowed| allowed.eq_ignore_ascii_case(&name))
    };
    let fields = root
        .value
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(_, value)| !value.is_null() && **value != false);
    if !fields.map(|(name, _)| name).all(is_allowed) {
        let detail = format!(
            "only [{}] fields are allowed at the root of the schema if the status subresource is \
             enabled",
            ROOT_KEYWORDS_WITH_STATUS.join(" ")
        );
        errors.push(FieldError::invalid(&root.path, root.value, detail));
    }
}
