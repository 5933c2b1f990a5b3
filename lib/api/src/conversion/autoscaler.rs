//! Conversion of HorizontalPodAutoscaler between v1 and the storage version, v2.
//!
//! v1 has a single metric, CPU utilization. The other metrics, the behavior and the conditions are
//! carried in annotations, with the names and formats that Kubernetes uses.

use serde_json::{Map, Value, json};

use super::Conversion;
use crate::object::{Pointer, text};

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT_METRICS: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";
/// Annotations that only a conversion writes.
const ROUND_TRIP_ANNOTATIONS: [&str; 6] = [
    METRICS,
    CURRENT_METRICS,
    CONDITIONS,
    BEHAVIOR,
    "autoscaling.alpha.kubernetes.io/scale-down-tolerance",
    "autoscaling.alpha.kubernetes.io/scale-up-tolerance",
];
/// Target CPU utilization in percent if no metric is specified.
const DEFAULT_UTILIZATION: i64 = 80;

/// A metric's field: its path in v2 and its name in v1.
type FieldMapping = (&'static str, &'static str);

const RESOURCE: &[FieldMapping] = &[
    ("/name", "name"),
    ("/container", "container"),
    ("/target/averageUtilization", "targetAverageUtilization"),
    ("/target/averageValue", "targetAverageValue"),
    ("/current/averageUtilization", "currentAverageUtilization"),
    ("/current/averageValue", "currentAverageValue"),
];
const PODS: &[FieldMapping] = &[
    ("/metric/name", "metricName"),
    ("/metric/selector", "selector"),
    ("/target/averageValue", "targetAverageValue"),
    ("/current/averageValue", "currentAverageValue"),
];
const OBJECT: &[FieldMapping] = &[
    ("/describedObject", "target"),
    ("/metric/name", "metricName"),
    ("/metric/selector", "selector"),
    ("/target/value", "targetValue"),
    ("/current/value", "currentValue"),
    ("/target/averageValue", "averageValue"),
    ("/current/averageValue", "averageValue"),
];
const EXTERNAL: &[FieldMapping] = &[
    ("/metric/name", "metricName"),
    ("/metric/selector", "metricSelector"),
    ("/target/value", "targetValue"),
    ("/target/averageValue", "targetAverageValue"),
    ("/current/value", "currentValue"),
    ("/current/averageValue", "currentAverageValue"),
];
/// Each metric source's field name, with its field mappings.
const SOURCES: [(&str, &[FieldMapping]); 5] = [
    ("resource", RESOURCE),
    ("containerResource", RESOURCE),
    ("pods", PODS),
    ("object", OBJECT),
    ("external", EXTERNAL),
];

/// Whether a metric is from the spec (target) or the status (current).
#[derive(Clone, Copy, PartialEq, Eq)]
enum MetricSide {
    Target,
    Current,
}

impl MetricSide {
    fn includes(self, pointer: &str) -> bool {
        let other = if self == Self::Target { "/current/" } else { "/target/" };
        !pointer.starts_with(other)
    }
}

pub struct AutoscalerConversion;

impl Conversion for AutoscalerConversion {
    fn to_stored(&self, mut served: Value) -> Value {
        served["apiVersion"] = "autoscaling/v2".into();
        let mut metrics = annotation(&served, METRICS)
            .map_or_else(Vec::new, |list| convert_metrics(&list, MetricSide::Target, to_v2));
        if let Some(utilization) = take_field(&mut served, "spec", "targetCPUUtilizationPercentage")
        {
            metrics.push(cpu_target(utilization));
        }
        if metrics.is_empty() {
            metrics.push(cpu_target(DEFAULT_UTILIZATION.into()));
        }
        served["spec"]["metrics"] = metrics.into();
        if let Some(behavior) = annotation(&served, BEHAVIOR) {
            let behavior = change_key_case(&behavior, str::to_ascii_lowercase);
            if behavior.as_object().is_some_and(|behavior| !behavior.is_empty()) {
                served["spec"]["behavior"] = behavior;
            }
        }
        let utilization = take_field(&mut served, "status", "currentCPUUtilizationPercentage");
        let current_metrics = match annotation(&served, CURRENT_METRICS) {
            Some(list) => convert_metrics(&list, MetricSide::Current, to_v2),
            None => utilization.map(cpu_current).into_iter().collect(),
        };
        if !current_metrics.is_empty() {
            served["status"]["currentMetrics"] = current_metrics.into();
        }
        if let Some(conditions) = annotation(&served, CONDITIONS) {
            served["status"]["conditions"] = conditions;
        }
        drop_annotations(&mut served);
        served
    }

