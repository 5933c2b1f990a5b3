//! Validation of request policies, which limit how much of a shared device's capacity one claim can
//! consume.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/#consumable-capacity>

use serde_json::json;

use super::device::check_list;
use crate::{
    check::{At, Errors},
    field::FieldError,
    quantity::Quantity,
};

/// Maximum number of `validValues` in a request policy.
const VALID_VALUES_MAX: usize = 10;

fn parse_quantity(at: &At<'_>) -> Quantity {
    at.text().parse().unwrap_or_default()
}

/// Validates a capacity's request policy. `allow_multiple_allocations` is a field of its device.
pub(super) fn check(capacity: &At<'_>, allow_multiple_allocations: bool, errors: &mut Errors) {
    let policy = capacity.get("requestPolicy");
    let total = capacity.get("value");
    if policy.is_absent() {
        return;
    }
    if !allow_multiple_allocations {
        return policy.forbidden("allowMultipleAllocations must be true", errors);
    }
    let [default, valid_values, range] =
        ["default", "validValues", "validRange"].map(|field| policy.get(field));
    match (!valid_values.is_empty(), range.is_set()) {
        (true, true) => {
            let detail = "exactly one policy can be specified, cannot specify \"validValues\" and \
                          \"validRange\" at the same time";
            policy.forbidden(detail, errors);
        }
        (true, false) if default.is_absent() => {
            default.required("required when validValues is defined", errors);
        }
        (false, true) if default.is_absent() => {
            default.required("required when validRange is defined", errors);
        }
        (true, false) => check_valid_values(&valid_values, &default, &total, errors),
        (false, true) => check_valid_range(&range, &default, &total, errors),
        (false, false) => {}
    }
}

fn check_valid_values(
    valid_values: &At<'_>,
    default: &At<'_>,
    total: &At<'_>,
    errors: &mut Errors,
) {
    let quantities: Vec<_> = valid_values
        .elements()
        .map(|valid_value| (parse_quantity(&valid_value), valid_value))
        .collect();
    for ((previous, _), (current, valid_value)) in quantities.iter().zip(quantities.iter().skip(1))
    {
        if previous > current {
            valid_value.invalid("values must be sorted in ascending order", errors);
        }
    }
    check_list(valid_values, VALID_VALUES_MAX, errors, |valid_value, errors| {
        if parse_quantity(valid_value) > parse_quantity(total) {
            valid_value
                .invalid(format!("option is larger than capacity value: {}", total.text()), errors);
        }
    });
    if quantities.len() <= VALID_VALUES_MAX {
        for (index, (value, valid_value)) in quantities.iter().enumerate() {
            if quantities[..index].iter().any(|(other, _)| other.value() == value.value()) {
                errors.push(FieldError::duplicate(
                    &valid_value.path,
                    &json!(value.value().to_string()),
                ));
            }
        }
    }
    if quantities.len() > VALID_VALUES_MAX
        || !quantities.iter().any(|(value, _)| *value == parse_quantity(default))
    {
        valid_values.invalid_value(
            default.value,
            "default value is not valid according to the requestPolicy",
            errors,
        );
    }
}

fn check_valid_range(range: &At<'_>, default: &At<'_>, total: &At<'_>, errors: &mut Errors) {
    let [min, max, step] = ["min", "max", "step"].map(|field| range.get(field));
    if min.is_absent() {
        return min.required("required when validRange is defined", errors);
    }
    if parse_quantity(&min) > parse_quantity(total) {
        min.invalid(format!("min is larger than capacity value: {}", total.text()), errors);
    }
    if parse_quantity(default) < parse_quantity(&min) {
        min.invalid_value(
            default.value,
            format!("default is less than min: {}", min.text()),
            errors,
        );
    }
    if max.is_set() {
        if parse_quantity(&min) > parse_quantity(&max) {
            max.invalid_value(min.value, format!("min is larger than max: {}", max.text()), errors);
        }
        if parse_quantity(&max) > parse_quantity(total) {
            max.invalid(format!("max is larger than capacity value: {}", total.text()), errors);
        }
        if parse_quantity(default) > parse_quantity(&max) {
            max.invalid_value(
                default.value,
                format!("default is more than max: {}", max.text()),
                errors,
            );
        }
    }
    if step.is_set() {
        let next = parse_quantity(&min) + parse_quantity(&step);
        if next > parse_quantity(total) {
            let next = if min.text().ends_with('i') { next.to_binary() } else { next.to_string() };
            step.invalid(
                format!("one step {next} is larger than capacity value: {}", total.text()),
                errors,
            );
        }
        for value in [default, &max].into_iter().filter(|value| value.is_set()) {
            let offset = parse_quantity(value).value().saturating_sub(parse_quantity(&min).value());
            // A zero step is reported as invalid. kube-apiserver panics on the division by zero.
            if offset.checked_rem(parse_quantity(&step).value()) != Some(0) {
                let detail = format!(
                    "value is not a multiple of a given step ({}) from ({})",
                    step.text(),
                    min.text()
                );
                step.invalid_value(value.value, detail, errors);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn request_policy_must_be_consistent_and_within_capacity() {
        let error_of = |policy: Value| {
            let capacity = json!({"value": "10Gi", "requestPolicy": policy});
            let mut errors = Vec::new();
            check(&At::new(&capacity, "c"), true, &mut errors);
            errors.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        let range = |min: &str, step: &str| {
            json!({
                "default": "2Gi",
                "validRange": {"min": min, "max": "8Gi", "step": step},
            })
        };
        assert_eq!(error_of(range("1Gi", "1Gi")), Vec::<String>::new());
        assert_eq!(
            error_of(json!({"default": "1Gi", "validValues": ["1Gi", "2Gi"]})),
            Vec::<String>::new()
        );
        for (policy, expected) in [
            (
                json!({"validValues": ["1Gi"]}),
                "c.requestPolicy.default: Required value: required when validValues is defined",
            ),
            (
                range("3Gi", "1Gi"),
                "c.requestPolicy.validRange.min: Invalid value: \"2Gi\": default is less than \
                 min: 3Gi",
            ),
            (
                range("1Gi", "10Gi"),
                "c.requestPolicy.validRange.step: Invalid value: \"10Gi\": one step 11Gi is \
                 larger than capacity value: 10Gi",
            ),
            (
                json!({"default": "3Gi", "validValues": ["1Gi", "2Gi"]}),
                "c.requestPolicy.validValues: Invalid value: \"3Gi\": default value is not valid \
                 according to the requestPolicy",
            ),
            (
                json!({"default": "1Gi", "validValues": ["2Gi", "1Gi"]}),
                "c.requestPolicy.validValues[1]: Invalid value: \"1Gi\": values must be sorted in \
                 ascending order",
            ),
        ] {
            assert_eq!(error_of(policy)[0], expected);
        }
        assert!(!error_of(range("1Gi", "0")).is_empty());
    }
}
