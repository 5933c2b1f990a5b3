//! The strategy for Job objects.

use serde_json::{Map, Value, json};

use super::{failure_policy, job_status};
use crate::{
    check::{At, Errors, has_condition, selector_matches, validate},
    duration,
    kinds::{
        common::{
            AGE, NAME, age, column, default, default_if_empty, ensure_map, items, items_mut, name,
        },
        deployment::template_cells,
        gang,
        kind::Kind,
        pod::{set_template_defaults, validate_template, warnings},
    },
    names,
    object::{Pointer, meta, text},
};

/// Labels that link pods to their Job: the legacy key and the prefixed key.
const UID_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];
const NAME_LABELS: [&str; 2] = ["job-name", "batch.kubernetes.io/job-name"];
/// Limits of indexed jobs.
const INDEXED_PARALLELISM_MAX: i64 = 100_000;
const FAILED_INDEXES_MAX: i64 = 100_000;
const COMPLETIONS_SOFT_LIMIT: i64 = 100_000;
const HIGH_COMPLETIONS_FIELD_MAX: i64 = 10_000;

pub static JOB: Kind = Kind {
    defaults: |object| {
        let labels = object
            .at("/spec/template/metadata/labels")
            .filter(|labels| labels.is_object())
            .cloned();
        let is_generated = object["spec"]["manualSelector"] != true;
        if let Some(metadata) = ensure_map(object, "metadata")
            && let Some(mut labels) = labels
            && metadata.get("labels").and_then(Value::as_object).is_none_or(Map::is_empty)
        {
            // The Job also gets the generated pod labels. Their values are filled in once its name
            // and UID are known.
            if let Some(labels) = labels.as_object_mut().filter(|_| is_generated) {
                NAME_LABELS.iter().chain(&UID_LABELS).for_each(|label| default(labels, label, ""));
            }
            metadata.insert("labels".into(), labels);
        }
        if let Some(spec) = object.get_mut("spec") {
            set_spec_defaults(spec);
        }
    },
    prepare_for_create: |object, _now| generate_selector(object),
    validate: |object, errors| {
        check_generated_selector(object, errors);
        let spec = At::root(object).get("spec");
        check_spec(&spec, errors);
        let selector = spec.get("selector");
        if !selector.must_be_set(errors) || selector.check_label_selector(errors) {
            validate::selector_matches_template(&spec, errors);
        }
        check_pod_hostnames(object, errors);
    },
    prepare_for_update: |new, old| gang::restore_scheduling_group(new, old, "/spec/template/spec"),
    validate_update: check_update,
    validate_version: gang::check_job_annotation,
    validate_status: job_status::check,
    selectable_fields: &["status.successful"],
    selector_paths: Some(&["status.succeeded"]),
    field_value: |object, _path| object["status"]["succeeded"].as_i64().unwrap_or(0).to_string(),
    warnings: |object, old| {
        warnings::for_workload_name(object, old)
            .into_iter()
            .chain(spec_warnings(&At::root(object).get("spec")))
            .collect()
    },
    columns: &[
        NAME,
        column("Status", "string", 0, "Status of the job."),
        column(
            "Completions",
            "string",
            0,
            "Number of succeeded pods out of the desired completions.",
        ),
        column("Duration", "string", 0, "How long the job took, or has been running."),
        AGE,
        column("Containers", "string", 1, "Names of the template's containers."),
        column("Images", "string", 1, "Images of the template's containers."),
        column("Selector", "string", 1, "Label selector for the pods."),
    ],
    cells: |object, now| {
        let started = text(object, "/status/startTime");
        let elapsed = match text(object, "/status/completionTime").parse() {
            _ if started.is_empty() => String::new(),
            Ok(completed) => duration::since(started, completed),
            Err(_) => duration::since(started, now),
        };
        let mut cells = vec![
            name(object),
            json!(format_status(object)),
            json!(format_completions(object)),
            json!(elapsed),
            age(object, now),
        ];
        cells.extend(template_cells(object));
        cells
    },
    ..Kind::WITH_GENERATION_AND_STATUS
};

