//! The strategy for Pod objects (defaults, validation and columns), and pod spec helpers for other
//! components.

mod annotations;
mod columns;
mod containers;
mod defaults;
mod environment;
pub mod features;
mod handlers;
mod overlaps;
mod placement;
mod profiles;
pub(crate) mod requirements;
mod resize;
pub mod resources;
mod security;
mod status;
mod subresources;
mod update;
mod validation;
mod volumes;
pub mod warnings;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::common::restore_field;
use crate::{
    field::FieldError,
    object::{Pointer, text},
    strategy::{Column, Strategy},
};

pub use defaults::set_template_defaults;
pub(crate) use placement::check_node_selector;
pub(super) use placement::check_tolerations;
pub use requirements::{DEVICE_CLASS_RESOURCE, is_extended};
pub use validation::{validate_long_running_template, validate_template};

pub struct PodStrategy;

impl Strategy for PodStrategy {
    fn metadata_kept_by_status(&self) -> &'static [&'static str] {
        &["ownerReferences"]
    }

    fn set_defaults(&self, object: &mut Value) {
        defaults::set_spec_defaults(object);
    }

    fn prepare_for_create(&self, object: &mut Value, now: Timestamp) {
        object["status"] =
            json!({ "phase": "Pending", "qosClass": resources::qos_class(&object["spec"]) });
        placement::set_gated_condition(object, now);
        profiles::set_from_annotations(object);
        placement::merge_label_keys_into_selectors(object);
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        validation::validate_new_pod(object)
    }

    fn prepare_for_update(&self, new: &mut Value, old: &Value) {
        super::gang::restore_scheduling_group(new, old, "/spec");
        restore_field(new, old, "status");
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        update::validate(new, old)
    }

    fn complete_status(&self, new: &mut Value, old: &Value, _now: Timestamp) {
        status::complete(new, old);
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        status::validate(new, old)
    }

    fn prepare_for_subresource_update(&self, subresource: &str, new: &mut Value, old: &Value) {
        subresources::prepare(subresource, new, old);
    }

    fn validate_subresource_update(
        &self,
        subresource: &str,
        new: &Value,
        old: &Value,
    ) -> Vec<FieldError> {
        subresources::validate(subresource, new, old)
    }

    fn has_generation(&self) -> bool {
        true
    }

    fn grace_period_seconds(&self, object: &Value, requested: Option<i64>) -> Option<i64> {
        let finished = matches!(text(object, "/status/phase"), "Succeeded" | "Failed");
        if finished || text(object, "/spec/nodeName").is_empty() {
            return Some(0);
        }
        let default =
            object.at("/spec/terminationGracePeriodSeconds").and_then(Value::as_i64).unwrap_or(30);
        let seconds = requested.unwrap_or(default);
        // A negative grace period becomes one second, so that the deletion is still graceful.
        Some(if seconds < 0 { 1 } else { seconds })
    }

    fn selectable_fields(&self) -> &'static [&'static str] {
        &[
            "spec.nodeName",
            "spec.restartPolicy",
            "spec.schedulerName",
            "spec.serviceAccountName",
            "spec.hostNetwork",
            "status.phase",
            "status.podIP",
            "status.podIPs",
            "status.nominatedNodeName",
        ]
    }

    fn field_value(&self, object: &Value, path: &str) -> String {
        if path == "spec.hostNetwork" {
            return object
                .at("/spec/hostNetwork")
                .and_then(Value::as_bool)
                .unwrap_or(false)
                .to_string();
        }
        crate::object::field(object, path).as_str().unwrap_or_default().to_owned()
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        // Warn only on create. Updates are frequent and mostly come from controllers.
        if old.is_none() { warnings::for_pod(object) } else { Vec::new() }
    }

    fn columns(&self) -> &'static [Column] {
        columns::COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        columns::cells(object, now)
    }

    fn table_paths(&self) -> Option<&'static [&'static str]> {
        Some(columns::TABLE_PATHS)
    }

    fn row_conditions(&self, object: &Value) -> Option<Value> {
        columns::row_conditions(object)
    }
}
