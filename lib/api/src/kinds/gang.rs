//! The gang scheduling API: PodGroup, Workload, the pod's `schedulingGroup` and the annotation of
//! Jobs.

use serde_json::{Value, json};

use super::{
    common::{AGE, NAME, age, column, items, name, restore_field},
    kind::Kind,
    status,
};
use crate::{
    check::{At, Errors},
    gates, names,
    object::text,
};

/// Annotation that makes a Job's pods one gang: `true` for all that run in parallel, or the gang's
/// minimum.
pub const JOB_ANNOTATION: &str = "kontiki.io/gang";
/// Type of the condition that the scheduler sets on a PodGroup.
pub const SCHEDULED: &str = "PodGroupScheduled";
const TEMPLATES_MAX: usize = 8;

pub(super) static POD_GROUP: Kind = Kind {
    validate: |object, errors| {
        let spec = At::root(object).get("spec");
        let workload = spec.get("podGroupTemplateRef.workload");
        if spec.get("podGroupTemplateRef").is_set() && workload.must_be_set(errors) {
            workload.get("workloadName").require_valid_name(names::dns_subdomain, errors);
            workload.get("podGroupTemplateName").require_valid_name(names::dns_label, errors);
        }
        check_policy(&spec, errors);
    },
    validate_update: |new, old, errors| {
        check_immutable(["spec.podGroupTemplateRef", "spec.schedulingPolicy"], new, old, errors);
    },
    validate_status: |new, _old, errors| {
        status::check_conditions(&At::root(new).get("status.conditions"), errors);
    },
    columns: &[
        NAME,
        column("Policy", "string", 0, "Scheduling policy: Basic or Gang."),
        column("Workload", "string", 0, "Workload whose template the group was created from."),
        column("Status", "string", 0, "Whether the group's minimum has been placed."),
        AGE,
    ],
    cells: |object, now| {
        let policy =
            if object["spec"]["schedulingPolicy"]["gang"].is_object() { "Gang" } else { "Basic" };
        let workload = object["spec"]["podGroupTemplateRef"]["workload"]["workloadName"]
            .as_str()
            .unwrap_or("<none>");
        let scheduled =
            items(object, "/status/conditions").find(|condition| condition["type"] == SCHEDULED);
        let status = scheduled.map_or("Pending", |condition| text(condition, "/reason"));
        vec![name(object), json!(policy), json!(workload), json!(status), age(object, now)]
    },
    ..Kind::WITH_STATUS
};

pub(super) static WORKLOAD: Kind = Kind {
    validate: |object, errors| {
        let [controller, templates] = ["spec.controllerRef", "spec.podGroupTemplates"]
            .map(|field| At::root(object).get(field));
        if controller.is_set() {
            controller.get("apiGroup").validate_if_non_empty(names::dns_subdomain, errors);
            controller.get("kind").require_valid_name(names::path_segment, errors);
            controller.get("name").require_valid_name(names::path_segment, errors);
        }
        if templates.is_empty() {
            templates.required("must have at least one item", errors);
        }
        templates.max_items(TEMPLATES_MAX, errors);
        let mut seen = std::collections::BTreeSet::new();
        for template in templates.elements() {
            let name = template.get("name");
            name.require_valid_name(names::dns_label, errors);
            if !seen.insert(name.text()) {
                name.duplicate(errors);
            }
            check_policy(&template, errors);
        }
    },
    validate_update: |new, old, errors| {
        check_immutable(["spec.controllerRef", "spec.podGroupTemplates"], new, old, errors);
    },
    ..Kind::NEW
};

fn check_immutable(fields: [&str; 2], new: &Value, old: &Value, errors: &mut Errors) {
    for field in fields {
        At::root(new).get(field).immutable(&At::root(old).get(field), errors);
    }
}

/// Validates the fields that a PodGroup shares with its template.
fn check_policy(spec: &At<'_>, errors: &mut Errors) {
    let policy = spec.get("schedulingPolicy");
    if policy.get("basic").is_set() == policy.get("gang").is_set() {
        policy.invalid_without_value("must specify exactly one of: `basic`, `gang`", errors);
    }
    policy.get("gang.minCount").positive(errors);
    spec.get("disruptionMode").one_of(&["Pod"], errors);
    for (field, remedy) in [
        ("priority", "set priorityClassName"),
        ("priorityClassName", "set it"),
        ("resourceClaims", "set it"),
        ("schedulingConstraints", "use pod affinity"),
    ] {
        if spec.get(field).is_set() {
            spec.get(field)
                .forbidden(format!("is not supported on a group; {remedy} on the pods"), errors);
        }
    }
}

/// Parses [`JOB_ANNOTATION`] into an upper bound of the gang's minimum. `None` for `false` and for
/// an invalid value.
#[must_use]
pub fn parse_job_min_count(annotation: &str) -> Option<i64> {
    if annotation == "true" {
        Some(i64::MAX)
    } else {
        annotation.parse().ok().filter(|count| *count > 0)
    }
}

