//! The strategy for DaemonSet objects.

use serde_json::{Value, json};

use crate::{
    check::{At, Errors, validate},
    kinds::{
        common::{AGE, NAME, age, column, default, ensure_map, format_map, name},
        deployment::template_cells,
        kind::Kind,
        pod::{set_template_defaults, validate_long_running_template, warnings},
        status,
    },
    object::{Pointer, meta},
};

/// The annotation through which apps/v1 exposes the pod template's generation.
const TEMPLATE_GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";

pub static DAEMON_SET: Kind = Kind {
    defaults: |object| {
        if let Some(template) = object.at_mut("/spec/template") {
            set_template_defaults(template);
        }
        // Set the annotation during defaulting, so that the writer's field manager owns it, as in
        // Kubernetes.
        if let Some(metadata) = ensure_map(object, "metadata")
            && let Some(annotations) =
                metadata.entry("annotations").or_insert_with(|| json!({})).as_object_mut()
        {
            default(annotations, TEMPLATE_GENERATION_ANNOTATION, "0");
        }
        let Some(spec) = ensure_map(object, "spec") else { return };
        default(spec, "revisionHistoryLimit", 10);
        let Some(strategy) =
            spec.entry("updateStrategy").or_insert_with(|| json!({})).as_object_mut()
        else {
            return;
        };
        default(strategy, "type", "RollingUpdate");
        if strategy["type"] == "RollingUpdate"
            && let Some(rolling) =
                strategy.entry("rollingUpdate").or_insert_with(|| json!({})).as_object_mut()
        {
            default(rolling, "maxUnavailable", 1);
            default(rolling, "maxSurge", 0);
        }
    },
    prepare_for_create: |object, _now| {
        object["status"] = json!({
            "currentNumberScheduled": 0,
            "numberMisscheduled": 0,
            "desiredNumberScheduled": 0,
            "numberReady": 0,
        });
        let generation = meta::annotation(object, TEMPLATE_GENERATION_ANNOTATION)
            .and_then(|text| text.parse().ok())
            .unwrap_or(0_i64);
        object["metadata"]["annotations"][TEMPLATE_GENERATION_ANNOTATION] =
            json!(generation.max(1).to_string());
    },
    prepare_for_update: |new, old| {
        let old_generation: i64 = meta::annotation(old, TEMPLATE_GENERATION_ANNOTATION)
            .and_then(|text| text.parse().ok())
            .unwrap_or(1);
        let changed = new["spec"]["template"] != old["spec"]["template"];
        new["metadata"]["annotations"][TEMPLATE_GENERATION_ANNOTATION] =
            json!((old_generation + i64::from(changed)).to_string());
    },
    validate: check,
    validate_on_create_only: true,
    validate_update: |new, old, errors| {
        At::root(new).get("spec.selector").immutable(&At::root(old).get("spec.selector"), errors);
        check(new, errors);
    },
    validate_status: |new, old, errors| {
        let status = At::root(new).get("status");
        for field in [
            "currentNumberScheduled",
            "numberMisscheduled",
            "desiredNumberScheduled",
            "numberReady",
            "observedGeneration",
            "updatedNumberScheduled",
            "numberAvailable",
            "numberUnavailable",
            "collisionCount",
        ] {
            status.get(field).not_negative(errors);
        }
        status::check_collision_count(new, old, errors);
    },
    warnings: |object, old| {
        let template = At::root(object).get("spec.template");
        let template_changed = old.is_none_or(|old| old["spec"]["template"] != *template.value);
        if template_changed { warnings::for_pod_template(&template) } else { Vec::new() }
    },
    columns: &[
        NAME,
        column("Desired", "integer", 0, "Number of nodes that should run the pod."),
        column("Current", "integer", 0, "Number of nodes that should run the pod and do."),
        column("Ready", "integer", 0, "Number of nodes whose pod is ready."),
        column("Up-to-date", "integer", 0, "Number of nodes whose pod has the latest template."),
        column(
            "Available",
            "integer",
            0,
            "Number of nodes whose pod has been ready for minReadySeconds.",
        ),
        column("Node Selector", "string", 0, "Node selector of the pod template."),
        AGE,
        column("Containers", "string", 1, "Names of the template's containers."),
        column("Images", "string", 1, "Images of the template's containers."),
        column("Selector", "string", 1, "Label selector for the pods."),
    ],
    cells: |object, now| {
        let number = |field: &str| json!(object["status"][field].as_i64().unwrap_or(0));
        let mut cells = vec![
            name(object),
            number("desiredNumberScheduled"),
            number("currentNumberScheduled"),
            number("numberReady"),
            number("updatedNumberScheduled"),
            number("numberAvailable"),
            json!(format_map(object.at("/spec/template/spec/nodeSelector"))),
            age(object, now),
        ];
        cells.extend(template_cells(object));
        cells
    },
    ..Kind::WITH_GENERATION_AND_STATUS
};

