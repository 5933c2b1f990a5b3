//! The strategy for CronJob objects.

use serde_json::{Value, json};

use super::job;
use crate::{
    check::{At, Errors},
    cron, duration,
    kinds::{
        common::{AGE, NAME, age, column, default, ensure_map, name},
        deployment::template_cells,
        gang,
        kind::Kind,
        pod::warnings,
    },
    names,
    object::{Pointer, text},
    time_zone,
};

/// A Job's name is its CronJob's name plus an 11-character suffix.
const NAME_LENGTH_MAX: usize = 52;

pub static CRON_JOB: Kind = Kind {
    validate_name: |name| {
        let mut reasons = names::dns_subdomain(name);
        if name.len() > NAME_LENGTH_MAX {
            reasons.push("must be no more than 52 characters".to_owned());
        }
        reasons
    },
    defaults: |object| {
        if let Some(spec) = object.at_mut("/spec/jobTemplate/spec") {
            set_template_defaults(spec);
        }
        let Some(spec) = ensure_map(object, "spec") else { return };
        default(spec, "concurrencyPolicy", "Allow");
        default(spec, "suspend", false);
        default(spec, "successfulJobsHistoryLimit", 3);
        default(spec, "failedJobsHistoryLimit", 1);
    },
    validate: |object, errors| check(object, &Value::Null, errors),
    validate_on_create_only: true,
    validate_update: check,
    warnings: |object, old| {
        let zone = "cannot use TZ or CRON_TZ in spec.spec.schedule, use timeZone instead, see \
                    https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more \
                    details";
        let has_inline_time_zone = old.is_some() && text(object, "/spec/schedule").contains("TZ");
        let spec = job::spec_warnings(&At::root(object).get("spec.jobTemplate.spec"));
        warnings::for_workload_name(object, old)
            .into_iter()
            .chain(spec)
            .chain(has_inline_time_zone.then(|| zone.to_owned()))
            .collect()
    },
    columns: &[
        NAME,
        column("Schedule", "string", 0, "Schedule in cron format."),
        column("Timezone", "string", 0, "Time zone of the schedule."),
        column("Suspend", "boolean", 0, "Whether job creation is suspended."),
        column("Active", "integer", 0, "Number of running jobs."),
        column("Last Schedule", "string", 0, "Time since a job was last scheduled."),
        AGE,
        column("Containers", "string", 1, "Names of the template's containers."),
        column("Images", "string", 1, "Images of the template's containers."),
        column("Selector", "string", 1, "Label selector for the pods."),
    ],
    cells: |object, now| {
        let zone = text(object, "/spec/timeZone");
        let last_schedule = text(object, "/status/lastScheduleTime");
        let suspend = object["spec"]["suspend"]
            .as_bool()
            .map_or("<unset>", |suspend| if suspend { "True" } else { "False" });
        let mut cells = vec![
            name(object),
            json!(text(object, "/spec/schedule")),
            json!(if zone.is_empty() { "<none>" } else { zone }),
            json!(suspend),
            json!(object["status"]["active"].as_array().map_or(0, Vec::len)),
            json!(if last_schedule.is_empty() {
                "<none>".to_owned()
            } else {
                duration::since(last_schedule, now)
            }),
            age(object, now),
        ];
        cells.extend(template_cells(&object["spec"]["jobTemplate"]));
        cells
    },
    ..Kind::WITH_GENERATION_AND_STATUS
};

/// Defaults only the pod template and the pod failure policy. The other Job fields stay unset in a
/// job template.
fn set_template_defaults(spec: &mut Value) {
    job::set_policy_defaults(spec);
    if let Some(template) = spec.get_mut("template") {
        crate::kinds::pod::set_template_defaults(template);
    }
}

/// `old` is null for a new object.
fn check(object: &Value, old: &Value, errors: &mut Errors) {
    let spec = At::root(object).get("spec");
    // `TZ` in the schedule predates `spec.timeZone` and is allowed only if the old object already
    // used it.
    check_schedule(object, text(old, "/spec/schedule").contains("TZ"), errors);
    spec.get("startingDeadlineSeconds").not_negative(errors);
    if old.is_null() || *spec.get("timeZone").value != old["spec"]["timeZone"] {
        check_time_zone(&spec.get("timeZone"), errors);
    }
    spec.get("concurrencyPolicy").required_one_of(&["Allow", "Forbid", "Replace"], errors);
    let job = spec.get("jobTemplate.spec");
    job::check_spec(&job, errors);
    gang::check_job(&spec.get("jobTemplate"), &old["spec"]["jobTemplate"], errors);
    if job.get("selector").is_set() {
        job.get("selector").invalid("`selector` will be auto-generated", errors);
    }
    if *job.get("manualSelector").value == json!(true) {
        job.get("manualSelector").one_of(&["nil", "false"], errors);
    }
    spec.get("successfulJobsHistoryLimit").not_negative(errors);
    spec.get("failedJobsHistoryLimit").not_negative(errors);
}

