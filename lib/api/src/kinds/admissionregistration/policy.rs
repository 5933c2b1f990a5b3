//! The strategies for ValidatingAdmissionPolicy, MutatingAdmissionPolicy and their bindings.
//!
//! Expressions are compiled here when a policy is written. They are evaluated during admission.

use std::collections::BTreeSet;

use kontiki_cel::Type;
use serde_json::{Value, json};

use super::matching::{self, FAILURE_POLICIES, check_expression};
use crate::{
    cel::{ResultType, Scope},
    check::{At, Errors},
    kinds::{
        common::{AGE, NAME, age, column, default, ensure_map, items, name},
        kind::Kind,
        status::check_conditions,
    },
    names,
    object::{Pointer, meta, text},
    selector::to_go_string,
    strategy::Column,
};

const REASONS: &[&str] = &["Forbidden", "Invalid", "RequestEntityTooLarge"];
const AUDIT_ANNOTATIONS_MAX: usize = 20;
/// Maximum length of an audit annotation's `valueExpression`.
const VALUE_EXPRESSION_BYTES_MAX: usize = 5 * 1024;
const VALIDATION_OR_ANNOTATION_REQUIRED: &str =
    "validations or auditAnnotations must contain at least one item";
const PARAM_KIND: Column =
    column("ParamKind", "string", 0, "Kind of the policy's parameter objects.");

pub static VALIDATING_ADMISSION_POLICY: Kind = Kind {
    metadata_kept_by_status: crate::strategy::USER_METADATA,
    validate_status: |new, _old, errors| {
        let status = At::root(new).get("status");
        let warnings = status.items("typeChecking.expressionWarnings");
        warnings.for_each(|warning| warning.require_fields(&["warning", "fieldRef"], errors));
        check_conditions(&status.get("conditions"), errors);
    },
    defaults: set_defaults,
    validate: |object, errors| {
        let spec = At::root(object).get("spec");
        let mut scope = check_common(&spec, errors);
        let validations = spec.get("validations");
        let annotations = spec.get("auditAnnotations");
        if validations.is_empty() && annotations.is_empty() {
            validations.required(VALIDATION_OR_ANNOTATION_REQUIRED, errors);
            annotations.required(VALIDATION_OR_ANNOTATION_REQUIRED, errors);
        }
        validations.elements().for_each(|validation| check_validation(&validation, &scope, errors));
        check_audit_annotations(&annotations, meta::name(object), &scope, errors);
        scope.has_authorizer = false;
        for message_expression in
            validations.elements().map(|validation| validation.get("messageExpression"))
        {
            if !message_expression.text().trim().is_empty() {
                check_expression(&message_expression, &scope, ResultType::String, errors);
            }
        }
    },
    warnings: matching::warnings,
    columns: &[
        NAME,
        column("Validations", "integer", 0, "Number of validation rules."),
        PARAM_KIND,
        AGE,
    ],
    cells: |object, now| cells(object, "/spec/validations", now),
    ..Kind::WITH_GENERATION_AND_STATUS
};

pub static MUTATING_ADMISSION_POLICY: Kind = Kind {
    defaults: set_defaults,
    validate: |object, errors| {
        let spec = At::root(object).get("spec");
        let mut scope = check_common(&spec, errors);
        scope.has_mutation_types = true;
        matching::check_mutating_operations(&spec.get("matchConstraints"), errors);
        let mutations = spec.get("mutations");
        if mutations.is_empty() {
            mutations.required("mutations must contain at least one item", errors);
        }
        for mutation in mutations.elements() {
            let errors_before = errors.len();
            mutation.get("patchType").required_one_of(&["ApplyConfiguration", "JSONPatch"], errors);
            if errors.len() > errors_before {
                continue;
            }
            for (type_, field) in
                [("ApplyConfiguration", "applyConfiguration"), ("JSONPatch", "jsonPatch")]
            {
                let at = mutation.get(field);
                match (mutation.get("patchType").text() == type_, at.is_set()) {
                    (true, false) => {
                        at.required(
                            &format!("must be specified when patchType is {type_}"),
                            errors,
                        );
                    }
                    (false, true) => {
                        let other = mutation.get("patchType").text();
                        let detail = format!("must not be specified when patchType is {other}");
                        at.invalid_value(&json!(format!("{{{field}}}")), detail, errors);
                    }
                    (true, true) => {
                        let expression = at.get("expression");
                        if expression.must_be_set(errors) {
                            let returns = if field == "jsonPatch" {
                                ResultType::JsonPatch
                            } else {
                                ResultType::ApplyConfiguration
                            };
                            check_expression(&expression, &scope, returns, errors);
                        }
                    }
                    (false, false) => {}
                }
            }
        }
        spec.get("reinvocationPolicy").required_one_of(&["IfNeeded", "Never"], errors);
    },
    warnings: matching::warnings,
    columns: &[NAME, column("Mutations", "integer", 0, "Number of mutations."), PARAM_KIND, AGE],
    cells: |object, now| cells(object, "/spec/mutations", now),
    ..Kind::WITH_GENERATION
};

