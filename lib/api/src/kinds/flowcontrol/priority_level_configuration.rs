//! The strategy for PriorityLevelConfiguration objects.

use serde_json::{Value, json};

use crate::{
    check::{At, Errors},
    field::FieldError,
    kinds::{
        common::{AGE, NAME, age, column, default, name},
        kind::Kind,
        status::check_condition_types,
    },
    object::{Pointer, meta, text},
};

/// Bits of the flow hash available for shuffle sharding. Limits the combination of queue count and
/// hand size.
const HASH_BITS: f64 = 60.0;
const QUEUES_MAX: i64 = 10_000_000;
/// Annotation that marked an explicit zero for `nominalConcurrencyShares` in v1beta3. Forbidden in
/// v1.
const PRESERVE_ZERO_ANNOTATION: &str =
    "flowcontrol.k8s.io/v1beta3-preserve-zero-concurrency-shares";

pub static PRIORITY_LEVEL_CONFIGURATION: Kind = Kind {
    metadata_kept_by_status: crate::strategy::USER_METADATA,
    validate_status: |new, _old, errors| {
        check_condition_types(&At::root(new).get("status.conditions"), errors);
    },
    defaults: |object| {
        if let Some(exempt) = object.at_mut("/spec/exempt").and_then(Value::as_object_mut) {
            default(exempt, "nominalConcurrencyShares", 0);
            default(exempt, "lendablePercent", 0);
        }
        if let Some(limited) = object.at_mut("/spec/limited").and_then(Value::as_object_mut) {
            default(limited, "nominalConcurrencyShares", 30);
            default(limited, "lendablePercent", 0);
        }
        if let Some(queuing) =
            object.at_mut("/spec/limited/limitResponse/queuing").and_then(Value::as_object_mut)
        {
            for (field, value) in [("handSize", 8), ("queues", 64), ("queueLengthLimit", 50)] {
                if queuing.get(field).is_none_or(|current| *current == 0) {
                    queuing.insert(field.to_owned(), value.into());
                }
            }
        }
    },
    validate: |object, errors| {
        if meta::annotation(object, PRESERVE_ZERO_ANNOTATION).is_some() {
            let annotations = At::root(object).get("metadata.annotations");
            annotations
                .forbidden(format!("annotation '{PRESERVE_ZERO_ANNOTATION}' is forbidden"), errors);
        }
        let spec = At::root(object).get("spec");
        let type_ = spec.get("type");
        let limited = spec.get("limited");
        let exempt = spec.get("exempt");
        if (meta::name(object) == "exempt") != (type_.text() == "Exempt") {
            type_.invalid("must be 'Exempt' if and only if `name` is 'exempt'", errors);
        }
        match type_.text() {
            "Exempt" => {
                if limited.is_set() {
                    limited.forbidden("must be nil if the type is not Limited", errors);
                }
                check_shares(&exempt, errors);
            }
            "Limited" => {
                if exempt.is_set() {
                    exempt.forbidden("must be nil if the type is Limited", errors);
                }
                match limited.is_set() {
                    true => check_limited(&limited, errors),
                    false => limited.required("must not be empty when type is Limited", errors),
                }
            }
            other => errors.push(FieldError::not_supported(
                &type_.path,
                &json!(other),
                &["Exempt", "Limited"],
            )),
        }
    },
    columns: &[
        NAME,
        column("Type", "string", 0, "Whether the level is limited."),
        column(
            "NominalConcurrencyShares",
            "string",
            0,
            "The level's share of the concurrency limit.",
        ),
        column("Queues", "string", 0, "Number of queues."),
        column("HandSize", "string", 0, "Number of queues that one flow may use."),
        column("QueueLengthLimit", "string", 0, "Maximum number of requests in one queue."),
        AGE,
    ],
    cells: |object, now| {
        let limited = &object["spec"]["limited"];
        let queuing = &limited["limitResponse"]["queuing"];
        let or_none = |value: &Value| if value.is_null() { json!("<none>") } else { value.clone() };
        vec![
            name(object),
            json!(text(object, "/spec/type")),
            or_none(&limited["nominalConcurrencyShares"]),
            or_none(&queuing["queues"]),
            or_none(&queuing["handSize"]),
            or_none(&queuing["queueLengthLimit"]),
            age(object, now),
        ]
    },
    ..Kind::WITH_GENERATION_AND_STATUS
};

