//! Matches objects against quota scopes.

use serde_json::{Value, json};

use super::usage::Evaluator;
use crate::{
    kinds::pod::resources::qos_class,
    object::{Pointer, text},
};

/// The scopes of a quota as requirements: name, operator, values.
pub(super) fn requirements(quota: &Value) -> Vec<Value> {
    let listed = quota.at("/spec/scopes").and_then(Value::as_array).into_iter().flatten();
    let listed = listed.map(|scope| json!({ "scopeName": scope, "operator": "Exists" }));
    let selected = quota
        .at("/spec/scopeSelector/matchExpressions")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    listed.chain(selected.cloned()).collect()
}

/// Whether an object matches every scope of a quota. Kinds without scope support match only
/// unscoped quotas.
pub(super) fn matches(evaluator: Evaluator<'_>, object: &Value, quota: &Value) -> bool {
    requirements(quota)
        .iter()
        .all(|requirement| matches_requirement(evaluator, object, requirement))
}

/// Whether an object matches one scope requirement.
pub(super) fn matches_requirement(
    evaluator: Evaluator<'_>,
    object: &Value,
    requirement: &Value,
) -> bool {
    let scope = requirement["scopeName"].as_str().unwrap_or_default();
    match (evaluator.group, evaluator.plural) {
        ("", "pods") => pod_matches(scope, requirement, object),
        ("", "persistentvolumeclaims") => {
            scope == "VolumeAttributesClass" && selects(requirement, &attributes_classes(object))
        }
        _ => false,
    }
}

fn pod_matches(scope: &str, requirement: &Value, pod: &Value) -> bool {
    let terminating = || {
        pod.at("/spec/activeDeadlineSeconds")
            .and_then(Value::as_i64)
            .is_some_and(|seconds| seconds >= 0)
    };
    let best_effort = || qos_class(&pod["spec"]) == "BestEffort";
    match scope {
        "Terminating" => terminating(),
        "NotTerminating" => !terminating(),
        "BestEffort" => best_effort(),
        "NotBestEffort" => !best_effort(),
        "PriorityClass" => {
            let class = text(pod, "/spec/priorityClassName");
            let classes: Vec<&str> = (!class.is_empty()).then_some(class).into_iter().collect();
            selects(requirement, &classes)
        }
        "CrossNamespacePodAffinity" => crosses_namespaces(pod),
        _ => false,
    }
}

fn selects(requirement: &Value, actual: &[&str]) -> bool {
    let allowed: Vec<&str> =
        requirement["values"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    let any = || actual.iter().any(|value| allowed.contains(value));
    match requirement["operator"].as_str().unwrap_or_default() {
        "Exists" => !actual.is_empty(),
        "DoesNotExist" => actual.is_empty(),
        "In" => any(),
        "NotIn" => actual.is_empty() || actual.iter().any(|value| !allowed.contains(value)),
        _ => false,
    }
}

fn attributes_classes(claim: &Value) -> Vec<&str> {
    const FIELDS: [&str; 3] = [
        "/spec/volumeAttributesClassName",
        "/status/currentVolumeAttributesClassName",
        "/status/modifyVolumeStatus/targetVolumeAttributesClassName",
    ];
    FIELDS.iter().map(|field| text(claim, field)).filter(|name| !name.is_empty()).collect()
}

fn crosses_namespaces(pod: &Value) -> bool {
    let crosses = |term: &Value| {
        let listed = term["namespaces"].as_array().is_some_and(|names| !names.is_empty());
        listed || term.get("namespaceSelector").is_some_and(|selector| !selector.is_null())
    };
    ["podAffinity", "podAntiAffinity"].iter().any(|affinity| {
        let terms = |field: &str| {
            let list =
                pod.at(&format!("/spec/affinity/{affinity}/{field}")).and_then(Value::as_array);
            list.cloned().unwrap_or_default()
        };
        terms("requiredDuringSchedulingIgnoredDuringExecution").iter().any(crosses)
            || terms("preferredDuringSchedulingIgnoredDuringExecution")
                .iter()
                .any(|term| crosses(&term["podAffinityTerm"]))
    })
}
