//! The strategy for Namespace objects.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::common::{AGE, NAME, age, column, default_if_empty, items, name, restore_field};
use crate::{
    check::At,
    field::FieldError,
    names,
    object::{STANDARD_FINALIZERS, meta, text},
    strategy::{Column, Strategy},
};

const COLUMNS: &[Column] =
    &[NAME, column("Status", "string", 0, "Whether the namespace is active or terminating."), AGE];

/// Sets the `kubernetes.io/metadata.name` label, so that label selectors can match a namespace by
/// name.
fn set_name_label(object: &mut Value) {
    let namespace_name = json!(text(object, "/metadata/name"));
    if namespace_name != ""
        && object["metadata"]["labels"]["kubernetes.io/metadata.name"] != namespace_name
    {
        object["metadata"]["labels"]["kubernetes.io/metadata.name"] = namespace_name;
    }
}

fn check_finalizers<'a>(finalizers: impl Iterator<Item = At<'a>>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for name in finalizers {
        name.validate_with(names::qualified_name, &mut errors);
        if !name.text().contains('/') && !STANDARD_FINALIZERS.contains(&name.text()) {
            name.invalid(
                "name is neither a standard finalizer name nor is it fully qualified",
                &mut errors,
            );
        }
    }
    errors
}

pub struct NamespaceStrategy;

impl Strategy for NamespaceStrategy {
    fn set_defaults(&self, object: &mut Value) {
        if let Some(status) = object.get_mut("status").and_then(Value::as_object_mut) {
            default_if_empty(status, "phase", "Active");
        }
        set_name_label(object);
    }

    fn prepare_for_create(&self, object: &mut Value, _now: Timestamp) {
        // The name may have been generated after defaulting.
        set_name_label(object);
        let mut finalizers: Vec<Value> = items(object, "/spec/finalizers").cloned().collect();
        if !finalizers.iter().any(|name| name == "kubernetes") {
            finalizers.push("kubernetes".into());
        }
        object["spec"] = json!({ "finalizers": finalizers });
        object["status"] = json!({ "phase": "Active" });
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        // On create, Kubernetes omits the list index from the error path.
        let finalizers =
            At::root(object).items("spec.finalizers").map(|name| name.with_path("spec.finalizers"));
        check_finalizers(finalizers)
    }

    fn prepare_for_update(&self, new: &mut Value, old: &Value) {
        restore_field(new, old, "spec");
        restore_field(new, old, "status");
    }

    fn validate_update(&self, _new: &Value, _old: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    fn complete_status(&self, new: &mut Value, _old: &Value, _now: Timestamp) {
        if new["status"]["phase"].is_null() {
            new["status"]["phase"] = json!("Active");
        }
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        let phase = text(new, "/status/phase");
        let deleting = meta::is_deleting(new);
        let detail = match (phase, deleting) {
            ("Active", false) | ("Terminating", true) => return Vec::new(),
            (_, false) => "may only be 'Active' if `deletionTimestamp` is empty",
            (_, true) => "may only be 'Terminating' if `deletionTimestamp` is not empty",
        };
        vec![FieldError::invalid("status.Phase", &json!(phase), detail)]
    }

    fn validate_subresource_update(
        &self,
        _subresource: &str,
        new: &Value,
        _old: &Value,
    ) -> Vec<FieldError> {
        check_finalizers(At::root(new).items("spec.finalizers"))
    }

    fn validate_name(&self, name: &str) -> Vec<String> {
        names::dns_label(name)
    }

    fn selectable_fields(&self) -> &'static [&'static str] {
        &["status.phase"]
    }

    fn columns(&self) -> &'static [Column] {
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object), json!(text(object, "/status/phase")), age(object, now)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unqualified_finalizers_are_rejected_on_create_and_finalize() {
        let namespace = json!({"spec": {"finalizers": ["kubernetes", "example.com/a", "mine"]}});
        let texts =
            |errors: Vec<FieldError>| errors.iter().map(ToString::to_string).collect::<Vec<_>>();
        let detail = "Invalid value: \"mine\": name is neither a standard finalizer name nor is \
                      it fully qualified";
        assert_eq!(
            texts(NamespaceStrategy.validate(&namespace)),
            [format!("spec.finalizers: {detail}")]
        );
        let finalized =
            NamespaceStrategy.validate_subresource_update("finalize", &namespace, &json!({}));
        assert_eq!(texts(finalized), [format!("spec.finalizers[2]: {detail}")]);
    }
}