pub(super) fn set_spec_defaults(spec: &mut Value) {
    if let Some(template) = spec.get_mut("template") {
        set_template_defaults(template);
    }
    set_policy_defaults(spec);
    let Some(spec) = spec.as_object_mut() else { return };
    if !spec.contains_key("completions") && !spec.contains_key("parallelism") {
        spec.insert("completions".into(), json!(1));
    }
    default(spec, "parallelism", 1);
    default(
        spec,
        "backoffLimit",
        if spec.contains_key("backoffLimitPerIndex") { i32::MAX } else { 6 },
    );
    default(spec, "completionMode", "NonIndexed");
    default(spec, "suspend", false);
    default(
        spec,
        "podReplacementPolicy",
        if spec.contains_key("podFailurePolicy") { "Failed" } else { "TerminatingOrFailed" },
    );
    default(spec, "manualSelector", false);
}

/// Defaults the status of `onPodConditions` patterns to `True`. Also used for job templates.
pub(super) fn set_policy_defaults(spec: &mut Value) {
    for rule in items_mut(spec, "/podFailurePolicy/rules") {
        let patterns = items_mut(rule, "/onPodConditions").filter_map(Value::as_object_mut);
        patterns.for_each(|pattern| default_if_empty(pattern, "status", "True"));
    }
}

/// Generates the selector and labels from the Job's UID and name, unless `manualSelector` is true.
fn generate_selector(object: &mut Value) {
    if object["spec"]["manualSelector"] == true {
        return;
    }
    let name = meta::name(object).to_owned();
    let uid = meta::uid(object).to_owned();
    let pairs = NAME_LABELS
        .map(|label| (label, &name))
        .into_iter()
        .chain(UID_LABELS.map(|label| (label, &uid)));
    for (label, value) in pairs {
        let labels = &mut object["spec"]["template"]["metadata"]["labels"];
        if labels.get(label).is_none() {
            labels[label] = json!(value);
        }
        let job_label = object.at_mut("/metadata/labels").and_then(|labels| labels.get_mut(label));
        job_label
            .filter(|job_label| **job_label == "")
            .into_iter()
            .for_each(|job_label| *job_label = json!(value));
    }
    // A Job without labels inherits the pod template's labels.
    if meta::get(object, "labels").and_then(Value::as_object).is_none_or(Map::is_empty) {
        let labels = object["spec"]["template"]["metadata"]["labels"].clone();
        meta::set(object, "labels", labels);
    }
    let uid_label = UID_LABELS[1];
    if object["spec"]["selector"]["matchLabels"].get(uid_label).is_none() {
        object["spec"]["selector"]["matchLabels"][uid_label] = json!(uid);
    }
}

fn check_generated_selector(object: &Value, errors: &mut Errors) {
    let spec = At::root(object).get("spec");
    if *spec.get("manualSelector").value == json!(true) || spec.get("selector").is_absent() {
        return;
    }
    let name = meta::name(object);
    let uid = meta::uid(object);
    let labels = &object["spec"]["template"]["metadata"]["labels"];
    let expected: Vec<(&str, &str)> = UID_LABELS
        .iter()
        .zip(&NAME_LABELS)
        .flat_map(|(uid_label, name_label)| [(*uid_label, uid), (*name_label, name)])
        .collect();
    for (label, value) in &expected {
        let at = At::new(labels, format!("spec.template.metadata.labels[{label}]"));
        match labels[*label].as_str() {
            None => at.required(&format!("must be '{value}'"), errors),
            Some(actual) if actual != *value => {
                At::new(labels, at.path).invalid(format!("must be '{value}'"), errors);
            }
            Some(_) => {}
        }
    }
    let expected: Value = expected
        .into_iter()
        .map(|(label, value)| (label.to_owned(), json!(value)))
        .collect::<serde_json::Map<_, _>>()
        .into();
    if !selector_matches(spec.get("selector").value, &expected) {
        spec.get("selector").invalid("`selector` not auto-generated", errors);
    }
}