pub static VALIDATING_ADMISSION_POLICY_BINDING: Kind = Kind {
    validate: |object, errors| {
        check_binding(object, errors);
        let actions = At::root(object).get("spec.validationActions");
        if actions.is_empty() {
            actions.required("at least one validation action is required", errors);
        }
        let mut seen = BTreeSet::new();
        for action in actions.elements() {
            action.one_of(&["Audit", "Deny", "Warn"], errors);
            if !seen.insert(action.text().to_owned()) {
                action.duplicate(errors);
            }
        }
        if seen.contains("Deny") && seen.contains("Warn") {
            let detail = "must not contain both Deny and Warn (repeating the same validation \
                          failure information in the API response and headers serves no purpose)";
            actions.invalid(detail, errors);
        }
    },
    ..BINDING_BASE
};

pub static MUTATING_ADMISSION_POLICY_BINDING: Kind = Kind {
    validate: |object, errors| {
        check_binding(object, errors);
        matching::check_mutating_operations(&At::root(object).get("spec.matchResources"), errors);
    },
    ..BINDING_BASE
};

const BINDING_BASE: Kind = Kind {
    defaults: |object| {
        if let Some(resources) = object.at_mut("/spec/matchResources") {
            matching::set_defaults(resources);
        }
    },
    validate: check_binding,
    warnings: matching::warnings,
    columns: &[
        NAME,
        column("PolicyName", "string", 0, "Name of the bound policy."),
        column("ParamRef", "string", 0, "Reference to the parameter objects."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            json!(text(object, "/spec/policyName")),
            json!(format_param_ref(object)),
            age(object, now),
        ]
    },
    ..Kind::WITH_GENERATION
};

fn set_defaults(object: &mut Value) {
    if let Some(resources) = object.at_mut("/spec/matchConstraints") {
        matching::set_defaults(resources);
    }
    if let Some(spec) = ensure_map(object, "spec") {
        default(spec, "failurePolicy", "Fail");
    }
}

/// Validates the fields shared by both policy kinds and returns the scope for their expressions.
fn check_common(spec: &At<'_>, errors: &mut Errors) -> Scope {
    spec.get("failurePolicy").string_one_of(FAILURE_POLICIES, errors);
    let kind = spec.get("paramKind");
    if kind.is_set() {
        let api_version = kind.get("apiVersion");
        if api_version.must_be_set(errors) {
            let text = api_version.text();
            let (group, version_name) = text.split_once('/').unwrap_or(("", text));
            if version_name.contains('/') {
                api_version.invalid(format!("unexpected GroupVersion string: {text}"), errors);
            } else {
                if !group.is_empty() {
                    check_api_version_part(&api_version, group, names::dns_subdomain, errors);
                }
                match version_name {
                    "" => api_version.invalid("version must be specified", errors),
                    version_name => check_api_version_part(
                        &api_version,
                        version_name,
                        names::dns_1035_label,
                        errors,
                    ),
                }
            }
        }
        let name = kind.get("kind");
        let reasons = names::dns_1035_label(&name.text().to_lowercase());
        if name.must_be_set(errors) && !reasons.is_empty() {
            name.invalid(
                format!("may have mixed case, but should otherwise match: {}", reasons.join(",")),
                errors,
            );
        }
    }
    let constraints = spec.get("matchConstraints");
    if constraints.must_be_set(errors) {
        matching::check_match_resources(&constraints, errors);
        if constraints.get("resourceRules").is_empty() {
            constraints.get("resourceRules").required("", errors);
        }
    }
    let mut scope = Scope::new();
    scope.params = kind.is_set().then_some(Type::Dyn);
    matching::check_conditions(&spec.get("matchConditions"), &scope, errors);
    for variable in spec.items("variables") {
        let name = variable.get("name");
        let expression = variable.get("expression");
        if name.text().trim().is_empty() {
            name.required("name is not specified", errors);
        } else if !kontiki_cel::is_identifier(name.text()) {
            name.invalid("must be a valid CEL identifier", errors);
        }
        if expression.text().trim().is_empty() {
            expression.required("expression is not specified", errors);
        } else {
            // Declare an invalid variable as `dyn`, so that its error is reported once instead of
            // at every use.
            let type_ =
                check_expression(&expression, &scope, ResultType::Any, errors).unwrap_or(Type::Dyn);
            scope.declare(name.text(), type_);
        }
    }
    scope
}

