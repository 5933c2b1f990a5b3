//! Validation of ResourceQuota scopes, which select the pods that a quota counts, and of their
//! allowed combinations.

use crate::check::{At, Errors};
use crate::kinds::pod::requirements;

const STANDARD_SCOPES: [&str; 7] = [
    "Terminating",
    "NotTerminating",
    "BestEffort",
    "NotBestEffort",
    "PriorityClass",
    "CrossNamespacePodAffinity",
    "VolumeAttributesClass",
];
const CONFLICTING_SCOPES: [[&str; 2]; 2] =
    [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]];
/// Compute resources that pod scopes can track in addition to the pod count.
const COMPUTE_RESOURCES: [&str; 6] =
    ["cpu", "memory", "limits.cpu", "limits.memory", "requests.cpu", "requests.memory"];

/// Validates `scopes` and `scopeSelector`.
pub(super) fn check(spec: &At<'_>, errors: &mut Errors) {
    let scopes = spec.get("scopes");
    for scope in scopes.elements() {
        if !STANDARD_SCOPES.contains(&scope.text()) {
            scopes.invalid("unsupported scope", errors);
        }
        check_resources(spec, scope.text(), &scopes, errors);
    }
    let names: Vec<&str> = scopes.elements().map(|scope| scope.text()).collect();
    check_conflicts(&names, &scopes, errors);
    check_selector(spec, errors);
}

/// Whether `resource` is a standard quota resource, which needs no domain prefix.
pub(super) fn is_standard(resource: &str) -> bool {
    resource != "storage" && requirements::is_standard(resource)
}

fn check_conflicts(names: &[&str], at: &At<'_>, errors: &mut Errors) {
    if CONFLICTING_SCOPES.iter().any(|pair| pair.iter().all(|scope| names.contains(scope))) {
        at.invalid("conflicting scopes", errors);
    }
}

fn check_resources(spec: &At<'_>, scope: &str, at: &At<'_>, errors: &mut Errors) {
    for (resource, _) in spec.entries("hard") {
        let is_tracked = match scope {
            "Terminating"
            | "NotTerminating"
            | "NotBestEffort"
            | "PriorityClass"
            | "CrossNamespacePodAffinity" => {
                resource == "pods" || COMPUTE_RESOURCES.contains(&resource)
            }
            "BestEffort" => resource == "pods",
            "VolumeAttributesClass" => {
                matches!(resource, "persistentvolumeclaims" | "requests.storage")
            }
            _ => true,
        };
        if !is_tracked && is_standard(resource) {
            at.invalid("unsupported scope applied to resource", errors);
        }
    }
}

fn check_selector(spec: &At<'_>, errors: &mut Errors) {
    // Kubernetes omits the list index from these error paths.
    let at = spec.get("scopeSelector.matchExpressions");
    let mut names = Vec::new();
    for requirement in at.elements() {
        let field =
            |name: &str| At::new(requirement.get(name).value, format!("{}.{name}", at.path));
        let scope = field("scopeName");
        let operator = field("operator");
        let values = field("values");
        if !STANDARD_SCOPES.contains(&scope.text()) {
            scope.invalid("unsupported scope", errors);
        }
        check_resources(
            spec,
            scope.text(),
            &At::new(spec.get("scopeSelector").value, &at.path),
            errors,
        );
        if STANDARD_SCOPES[..4].contains(&scope.text())
            | (scope.text() == "CrossNamespacePodAffinity")
            && operator.text() != "Exists"
        {
            let detail = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, \
                          ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, \
                          ResourceQuotaScopeNotBestEffort or \
                          ResourceQuotaScopeCrossNamespacePodAffinity";
            operator.invalid(detail, errors);
        }
        match operator.text() {
            "In" | "NotIn" if values.is_empty() => {
                values.required(
                    "must be at least one value when `operator` is 'In' or 'NotIn' for scope \
                     selector",
                    errors,
                );
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                values.invalid(
                    "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope \
                     selector",
                    errors,
                );
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            _ => operator.invalid("not a valid selector operator", errors),
        }
        names.push(scope.text());
    }
    check_conflicts(&names, &at, errors);
}