/// Validates a Job spec. Also used for job templates.
pub(super) fn check_spec(spec: &At<'_>, errors: &mut Errors) {
    for field in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        spec.get(field).not_negative(errors);
    }
    if spec.get("maxFailedIndexes").is_set() && spec.get("backoffLimitPerIndex").is_absent() {
        spec.get("backoffLimitPerIndex").required("when maxFailedIndexes is specified", errors);
    }
    let managed_by = spec.get("managedBy");
    if managed_by.is_set() {
        managed_by.domain_path(errors);
        managed_by.max_bytes(63, errors);
    }
    spec.get("completionMode").one_of(&["NonIndexed", "Indexed"], errors);
    let indexed = spec.get("completionMode").text() == "Indexed";
    if indexed {
        check_indexed(spec, errors);
    } else {
        for field in ["backoffLimitPerIndex", "maxFailedIndexes"]
            .map(|field| spec.get(field))
            .iter()
            .filter(|at| at.is_set())
        {
            field.invalid("requires indexed completion mode", errors);
        }
    }
    failure_policy::check(spec, errors);
    errors.extend(validate_template(spec.get("template").value, &spec.get("template").path));
    let restart = spec.get("template.spec.restartPolicy");
    match restart.text() {
        "Always" | "" => restart.required("valid values: \"OnFailure\", \"Never\"", errors),
        "OnFailure" if spec.get("podFailurePolicy").is_set() => {
            restart
                .invalid("only \"Never\" is supported when podFailurePolicy is specified", errors);
        }
        _ => restart.one_of(&["OnFailure", "Never"], errors),
    }
}

fn check_indexed(spec: &At<'_>, errors: &mut Errors) {
    let number = |field: &str| spec.get(field).number();
    let completions = spec.get("completions");
    let failed = spec.get("maxFailedIndexes");
    if completions.is_absent() {
        completions.required("when completion mode is Indexed", errors);
    }
    if number("parallelism").is_some_and(|number| number > INDEXED_PARALLELISM_MAX) {
        let detail = format!(
            "must be less than or equal to {INDEXED_PARALLELISM_MAX} when completion mode is \
             Indexed"
        );
        spec.get("parallelism").invalid(detail, errors);
    }
    if let Some(completions) = completions.number()
        && let Some(count) = failed.number()
        && count > completions
    {
        failed.invalid("must be less than or equal to completions", errors);
    }
    if failed.number().is_some_and(|number| number > FAILED_INDEXES_MAX) {
        failed.invalid(format!("must be less than or equal to {FAILED_INDEXES_MAX}"), errors);
    }
    if completions.number().is_some_and(|number| number > COMPLETIONS_SOFT_LIMIT)
        && number("backoffLimitPerIndex").is_some()
    {
        if failed.is_absent() {
            failed.required(
                &format!("must be specified when completions is above {COMPLETIONS_SOFT_LIMIT}"),
                errors,
            );
        }
        for at in [spec.get("parallelism"), failed] {
            if at.number().is_some_and(|number| number > HIGH_COMPLETIONS_FIELD_MAX) {
                let detail = format!(
                    "must be less than or equal to {HIGH_COMPLETIONS_FIELD_MAX} when completions \
                     are above {COMPLETIONS_SOFT_LIMIT} and used with backoff limit per index"
                );
                at.invalid(detail, errors);
            }
        }
    }
}

/// Checks that the longest pod hostname of an indexed Job, `<name>-<last index>`, is a valid DNS
/// label.
fn check_pod_hostnames(object: &Value, errors: &mut Errors) {
    let spec = &object["spec"];
    if spec["completionMode"] != "Indexed" {
        return;
    }
    if let Some(last) = spec["completions"]
        .as_i64()
        .filter(|completions| *completions > 0)
        .map(|completions| completions - 1)
    {
        let host = format!("{}-{last}", meta::name(object));
        if !names::dns_label(&host).is_empty() {
            At::root(object).get("metadata.name").invalid(
                format!("will not able to create pod with invalid DNS label: {host}"),
                errors,
            );
        }
    }
}

