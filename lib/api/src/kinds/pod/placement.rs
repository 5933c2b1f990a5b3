//! Validation of a pod's scheduling constraints (affinity, tolerations and topology spread), with
//! Kubernetes' messages.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::{
    check::{At, Errors},
    field::FieldError,
    kinds::common::{items, items_mut},
    names,
    object::{Pointer, meta::time},
};

const EFFECTS: &[&str] = &["NoSchedule", "PreferNoSchedule", "NoExecute"];
const POLICIES: &[&str] = &["Honor", "Ignore"];
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// Sets `PodScheduled=False` with reason `SchedulingGated` on a new pod that has scheduling gates.
pub(super) fn set_gated_condition(pod: &mut Value, now: Timestamp) {
    if items(pod, "/spec/schedulingGates").next().is_some() {
        pod["status"]["conditions"] = json!([{
            "type": "PodScheduled",
            "status": "False",
            "lastProbeTime": null,
            "lastTransitionTime": time(now),
            "reason": "SchedulingGated",
            "message": "Scheduling is blocked due to non-empty scheduling gates",
        }]);
    }
}

/// Validates node affinity, pod affinity and pod anti-affinity.
pub(super) fn check_affinity(spec: &At<'_>, errors: &mut Errors) {
    let affinity = spec.get("affinity");
    check_node_affinity(&affinity.get("nodeAffinity"), errors);
    for kind in ["podAffinity", "podAntiAffinity"].map(|kind| affinity.get(kind)) {
        kind.items(REQUIRED).for_each(|term| check_pod_term(&term, errors));
        for preference in kind.items(PREFERRED) {
            check_weight(&preference, errors);
            check_pod_term(&preference.get("podAffinityTerm"), errors);
        }
    }
}

pub(crate) fn check_tolerations(spec: &At<'_>, errors: &mut Errors) {
    spec.items("tolerations").for_each(|toleration| check_toleration(&toleration, errors));
}

fn check_weight(preference: &At<'_>, errors: &mut Errors) {
    let weight = preference.get("weight");
    let number = weight.number().unwrap_or(0);
    if !(1..=100).contains(&number) {
        weight.invalid_value(&json!(number), "must be in the range 1-100", errors);
    }
}

fn check_node_affinity(affinity: &At<'_>, errors: &mut Errors) {
    let required = affinity.get(REQUIRED);
    if required.is_set() {
        check_node_selector(&required, errors);
    }
    for preference in affinity.items(PREFERRED) {
        check_weight(&preference, errors);
        check_node_term(&preference.get("preference"), false, errors);
    }
}

/// Validates a `NodeSelector`, which must have at least one term.
pub(crate) fn check_node_selector(selector: &At<'_>, errors: &mut Errors) {
    let terms = selector.get("nodeSelectorTerms");
    if terms.is_empty() {
        terms.required("must have at least one node selector term", errors);
    }
    terms.elements().for_each(|term| check_node_term(&term, true, errors));
}

