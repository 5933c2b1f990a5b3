//! The strategy for Deployment objects.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    common::{
        AGE, NAME, age, column, default, ensure_map, items, join_or_none, name, restore_field,
    },
    pod::{set_template_defaults, validate_long_running_template, warnings},
    status,
};
use crate::{
    check::{At, validate},
    field::FieldError,
    object::{Pointer, text},
    strategy::{Column, Strategy},
};

const COLUMNS: &[Column] = &[
    NAME,
    column("Ready", "string", 0, "Number of ready pods out of the desired number."),
    column("Up-to-date", "string", 0, "Number of pods with the latest template."),
    column("Available", "string", 0, "Number of pods that have been ready for minReadySeconds."),
    AGE,
    column("Containers", "string", 1, "Names of the template's containers."),
    column("Images", "string", 1, "Images of the template's containers."),
    column("Selector", "string", 1, "Label selector for the pods."),
];

pub struct DeploymentStrategy;

impl Strategy for DeploymentStrategy {
    fn metadata_kept_by_status(&self) -> &'static [&'static str] {
        &["labels"]
    }

    fn set_defaults(&self, object: &mut Value) {
        if let Some(spec) = ensure_map(object, "spec") {
            default(spec, "replicas", 1);
            default(spec, "revisionHistoryLimit", 10);
            default(spec, "progressDeadlineSeconds", 600);
            let strategy = spec.entry("strategy").or_insert_with(|| json!({}));
            if let Some(strategy) = strategy.as_object_mut() {
                default(strategy, "type", "RollingUpdate");
            }
            if strategy["type"] == "RollingUpdate"
                && let Some(rolling) = ensure_map(strategy, "rollingUpdate")
            {
                default(rolling, "maxUnavailable", "25%");
                default(rolling, "maxSurge", "25%");
            }
        }
        if let Some(template) = object.at_mut("/spec/template") {
            set_template_defaults(template);
        }
    }

    fn prepare_for_create(&self, object: &mut Value, _now: Timestamp) {
        object["status"] = json!({});
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        validate::not_negative(object, "/spec/replicas", &mut errors);
        if validate::workload_selector(object, &mut errors) {
            errors.extend(validate_long_running_template(
                &object["spec"]["template"],
                "spec.template",
                "ReplicaSet",
            ));
        }
        validate_strategy(&object["spec"]["strategy"], &mut errors);
        for field in ["minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds"] {
            validate::not_negative(object, &format!("/spec/{field}"), &mut errors);
        }
        let spec = &object["spec"];
        let deadline = spec["progressDeadlineSeconds"].as_i64();
        let min_ready_seconds = spec["minReadySeconds"].as_i64().unwrap_or(0);
        if deadline.is_some_and(|deadline| deadline <= min_ready_seconds) {
            let detail = "must be greater than minReadySeconds";
            errors.push(FieldError::invalid(
                "spec.progressDeadlineSeconds",
                &spec["progressDeadlineSeconds"],
                detail,
            ));
        }
        errors
    }

    fn prepare_for_update(&self, new: &mut Value, old: &Value) {
        restore_field(new, old, "status");
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate(new);
        validate::immutable(new, old, "/spec/selector", &mut errors);
        errors
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        const COUNTS: &[&str] = &[
            "observedGeneration",
            "replicas",
            "updatedReplicas",
            "readyReplicas",
            "availableReplicas",
            "unavailableReplicas",
            "terminatingReplicas",
            "collisionCount",
        ];
        let status = At::root(new).get("status");
        let mut errors = Vec::new();
        status::check_replicas(
            &status,
            COUNTS,
            &["updatedReplicas", "readyReplicas", "availableReplicas"],
            &mut errors,
        );
        status::check_collision_count(new, old, &mut errors);
        errors
    }

    fn has_generation(&self) -> bool {
        true
    }

    // Annotation changes increment the generation, because annotations are copied to the
    // ReplicaSets.
    fn generation_metadata_field(&self) -> Option<&'static str> {
        Some("annotations")
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        warnings::for_workload(object, old, "spec.template")
    }

    fn columns(&self) -> &'static [Column] {
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let number = |pointer: &str| object.at(pointer).and_then(Value::as_i64).unwrap_or(0);
        let mut cells = vec![
            name(object),
            json!(format!("{}/{}", number("/status/readyReplicas"), number("/spec/replicas"))),
            json!(number("/status/updatedReplicas")),
            json!(number("/status/availableReplicas")),
            age(object, now),
        ];
        cells.extend(template_cells(object));
        cells
    }
}

/// The Containers, Images and Selector cells of a workload.
pub(super) fn template_cells(object: &Value) -> [Value; 3] {
    let containers = |field: &str| {
        let text = items(object, "/spec/template/spec/containers")
            .map(|container| text(container, field).to_owned());
        json!(join_or_none(text))
    };
    [containers("/name"), containers("/image"), json!(format_selector(&object["spec"]["selector"]))]
}

