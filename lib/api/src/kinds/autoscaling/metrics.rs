//! Validation and table output for the metrics of a HorizontalPodAutoscaler.

use serde_json::Value;

use super::reference;
use crate::{
    check::{At, Errors},
    kinds::{common::items, pod::requirements},
    names,
    object::text,
    quantity::Quantity,
};

/// Metric source types and their field names, in the order that Kubernetes checks them.
const SOURCES: [(&str, &str); 5] = [
    ("Object", "object"),
    ("External", "external"),
    ("Pods", "pods"),
    ("Resource", "resource"),
    ("ContainerResource", "containerResource"),
];
const TYPES: &[&str] = &["ContainerResource", "External", "Object", "Pods", "Resource"];
/// Maximum number of metrics listed in a table cell. The rest appear as a count.
const CELL_ITEMS_MAX: usize = 2;

/// Validates a `MetricSpec`.
pub(super) fn check(metric: &At<'_>, errors: &mut Errors) {
    let type_ = metric.get("type");
    if type_.is_empty() {
        type_.required("must specify a metric source type", errors);
    }
    type_.string_one_of(TYPES, errors);
    let populated: Vec<_> = SOURCES
        .iter()
        .map(|(_, field)| (*field, metric.get(field)))
        .filter(|(_, at)| at.is_set())
        .collect();
    if let Some((field, source)) = populated.first() {
        check_source(field, source, errors);
    }
    let expected = SOURCES
        .iter()
        .find(|(source_type, _)| *source_type == type_.text())
        .map(|(_, field)| *field);
    match expected {
        Some(field) if metric.get(field).is_absent() => {
            metric
                .get(field)
                .required("must populate information for the given metric source", errors);
        }
        Some(_) => {}
        None => type_.string_one_of(TYPES, errors),
    }
    for (_, other) in
        populated.iter().filter(|(field, _)| populated.len() > 1 && Some(*field) != expected)
    {
        other.forbidden("must populate the given metric source only", errors);
    }
}

fn check_source(field: &str, source: &At<'_>, errors: &mut Errors) {
    let target = source.get("target");
    let [value, average, utilization] =
        ["value", "averageValue", "averageUtilization"].map(|field| target.get(field));
    match field {
        "resource" | "containerResource" => {
            if source.get("name").is_empty() {
                source.get("name").required("must specify a resource name", errors);
            }
            if field == "containerResource" {
                if !source.get("name").is_empty() {
                    requirements::check_container_resource_name(
                        source.get("name").text(),
                        &source.get("name"),
                        errors,
                    );
                }
                let container = source.get("container");
                if container.is_empty() {
                    container.required("must specify a container", errors);
                }
                container.validate_if_non_empty(names::dns_label, errors);
            }
        }
        _ => {
            if field == "object" {
                reference::check(&source.get("describedObject"), errors);
            }
            let metric = source.get("metric.name");
            if metric.is_empty() {
                metric.required("must specify a metric name", errors);
            }
            metric.validate_if_non_empty(names::path_segment, errors);
        }
    }
    check_target(&target, errors);
    match field {
        "resource" | "containerResource" => match (utilization.is_set(), average.is_set()) {
            (false, false) => utilization
                .required("must set either a target raw value or a target utilization", errors),
            (true, true) => average
                .forbidden("may not set both a target raw value and a target utilization", errors),
            _ => {}
        },
        "pods" if average.is_absent() => {
            average.required("must specify a positive target averageValue", errors);
        }
        "object" if value.is_absent() && average.is_absent() => {
            average.required("must set either a target value or averageValue", errors);
        }
        "external" => match (value.is_set(), average.is_set()) {
            (false, false) => average
                .required("must set either a target value for metric or a per-pod target", errors),
            (true, true) => value.forbidden(
                "may not set both a target value for metric and a per-pod target",
                errors,
            ),
            _ => {}
        },
        _ => {}
    }
}

