//! The strategy for ReplicaSet objects.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    common::{AGE, NAME, age, column, default, ensure_map, name, restore_field},
    deployment::template_cells,
    pod::{set_template_defaults, validate_long_running_template, warnings},
    status,
};
use crate::{
    check::{At, Errors, validate},
    field::FieldError,
    object::Pointer,
    strategy::{Column, Strategy},
};

const COLUMNS: &[Column] = &[
    NAME,
    column("Desired", "integer", 0, "Desired number of pods."),
    column("Current", "integer", 0, "Current number of pods."),
    column("Ready", "integer", 0, "Number of ready pods."),
    AGE,
    column("Containers", "string", 1, "Names of the template's containers."),
    column("Images", "string", 1, "Images of the template's containers."),
    column("Selector", "string", 1, "Label selector for the pods."),
];

pub struct ReplicaSetStrategy;

/// Validates the replica counts in the status. Shared with ReplicationController.
pub(super) fn check_status(object: &Value, errors: &mut Errors) {
    const COUNTS: &[&str] = &[
        "replicas",
        "fullyLabeledReplicas",
        "readyReplicas",
        "availableReplicas",
        "observedGeneration",
        "terminatingReplicas",
    ];
    let subset_counts = &["fullyLabeledReplicas", "readyReplicas", "availableReplicas"];
    status::check_replicas(&At::root(object).get("status"), COUNTS, subset_counts, errors);
}

impl Strategy for ReplicaSetStrategy {
    fn set_defaults(&self, object: &mut Value) {
        if let Some(spec) = ensure_map(object, "spec") {
            default(spec, "replicas", 1);
        }
        if let Some(template) = object.at_mut("/spec/template") {
            set_template_defaults(template);
        }
    }

    fn prepare_for_create(&self, object: &mut Value, _now: Timestamp) {
        object["status"] = json!({ "replicas": 0 });
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        validate::not_negative(object, "/spec/replicas", &mut errors);
        validate::not_negative(object, "/spec/minReadySeconds", &mut errors);
        if validate::workload_selector(object, &mut errors) {
            errors.extend(validate_long_running_template(
                &object["spec"]["template"],
                "spec.template",
                "ReplicaSet",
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

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        check_status(new, &mut errors);
        errors
    }

    fn has_generation(&self) -> bool {
        true
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        warnings::for_workload(object, old, "spec.template")
    }

    fn columns(&self) -> &'static [Column] {
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let number = |pointer: &str| json!(object.at(pointer).and_then(Value::as_i64).unwrap_or(0));
        let mut cells = vec![
            name(object),
            number("/spec/replicas"),
            number("/status/replicas"),
            number("/status/readyReplicas"),
            age(object, now),
        ];
        cells.extend(template_cells(object));
        cells
    }
}