/// Validates `nominalConcurrencyShares` and `lendablePercent`.
fn check_shares(level: &At<'_>, errors: &mut Errors) {
    let shares = level.get("nominalConcurrencyShares");
    let lendable = level.get("lendablePercent");
    if shares.number().is_some_and(|number| number < 0) {
        shares.invalid("must be a non-negative integer", errors);
    }
    if lendable.number().is_some_and(|number| !(0..=100).contains(&number)) {
        lendable.invalid("must be between 0 and 100, inclusive", errors);
    }
}

fn check_limited(limited: &At<'_>, errors: &mut Errors) {
    check_shares(limited, errors);
    let borrowing = limited.get("borrowingLimitPercent");
    if borrowing.number().is_some_and(|number| number < 0) {
        borrowing.invalid("if specified, must be a non-negative integer", errors);
    }
    let response = limited.get("limitResponse");
    let type_ = response.get("type");
    let queuing = response.get("queuing");
    match type_.text() {
        "Reject" if queuing.is_set() => {
            queuing.forbidden("must be nil if limited.limitResponse.type is not Limited", errors);
        }
        "Reject" => {}
        "Queue" if queuing.is_absent() => {
            queuing.required("must not be empty if limited.limitResponse.type is Limited", errors);
        }
        "Queue" => check_queuing(&queuing, errors),
        _ => type_.string_one_of(&["Queue", "Reject"], errors),
    }
}

fn check_queuing(queuing: &At<'_>, errors: &mut Errors) {
    let [length_limit, queues, hand_size] =
        ["queueLengthLimit", "queues", "handSize"].map(|field| queuing.get(field));
    for at in [&length_limit, &queues, &hand_size] {
        if at.number().unwrap_or(0) <= 0 {
            at.invalid("must be positive", errors);
        }
    }
    if queues.number().is_some_and(|number| number > QUEUES_MAX) {
        queues.invalid(format!("must not be greater than {QUEUES_MAX}"), errors);
    }
    if let Some(size @ 1..) = hand_size.number()
        && let Some(count @ 1..) = queues.number()
    {
        if size > count {
            hand_size.invalid(format!("should not be greater than queues ({count})"), errors);
        } else if ((count as f64).log2() * size as f64).ceil() > HASH_BITS {
            let detail = format!(
                "required entropy bits of deckSize {count} and handSize {size} should not be \
                 greater than {HASH_BITS}"
            );
            hand_size.invalid(detail, errors);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn priority_level_is_defaulted_and_hand_size_is_bounded() {
        let mut level = json!({"metadata": {"name": "a"}, "spec": {"type": "Limited",
            "limited": {"limitResponse": {"type": "Queue", "queuing": {"queues": 4}}}}});
        PRIORITY_LEVEL_CONFIGURATION.set_defaults(&mut level);
        assert_eq!(level["spec"]["limited"]["nominalConcurrencyShares"], 30);
        let errors = PRIORITY_LEVEL_CONFIGURATION.validate(&level);
        assert_eq!(
            errors[0].to_string(),
            "spec.limited.limitResponse.queuing.handSize: Invalid value: 8: should not be greater \
             than queues (4)"
        );
        let exempt = json!({
            "metadata": {"name": "exempt"},
            "spec": {"type": "Exempt", "exempt": {"lendablePercent": 101}},
        });
        assert_eq!(
            PRIORITY_LEVEL_CONFIGURATION.validate(&exempt)[0].field,
            "spec.exempt.lendablePercent"
        );
        level["spec"]["limited"]["limitResponse"]["queuing"]["queues"] = json!(1000);
        let errors = PRIORITY_LEVEL_CONFIGURATION.validate(&level);
        assert!(
            errors[0]
                .to_string()
                .ends_with("deckSize 1000 and handSize 8 should not be greater than 60"),
            "{errors:?}"
        );
    }
}
