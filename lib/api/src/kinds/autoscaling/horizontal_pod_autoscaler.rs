//! The strategies for HorizontalPodAutoscaler: v2, the storage version, and v1, whose defaults
//! differ.

use serde_json::{Value, json};

use super::{metrics, reference};
use crate::{
    check::{At, Errors},
    kinds::{
        common::{AGE, NAME, age, column, default, ensure_map, name},
        kind::Kind,
    },
    object::text,
};

const STABILIZATION_SECONDS_MAX: i64 = 3600;
const PERIOD_SECONDS_MAX: i64 = 1800;

/// v1 only applies defaults. Validation runs on the v2 object.
pub static HORIZONTAL_POD_AUTOSCALER_V1: Kind = Kind {
    defaults: |object| {
        if let Some(spec) = ensure_map(object, "spec") {
            default(spec, "minReplicas", 1);
        }
    },
    ..Kind::WITH_STATUS
};

/// v2, the storage version.
pub static HORIZONTAL_POD_AUTOSCALER: Kind = Kind {
    defaults: set_defaults,
    prepare_for_create: |object, _now| {
        object["status"] = json!({"desiredReplicas": 0, "currentMetrics": null});
    },
    validate: |object, errors| check(object, &Value::Null, errors),
    validate_on_create_only: true,
    validate_update: check,
    validate_status: |new, _old, errors| {
        for field in ["currentReplicas", "desiredReplicas"] {
            At::root(new).get("status").get(field).not_negative(errors);
        }
    },
    columns: &[
        NAME,
        column("Reference", "string", 0, "Reference to the scale target."),
        column("Targets", "string", 0, "Current and target values of the metrics."),
        column("MinPods", "string", 0, "Minimum number of replicas."),
        column("MaxPods", "string", 0, "Maximum number of replicas."),
        column("Replicas", "string", 0, "Last observed number of replicas."),
        AGE,
    ],
    cells: |object, now| {
        let spec = &object["spec"];
        let target = &object["spec"]["scaleTargetRef"];
        let min_replicas =
            spec["minReplicas"].as_i64().map_or("<unset>".to_owned(), |number| number.to_string());
        vec![
            name(object),
            json!(format!("{}/{}", text(target, "/kind"), text(target, "/name"))),
            json!(metrics::format_metrics(object)),
            json!(min_replicas),
            json!(spec["maxReplicas"].as_i64().unwrap_or(0)),
            json!(object["status"]["currentReplicas"].as_i64().unwrap_or(0)),
            age(object, now),
        ]
    },
    ..Kind::WITH_STATUS
};

fn set_defaults(object: &mut Value) {
    let Some(spec) = ensure_map(object, "spec") else { return };
    default(spec, "minReplicas", 1);
    if spec.get("metrics").and_then(Value::as_array).is_none_or(Vec::is_empty) {
        let target = json!({ "type": "Utilization", "averageUtilization": 80 });
        spec.insert(
            "metrics".into(),
            json!([{ "type": "Resource", "resource": { "name": "cpu", "target": target } }]),
        );
    }
    let Some(behavior) = spec.get_mut("behavior").and_then(Value::as_object_mut) else { return };
    for (direction, policies, window) in [
        ("scaleUp", json!([policy("Pods", 4), policy("Percent", 100)]), Some(0)),
        ("scaleDown", json!([policy("Percent", 100)]), None),
    ] {
        let Some(rules) = behavior.entry(direction).or_insert_with(|| json!({})).as_object_mut()
        else {
            continue;
        };
        default(rules, "selectPolicy", "Max");
        default(rules, "policies", policies);
        if let Some(window) = window {
            default(rules, "stabilizationWindowSeconds", window);
        }
    }
}

fn policy(type_: &str, value: i64) -> Value {
    json!({ "type": type_, "value": value, "periodSeconds": 15 })
}

