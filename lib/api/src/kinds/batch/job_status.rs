//! Validation of a Job's status: it must be consistent and must not revert a terminal state.

use std::collections::BTreeSet;

use serde_json::Value;

use super::failure_policy::{count_indexes, first_common_index};
use crate::{
    check::{At, Errors, has_condition},
    kinds::common::items,
};

pub(super) fn check(new: &Value, old: &Value, errors: &mut Errors) {
    let update = StatusUpdate { new, old, status: At::root(new).get("status") };
    for field in ["active", "succeeded", "failed", "ready", "terminating"] {
        update.status.get(field).not_negative(errors);
    }
    update.check_uncounted(errors);
    update.check_conditions(errors);
    update.check_times(errors);
    update.check_counts(errors);
    update.check_indexes(errors);
}

/// A status update. Most rules apply only to changed fields: existing violations are tolerated, and
/// the status may lag behind a recent spec change.
struct StatusUpdate<'a> {
    new: &'a Value,
    old: &'a Value,
    status: At<'a>,
}

impl StatusUpdate<'_> {
    fn new_has(&self, condition: &str) -> bool {
        has_condition(self.new, condition)
    }

    fn old_has(&self, condition: &str) -> bool {
        has_condition(self.old, condition)
    }

    fn conditions_changed(&self, conditions: &[&str]) -> bool {
        conditions.iter().any(|condition| self.new_has(condition) != self.old_has(condition))
    }

    fn is_finished(&self) -> bool {
        self.new_has("Complete") || self.new_has("Failed")
    }

    fn finished_changed(&self) -> bool {
        self.is_finished() != (self.old_has("Complete") || self.old_has("Failed"))
    }

    /// Whether any of the fields changed. An absent field equals zero.
    fn fields_changed(&self, fields: &[&str]) -> bool {
        let is_zero = |value: &Value| value.is_null() || *value == 0;
        fields.iter().any(|field| {
            let new = self.status.get(field).value;
            let old = &self.old["status"][*field];
            new != old && !(is_zero(new) && is_zero(old))
        })
    }

    fn check_uncounted(&self, errors: &mut Errors) {
        let mut seen = BTreeSet::new();
        let uncounted = self.status.get("uncountedTerminatedPods");
        for uid in uncounted.items("succeeded").chain(uncounted.items("failed")) {
            if uid.is_empty() {
                uid.invalid("must not be empty", errors);
            } else if !seen.insert(uid.text()) {
                uid.duplicate(errors);
            }
        }
        let has_uncounted =
            ["succeeded", "failed"].iter().any(|list| !uncounted.get(list).is_empty());
        if has_uncounted
            && self.is_finished()
            && (self.finished_changed() || self.fields_changed(&["uncountedTerminatedPods"]))
        {
            uncounted.invalid("must be empty for finished job", errors);
        }
    }

    fn check_conditions(&self, errors: &mut Errors) {
        let conditions = self.status.get("conditions");
        let mut reject = |detail: &str| conditions.invalid_without_value(detail, errors);
        for other in ["Failed", "FailureTarget"] {
            if self.new_has("Complete")
                && self.new_has(other)
                && self.conditions_changed(&["Complete", other])
            {
                reject(&format!("cannot set Complete=True and {other}=true conditions"));
            }
            if self.new_has("SuccessCriteriaMet") && self.new_has(other) {
                reject(&format!("cannot set SuccessCriteriaMet=True and {other}=true conditions"));
            }
        }
        if self.new_has("Failed")
            && !self.new_has("FailureTarget")
            && (self.conditions_changed(&["Failed"]) || self.fields_changed(&["failedIndexes"]))
        {
            reject("cannot set Failed=True condition without the FailureTarget=true condition");
        }
        if self.new_has("Complete") && !self.new_has("SuccessCriteriaMet") {
            if self.conditions_changed(&["Complete", "SuccessCriteriaMet"]) {
                reject(
                    "cannot set Complete=True condition without the SuccessCriteriaMet=true \
                     condition",
                );
            }
            if !self.new["spec"]["successPolicy"].is_null() {
                reject(
                    "cannot set Complete=True for Job with SuccessPolicy unless \
                     SuccessCriteriaMet=True",
                );
            }
        }
        for type_ in ["Failed", "Complete", "FailureTarget"]
            .into_iter()
            .filter(|type_| self.old_has(type_) && !self.new_has(type_))
        {
            reject(&format!("cannot disable the terminal {type_}=True condition"));
        }
        match (self.old_has("SuccessCriteriaMet"), self.new_has("SuccessCriteriaMet")) {
            (true, false) => reject("cannot disable the SuccessCriteriaMet=True condition"),
            (false, true) if self.old_has("Complete") => {
                reject(
                    "cannot set SuccessCriteriaMet=True for Job already has Complete=true \
                     conditions",
                );
            }
            _ => {}
        }
    }

    fn check_times(&self, errors: &mut Errors) {
        let started = self.status.get("startTime");
        let completed = self.status.get("completionTime");
        let spec = &self.new["spec"];
        if completed.is_set() != self.new_has("Complete")
            && (self.conditions_changed(&["Complete"]) || self.fields_changed(&["completionTime"]))
        {
            if completed.is_set() {
                completed.invalid(
                    "cannot set completionTime when there is no Complete=True condition",
                    errors,
                );
            } else {
                completed.required("completionTime is required for Complete jobs", errors);
            }
        }
        let times_changed = self.fields_changed(&["startTime", "completionTime"]);
        if times_changed
            && started.is_set()
            && completed.is_set()
            && completed.text() < started.text()
        {
            completed.invalid("must be equal to or after `startTime`", errors);
        }
        // A suspended Job with zero completions finishes without ever starting.
        let finishes_without_starting = spec["suspend"] == true && spec["completions"] == 0;
        if started.is_absent()
            && self.is_finished()
            && (self.finished_changed() || self.fields_changed(&["startTime"]))
            && !finishes_without_starting
        {
            started.required("startTime is required for finished job", errors);
        }
        let old_status = &self.old["status"];
        if completed.is_set()
            && !old_status["completionTime"].is_null()
            && *completed.value != old_status["completionTime"]
        {
            completed.invalid("field is immutable", errors);
        }
        let is_resumed = self.old_has("Suspended") && is_condition_false(self.new, "Suspended");
        let start_time_changed =
            !old_status["startTime"].is_null() && *started.value != old_status["startTime"];
        if start_time_changed && spec["suspend"] != true && !is_resumed {
            started.invalid("field is immutable for unsuspended job once set", errors);
        }
    }

    fn check_counts(&self, errors: &mut Errors) {
        let count = |field: &str| self.status.get(field).number().unwrap_or(0);
        for field in ["active", "terminating"] {
            if count(field) > 0
                && self.is_finished()
                && (self.finished_changed() || self.fields_changed(&[field]))
            {
                self.status
                    .get(field)
                    .invalid(format!("{field}>0 is invalid for finished job"), errors);
            }
        }
        if count("ready") > count("active") && self.fields_changed(&["ready", "active"]) {
            self.status.get("ready").invalid("cannot set more ready pods than active", errors);
        }
        let spec = &self.new["spec"];
        // An elastic indexed Job can be scaled down, which may decrease `succeeded`.
        let is_elastic =
            spec["completionMode"] == "Indexed" && spec["completions"] == spec["parallelism"];
        for field in
            ["failed", "succeeded"].into_iter().filter(|field| *field == "failed" || !is_elastic)
        {
            if count(field) < self.old["status"][field].as_i64().unwrap_or(0) {
                self.status
                    .get(field)
                    .invalid(format!("cannot decrease the {field} counter"), errors);
            }
        }
    }

    fn check_indexes(&self, errors: &mut Errors) {
        let spec = &self.new["spec"];
        let has_backoff_limit_per_index = !spec["backoffLimitPerIndex"].is_null();
        for (field, should_parse) in
            [("completedIndexes", true), ("failedIndexes", has_backoff_limit_per_index)]
        {
            let at = self.status.get(field);
            if self.fields_changed(&[field])
                && should_parse
                && let Some(completions) = spec["completions"].as_i64()
                && let Err(error) = count_indexes(at.text(), completions)
            {
                at.invalid(format!("error parsing {field}: {error}"), errors);
            }
        }
        let completed = self.status.get("completedIndexes");
        let failed = self.status.get("failedIndexes");
        if self.fields_changed(&["completedIndexes"])
            && !completed.is_empty()
            && spec["completionMode"] != "Indexed"
        {
            completed.invalid(
                "cannot set non-empty completedIndexes when non-indexed completion mode",
                errors,
            );
        }
        if self.fields_changed(&["failedIndexes"])
            && failed.is_set()
            && !has_backoff_limit_per_index
        {
            failed.invalid(
                "cannot set non-null failedIndexes when backoffLimitPerIndex is null",
                errors,
            );
        }
        if self.fields_changed(&["completedIndexes", "failedIndexes"])
            && let Some(completions) = spec["completions"].as_i64()
            && let Some(index) = first_common_index(completed.text(), failed.text(), completions)
        {
            failed.invalid(
                format!("failedIndexes and completedIndexes overlap at index: {index}"),
                errors,
            );
        }
    }
}