/// Validates the group or version of an `apiVersion`, joining all violations into one error.
fn check_api_version_part(
    version: &At<'_>,
    part: &str,
    rule: fn(&str) -> Vec<String>,
    errors: &mut Errors,
) {
    let reasons = rule(part);
    if !reasons.is_empty() {
        version.invalid_value(&json!(part), reasons.join(","), errors);
    }
}

fn check_validation(validation: &At<'_>, scope: &Scope, errors: &mut Errors) {
    let [expression, message, message_expression] =
        ["expression", "message", "messageExpression"].map(|field| validation.get(field));
    if expression.text().trim().is_empty() {
        expression.required("expression is not specified", errors);
    } else {
        check_expression(&expression, scope, ResultType::Bool, errors);
    }
    for at in [&message_expression, &message] {
        if !at.is_empty() && at.text().trim().is_empty() {
            at.invalid("must be non-empty if specified", errors);
        }
    }
    if message.text().trim().contains(['\n', '\r']) {
        message.invalid("must not contain line breaks", errors);
    }
    validation.get("reason").one_of(REASONS, errors);
}

fn check_audit_annotations(annotations: &At<'_>, name: &str, scope: &Scope, errors: &mut Errors) {
    if annotations.len() > AUDIT_ANNOTATIONS_MAX {
        annotations.invalid(
            format!("must not have more than {AUDIT_ANNOTATIONS_MAX} auditAnnotations"),
            errors,
        );
    }
    let mut seen = BTreeSet::new();
    for annotation in annotations.elements() {
        let key = annotation.get("key");
        let value = annotation.get("valueExpression");
        // The audit event's annotation key is prefixed with the policy name.
        let qualified_key = format!("{name}/{}", key.text());
        names::qualified_name(&qualified_key)
            .into_iter()
            .for_each(|reason| key.invalid_value(&json!(qualified_key), reason, errors));
        if !seen.insert(key.text().to_owned()) {
            key.duplicate(errors);
        }
        if value.text().trim().is_empty() {
            value.required("valueExpression is not specified", errors);
        } else if value.text().trim().len() > VALUE_EXPRESSION_BYTES_MAX {
            value.required(
                &format!("must not exceed {VALUE_EXPRESSION_BYTES_MAX} bytes in length"),
                errors,
            );
        } else {
            check_expression(&value, scope, ResultType::StringOrNull, errors);
        }
    }
}

fn check_binding(object: &Value, errors: &mut Errors) {
    let spec = At::root(object).get("spec");
    spec.get("policyName").require_valid_name(names::dns_subdomain, errors);
    let reference = spec.get("paramRef");
    if reference.is_set() {
        let name = reference.get("name");
        let selector = reference.get("selector");
        let has_both = !name.is_empty() && selector.is_set();
        let exclusive = "name and selector are mutually exclusive";
        if has_both {
            name.forbidden(exclusive, errors);
        } else {
            name.validate_if_non_empty(names::path_segment, errors);
        }
        selector.label_selector(errors);
        if has_both {
            selector.forbidden(exclusive, errors);
        } else if name.is_empty() && selector.is_absent() {
            reference.required("one of name or selector must be specified", errors);
        }
        reference.get("parameterNotFoundAction").required_one_of(&["Deny", "Allow"], errors);
    }
    if spec.get("matchResources").is_set() {
        matching::check_match_resources(&spec.get("matchResources"), errors);
    }
}

fn cells(object: &Value, list: &str, now: jiff::Timestamp) -> Vec<Value> {
    let kind = &object["spec"]["paramKind"];
    let kind = match kind.is_null() {
        true => "<unset>".to_owned(),
        false => format!("{}/{}", text(kind, "/apiVersion"), text(kind, "/kind")),
    };
    vec![name(object), json!(items(object, list).count()), json!(kind), age(object, now)]
}