/// Formats a label selector, sorted by key.
pub(super) fn format_selector(selector: &Value) -> String {
    let pairs = selector["matchLabels"].as_object().into_iter().flatten();
    let pairs = pairs.map(|(key, value)| {
        (key.as_str(), format!("{key}={}", value.as_str().unwrap_or_default()))
    });
    let expression = |expression| {
        let key = text(expression, "/key");
        let mut values: Vec<&str> =
            items(expression, "/values").filter_map(Value::as_str).collect();
        values.sort_unstable();
        let values = values.join(",");
        let text = match text(expression, "/operator") {
            "In" => format!("{key} in ({values})"),
            "NotIn" => format!("{key} notin ({values})"),
            "Exists" => key.to_owned(),
            _ => format!("!{key}"),
        };
        (key, text)
    };
    let mut requirements: Vec<_> =
        pairs.chain(items(selector, "/matchExpressions").map(expression)).collect();
    requirements.sort_by_key(|(key, _)| *key);
    join_or_none(requirements.into_iter().map(|(_, text)| text))
}

fn validate_strategy(strategy: &Value, errors: &mut Vec<FieldError>) {
    match text(strategy, "/type") {
        "Recreate" => {
            if strategy.get("rollingUpdate").is_some() {
                let detail = "may not be specified when strategy `type` is 'Recreate'";
                errors.push(FieldError::forbidden("spec.strategy.rollingUpdate", detail));
            }
        }
        "RollingUpdate" => {
            let rolling = At::new(&strategy["rollingUpdate"], "spec.strategy.rollingUpdate");
            let [unavailable, surge] =
                ["maxUnavailable", "maxSurge"].map(|field| rolling.get(field));
            unavailable.int_or_percent(errors);
            surge.int_or_percent(errors);
            if unavailable.is_zero_int_or_percent() && surge.is_zero_int_or_percent() {
                unavailable.invalid("may not be 0 when `maxSurge` is 0", errors);
            }
            unavailable.at_most_100_percent(errors);
        }
        _ => errors.push(validate::unknown_strategy(
            &At::new(strategy, "spec.strategy"),
            &["Recreate", "RollingUpdate"],
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deployment() -> Value {
        let mut object = json!({
            "metadata": {"name": "nginx"},
            "spec": {
                "selector": {"matchLabels": {"app": "nginx"}},
                "template": {
                    "metadata": {"labels": {"app": "nginx"}},
                    "spec": {"containers": [{"name": "nginx", "image": "nginx:1.21"}]},
                },
            },
        });
        DeploymentStrategy.set_defaults(&mut object);
        object
    }

    #[test]
    fn defaults_match_kubernetes() {
        let object = deployment();
        assert_eq!(
            object["spec"]["strategy"],
            json!({
                "type": "RollingUpdate",
                "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"},
            })
        );
        assert_eq!(object["spec"]["template"]["spec"]["restartPolicy"], "Always");
        assert!(object["spec"]["template"]["spec"].get("enableServiceLinks").is_none());
        assert!(DeploymentStrategy.validate(&object).is_empty());
    }

    #[test]
    fn validation_errors_match_kubernetes() {
        for (pointer, value, message) in [
            (
                "/spec/replicas",
                json!(-1),
                "spec.replicas: Invalid value: -1: must be greater than or equal to 0",
            ),
            (
                "/spec/template/metadata/labels",
                json!({"app": "other"}),
                "spec.template.metadata.labels: Invalid value: {\"app\":\"other\"}: `selector` \
                 does not match template `labels`",
            ),
            (
                "/spec/strategy/rollingUpdate/maxSurge",
                json!("+5%"),
                "spec.strategy.rollingUpdate.maxSurge: Invalid value: \"+5%\": a valid percent \
                 string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', \
                 regex used for validation is '[0-9]+%')",
            ),
        ] {
            let mut object = deployment();
            if let Some(field) = object.pointer_mut(pointer) {
                *field = value;
            }
            let errors: Vec<_> =
                DeploymentStrategy.validate(&object).iter().map(ToString::to_string).collect();
            assert_eq!(errors, [message]);
        }
    }

    #[test]
    fn formatted_selector_is_sorted_by_key() {
        let selector = json!({
            "matchLabels": {"app": "web"},
            "matchExpressions": [
                {"key": "tier", "operator": "In", "values": ["front", "back"]},
                {"key": "a", "operator": "Exists"},
                {"key": "old", "operator": "DoesNotExist"},
            ],
        });
        assert_eq!(format_selector(&selector), "a,app=web,!old,tier in (back,front)");
        assert_eq!(format_selector(&json!({})), "<none>");
    }
}
