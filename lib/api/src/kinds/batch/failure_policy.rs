//! Validation of a Job's pod failure policy, success policy and pod replacement policy.

use std::{collections::BTreeSet, ops::RangeInclusive};

use crate::{
    check::{At, Errors},
    field::FieldError,
    kinds::common::items,
    names,
    object::text,
};

const RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;
const PATTERNS_MAX: usize = 20;
const ACTIONS: &[&str] = &["Count", "FailIndex", "FailJob", "Ignore"];
const STATUSES: &[&str] = &["False", "True", "Unknown"];

/// Validates the three policies in a Job spec.
pub(super) fn check(spec: &At<'_>, errors: &mut Errors) {
    let failure = spec.get("podFailurePolicy");
    let success = spec.get("successPolicy");
    let replacement = spec.get("podReplacementPolicy");
    if failure.is_set() {
        failure.get("rules").max_items(RULES_MAX, errors);
        for rule in failure.items("rules") {
            check_failure_rule(spec, &rule, errors);
        }
    }
    if success.is_set() {
        if spec.get("completionMode").text() == "Indexed" {
            check_success_policy(spec, &success, errors);
        } else {
            let detail = "requires indexed completion mode";
            errors.push(FieldError::invalid_as(
                "batch.SuccessPolicy",
                &success.path,
                success.value,
                detail,
            ));
        }
    }
    let supported: &[&str] =
        if failure.is_set() { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
    replacement.one_of(supported, errors);
}

fn check_failure_rule(spec: &At<'_>, rule: &At<'_>, errors: &mut Errors) {
    let action = rule.get("action");
    let codes = rule.get("onExitCodes");
    let conditions = rule.get("onPodConditions");
    match action.text() {
        "" => action
            .required("valid values: [\"Count\" \"FailIndex\" \"FailJob\" \"Ignore\"]", errors),
        "FailIndex" if spec.get("backoffLimitPerIndex").is_absent() => {
            action.invalid("requires the backoffLimitPerIndex to be set", errors);
        }
        _ => action.one_of(ACTIONS, errors),
    }
    if codes.is_set() {
        check_exit_codes(spec, &codes, errors);
    }
    conditions.max_items(PATTERNS_MAX, errors);
    for pattern in conditions.elements() {
        let type_ = pattern.get("type");
        names::qualified_name(type_.text())
            .into_iter()
            .for_each(|reason| type_.invalid(reason, errors));
        pattern.get("status").required_one_of(STATUSES, errors);
    }
    match (codes.is_set(), !conditions.is_empty()) {
        (true, true) => {
            rule.invalid_without_value(
                "specifying both OnExitCodes and OnPodConditions is not supported",
                errors,
            );
        }
        (false, false) => rule.invalid_without_value(
            "specifying one of OnExitCodes and OnPodConditions is required",
            errors,
        ),
        _ => {}
    }
}

fn check_exit_codes(spec: &At<'_>, codes: &At<'_>, errors: &mut Errors) {
    match codes.get("operator") {
        operator if operator.is_empty() => {
            operator.required("valid values: [\"In\" \"NotIn\"]", errors);
        }
        operator => operator.one_of(&["In", "NotIn"], errors),
    }
    let template = spec.get("template").value;
    let mut containers =
        items(template, "/spec/containers").chain(items(template, "/spec/initContainers"));
    let container = codes.get("containerName");
    if container.is_set()
        && !containers.any(|candidate| text(candidate, "/name") == container.text())
    {
        container.invalid(
            "must be one of the container or initContainer names in the pod template",
            errors,
        );
    }
    let values = codes.get("values");
    if values.is_empty() {
        values.invalid("at least one value is required", errors);
    }
    values.max_items(EXIT_CODES_MAX, errors);
    let mut seen = BTreeSet::new();
    let mut last = i64::MIN;
    let mut ordered = true;
    for value in values.elements() {
        let code = value.number().unwrap_or(0);
        if codes.get("operator").text() == "In" && code == 0 {
            value.invalid("must not be 0 for the In operator", errors);
        }
        if !seen.insert(code) {
            value.duplicate(errors);
        }
        ordered &= code >= last;
        last = code;
    }
    if !ordered {
        values.invalid("must be ordered", errors);
    }
}

fn check_success_policy(spec: &At<'_>, policy: &At<'_>, errors: &mut Errors) {
    let rules = policy.get("rules");
    if rules.is_empty() {
        rules.required(
            "at least one rules must be specified when the successPolicy is specified",
            errors,
        );
    }
    rules.max_items(RULES_MAX, errors);
    let completions = spec.get("completions").number().unwrap_or(0);
    for rule in rules.elements() {
        let count = rule.get("succeededCount");
        let indexes = rule.get("succeededIndexes");
        if count.is_absent() && indexes.is_absent() {
            rule.required(
                "at least one of succeededCount or succeededIndexes must be specified",
                errors,
            );
        }
        let total = match indexes.value.as_str().map(|text| count_indexes(text, completions)) {
            Some(Err(error)) => {
                indexes.invalid(format!("error parsing succeededIndexes: {error}"), errors);
                None
            }
            Some(Ok(total)) => Some(total),
            None => None,
        };
        count.not_negative(errors);
        let Some(number) = count.number() else { continue };
        if number > completions {
            let detail = format!(
                "must be less than or equal to {completions} (the number of specified completions)"
            );
            count.invalid(detail, errors);
        }
        if let Some(total) = total.filter(|total| number > *total) {
            let detail = format!(
                "must be less than or equal to {total} (the number of indexes in the specified \
                 succeededIndexes field)"
            );
            count.invalid(detail, errors);
        }
    }
}

/// The reason that an index list is invalid, with Kubernetes' message.
#[derive(Debug, thiserror::Error)]
pub(super) enum IndexListError {
    #[error("non-increasing order, previous: {previous}, current: {current}")]
    NonIncreasing { previous: i64, current: i64 },
    #[error(
        "the fragment {0:?} violates the requirement that an index interval can have at most two \
         parts separated by '-'"
    )]
    TooManyParts(String),
    #[error("cannot convert string to integer for index: {0:?}")]
    NotAnInteger(String),
    #[error("too large index: {0:?}")]
    TooLarge(String),
}

