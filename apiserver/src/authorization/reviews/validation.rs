//! Validation of access reviews.

use kontiki_api::{
    field::FieldError,
    kinds::check::At,
    registry::reviews::{LOCAL_SUBJECT_ACCESS_REVIEWS, SELF_SUBJECT_ACCESS_REVIEWS},
    resources::ResourceKey,
};
use serde_json::{Value, json};

use super::{NonResourceAttributes, Selector, Spec};

type Errors = Vec<FieldError>;

/// Returns all validation errors of a review. `namespace` comes from the request path.
pub(super) fn validate(
    key: &ResourceKey,
    namespace: &str,
    spec: &Spec,
    metadata: &Value,
) -> Errors {
    let is_local = *key == LOCAL_SUBJECT_ACCESS_REVIEWS;
    let mut errors = Vec::new();
    validate_spec(spec, *key == SELF_SUBJECT_ACCESS_REVIEWS, &mut errors);
    errors.extend(validate_metadata(metadata, is_local));
    if is_local {
        errors.extend(validate_local_scope(spec, namespace));
    }
    errors
}

fn validate_spec(spec: &Spec, is_self_review: bool, errors: &mut Errors) {
    match (&spec.resource_attributes, &spec.non_resource_attributes) {
        (Some(_), Some(path)) => errors.push(non_resource_attributes_error(
            path,
            "cannot be specified in combination with resourceAttributes",
        )),
        (None, None) => errors.push(FieldError::invalid(
            "spec.resourceAttributes",
            &Value::Null,
            "exactly one of nonResourceAttributes or resourceAttributes must be specified",
        )),
        _ => {}
    }
    if !is_self_review && spec.user.is_empty() && spec.groups.as_ref().is_none_or(Vec::is_empty) {
        errors.push(FieldError::invalid(
            "spec.user",
            &json!(""),
            "at least one of user or group must be specified",
        ));
    }
    let Some(resource) = &spec.resource_attributes else { return };
    if let Some(selector) = &resource.field_selector {
        check_selector(
            selector,
            "spec.resourceAttributes.fieldSelector",
            errors,
            |requirement, errors| {
                let key = requirement.get("key");
                if key.is_empty() {
                    key.required("must be specified", errors);
                }
                requirement.validate_operator_values(errors);
            },
        );
    }
    if let Some(selector) = &resource.label_selector {
        check_selector(
            selector,
            "spec.resourceAttributes.labelSelector",
            errors,
            |requirement, errors| {
                requirement.validate_operator_values(errors);
                requirement.validate_key_and_values(errors);
            },
        );
    }
}

/// Validates a field or label selector. Unknown operators are allowed, because the client may be
/// newer than this server.
fn check_selector(
    selector: &Selector,
    path: &str,
    errors: &mut Errors,
    check: fn(&At<'_>, &mut Errors),
) {
    let requirements = selector.requirements.as_deref().unwrap_or_default();
    match (selector.raw_selector.is_empty(), requirements.is_empty()) {
        (false, false) => errors.push(FieldError::invalid(
            format!("{path}.rawSelector"),
            &json!(selector.raw_selector),
            "may not specified at the same time as requirements",
        )),
        (true, true) => {
            let detail =
                format!("when {path} is specified, requirements or rawSelector is required");
            errors.push(FieldError::required(format!("{path}.requirements"), &detail));
        }
        _ => {}
    }
    for (index, requirement) in requirements.iter().enumerate() {
        check(&At::new(requirement, format!("{path}.requirements[{index}]")), errors);
    }
}

/// Reviews are not stored, so their metadata must be empty, except for the namespace of a local
/// review.
fn validate_metadata(metadata: &Value, is_local: bool) -> Option<FieldError> {
    let mut fields =
        metadata.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    let is_allowed = |field: &str| field == "managedFields" || is_local && field == "namespace";
    fields.any(|(field, _)| !is_allowed(field)).then(|| {
        let detail = if is_local { "must be empty except for namespace" } else { "must be empty" };
        FieldError::invalid("metadata", metadata, detail)
    })
}

/// Errors for attributes of a LocalSubjectAccessReview that are outside its namespace.
fn validate_local_scope(spec: &Spec, namespace: &str) -> Errors {
    let resource = spec
        .resource_attributes
        .as_ref()
        .filter(|resource| resource.namespace != namespace)
        .map(|resource| {
            let field = "spec.resourceAttributes.namespace";
            FieldError::invalid(field, &json!(resource.namespace), "must match metadata.namespace")
        });
    let path = spec
        .non_resource_attributes
        .as_ref()
        .map(|path| non_resource_attributes_error(path, "disallowed on this kind of request"));
    resource.into_iter().chain(path).collect()
}

/// The error for disallowed `nonResourceAttributes`, with the field names of Kubernetes' internal
/// type.
fn non_resource_attributes_error(path: &NonResourceAttributes, detail: &str) -> FieldError {
    FieldError::invalid(
        "spec.nonResourceAttributes",
        &json!({"Path": path.path, "Verb": path.verb}),
        detail,
    )
}

#[cfg(test)]
mod tests {
    use kontiki_api::registry::reviews::SUBJECT_ACCESS_REVIEWS;
    use serde::Deserialize;

    use super::*;

    #[test]
    fn selectors_are_validated_but_unknown_operators_are_allowed() {
        let error_of = |name: &str, requirement: Value| {
            let spec =
                json!({"user": "a", "resourceAttributes": {name: {"requirements": [requirement]}}});
            let errors = validate(
                &SUBJECT_ACCESS_REVIEWS,
                "",
                &Spec::deserialize(&spec).unwrap_or_default(),
                &json!({}),
            );
            errors
                .iter()
                .map(|error| format!("{} {:?}", error.field, error.type_))
                .collect::<Vec<_>>()
                .join(", ")
        };
        let field_path = |name: &str, field: &str| {
            format!("spec.resourceAttributes.{name}.requirements[0].{field}")
        };
        let fields = "fieldSelector";
        let labels = "labelSelector";
        assert_eq!(
            error_of(fields, json!({"operator": "In", "values": ["b"]})),
            field_path(fields, "key Required")
        );
        assert_eq!(
            error_of(labels, json!({"key": "a", "operator": "In"})),
            field_path(labels, "values Required")
        );
        assert_eq!(
            error_of(fields, json!({"key": "a", "operator": "Exists", "values": ["b"]})),
            field_path(fields, "values Forbidden")
        );
        assert_eq!(
            error_of(labels, json!({"key": "a/b/c", "operator": "Exists"})),
            field_path(labels, "key Invalid")
        );
        for name in [fields, labels] {
            assert_eq!(error_of(name, json!({"key": "a", "operator": "Near"})), "");
        }
    }
}
