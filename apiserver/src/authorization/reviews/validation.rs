//! Validation of access reviews.

use kontiki_api::{
    field::FieldError,
    kinds::check::At,
    registry::reviews::{LOCAL_SUBJECT_ACCESS_REVIEWS, SELF_SUBJECT_ACCESS_REVIEWS},
    resources::ResourceKey,
};
use serde_json::{Value, json};

use super::{PathAttributes, Selector, Spec};

type Errors = Vec<FieldError>;

/// Returns all validation errors of a review. `namespace` comes from the request path.
pub(super) fn all(key: &ResourceKey, namespace: &str, spec: &Spec, metadata: &Value) -> Errors {
    let is_local = *key == LOCAL_SUBJECT_ACCESS_REVIEWS;
    let mut errors = Vec::new();
    check(spec, *key == SELF_SUBJECT_ACCESS_REVIEWS, &mut errors);
    errors.extend(named(metadata, is_local));
    if is_local {
        errors.extend(elsewhere(spec, namespace));
    }
    errors
}

fn check(spec: &Spec, about_self: bool, errors: &mut Errors) {
    match (&spec.resource_attributes, &spec.non_resource_attributes) {
        (Some(_), Some(path)) => {
            errors.push(refused(path, "cannot be specified in combination with resourceAttributes"))
        }
        (None, None) => errors.push(FieldError::invalid(
            "spec.resourceAttributes",
            &Value::Null,
            "exactly one of nonResourceAttributes or resourceAttributes must be specified",
        )),
        _ => {}
    }
    if !about_self && spec.user.is_empty() && spec.groups.as_ref().is_none_or(Vec::is_empty) {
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
                requirement.operands(errors);
            },
        );
    }
    if let Some(selector) = &resource.label_selector {
        check_selector(
            selector,
            "spec.resourceAttributes.labelSelector",
            errors,
            |requirement, errors| {
                requirement.operands(errors);
                requirement.label_and_values(errors);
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
fn named(metadata: &Value, is_local: bool) -> Option<FieldError> {
    let mut fields =
        metadata.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    let is_free = |field: &str| field == "managedFields" || is_local && field == "namespace";
    fields.any(|(field, _)| !is_free(field)).then(|| {
        let detail = if is_local { "must be empty except for namespace" } else { "must be empty" };
        FieldError::invalid("metadata", metadata, detail)
    })
}

/// Errors for attributes of a LocalSubjectAccessReview that are outside its namespace.
fn elsewhere(spec: &Spec, namespace: &str) -> Errors {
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
        .map(|path| refused(path, "disallowed on this kind of request"));
    resource.into_iter().chain(path).collect()
}

/// The error for disallowed `nonResourceAttributes`, with the field names of Kubernetes' internal
/// type.
fn refused(path: &PathAttributes, why: &str) -> FieldError {
    FieldError::invalid(
        "spec.nonResourceAttributes",
        &json!({"Path": path.path, "Verb": path.verb}),
        why,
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
            let errors = all(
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
        let at = |name: &str, field: &str| {
            format!("spec.resourceAttributes.{name}.requirements[0].{field}")
        };
        let fields = "fieldSelector";
        let labels = "labelSelector";
        assert_eq!(
            error_of(fields, json!({"operator": "In", "values": ["b"]})),
            at(fields, "key Required")
        );
        assert_eq!(
            error_of(labels, json!({"key": "a", "operator": "In"})),
            at(labels, "values Required")
        );
        assert_eq!(
            error_of(fields, json!({"key": "a", "operator": "Exists", "values": ["b"]})),
            at(fields, "values Forbidden")
        );
        assert_eq!(
            error_of(labels, json!({"key": "a/b/c", "operator": "Exists"})),
            at(labels, "key Invalid")
        );
        for name in [fields, labels] {
            assert_eq!(error_of(name, json!({"key": "a", "operator": "Near"})), "");
        }
    }
}