/// Counts the indexes in a string such as `1,3-5`. They must be strictly increasing and less than
/// `completions`.
pub(super) fn count_indexes(text: &str, completions: i64) -> Result<i64, IndexListError> {
    let mut total = 0;
    let mut previous = None;
    if text.is_empty() {
        return Ok(0);
    }
    for interval in text.split(',') {
        let (first, last) = parse_interval(interval, completions)?.into_inner();
        if let Some(previous) = previous.filter(|previous| *previous >= first) {
            return Err(IndexListError::NonIncreasing { previous, current: first });
        }
        previous = Some(last);
        total += last - first + 1;
    }
    Ok(total)
}

/// Parses an interval such as `3-5` or `7`.
fn parse_interval(text: &str, completions: i64) -> Result<RangeInclusive<i64>, IndexListError> {
    let bounds: Vec<&str> = text.split('-').collect();
    if bounds.len() > 2 {
        return Err(IndexListError::TooManyParts(text.to_owned()));
    }
    let parse = |text: &str| -> Result<i64, IndexListError> {
        let index = text.parse().map_err(|_| IndexListError::NotAnInteger(text.to_owned()))?;
        if index >= completions {
            Err(IndexListError::TooLarge(text.to_owned()))
        } else {
            Ok(index)
        }
    };
    let first = parse(bounds[0])?;
    let last = bounds.get(1).map_or(Ok(first), |text| parse(text))?;
    if bounds.len() == 2 && first >= last {
        return Err(IndexListError::NonIncreasing { previous: first, current: last });
    }
    Ok(first..=last)
}

/// Returns the lowest index that occurs in both sorted index lists. Invalid intervals are skipped.
pub(super) fn first_common_index(left: &str, right: &str, completions: i64) -> Option<i64> {
    let parse = |interval: &str| parse_interval(interval, completions).ok();
    let mut left_intervals = left.split(',').filter_map(parse).peekable();
    let mut right_intervals = right.split(',').filter_map(parse).peekable();
    while let (Some(left), Some(right)) = (left_intervals.peek(), right_intervals.peek()) {
        if left.start() <= right.end() && right.start() <= left.end() {
            return Some(*left.start().max(right.start()));
        }
        if left.start() <= right.start() {
            left_intervals.next();
        } else {
            right_intervals.next();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn index_lists_are_validated_counted_and_intersected() {
        for (text, expected) in [
            ("", Some(0)),
            ("1,3-5,7", Some(5)),
            ("3-1", None),
            ("2,2", None),
            ("9", None),
            ("a", None),
            ("1-2-3", None),
        ] {
            assert_eq!(count_indexes(text, 8).ok(), expected, "{text}");
        }
        for (left, right, expected) in [
            ("0-2,5", "3-4,6", None),
            ("0-2,5", "3-5", Some(5)),
            ("1", "", None),
            ("0-4", "2-3", Some(2)),
        ] {
            assert_eq!(first_common_index(left, right, 8), expected, "{left} {right}");
        }
    }

    #[test]
    fn failure_rule_requires_valid_exit_codes_or_pod_conditions() {
        let spec = json!({
            "template": {"spec": {"containers": [{"name": "main"}]}},
            "podFailurePolicy": {
                "rules": [
                    {
                        "action": "FailJob",
                        "onExitCodes": {
                            "containerName": "other",
                            "operator": "In",
                            "values": [0, 3, 2],
                        },
                    },
                    {"action": "Ignore"},
                ],
            },
        });
        let mut errors = Vec::new();
        check(&At::new(&spec, "spec"), &mut errors);
        let fields: Vec<_> = errors.iter().map(|error| error.field.as_str()).collect();
        let codes = "spec.podFailurePolicy.rules[0].onExitCodes";
        let expected = [
            format!("{codes}.containerName"),
            format!("{codes}.values[0]"),
            format!("{codes}.values"),
            "spec.podFailurePolicy.rules[1]".into(),
        ];
        assert_eq!(fields, expected);
    }
}