fn annotation<'a>(job: &At<'a>) -> At<'a> {
    let annotations = job.get("metadata.annotations");
    At::new(&annotations.value[JOB_ANNOTATION], annotations.path.key(JOB_ANNOTATION))
}

/// Validates [`JOB_ANNOTATION`] of a Job or a Job template, unless `old` has the same value.
pub(super) fn check_job(job: &At<'_>, old: &Value, errors: &mut Errors) {
    let gang_annotation = annotation(job);
    if gang_annotation.is_absent()
        || gang_annotation.text() == "false"
        || gang_annotation.value == annotation(&At::root(old)).value
    {
        return;
    }
    let parallelism = job.get("spec.parallelism").number().unwrap_or(1);
    match parse_job_min_count(gang_annotation.text()) {
        None => gang_annotation.invalid("must be true, false or a positive number of pods", errors),
        Some(minimum) if minimum > parallelism && gang_annotation.text() != "true" => {
            gang_annotation.invalid("must not exceed parallelism", errors);
        }
        _ if !gates::gang_scheduling() => {
            gang_annotation.forbidden("requires servers with --enable-gang-scheduling", errors);
        }
        _ if job.get("spec.template.spec.schedulingGroup").is_set() => {
            gang_annotation
                .forbidden("may not be set if the pod template has a schedulingGroup", errors);
        }
        _ => {}
    }
}

/// Validates [`JOB_ANNOTATION`] on a write of a Job. It is immutable, because existing pods cannot
/// join or leave a group.
pub(super) fn check_job_annotation(new: &Value, old: Option<&Value>, errors: &mut Errors) {
    match old {
        Some(old) => annotation(&At::root(new)).immutable(&annotation(&At::root(old)), errors),
        None => check_job(&At::root(new), &Value::Null, errors),
    }
}

/// Restores the immutable `schedulingGroup` of the pod spec at `pointer`. With the gate off the
/// decoder drops it, which would make every update of an object that has it invalid.
pub(super) fn restore_scheduling_group(new: &mut Value, old: &Value, pointer: &str) {
    if !gates::gang_scheduling()
        && let Some(old) = old.pointer(pointer).filter(|spec| spec.get("schedulingGroup").is_some())
        && let Some(new) = new.pointer_mut(pointer)
    {
        restore_field(new, old, "schedulingGroup");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{kinds::batch::JOB, strategy::Strategy};

    #[test]
    fn invalid_and_unsupported_group_fields_are_named() {
        let gang = |count: i64| json!({"gang": {"minCount": count}});
        for (spec, expected) in [
            (json!({"schedulingPolicy": gang(3), "disruptionMode": "Pod"}), ""),
            (json!({"schedulingPolicy": {"basic": {}}}), ""),
            (json!({"schedulingPolicy": {}}), "spec.schedulingPolicy"),
            (json!({"schedulingPolicy": gang(0)}), "spec.schedulingPolicy.gang.minCount"),
            (json!({"schedulingPolicy": gang(1), "priority": 1}), "spec.priority"),
            (
                json!({"schedulingPolicy": gang(1), "podGroupTemplateRef": {}}),
                "spec.podGroupTemplateRef.workload",
            ),
        ] {
            let fields: String = POD_GROUP
                .validate(&json!({"spec": spec}))
                .into_iter()
                .map(|error| error.field)
                .collect();
            assert_eq!(fields, expected);
        }
        let template = json!({"name": "a", "schedulingPolicy": gang(1)});
        let errors = |count: usize| {
            WORKLOAD.validate(&json!({"spec": {"podGroupTemplates": vec![&template; count]}})).len()
        };
        assert_eq!([0, 1, 2].map(errors), [1, 0, 1]);
    }

    #[test]
    fn without_the_gate_new_gangs_are_rejected_and_existing_jobs_stay_writable() {
        let job = |value: &str| {
            json!({
                "metadata": {"annotations": {JOB_ANNOTATION: value}},
                "spec": {"template": {"spec": {}}},
            })
        };
        for (value, expected) in [
            ("true", "--enable-gang-scheduling"),
            ("0", "positive number"),
            ("2", "exceed parallelism"),
        ] {
            assert!(
                JOB.validate_version(&job(value), None)[0].to_string().contains(expected),
                "{value}"
            );
        }
        let mut new = job("true");
        let mut old = job("true");
        old["spec"]["template"]["spec"]["schedulingGroup"] = json!({"podGroupName": "g"});
        JOB.prepare_for_update(&mut new, &old);
        assert_eq!((&new["spec"], JOB.validate_version(&new, Some(&old))), (&old["spec"], vec![]));
    }
}