fn check_schedule(object: &Value, allow_inline_time_zone: bool, errors: &mut Errors) {
    let at = At::root(object).get("spec.schedule");
    if !at.must_be_set(errors) {
        return;
    }
    if let Some(detail) = cron::syntax_error(at.text()) {
        at.invalid(detail, errors);
    }
    match at.text().contains("TZ") {
        true if !allow_inline_time_zone => {
            at.invalid("cannot use TZ or CRON_TZ in schedule, use timeZone field instead", errors);
        }
        true if object["spec"].get("timeZone").is_some() => {
            at.invalid("cannot use both timeZone field and TZ or CRON_TZ in schedule", errors);
        }
        _ => {}
    }
}

/// Validates the syntax of a time zone name and checks that it exists in the tz database.
/// <https://data.iana.org/time-zones/theory.html#naming>
fn check_time_zone(at: &At<'_>, errors: &mut Errors) {
    if at.is_absent() {
        return;
    }
    let zone = at.text();
    if zone.is_empty() {
        return at.invalid("timeZone must be nil or non-empty string", errors);
    }
    let is_allowed_byte = |byte: u8| byte.is_ascii_alphanumeric() || b".-_+".contains(&byte);
    let is_valid_component = |part: &str| {
        !matches!(part, "" | "." | "..")
            && !part.starts_with('-')
            && part.len() <= 14
            && part.bytes().all(is_allowed_byte)
    };
    let is_well_formed = zone.split('/').all(is_valid_component);
    if is_well_formed && zone.eq_ignore_ascii_case("Local") {
        let detail =
            "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones";
        at.invalid(detail, errors);
    }
    // The lookup is case-insensitive, but Kubernetes requires the exact name.
    let exists = || time_zone::find(zone).is_some_and(|tz| tz.iana_name() == Some(zone));
    if zone != "Local" && !(is_well_formed && exists()) {
        at.invalid(format!("unknown time zone {zone}"), errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::field::FieldError;
    use crate::strategy::Strategy;

    fn cron_job(schedule: &str) -> Value {
        let mut object = json!({
            "metadata": {"name": "a"},
            "spec": {
                "schedule": schedule,
                "jobTemplate": {
                    "spec": {
                        "template": {
                            "spec": {
                                "restartPolicy": "OnFailure",
                                "containers": [{"name": "a", "image": "a:1"}],
                            },
                        },
                    },
                },
            },
        });
        CRON_JOB.set_defaults(&mut object);
        object
    }

    #[test]
    fn cron_job_is_defaulted_and_validated() {
        let mut object = cron_job("*/5 * * * *");
        assert_eq!(
            (&object["spec"]["concurrencyPolicy"], &object["spec"]["failedJobsHistoryLimit"]),
            (&json!("Allow"), &json!(1))
        );
        assert_eq!(CRON_JOB.validate(&object), vec![]);
        object["spec"]["timeZone"] = json!("Nowhere/At-All");
        assert_eq!(
            CRON_JOB.validate(&object)[0].to_string(),
            "spec.timeZone: Invalid value: \"Nowhere/At-All\": unknown time zone Nowhere/At-All"
        );
        object["spec"]["timeZone"] = json!("europe/berlin");
        assert_eq!(CRON_JOB.validate(&object).len(), 1, "time zone names are case-sensitive");
        object["spec"]["timeZone"] = json!("Europe/Berlin");
        assert_eq!(CRON_JOB.validate(&object), vec![]);
        assert_eq!(CRON_JOB.validate(&cron_job("never"))[0].field, "spec.schedule");
    }

    #[test]
    fn tz_in_schedule_is_allowed_only_if_already_present() {
        let old = cron_job("TZ=UTC 0 0 * * *");
        let plain = cron_job("0 0 * * *");
        let expected_error = "spec.schedule: Invalid value: \"TZ=UTC 0 0 * * *\": cannot use TZ or \
                       CRON_TZ in schedule, use timeZone field instead";
        let texts =
            |errors: Vec<FieldError>| errors.iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(texts(CRON_JOB.validate(&old)), [expected_error]);
        assert_eq!(texts(CRON_JOB.validate_update(&old, &plain)), [expected_error]);
        assert_eq!(CRON_JOB.validate_update(&old, &old), vec![]);
        assert!(CRON_JOB.warnings(&old, Some(&old))[0].starts_with("cannot use TZ"));
    }

    #[test]
    fn name_longer_than_52_characters_is_rejected() {
        assert!(
            CRON_JOB
                .validate_name(&"a".repeat(53))
                .iter()
                .any(|reason| reason.contains("52 characters"))
        );
    }
}
