//! Defaults and validation for the fields that select which requests a webhook or policy matches.

use std::collections::BTreeSet;

use kontiki_cel::Type;
use serde_json::{Value, json};

use crate::{
    cel::{ResultType, Scope},
    check::{At, Errors},
    kinds::common::{default, items_mut},
    names,
    object::meta,
};

const OPERATIONS: &[&str] = &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
/// Operations that a mutating policy can match. DELETE has no object to mutate.
const MUTATING_OPERATIONS: &[&str] = &["*", "CONNECT", "CREATE", "UPDATE"];
const CONDITIONS_MAX: usize = 64;
/// Name suffix reserved for configurations loaded from static manifests.
const STATIC_MANIFEST_SUFFIX: &str = ".static.k8s.io";
pub(super) const FAILURE_POLICIES: &[&str] = &["Fail", "Ignore"];
/// `Equivalent` makes a rule also match other versions of the resource.
pub(super) const MATCH_POLICIES: &[&str] = &["Equivalent", "Exact"];

/// Warns about names with the suffix reserved for static manifests.
pub(super) fn warnings(object: &Value, _old: Option<&Value>) -> Vec<String> {
    let text = format!(
        "metadata.name: names ending with {STATIC_MANIFEST_SUFFIX:?} are reserved for static \
         manifest-based configurations and cannot be managed via the API"
    );
    meta::name(object).ends_with(STATIC_MANIFEST_SUFFIX).then_some(text).into_iter().collect()
}

/// Applies the defaults of a `MatchResources`.
pub(super) fn set_defaults(resources: &mut Value) {
    for list in ["/resourceRules", "/excludeResourceRules"] {
        items_mut(resources, list).for_each(set_rule_defaults);
    }
    let Some(resources) = resources.as_object_mut() else { return };
    default(resources, "matchPolicy", "Equivalent");
    default(resources, "namespaceSelector", json!({}));
    default(resources, "objectSelector", json!({}));
}

pub(super) fn set_rule_defaults(rule: &mut Value) {
    if let Some(rule) = rule.as_object_mut() {
        default(rule, "scope", "*");
    }
}

/// Validates a `MatchResources`.
pub(super) fn check_match_resources(resources: &At<'_>, errors: &mut Errors) {
    resources.get("matchPolicy").string_one_of(MATCH_POLICIES, errors);
    for selector in ["namespaceSelector", "objectSelector"].map(|field| resources.get(field)) {
        if selector.is_absent() {
            selector.required("", errors);
        }
        selector.label_selector(errors);
    }
    for rule in resources.items("resourceRules").chain(resources.items("excludeResourceRules")) {
        let mut seen = BTreeSet::new();
        for name in rule.items("resourceNames") {
            names::path_segment(name.text())
                .into_iter()
                .for_each(|reason| name.invalid(reason, errors));
            if !seen.insert(name.text().to_owned()) {
                name.duplicate(errors);
            }
        }
        check_rule(&rule, errors);
    }
}

/// Validates a `RuleWithOperations`.
pub(super) fn check_rule(rule: &At<'_>, errors: &mut Errors) {
    let operations = rule.get("operations");
    check_wildcard_list(&operations, "operations", errors);
    operations.elements().for_each(|operation| operation.one_of(OPERATIONS, errors));
    check_wildcard_list(&rule.get("apiGroups"), "API groups", errors);
    check_wildcard_list(&rule.get("apiVersions"), "API versions", errors);
    for version in rule.items("apiVersions").filter(|version| version.is_empty()) {
        version.required("", errors);
    }
    check_resource_names(&rule.get("resources"), errors);
    rule.get("scope").one_of(&["*", "Cluster", "Namespaced"], errors);
}

