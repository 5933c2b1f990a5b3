//! The strategy for ReplicationController objects.

use serde_json::{Value, json};

use crate::{
    check::{At, Errors, selector_matches},
    kinds::{
        common::{AGE, NAME, age, column, default, ensure_map, format_map, name},
        deployment::template_cells,
        kind::Kind,
        pod::{set_template_defaults, validate_long_running_template, warnings},
        replica_set,
    },
    object::Pointer,
};

pub static REPLICATION_CONTROLLER: Kind = Kind {
    defaults: |object| {
        if let Some(template) =
            object.at_mut("/spec/template").filter(|template| !template.is_null())
        {
            set_template_defaults(template);
        }
        let labels = object
            .at("/spec/template/metadata/labels")
            .filter(|labels| labels.is_object())
            .cloned();
        let Some(spec) = ensure_map(object, "spec") else { return };
        default(spec, "replicas", 1);
        let Some(labels) = labels else { return };
        default(spec, "selector", labels.clone());
        if let Some(metadata) = ensure_map(object, "metadata") {
            default(metadata, "labels", labels);
        }
    },
    prepare_for_create: |object, _now| object["status"] = json!({"replicas": 0}),
    validate: check,
    validate_status: |new, _old, errors| replica_set::check_status(new, errors),
    selectable_fields: &["status.replicas"],
    field_value: |object, _path| object["status"]["replicas"].as_i64().unwrap_or(0).to_string(),
    warnings: |object, old| warnings::for_workload(object, old, "spec.template"),
    columns: &[
        NAME,
        column("Desired", "integer", 0, "Desired number of pods."),
        column("Current", "integer", 0, "Current number of pods."),
        column("Ready", "integer", 0, "Number of ready pods."),
        AGE,
        column("Containers", "string", 1, "Names of the template's containers."),
        column("Images", "string", 1, "Images of the template's containers."),
        column("Selector", "string", 1, "Label selector for the pods."),
    ],
    cells: |object, now| {
        let number = |pointer: &str| json!(object.at(pointer).and_then(Value::as_i64).unwrap_or(0));
        let [containers, images, _] = template_cells(object);
        let selector = json!(format_map(object.at("/spec/selector")));
        vec![
            name(object),
            number("/spec/replicas"),
            number("/status/replicas"),
            number("/status/readyReplicas"),
            age(object, now),
            containers,
            images,
            selector,
        ]
    },
    ..Kind::WITH_GENERATION_AND_STATUS
};

fn check(object: &Value, errors: &mut Errors) {
    let spec = At::root(object).get("spec");
    spec.get("minReadySeconds").not_negative(errors);
    let selector = spec.get("selector");
    if selector.is_empty() {
        selector.required("", errors);
    }
    spec.get("replicas").not_negative(errors);
    let template = spec.get("template");
    if template.is_absent() {
        return template.required("", errors);
    }
    let labels = template.get("metadata.labels");
    if !selector.is_empty()
        && !selector_matches(&json!({ "matchLabels": selector.value }), labels.value)
    {
        labels.invalid("`selector` does not match template `labels`", errors);
    }
    errors.extend(validate_long_running_template(
        template.value,
        &template.path,
        "ReplicationController",
    ));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn selector_and_labels_come_from_the_template() {
        let mut object = json!({
            "metadata": {"name": "a"},
            "spec": {
                "template": {
                    "metadata": {"labels": {"app": "x"}},
                    "spec": {"containers": [{"name": "a", "image": "a:1"}]},
                },
            },
        });
        REPLICATION_CONTROLLER.set_defaults(&mut object);
        assert_eq!(
            (&object["spec"]["selector"], &object["metadata"]["labels"]),
            (&json!({"app": "x"}), &json!({"app": "x"}))
        );
        assert_eq!(object["spec"]["replicas"], 1);
        assert_eq!(REPLICATION_CONTROLLER.validate(&object), vec![]);
        object["spec"]["selector"] = json!({"app": "y"});
        assert_eq!(
            REPLICATION_CONTROLLER.validate(&object)[0].field,
            "spec.template.metadata.labels"
        );
    }
}