fn check(object: &Value, errors: &mut Errors) {
    let spec = At::root(object).get("spec");
    let selector = spec.get("selector");
    if selector.check_label_selector(errors) {
        validate::selector_matches_template(&spec, errors);
    }
    if selector.is_set()
        && selector.get("matchLabels").is_empty()
        && selector.get("matchExpressions").is_empty()
    {
        selector.invalid("empty selector is invalid for daemonset", errors);
    }
    errors.extend(validate_long_running_template(
        &object["spec"]["template"],
        "spec.template",
        "DaemonSet",
    ));
    spec.get("minReadySeconds").not_negative(errors);
    check_strategy(&spec.get("updateStrategy"), errors);
    spec.get("revisionHistoryLimit").not_negative(errors);
}

fn check_strategy(strategy: &At<'_>, errors: &mut Errors) {
    match strategy.get("type").text() {
        "OnDelete" => {}
        "RollingUpdate" => {
            let rolling = strategy.get("rollingUpdate");
            if rolling.is_absent() {
                return rolling.required("", errors);
            }
            let [unavailable, surge] =
                ["maxUnavailable", "maxSurge"].map(|field| rolling.get(field));
            for count in [&unavailable, &surge] {
                count.int_or_percent(errors);
                count.at_most_100_percent(errors);
            }
            match (unavailable.is_zero_int_or_percent(), surge.is_zero_int_or_percent()) {
                (true, true) => unavailable.required("cannot be 0 when maxSurge is 0", errors),
                (false, false) => {
                    surge.invalid("may not be set when maxUnavailable is non-zero", errors);
                }
                _ => {}
            }
        }
        _ => errors.push(validate::unknown_strategy(strategy, &["RollingUpdate", "OnDelete"])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    fn daemon_set() -> Value {
        json!({
            "metadata": {"name": "agent"},
            "spec": {
                "selector": {"matchLabels": {"app": "agent"}},
                "template": {
                    "metadata": {"labels": {"app": "agent"}},
                    "spec": {"containers": [{"name": "a", "image": "a:1"}]},
                },
            },
        })
    }

    #[test]
    fn minimal_daemon_set_is_defaulted_and_validated() {
        let mut object = daemon_set();
        DAEMON_SET.set_defaults(&mut object);
        assert_eq!(
            object["spec"]["updateStrategy"],
            json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1, "maxSurge": 0}})
        );
        assert_eq!(DAEMON_SET.validate(&object), vec![]);
        object["spec"]["updateStrategy"]["rollingUpdate"]["maxUnavailable"] = json!(0);
        let errors = DAEMON_SET.validate(&object);
        assert_eq!(
            errors[0].to_string(),
            "spec.updateStrategy.rollingUpdate.maxUnavailable: Required value: cannot be 0 when \
             maxSurge is 0"
        );
    }

    #[test]
    fn collision_count_cannot_decrease() {
        let generation = |count: i64| json!({"status": {"collisionCount": count}});
        let errors = DAEMON_SET.validate_status_update(&generation(1), &generation(2));
        assert_eq!(
            errors[0].to_string(),
            "status.collisionCount: Invalid value: 1: cannot be decremented"
        );
        assert_eq!(DAEMON_SET.validate_status_update(&generation(2), &generation(1)), vec![]);
    }

    #[test]
    fn template_generation_increments_on_template_change() {
        let mut old = daemon_set();
        DAEMON_SET.prepare_for_create(&mut old, jiff::Timestamp::UNIX_EPOCH);
        let mut new = old.clone();
        DAEMON_SET.prepare_for_update(&mut new, &old);
        assert_eq!(new["metadata"]["annotations"][TEMPLATE_GENERATION_ANNOTATION], "1");
        new["spec"]["template"]["spec"]["containers"][0]["image"] = json!("a:2");
        DAEMON_SET.prepare_for_update(&mut new, &old);
        assert_eq!(new["metadata"]["annotations"][TEMPLATE_GENERATION_ANNOTATION], "2");
    }
}