/// Validates resource and subresource names, rejecting entries that a wildcard already covers.
fn check_resource_names(resources: &At<'_>, errors: &mut Errors) {
    if resources.is_empty() {
        resources.required("", errors);
    }
    let mut resources_with_wildcard = BTreeSet::new();
    let mut subresources_with_wildcard = BTreeSet::new();
    let mut last_resource_is_specific = false;
    for at in resources.elements() {
        let Some((resource, subresource)) = at.text().split_once('/') else {
            match at.text() {
                "" => at.required("", errors),
                // As in Kubernetes, only the last entry without a subresource is checked for a
                // conflict with `*`.
                name => last_resource_is_specific = name != "*",
            }
            continue;
        };
        if resources_with_wildcard.contains(resource) {
            at.invalid(
                format!("if '{resource}/*' is present, must not specify {}", at.text()),
                errors,
            );
        }
        if subresources_with_wildcard.contains(subresource) {
            at.invalid(
                format!("if '*/{subresource}' is present, must not specify {}", at.text()),
                errors,
            );
        }
        if subresource == "*" {
            resources_with_wildcard.insert(resource);
        }
        if resource == "*" {
            subresources_with_wildcard.insert(subresource);
        }
    }
    let has = |name: &str| resources.elements().any(|at| at.text() == name);
    if has("*/*") && resources.len() > 1 {
        resources.invalid("if '*/*' is present, must not specify other resources", errors);
    }
    if has("*") && last_resource_is_specific {
        resources.invalid(
            "if '*' is present, must not specify other resources without subresources",
            errors,
        );
    }
}

fn check_wildcard_list(list: &At<'_>, description: &str, errors: &mut Errors) {
    if list.is_empty() {
        list.required("", errors);
    } else if list.len() > 1 && list.elements().any(|item| item.text() == "*") {
        list.invalid(format!("if '*' is present, must not specify other {description}"), errors);
    }
}

/// Rejects operations that a mutating policy cannot match.
pub(super) fn check_mutating_operations(resources: &At<'_>, errors: &mut Errors) {
    for operation in resources.items("resourceRules").flat_map(|rule| rule.items("operations")) {
        operation
            .with_path(format!("{}.resourceRules.operations", resources.path))
            .one_of(MUTATING_OPERATIONS, errors);
    }
}

/// Compiles and type-checks an expression. Returns its type, or records the error and returns
/// `None`.
pub(super) fn check_expression(
    expression: &At<'_>,
    scope: &Scope,
    returns: ResultType,
    errors: &mut Errors,
) -> Option<Type> {
    scope.check(expression.text(), returns).map_err(|error| error.report(expression, errors)).ok()
}

/// Validates `matchConditions`.
pub(super) fn check_conditions(conditions: &At<'_>, scope: &Scope, errors: &mut Errors) {
    conditions.max_items(CONDITIONS_MAX, errors);
    let mut seen = BTreeSet::new();
    for condition in conditions.elements() {
        let name = condition.get("name");
        let expression = condition.get("expression");
        if expression.text().trim().is_empty() {
            expression.required("", errors);
        } else {
            check_expression(&expression, scope, ResultType::Bool, errors);
        }
        if name.must_be_set(errors) {
            names::qualified_name(name.text())
                .into_iter()
                .for_each(|reason| name.invalid(reason, errors));
            if !seen.insert(name.text().to_owned()) {
                name.duplicate(errors);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn static_manifest_name_suffix_produces_warning() {
        let warnings_of = |name: &str| warnings(&json!({"metadata": {"name": name}}), None).len();
        assert_eq!((warnings_of("a.static.k8s.io"), warnings_of("a.example.com")), (1, 0));
    }

    #[test]
    fn resources_covered_by_a_wildcard_are_rejected() {
        let error_of = |resources: Value| {
            let mut errors = Vec::new();
            check_resource_names(&At::new(&resources, "r"), &mut errors);
            errors.iter().map(|error| error.detail.clone()).collect::<Vec<_>>()
        };
        for good in [
            json!(["pods", "pods/status"]),
            json!(["*", "pods/status"]),
            json!(["pods/*", "nodes"]),
            json!(["*/*"]),
        ] {
            assert_eq!(error_of(good), Vec::<String>::new());
        }
        assert_eq!(
            error_of(json!(["pods/*", "pods/status"])),
            ["if 'pods/*' is present, must not specify pods/status"]
        );
        assert_eq!(
            error_of(json!(["*/scale", "pods/scale"])),
            ["if '*/scale' is present, must not specify pods/scale"]
        );
        assert_eq!(
            error_of(json!(["*", "pods"])),
            ["if '*' is present, must not specify other resources without subresources"]
        );
    }
}