/// Validates a node selector term. Invalid label values never match, and are allowed only in
/// preferred terms.
fn check_node_term(term: &At<'_>, is_required: bool, errors: &mut Errors) {
    for requirement in term.items("matchExpressions") {
        let key = requirement.get("key");
        let operator = requirement.get("operator");
        let values = requirement.get("values");
        match operator.text() {
            "In" | "NotIn" if values.is_empty() => {
                values.required("must be specified when `operator` is 'In' or 'NotIn'", errors);
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                values.forbidden(
                    "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
                    errors,
                );
            }
            "Gt" | "Lt" if values.len() != 1 => {
                values.required(
                    "must be specified single value when `operator` is 'Lt' or 'Gt'",
                    errors,
                );
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
            _ => operator.invalid_string("not a valid selector operator", errors),
        }
        key.validate_with(names::qualified_name, errors);
        values
            .elements()
            .filter(|_| is_required)
            .for_each(|value| value.validate_with(names::label_value, errors));
    }
    for requirement in term.items("matchFields") {
        let key = requirement.get("key");
        let operator = requirement.get("operator");
        let values = requirement.get("values");
        if !matches!(operator.text(), "In" | "NotIn") {
            operator.invalid_string("not a valid selector operator", errors);
        } else if values.len() != 1 {
            values.required(
                "must be only one value when `operator` is 'In' or 'NotIn' for node field selector",
                errors,
            );
        }
        if key.text() != "metadata.name" {
            key.invalid_string("not a valid field selector key", errors);
        } else {
            values.elements().for_each(|value| value.validate_with(names::dns_subdomain, errors));
        }
    }
}

fn check_pod_term(term: &At<'_>, errors: &mut Errors) {
    for selector in ["labelSelector", "namespaceSelector"]
        .map(|field| term.get(field))
        .iter()
        .filter(|at| at.is_set())
    {
        selector.label_selector(errors);
    }
    for namespace in term.items("namespaces") {
        namespace.with_path(term.path.field("namespace")).validate_with(names::dns_label, errors);
    }
    check_label_keys(term, errors);
    let key = term.get("topologyKey");
    if key.is_empty() {
        key.required("can not be empty", errors);
    }
    key.validate_with(names::qualified_name, errors);
}

/// Validates `matchLabelKeys` and `mismatchLabelKeys`.
fn check_label_keys(term: &At<'_>, errors: &mut Errors) {
    let selector = term.get("labelSelector");
    let match_keys = term.get("matchLabelKeys");
    let mismatch_keys = term.get("mismatchLabelKeys");
    for keys in [&match_keys, &mismatch_keys].into_iter().filter(|keys| !keys.is_empty()) {
        match selector.is_absent() {
            true => keys.forbidden("must not be specified when labelSelector is not set", errors),
            false => {
                keys.elements().for_each(|key| key.validate_with(names::qualified_name, errors));
            }
        }
    }
    let mut selected: BTreeSet<&str> =
        selector.entries("matchLabels").map(|(key, _)| key).collect();
    for key in selector.items("matchExpressions").map(|expression| expression.get("key")) {
        if let Some(index) =
            match_keys.elements().position(|match_key| match_key.text() == key.text())
            && selected.contains(key.text())
        {
            key.with_path(format!("{}[{index}]", term.path))
                .invalid("exists in both matchLabelKeys and labelSelector", errors);
        }
        selected.insert(key.text());
    }
    for key in match_keys.elements().filter(|key| {
        mismatch_keys.elements().any(|mismatch_key| mismatch_key.text() == key.text())
    }) {
        key.invalid("exists in both matchLabelKeys and mismatchLabelKeys", errors);
    }
}

fn check_toleration(toleration: &At<'_>, errors: &mut Errors) {
    let [key, operator, value, effect] =
        ["key", "operator", "value", "effect"].map(|field| toleration.get(field));
    key.validate_if_non_empty(names::qualified_name, errors);
    if key.is_empty() && operator.text() != "Exists" {
        let detail = "operator must be Exists when `key` is empty, which means \"match all values \
                      and all keys\"";
        operator.invalid_string(detail, errors);
    }
    if toleration.get("tolerationSeconds").is_set() && effect.text() != "NoExecute" {
        effect.invalid_string("effect must be 'NoExecute' when `tolerationSeconds` is set", errors);
    }
    let value_at_operator = value.with_path(&operator.path);
    match operator.text() {
        "" | "Equal" => {
            let reasons = names::label_value(value.text());
            if !reasons.is_empty() {
                value_at_operator.invalid(reasons.join(";"), errors);
            }
        }
        "Exists" if !value.is_empty() => {
            value_at_operator.invalid("value must be empty when `operator` is 'Exists'", errors);
        }
        "Exists" => {}
        // The feature gate for numeric comparison operators is disabled.
        "Lt" | "Gt" => errors.push(FieldError::not_supported(
            &operator.path,
            operator.value,
            &["Equal", "Exists", "Lt", "Gt"],
        )),
        _ => operator.one_of(&["Equal", "Exists"], errors),
    }
    if !effect.is_empty() {
        effect.one_of(EFFECTS, errors);
    }
}

/// Validates topology spread constraints.
/// <https://kubernetes.io/docs/concepts/scheduling-eviction/topology-spread-constraints/>
pub(super) fn check_topology_spread(spec: &At<'_>, errors: &mut Errors) {
    let pair = |constraint: &At<'_>| {
        [constraint.get("topologyKey").text(), constraint.get("whenUnsatisfiable").text()]
            .join(", ")
    };
    let pairs: Vec<String> =
        spec.items("topologySpreadConstraints").map(|constraint| pair(&constraint)).collect();
    for (index, constraint) in spec.items("topologySpreadConstraints").enumerate() {
        let [max_skew, key, when_unsatisfiable, min_domains] =
            ["maxSkew", "topologyKey", "whenUnsatisfiable", "minDomains"]
                .map(|field| constraint.get(field));
        let number = max_skew.number().unwrap_or(0);
        if number <= 0 {
            max_skew.invalid_value(&json!(number), "must be greater than zero", errors);
        }
        if key.is_empty() {
            key.required("can not be empty", errors);
        }
        when_unsatisfiable.string_one_of(&["DoNotSchedule", "ScheduleAnyway"], errors);
        if pairs[index + 1..].contains(&pairs[index]) {
            let path = constraint.path.field("{topologyKey, whenUnsatisfiable}");
            At { value: &json!(format!("{{{}}}", pairs[index])), path }.duplicate(errors);
        }
        if let Some(number) = min_domains.number() {
            if number <= 0 {
                min_domains.invalid("must be greater than zero", errors);
            }
            if when_unsatisfiable.text() != "DoNotSchedule" {
                let detail = format!(
                    "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {}",
                    when_unsatisfiable.text()
                );
                min_domains.invalid(detail, errors);
            }
        }
        constraint.get("nodeAffinityPolicy").one_of(POLICIES, errors);
        constraint.get("nodeTaintsPolicy").one_of(POLICIES, errors);
        check_label_keys(&constraint, errors);
        if constraint.get("labelSelector").is_set() {
            constraint.get("labelSelector").label_selector(errors);
        }
    }
}