fn check_update(new: &Value, old: &Value, errors: &mut Errors) {
    let spec = At::root(new).get("spec");
    let old_spec = At::root(old).get("spec");
    let completions = spec.get("completions");
    if spec.get("completionMode").text() != "Indexed" {
        completions.immutable(&old_spec.get("completions"), errors);
    } else if completions.value != old_spec.get("completions").value
        && completions.is_set()
        && completions.value != spec.get("parallelism").value
    {
        completions.invalid("can only be modified in tandem with spec.parallelism", errors);
    }
    spec.get("selector").immutable(&old_spec.get("selector"), errors);
    check_template_update(new, old, errors);
    for (field, go_type) in [
        ("completionMode", "*string"),
        ("podFailurePolicy", "*batch.PodFailurePolicy"),
        ("backoffLimitPerIndex", "*int"),
        ("managedBy", "*string"),
        ("successPolicy", "*batch.SuccessPolicy"),
    ] {
        spec.get(field).immutable_as(go_type, &old_spec.get(field), errors);
    }
}

/// The pod template is immutable, but a suspended Job without active pods may change its scheduling
/// directives and resources.
fn check_template_update(new: &Value, old: &Value, errors: &mut Errors) {
    let mut expected = old["spec"]["template"]["spec"].clone();
    let template = &new["spec"]["template"]["spec"];
    let never_started = old["status"].get("startTime").is_none();
    let has_pods = old["status"]["active"].as_i64().is_some_and(|active| active != 0);
    let is_mutable = old["spec"]["suspend"] == true
        && (never_started || has_condition(old, "Suspended"))
        && !has_pods;
    if !is_mutable {
        let new = At::root(new).get("spec.template");
        let old = At::root(old).get("spec.template");
        return new.immutable_as("core.PodTemplateSpec", &old, errors);
    }
    for pointer in ["/nodeSelector", "/tolerations", "/schedulingGates", "/affinity/nodeAffinity"] {
        set_or_remove(&mut expected, pointer, template.at(pointer));
    }
    // Treat an empty affinity, as left by removing `nodeAffinity`, as equal to an absent one.
    let is_empty_affinity =
        |affinity: Option<&Value>| affinity.and_then(Value::as_object).is_none_or(Map::is_empty);
    if is_empty_affinity(expected.get("affinity")) && is_empty_affinity(template.get("affinity")) {
        set_or_remove(&mut expected, "/affinity", template.get("affinity"));
    }
    for list in ["containers", "initContainers"] {
        let containers: Vec<_> = items(template, &format!("/{list}")).collect();
        if expected[list].as_array().map_or(0, Vec::len) != containers.len() {
            continue;
        }
        for (index, container) in containers.into_iter().enumerate() {
            if expected[list][index]["name"] == container["name"] {
                expected[list][index]["resources"] = container["resources"].clone();
            }
        }
    }
    At::root(new).get("spec.template.spec").immutable_as(
        "core.PodSpec",
        &At::new(&expected, ""),
        errors,
    );
}

/// Sets or removes the value at a JSON pointer of one or two segments.
fn set_or_remove(object: &mut Value, pointer: &str, value: Option<&Value>) {
    let Some((parent, field)) = pointer.rsplit_once('/') else { return };
    match value {
        Some(value) => {
            let parent = parent.split('/').skip(1).fold(object, |node, segment| &mut node[segment]);
            parent[field] = value.clone();
        }
        None => {
            let parent = object.at_mut(parent).and_then(Value::as_object_mut);
            parent.into_iter().for_each(|parent| drop(parent.remove(field)));
        }
    }
}

/// Returns the warnings for a Job spec. Also used for job templates.
pub(super) fn spec_warnings(spec: &At<'_>) -> Vec<String> {
    let is_above =
        |field: &str, limit: i64| spec.get(field).number().is_some_and(|number| number > limit);
    let exceeds_soft_limits = spec.get("completionMode").text() == "Indexed"
        && is_above("completions", COMPLETIONS_SOFT_LIMIT)
        && is_above("parallelism", HIGH_COMPLETIONS_FIELD_MAX);
    let size_warning = exceeds_soft_limits.then(|| {
        format!(
            "{}: In Indexed Jobs with a number of completions higher than 10^5 and a parallelism \
             higher than 10^4, Kubernetes might not be able to track completedIndexes when a big \
             number of indexes fail",
            spec.path
        )
    });
    size_warning.into_iter().chain(warnings::for_pod_template(&spec.get("template"))).collect()
}