fn format_param_ref(object: &Value) -> String {
    let reference = &object["spec"]["paramRef"];
    match (text(reference, "/namespace"), text(reference, "/name")) {
        (_, "") if reference.get("selector").is_some() => to_go_string(&reference["selector"]),
        (_, "") => "<unset>".to_owned(),
        ("", name) => format!("*/{name}"),
        (namespace, name) => format!("{namespace}/{name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn policy_is_defaulted_and_requires_validations_or_audit_annotations() {
        let mut object = json!({
            "spec": {
                "validations": [{"expression": "object.spec.replicas < 5"}],
                "matchConstraints": {
                    "resourceRules": [{
                        "operations": ["CREATE"],
                        "apiGroups": ["apps"],
                        "apiVersions": ["v1"],
                        "resources": ["deployments"],
                    }],
                },
            },
        });
        VALIDATING_ADMISSION_POLICY.set_defaults(&mut object);
        assert_eq!(object["spec"]["matchConstraints"]["matchPolicy"], "Equivalent");
        assert_eq!(VALIDATING_ADMISSION_POLICY.validate(&object), vec![]);
        object["spec"]["validations"] = json!([]);
        let errors = VALIDATING_ADMISSION_POLICY.validate(&object);
        assert_eq!(
            errors[0].to_string(),
            format!("spec.validations: Required value: {VALIDATION_OR_ANNOTATION_REQUIRED}")
        );
    }

    #[test]
    fn validation_reports_expression_compile_errors() {
        let mut object = json!({
            "metadata": {"name": "odd"},
            "spec": {
                "matchConditions": [{
                    "name": "m",
                    "expression": "object.metadata.name.startsWith('a')",
                }],
                "variables": [
                    {"name": "count", "expression": "size(object.spec.containers)"},
                    {"name": "odd", "expression": "variables.count % 2 == 1"},
                ],
                "validations": [{
                    "expression": "variables.odd",
                    "messageExpression": "'have ' + string(variables.count)",
                }],
                "auditAnnotations": [{
                    "key": "k",
                    "valueExpression": "variables.odd ? 'odd' : null",
                }],
                "matchConstraints": {
                    "resourceRules": [{
                        "operations": ["CREATE"],
                        "apiGroups": [""],
                        "apiVersions": ["v1"],
                        "resources": ["pods"],
                    }],
                },
            },
        });
        VALIDATING_ADMISSION_POLICY.set_defaults(&mut object);
        object["spec"]["auditAnnotations"] =
            json!([{"key": "k", "valueExpression": "variables.odd ? 'odd' : 'even'"}]);
        assert_eq!(VALIDATING_ADMISSION_POLICY.validate(&object), vec![]);
        object["spec"]["variables"] = json!([
            {"name": "odd", "expression": "variables.later"},
            {"name": "2", "expression": "1"},
        ]);
        object["spec"]["validations"] =
            json!([{"expression": "variables.nothing"}, {"expression": "size('')"}]);
        object["spec"]["matchConditions"] = json!([{"name": "m", "expression": "params.x"}]);
        let errors: Vec<_> =
            VALIDATING_ADMISSION_POLICY.validate(&object).iter().map(ToString::to_string).collect();
        for (error, expected) in errors.iter().zip([
            "spec.matchConditions[0].expression: Invalid value: \"params.x\": compilation failed: \
             ERROR: <input>:1:1: undeclared",
            "spec.variables[0].expression: Invalid value: \"variables.later\": compilation \
             failed: ERROR: <input>:1:10: undefined field",
            "spec.variables[1].name: Invalid value: \"2\": must be a valid CEL identifier",
            "spec.validations[0].expression: Invalid value: \"variables.nothing\": compilation \
             failed",
            "spec.validations[1].expression: Invalid value: \"size('')\": must evaluate to bool \
             but got int",
        ]) {
            assert!(error.starts_with(expected), "{error}");
        }
        assert_eq!(errors.len(), 5, "{errors:?}");
    }

    #[test]
    fn binding_actions_and_param_ref_are_validated() {
        let binding = json!({
            "spec": {
                "policyName": "p",
                "validationActions": ["Deny", "Warn"],
                "paramRef": {"name": "x"},
            },
        });
        let fields: Vec<_> = VALIDATING_ADMISSION_POLICY_BINDING
            .validate(&binding)
            .into_iter()
            .map(|error| error.field)
            .collect();
        assert_eq!(fields, ["spec.paramRef.parameterNotFoundAction", "spec.validationActions"]);
        assert_eq!(format_param_ref(&binding), "*/x");
        let with_selector =
            json!({"spec": {"paramRef": {"selector": {"matchLabels": {"a": "b"}}}}});
        let expected = "&LabelSelector{MatchLabels:map[string]string{a: \
                     b,},MatchExpressions:[]LabelSelectorRequirement{},}";
        assert_eq!(format_param_ref(&with_selector), expected);
    }
}
