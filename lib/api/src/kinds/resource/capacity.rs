//! Validation of request policies, which limit how much of a shared device's capacity one claim can
//! consume.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/#consumable-capacity>

use serde_json::json;

use super::device::each;
use crate::{
    check::{At, Errors},
    field::FieldError,
    quantity::Quantity,
};

/// Maximum number of `validValues` in a request policy.
const CHOICES_MAX: usize = 10;

fn amount(at: &At<'_>) -> Quantity {
    at.text().parse().unwrap_or_default()
}

/// Validates a capacity's request policy. `is_shared` is the device's `allowMultipleAllocations`.
pub(super) fn check(capacity: &At<'_>, is_shared: bool, errors: &mut Errors) {
    let policy = capacity.get("requestPolicy");
    let whole = capacity.get("value");
    if policy.is_absent() {
        return;
    }
    if !is_shared {
        return policy.forbidden("allowMultipleAllocations must be true", errors);
    }
    let [usual, choices, range] =
        ["default", "validValues", "validRange"].map(|field| policy.get(field));
    match (!choices.is_empty(), range.is_set()) {
        (true, true) => {
            let detail = "exactly one policy can be specified, cannot specify \"validValues\" and \
                          \"validRange\" at the same time";
            policy.forbidden(detail, errors);
        }
        (true, false) if usual.is_absent() => {
            usual.required("required when validValues is defined", errors)
        }
        (false, true) if usual.is_absent() => {
            usual.required("required when validRange is defined", errors)
        }
        (true, false) => check_choices(&choices, &usual, &whole, errors),
        (false, true) => check_range(&range, &usual, &whole, errors),
        (false, false) => {}
    }
}

fn check_choices(choices: &At<'_>, usual: &At<'_>, whole: &At<'_>, errors: &mut Errors) {
    let amounts: Vec<_> = choices.each().map(|choice| (amount(&choice), choice)).collect();
    for pair in amounts.windows(2).filter(|pair| pair[0].0 > pair[1].0) {
        pair[1].1.invalid("values must be sorted in ascending order", errors);
    }
    each(choices, CHOICES_MAX, errors, |choice, errors| {
        if amount(choice) > amount(whole) {
            choice
                .invalid(format!("option is larger than capacity value: {}", whole.text()), errors);
        }
    });
    if amounts.len() <= CHOICES_MAX {
        for (index, (value, choice)) in amounts.iter().enumerate() {
            if amounts[..index].iter().any(|(other, _)| other.whole() == value.whole()) {
                errors.push(FieldError::duplicate(&choice.path, &json!(value.whole().to_string())));
            }
        }
    }
    if amounts.len() > CHOICES_MAX || !amounts.iter().any(|(value, _)| *value == amount(usual)) {
        choices.quote(
            usual.value,
            "default value is not valid according to the requestPolicy",
            errors,
        );
    }
}

fn check_range(range: &At<'_>, usual: &At<'_>, whole: &At<'_>, errors: &mut Errors) {
    let [least, most, step] = ["min", "max", "step"].map(|field| range.get(field));
    if least.is_absent() {
        return least.required("required when validRange is defined", errors);
    }
    if amount(&least) > amount(whole) {
        least.invalid(format!("min is larger than capacity value: {}", whole.text()), errors);
    }
    if amount(usual) < amount(&least) {
        least.quote(usual.value, format!("default is less than min: {}", least.text()), errors);
    }
    if most.is_set() {
        if amount(&least) > amount(&most) {
            most.quote(least.value, format!("min is larger than max: {}", most.text()), errors);
        }
        if amount(&most) > amount(whole) {
            most.invalid(format!("max is larger than capacity value: {}", whole.text()), errors);
        }
        if amount(usual) > amount(&most) {
            most.quote(usual.value, format!("default is more than max: {}", most.text()), errors);
        }
    }
    if step.is_set() {
        let next = amount(&least) + amount(&step);
        if next > amount(whole) {
            let next =
                if least.text().ends_with('i') { next.to_binary() } else { next.to_string() };
            step.invalid(
                format!("one step {next} is larger than capacity value: {}", whole.text()),
                errors,
            );
        }
        for value in [usual, &most].into_iter().filter(|value| value.is_set()) {
            let beyond = amount(value).whole().saturating_sub(amount(&least).whole());
            // A zero step is reported as invalid. kube-apiserver panics on the division by zero.
            if beyond.checked_rem(amount(&step).whole()) != Some(0) {
                let detail = format!(
                    "value is not a multiple of a given step ({}) from ({})",
                    step.text(),
                    least.text()
                );
                step.quote(value.value, detail, errors);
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
        let range = |least: &str, step: &str| {
            json!({
                "default": "2Gi",
                "validRange": {"min": least, "max": "8Gi", "step": step},
            })
        };
        assert_eq!(error_of(range("1Gi", "1Gi")), Vec::<String>::new());
        assert_eq!(
            error_of(json!({"default": "1Gi", "validValues": ["1Gi", "2Gi"]})),
            Vec::<String>::new()
        );
        for (policy, wanted) in [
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
            assert_eq!(error_of(policy)[0], wanted);
        }
        assert!(!error_of(range("1Gi", "0")).is_empty());
    }
}