    fn to_served(&self, mut stored: Value) -> Value {
        stored["apiVersion"] = "autoscaling/v1".into();
        drop_annotations(&mut stored);
        let mut annotations: Vec<(&str, Value)> = Vec::new();
        let metrics = take_field(&mut stored, "spec", "metrics").unwrap_or_default();
        let utilization =
            |metric: &&Value| !metric["resource"]["target"]["averageUtilization"].is_null();
        let (cpu, others): (Vec<&Value>, Vec<&Value>) = metrics
            .as_array()
            .into_iter()
            .flatten()
            .partition(|metric| is_cpu(metric) && utilization(metric));
        if let Some(metric) = cpu.first() {
            stored["spec"]["targetCPUUtilizationPercentage"] =
                metric["resource"]["target"]["averageUtilization"].clone();
        }
        if !others.is_empty() {
            let others: Vec<Value> =
                others.into_iter().map(|metric| to_v1(metric, MetricSide::Target)).collect();
            annotations.push((METRICS, others.into()));
        }
        if let Some(behavior) = take_field(&mut stored, "spec", "behavior") {
            annotations.push((BEHAVIOR, change_key_case(&behavior, str::to_ascii_uppercase)));
        }
        if let Some(current_metrics) =
            take_field(&mut stored, "status", "currentMetrics").filter(|current_metrics| {
                current_metrics
                    .as_array()
                    .is_some_and(|current_metrics| !current_metrics.is_empty())
            })
        {
            let cpu =
                current_metrics.as_array().into_iter().flatten().filter(|metric| is_cpu(metric));
            for value in cpu.filter_map(|metric| metric.at("/resource/current/averageUtilization"))
            {
                stored["status"]["currentCPUUtilizationPercentage"] = value.clone();
            }
            annotations.push((
                CURRENT_METRICS,
                convert_metrics(&current_metrics, MetricSide::Current, to_v1).into(),
            ));
        }
        if let Some(status) = stored.get_mut("status").and_then(Value::as_object_mut) {
            status.entry("currentReplicas").or_insert_with(|| 0.into());
        }
        if let Some(conditions) =
            take_field(&mut stored, "status", "conditions").filter(|list| *list != json!([]))
        {
            annotations.push((CONDITIONS, conditions));
        }
        for (name, value) in annotations {
            stored["metadata"]["annotations"][name] = value.to_string().into();
        }
        stored
    }

    fn stored_field(&self, _served: &str) -> Option<&'static str> {
        None
    }
}

fn take_field(object: &mut Value, section: &str, field: &str) -> Option<Value> {
    object.get_mut(section)?.as_object_mut()?.remove(field)
}

/// Parses a JSON annotation. Invalid JSON is treated as absent.
fn annotation(object: &Value, name: &str) -> Option<Value> {
    serde_json::from_str(object["metadata"]["annotations"][name].as_str()?).ok()
}

fn drop_annotations(object: &mut Value) {
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return };
    let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) else {
        return;
    };
    annotations.retain(|name, _| !ROUND_TRIP_ANNOTATIONS.contains(&name.as_str()));
    if annotations.is_empty() {
        metadata.remove("annotations");
    }
}

fn convert_metrics(
    list: &Value,
    side: MetricSide,
    convert: fn(&Value, MetricSide) -> Value,
) -> Vec<Value> {
    list.as_array().into_iter().flatten().map(|metric| convert(metric, side)).collect()
}

fn is_cpu(metric: &Value) -> bool {
    text(metric, "/type") == "Resource" && text(metric, "/resource/name") == "cpu"
}

fn cpu_target(utilization: Value) -> Value {
    let target = json!({ "type": "Utilization", "averageUtilization": utilization });
    json!({ "type": "Resource", "resource": { "name": "cpu", "target": target } })
}

fn cpu_current(utilization: Value) -> Value {
    json!({
        "type": "Resource",
        "resource": { "name": "cpu", "current": { "averageUtilization": utilization } },
    })
}

fn to_v1(metric: &Value, side: MetricSide) -> Value {
    let mut converted = json!({ "type": metric["type"] });
    for (source, mappings) in SOURCES {
        let Some(from) = metric.get(source) else { continue };
        let mut to = Map::new();
        for (v2, v1) in mappings.iter().filter(|(v2, _)| side.includes(v2)) {
            if let Some(value) = from.at(v2) {
                to.insert((*v1).to_owned(), value.clone());
            }
        }
        // Quantities that are required in v1.
        for field in required_v1_fields(source, side) {
            to.entry(*field).or_insert_with(|| "0".into());
        }
        converted[source] = to.into();
    }
    converted
}

fn required_v1_fields(source: &str, side: MetricSide) -> &'static [&'static str] {
    match (source, side) {
        ("object", MetricSide::Target) => &["targetValue"],
        ("pods", MetricSide::Target) => &["targetAverageValue"],
        ("object" | "external", MetricSide::Current) => &["currentValue"],
        ("resource" | "containerResource" | "pods", MetricSide::Current) => {
            &["currentAverageValue"]
        }
        _ => &[],
    }
}