fn format_completions(object: &Value) -> String {
    let succeeded = object["status"]["succeeded"].as_i64().unwrap_or(0);
    match (
        object["spec"]["completions"].as_i64(),
        object["spec"]["parallelism"].as_i64().unwrap_or(0),
    ) {
        (Some(completions), _) => format!("{succeeded}/{completions}"),
        (None, parallelism) if parallelism > 1 => format!("{succeeded}/1 of {parallelism}"),
        (None, _) => format!("{succeeded}/1"),
    }
}

fn format_status(object: &Value) -> &'static str {
    const NON_TERMINAL_CONDITIONS: [&str; 3] = ["Suspended", "FailureTarget", "SuccessCriteriaMet"];
    let terminal = ["Complete", "Failed"].into_iter().find(|type_| has_condition(object, type_));
    let deleting = meta::is_deleting(object).then_some("Terminating");
    terminal
        .or(deleting)
        .or_else(|| NON_TERMINAL_CONDITIONS.into_iter().find(|type_| has_condition(object, type_)))
        .unwrap_or("Running")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    fn job() -> Value {
        let mut object = json!({
            "metadata": {"name": "pi", "uid": "1-2"},
            "spec": {
                "template": {
                    "spec": {
                        "restartPolicy": "Never",
                        "containers": [{"name": "pi", "image": "perl:5"}],
                    },
                },
            },
        });
        JOB.set_defaults(&mut object);
        JOB.prepare_for_create(&mut object, jiff::Timestamp::UNIX_EPOCH);
        object
    }

    #[test]
    fn minimal_job_gets_defaults_and_generated_selector() {
        let object = job();
        assert_eq!(
            object["spec"]["selector"],
            json!({"matchLabels": {"batch.kubernetes.io/controller-uid": "1-2"}})
        );
        assert_eq!(object["spec"]["template"]["metadata"]["labels"]["job-name"], "pi");
        assert_eq!(
            (&object["spec"]["completions"], &object["spec"]["backoffLimit"]),
            (&json!(1), &json!(6))
        );
        assert_eq!(JOB.validate(&object), vec![]);
    }

    #[test]
    fn restart_policy_always_is_rejected() {
        let mut object = job();
        object["spec"]["template"]["spec"]["restartPolicy"] = json!("Always");
        let error = "spec.template.spec.restartPolicy: Required value: valid values: \
                     \"OnFailure\", \"Never\"";
        assert_eq!(JOB.validate(&object)[0].to_string(), error);
    }

    #[test]
    fn scheduling_directives_are_mutable_only_while_suspended() {
        let mut old = job();
        let mut new = old.clone();
        new["spec"]["template"]["spec"]["nodeSelector"] = json!({"zone": "a"});
        assert_eq!(JOB.validate_update(&new, &old)[0].field, "spec.template");
        for object in [&mut old, &mut new] {
            object["spec"]["suspend"] = json!(true);
        }
        assert_eq!(JOB.validate_update(&new, &old), vec![]);
        new["spec"]["template"]["spec"]["affinity"] = json!({});
        assert_eq!(JOB.validate_update(&new, &old), vec![]);
        old["status"]["active"] = json!(1);
        assert_eq!(
            JOB.validate_update(&new, &old)[0].field,
            "spec.template",
            "the template is immutable while the Job has active pods"
        );
        old["status"]["active"] = json!(0);
        new["spec"]["template"]["spec"]["containers"][0]["image"] = json!("perl:6");
        assert_eq!(JOB.validate_update(&new, &old)[0].field, "spec.template.spec");
    }

    #[test]
    fn table_shows_status_and_completions() {
        let with =
            |status: Value| json!({"metadata": {}, "spec": {"completions": 3}, "status": status});
        assert_eq!(
            (format_status(&with(json!({}))), format_completions(&with(json!({"succeeded": 2})))),
            ("Running", "2/3".to_owned())
        );
        assert_eq!(
            format_status(&with(json!({"conditions": [{"type": "Failed", "status": "True"}]}))),
            "Failed"
        );
    }
}