/// Validates an HPA. `old` is null on create.
fn check(object: &Value, old: &Value, errors: &mut Errors) {
    let spec = At::root(object).get("spec");
    let old_spec = At::root(old).get("spec");
    let min_replicas = spec.get("minReplicas");
    let max_replicas = spec.get("maxReplicas");
    let lower_bound = i64::from(old_spec.get("minReplicas").number() != Some(0));
    if min_replicas.number().is_some_and(|number| number < lower_bound) {
        min_replicas.invalid(format!("must be greater than or equal to {lower_bound}"), errors);
    }
    match max_replicas.number().unwrap_or(0) {
        0 => max_replicas.required("must be set and greater than 0", errors),
        number if number < 0 => max_replicas.invalid("must be greater than or equal to 1", errors),
        _ => {}
    }
    if min_replicas
        .number()
        .is_some_and(|min_replicas| max_replicas.number().unwrap_or(0) < min_replicas)
    {
        max_replicas.invalid_value(
            &json!(max_replicas.number().unwrap_or(0)),
            "must be greater than or equal to `minReplicas`",
            errors,
        );
    }
    let target = spec.get("scaleTargetRef");
    reference::check_names(&target, errors);
    // An unchanged target type is not revalidated, because the stored object may predate this
    // check.
    let old_target = old_spec.get("scaleTargetRef");
    if old_target.is_absent()
        || ["kind", "apiVersion"]
            .iter()
            .any(|field| target.get(field).text() != old_target.get(field).text())
    {
        reference::check_version(&target, errors);
        let group = target.get("apiVersion").text().split_once('/').map_or("", |(group, _)| group);
        // ReplicationController is the only scalable kind in the core group.
        if group.is_empty() && target.get("kind").text() != "ReplicationController" {
            target.get("apiVersion").invalid_string("apiVersion must specify API group", errors);
        }
    }
    spec.items("metrics").for_each(|metric| metrics::check(&metric, errors));
    let supports_scale_to_zero =
        |metric: At<'_>| matches!(metric.get("type").text(), "Object" | "External");
    if min_replicas.number() == Some(0) && !spec.items("metrics").any(supports_scale_to_zero) {
        let detail = "must specify at least one Object or External metric to support scaling to \
                      zero replicas";
        spec.get("metrics").forbidden(detail, errors);
    }
    for direction in ["scaleUp", "scaleDown"].map(|direction| spec.get("behavior").get(direction)) {
        if direction.is_set() {
            check_scaling_rules(&direction, errors);
        }
    }
}

fn check_scaling_rules(rules: &At<'_>, errors: &mut Errors) {
    let window = rules.get("stabilizationWindowSeconds");
    match window.number() {
        Some(number) if number < 0 => {
            window.invalid("must be greater than or equal to zero", errors);
        }
        Some(number) if number > STABILIZATION_SECONDS_MAX => {
            window.invalid(
                format!("must be less than or equal to {STABILIZATION_SECONDS_MAX}"),
                errors,
            );
        }
        _ => {}
    }
    rules.get("selectPolicy").one_of(&["Disabled", "Max", "Min"], errors);
    let policies = rules.get("policies");
    if policies.is_empty() {
        policies.required("must specify at least one Policy", errors);
    }
    for policy in policies.elements() {
        policy.get("type").string_one_of(&["Percent", "Pods"], errors);
        for field in ["value", "periodSeconds"].map(|field| policy.get(field)) {
            let number = field.number().unwrap_or(0);
            if number <= 0 {
                field.invalid_value(&json!(number), "must be greater than zero", errors);
            }
        }
        let period = policy.get("periodSeconds");
        if period.number().is_some_and(|number| number > PERIOD_SECONDS_MAX) {
            period.invalid(format!("must be less than or equal to {PERIOD_SECONDS_MAX}"), errors);
        }
    }
    rules.get("tolerance").quantity(errors);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn hpa_is_defaulted_to_80_percent_cpu_and_validated() {
        let mut object = json!({
            "spec": {
                "maxReplicas": 3,
                "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
                "behavior": {"scaleDown": {"stabilizationWindowSeconds": 60}},
            },
        });
        HORIZONTAL_POD_AUTOSCALER.set_defaults(&mut object);
        assert_eq!(object["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 80);
        assert_eq!(object["spec"]["behavior"]["scaleUp"]["stabilizationWindowSeconds"], 0);
        assert_eq!(
            object["spec"]["behavior"]["scaleDown"]["policies"],
            json!([policy("Percent", 100)])
        );
        assert_eq!(HORIZONTAL_POD_AUTOSCALER.validate(&object), vec![]);
        let old = object.clone();
        object["spec"]["scaleTargetRef"] =
            json!({"apiVersion": "v1", "kind": "ReplicationController", "name": "web"});
        assert_eq!(
            HORIZONTAL_POD_AUTOSCALER.validate(&object),
            vec![],
            "ReplicationController needs no API group"
        );
        object["spec"]["scaleTargetRef"]["kind"] = json!("Pod");
        assert_eq!(
            HORIZONTAL_POD_AUTOSCALER.validate_update(&object, &old)[0].field,
            "spec.scaleTargetRef.apiVersion"
        );
        assert_eq!(
            HORIZONTAL_POD_AUTOSCALER.validate_update(&object, &object),
            vec![],
            "an unchanged scale target is not revalidated"
        );
        object = old;
        object["spec"]["minReplicas"] = json!(5);
        let error =
            "spec.maxReplicas: Invalid value: 3: must be greater than or equal to `minReplicas`";
        assert_eq!(HORIZONTAL_POD_AUTOSCALER.validate(&object)[0].to_string(), error);
        object["spec"]["minReplicas"] = json!(1);
        object["spec"]["behavior"]["scaleUp"]["policies"] = json!([{"value": 1}]);
        let causes: Vec<_> =
            HORIZONTAL_POD_AUTOSCALER.validate(&object).iter().map(ToString::to_string).collect();
        let at = "spec.behavior.scaleUp.policies[0]";
        let kinds =
            format!("{at}.type: Unsupported value: \"\": supported values: \"Percent\", \"Pods\"");
        assert_eq!(
            causes,
            [kinds, format!("{at}.periodSeconds: Invalid value: 0: must be greater than zero")]
        );
    }
}