fn check_target(target: &At<'_>, errors: &mut Errors) {
    let type_ = target.get("type");
    if type_.is_empty() {
        type_.required("must specify a metric target type", errors);
    }
    if !["Utilization", "Value", "AverageValue"].contains(&type_.text()) {
        type_.invalid_string("must be either Utilization, Value, or AverageValue", errors);
    }
    for field in ["value", "averageValue"].map(|field| target.get(field)) {
        if field.is_set()
            && !field
                .text()
                .parse::<Quantity>()
                .is_ok_and(|quantity| !quantity.is_negative() && !quantity.is_zero())
        {
            field.invalid("must be positive", errors);
        }
    }
    let utilization = target.get("averageUtilization");
    if utilization.number().is_some_and(|number| number < 1) {
        utilization.invalid("must be greater than 0", errors);
    }
}

/// Formats the Targets column: current and target values, such as `cpu: 10%/80%`.
pub(super) fn format_metrics(object: &Value) -> String {
    let list: Vec<String> = items(object, "/spec/metrics")
        .enumerate()
        .map(|(index, metric)| {
            let source = SOURCES
                .iter()
                .find(|(source_type, _)| *source_type == text(metric, "/type"))
                .map(|(_, field)| *field);
            let current = &object["status"]["currentMetrics"][index];
            source.map_or_else(
                || "<unknown type>".to_owned(),
                |field| format_metric(field, &metric[field], &current[field]["current"]),
            )
        })
        .collect();
    match list.len() {
        0 => "<none>".to_owned(),
        count if count > CELL_ITEMS_MAX => {
            format!("{} + {} more...", list[..CELL_ITEMS_MAX].join(", "), count - CELL_ITEMS_MAX)
        }
        _ => list.join(", "),
    }
}

fn format_metric(field: &str, source: &Value, current: &Value) -> String {
    let target = &source["target"];
    let is_resource_metric = field.ends_with("esource");
    let format_value = |value: &Value, fallback: &str| match value {
        Value::Null => fallback.to_owned(),
        Value::String(text) => text.clone(),
        other => format!("{other}%"),
    };
    let pair = |field: &str, fallback: &str| {
        format!(
            "{}/{}",
            format_value(&current[field], "<unknown>"),
            format_value(&target[field], fallback)
        )
    };
    let average = target.get("averageValue").is_some();
    match (is_resource_metric, average) {
        (true, true) => format!("{}: {}", text(source, "/name"), pair("averageValue", "")),
        (true, false) => {
            format!("{}: {}", text(source, "/name"), pair("averageUtilization", "<auto>"))
        }
        (false, true) if field == "pods" => pair("averageValue", ""),
        (false, true) => format!("{} (avg)", pair("averageValue", "")),
        (false, false) => pair("value", ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn table_shows_current_and_target_values() {
        let cpu = json!({
            "type": "Resource",
            "resource": {"name": "cpu", "target": {"averageUtilization": 80}},
        });
        let pods = json!({"type": "Pods", "pods": {"target": {"averageValue": "10"}}});
        let current = json!([{"resource": {"current": {"averageUtilization": 9}}}]);
        let object =
            json!({"spec": {"metrics": [cpu, pods]}, "status": {"currentMetrics": current}});
        assert_eq!(format_metrics(&object), "cpu: 9%/80%, <unknown>/10");
    }

    #[test]
    fn metric_requires_exactly_one_source_and_a_target() {
        let metric = json!({
            "type": "Resource",
            "pods": {},
            "resource": {"name": "cpu", "target": {"type": "Utilization"}},
        });
        let mut errors = Vec::new();
        check(&At::new(&metric, "m"), &mut errors);
        let fields: Vec<_> = errors.iter().map(|error| error.field.as_str()).collect();
        assert_eq!(fields[fields.len() - 1], "m.pods");
        assert!(fields.contains(&"m.pods.target.averageValue"), "{fields:?}");
    }
}