/// Merges a new pod's `matchLabelKeys` and `mismatchLabelKeys` into the label selectors, using the
/// pod's label values.
pub(super) fn merge_label_keys_into_selectors(pod: &mut Value) {
    let labels = pod.at("/metadata/labels").cloned().unwrap_or_default();
    for kind in ["podAffinity", "podAntiAffinity"] {
        items_mut(pod, &format!("/spec/affinity/{kind}/{REQUIRED}"))
            .for_each(|term| merge_label_keys(term, &labels));
        for preference in items_mut(pod, &format!("/spec/affinity/{kind}/{PREFERRED}")) {
            preference
                .get_mut("podAffinityTerm")
                .into_iter()
                .for_each(|term| merge_label_keys(term, &labels));
        }
    }
    items_mut(pod, "/spec/topologySpreadConstraints")
        .for_each(|constraint| merge_label_keys(constraint, &labels));
}

fn merge_label_keys(term: &mut Value, labels: &Value) {
    let expressions: Vec<Value> = [("/matchLabelKeys", "In"), ("/mismatchLabelKeys", "NotIn")]
        .into_iter()
        .flat_map(|(keys, operator)| {
            items(term, keys).map(move |key| (key.as_str().unwrap_or_default(), operator))
        })
        .filter_map(|(key, operator)| {
            Some(json!({"key": key, "operator": operator, "values": [labels.get(key)?]}))
        })
        .collect();
    let Some(selector) = term
        .get_mut("labelSelector")
        .and_then(Value::as_object_mut)
        .filter(|_| !expressions.is_empty())
    else {
        return;
    };
    if let Some(list) =
        selector.entry("matchExpressions").or_insert_with(|| json!([])).as_array_mut()
    {
        list.extend(expressions);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(spec: &Value) -> Vec<String> {
        let at = At::new(spec, "spec");
        let mut errors = Vec::new();
        check_affinity(&at, &mut errors);
        check_topology_spread(&at, &mut errors);
        check_tolerations(&at, &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn scheduling_constraint_errors_match_kubernetes() {
        let node = |term: Value| {
            json!({
                "affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [term]}}},
            })
        };
        let term = format!(
            "spec.affinity.nodeAffinity.{REQUIRED}.nodeSelectorTerms[0].matchExpressions[0]"
        );
        for (spec, error) in [
            (
                node(json!({
                    "matchExpressions": [{"key": "a", "operator": "Gt", "values": ["1", "2"]}],
                })),
                format!(
                    "{term}.values: Required value: must be specified single value when \
                     `operator` is 'Lt' or 'Gt'"
                ),
            ),
            (
                node(json!({"matchExpressions": [{"key": "a", "operator": "Is"}]})),
                format!("{term}.operator: Invalid value: \"Is\": not a valid selector operator"),
            ),
            (
                json!({"tolerations": [{"operator": "Equal"}]}),
                "spec.tolerations[0].operator: Invalid value: \"Equal\": operator must be Exists \
                 when `key` is empty, which means \"match all values and all keys\""
                    .into(),
            ),
            (
                json!({
                    "tolerations": [{"key": "a", "effect": "NoSchedule", "tolerationSeconds": 3}],
                }),
                "spec.tolerations[0].effect: Invalid value: \"NoSchedule\": effect must be \
                 'NoExecute' when `tolerationSeconds` is set"
                    .into(),
            ),
            (
                json!({
                    "topologySpreadConstraints": [{
                        "maxSkew": 0,
                        "topologyKey": "zone",
                        "whenUnsatisfiable": "ScheduleAnyway",
                    }],
                }),
                "spec.topologySpreadConstraints[0].maxSkew: Invalid value: 0: must be greater \
                 than zero"
                    .into(),
            ),
            (
                json!({
                    "affinity": {
                        "podAffinity": {
                            REQUIRED: [{"topologyKey": "zone", "matchLabelKeys": ["a"]}],
                        },
                    },
                }),
                format!(
                    "spec.affinity.podAffinity.{REQUIRED}[0].matchLabelKeys: Forbidden: must not \
                     be specified when labelSelector is not set"
                ),
            ),
            (
                json!({
                    "affinity": {
                        "podAntiAffinity": {
                            PREFERRED: [{
                                "weight": 101,
                                "podAffinityTerm": {"topologyKey": "zone"},
                            }],
                        },
                    },
                }),
                format!(
                    "spec.affinity.podAntiAffinity.{PREFERRED}[0].weight: Invalid value: 101: \
                     must be in the range 1-100"
                ),
            ),
        ] {
            assert_eq!(texts(&spec), [error]);
        }
        assert!(texts(&json!({"tolerations": [{"operator": "Exists"}]})).is_empty());
    }

    #[test]
    fn match_label_keys_are_merged_into_selectors() {
        let term = json!({
            "topologyKey": "zone",
            "labelSelector": {},
            "matchLabelKeys": ["a", "none"],
            "mismatchLabelKeys": ["b"],
        });
        let mut pod = json!({
            "metadata": {"labels": {"a": "1", "b": "2"}},
            "spec": {"affinity": {"podAffinity": {REQUIRED: [term]}}},
        });
        merge_label_keys_into_selectors(&mut pod);
        let expected = json!([
            {"key": "a", "operator": "In", "values": ["1"]},
            {"key": "b", "operator": "NotIn", "values": ["2"]},
        ]);
        assert_eq!(
            pod["spec"]["affinity"]["podAffinity"][REQUIRED][0]["labelSelector"]["matchExpressions"],
            expected
        );
    }
}