fn to_v2(metric: &Value, side: MetricSide) -> Value {
    let mut converted = json!({ "type": metric["type"] });
    for (source, mappings) in SOURCES {
        let Some(from) = metric.get(source) else { continue };
        let mut to = json!({});
        for (v2, v1) in mappings.iter().filter(|(v2, _)| side.includes(v2)) {
            if let Some(value) = from.get(v1) {
                set_at_pointer(&mut to, v2, value);
            }
        }
        if side == MetricSide::Target {
            set_target_type(source, &mut to["target"]);
        }
        converted[source] = to;
    }
    converted
}

/// Sets v2's `target.type`, which in v1 is implied by the fields that are present.
fn set_target_type(source: &str, target: &mut Value) {
    let has = |field: &str| target.get(field).is_some();
    let type_ = match source {
        "resource" | "containerResource" if has("averageUtilization") => "Utilization",
        "object" if !has("averageValue") => "Value",
        "external" if has("value") => "Value",
        _ => "AverageValue",
    };
    target["type"] = type_.into();
    if source == "object" && type_ == "AverageValue" && target["value"] == "0" {
        target.as_object_mut().into_iter().for_each(|target| drop(target.remove("value")));
    }
}

fn set_at_pointer(object: &mut Value, pointer: &str, value: &Value) {
    let mut target = object;
    for segment in pointer.trim_start_matches('/').split('/') {
        target = &mut target[segment];
    }
    *target = value.clone();
}

/// Recursively changes the case of each key's first character. The behavior annotation uses Go
/// field names.
fn change_key_case(value: &Value, case: fn(&str) -> String) -> Value {
    match value {
        Value::Object(members) => {
            let renamed =
                members.iter().filter(|(_, value)| !value.is_null()).map(|(name, value)| {
                    let (first, rest) =
                        name.split_at(name.chars().next().map_or(0, char::len_utf8));
                    (case(first) + rest, change_key_case(value, case))
                });
            Value::Object(renamed.collect())
        }
        Value::Array(items) => items.iter().map(|item| change_key_case(item, case)).collect(),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v2() -> Value {
        json!({
            "kind": "HorizontalPodAutoscaler",
            "apiVersion": "autoscaling/v2",
            "metadata": {"name": "a"},
            "spec": {
                "maxReplicas": 5,
                "scaleTargetRef": {"kind": "Deployment", "name": "d"},
                "behavior": {
                    "scaleDown": {
                        "selectPolicy": "Max",
                        "policies": [{"type": "Pods", "value": 1, "periodSeconds": 15}],
                    },
                },
                "metrics": [
                    {
                        "type": "Pods",
                        "pods": {
                            "metric": {"name": "hits"},
                            "target": {"type": "AverageValue", "averageValue": "10"},
                        },
                    },
                    {
                        "type": "Object",
                        "object": {
                            "describedObject": {"kind": "Service", "name": "s"},
                            "metric": {"name": "x"},
                            "target": {"type": "Value", "value": "3"},
                        },
                    },
                    {
                        "type": "Resource",
                        "resource": {
                            "name": "memory",
                            "target": {"type": "Utilization", "averageUtilization": 7},
                        },
                    },
                    {
                        "type": "Resource",
                        "resource": {
                            "name": "cpu",
                            "target": {"type": "Utilization", "averageUtilization": 60},
                        },
                    },
                ],
            },
            "status": {
                "currentReplicas": 1,
                "conditions": [{"type": "AbleToScale", "status": "True"}],
                "currentMetrics": [{
                    "type": "Resource",
                    "resource": {
                        "name": "cpu",
                        "current": {"averageUtilization": 9, "averageValue": "90m"},
                    },
                }],
            },
        })
    }

    #[test]
    fn v2_only_fields_round_trip_through_annotations() {
        let v1 = AutoscalerConversion.to_served(v2());
        assert_eq!(v1["spec"]["targetCPUUtilizationPercentage"], 60);
        assert_eq!(v1["status"]["currentCPUUtilizationPercentage"], 9);
        let annotations = &v1["metadata"]["annotations"];
        assert!(
            annotations[BEHAVIOR].as_str().is_some_and(|text| text.contains("\"ScaleDown\":{"))
        );
        assert!(
            annotations[METRICS].as_str().is_some_and(|text| text.contains("targetAverageValue"))
        );
        assert!(v1["spec"].get("metrics").is_none() && v1["status"].get("conditions").is_none());
        assert_eq!(AutoscalerConversion.to_stored(v1), v2());
    }

    #[test]
    fn v1_without_metrics_defaults_to_80_percent_cpu() {
        let v1 = json!({
            "apiVersion": "autoscaling/v1",
            "metadata": {"name": "a"},
            "spec": {"maxReplicas": 5},
        });
        let stored = AutoscalerConversion.to_stored(v1);
        assert_eq!(stored["spec"]["metrics"], json!([cpu_target(json!(80))]));
        assert_eq!(
            AutoscalerConversion.to_served(stored)["spec"]["targetCPUUtilizationPercentage"],
            80
        );
    }
}