/// Whether the condition is present with status `False`.
fn is_condition_false(object: &Value, type_: &str) -> bool {
    items(object, "/status/conditions")
        .any(|condition| condition["type"] == type_ && condition["status"] == "False")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn texts(new: Value, old: Value) -> Vec<String> {
        let mut errors = Vec::new();
        check(&json!({"spec": {}, "status": new}), &json!({"status": old}), &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn terminal_condition_cannot_be_removed() {
        let done = json!({
            "startTime": "2026-01-01T00:00:00Z",
            "completionTime": "2026-01-01T00:00:01Z",
            "conditions": [
                {"type": "SuccessCriteriaMet", "status": "True"},
                {"type": "Complete", "status": "True"},
            ],
        });
        assert_eq!(texts(done.clone(), json!({})), Vec::<String>::new());
        assert!(
            texts(json!({"startTime": "2026-01-01T00:00:00Z"}), done)
                .iter()
                .any(|text| text.contains("cannot disable the terminal Complete=True"))
        );
    }

    #[test]
    fn inconsistent_status_is_rejected() {
        let both = json!({
            "conditions": [
                {"type": "Complete", "status": "True"},
                {"type": "Failed", "status": "True"},
            ],
        });
        assert!(
            texts(both, json!({}))[0]
                .contains("cannot set Complete=True and Failed=true conditions")
        );
        assert_eq!(
            texts(json!({"ready": 1}), json!({})),
            ["status.ready: Invalid value: 1: cannot set more ready pods than active"]
        );
    }

    #[test]
    fn status_validation_applies_only_to_changed_fields() {
        let finished = json!({
            "conditions": [
                {"type": "SuccessCriteriaMet", "status": "True"},
                {"type": "Complete", "status": "True"},
            ],
            "completionTime": "2026-01-01T00:00:00Z",
        });
        assert_eq!(
            texts(finished.clone(), json!({})),
            ["status.startTime: Required value: startTime is required for finished job"]
        );
        assert_eq!(
            texts(finished.clone(), finished.clone()),
            Vec::<String>::new(),
            "an existing violation is tolerated"
        );
        let mut errors = Vec::new();
        check(
            &json!({"spec": {"suspend": true, "completions": 0}, "status": finished}),
            &json!({}),
            &mut errors,
        );
        assert_eq!(errors, vec![], "a suspended Job with zero completions needs no startTime");
        let elastic = |succeeded: i64| {
            json!({
                "spec": {"completionMode": "Indexed", "completions": 1, "parallelism": 1},
                "status": {"succeeded": succeeded},
            })
        };
        check(&elastic(1), &elastic(2), &mut errors);
        assert_eq!(errors, vec![], "scaling down an elastic indexed Job may decrease succeeded");
        let indexed = json!({
            "completionMode": "Indexed",
            "completions": 5,
            "parallelism": 1,
            "backoffLimitPerIndex": 1,
        });
        check(
            &json!({"spec": indexed, "status": {"completedIndexes": "0-2", "failedIndexes": "2"}}),
            &json!({}),
            &mut errors,
        );
        let overlap = "status.failedIndexes: Invalid value: \"2\": failedIndexes and \
                       completedIndexes overlap at index: 2";
        assert_eq!(errors.iter().map(ToString::to_string).collect::<Vec<_>>(), [overlap]);
    }
}
