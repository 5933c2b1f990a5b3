//! The strategy for PodDisruptionBudget objects.

use serde_json::{Value, json};

use crate::{
    check::At,
    field::FieldError,
    kinds::{
        common::{AGE, NAME, age, column, name},
        kind::Kind,
        status,
    },
    names,
};

pub static POD_DISRUPTION_BUDGET: Kind = Kind {
    validate_name: names::path_segment,
    prepare_for_create: |object, _now| {
        object["status"] = json!({
            "disruptionsAllowed": 0,
            "currentHealthy": 0,
            "desiredHealthy": 0,
            "expectedPods": 0,
        });
    },
    validate: |object, errors| {
        let spec = At::root(object).get("spec");
        let [min_available, max_unavailable] =
            ["minAvailable", "maxUnavailable"].map(|field| spec.get(field));
        if min_available.is_set() && max_unavailable.is_set() {
            let detail = "minAvailable and maxUnavailable cannot be both set";
            errors.push(FieldError::invalid_as(
                "policy.PodDisruptionBudgetSpec",
                &spec.path,
                spec.value,
                detail,
            ));
        }
        for count in [min_available, max_unavailable] {
            count.int_or_percent(errors);
            count.at_most_100_percent(errors);
        }
        spec.get("selector").label_selector(errors);
        spec.get("unhealthyPodEvictionPolicy").one_of(&["AlwaysAllow", "IfHealthyBudget"], errors);
    },
    validate_status: |new, _old, errors| {
        for field in ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
            At::root(new).get("status").get(field).not_negative(errors);
        }
        status::check_conditions(&At::root(new).get("status.conditions"), errors);
    },
    columns: &[
        NAME,
        column("Min Available", "string", 0, "Minimum number of available pods."),
        column("Max Unavailable", "string", 0, "Maximum number of unavailable pods."),
        column(
            "Allowed Disruptions",
            "integer",
            0,
            "Number of pods that can currently be evicted.",
        ),
        AGE,
    ],
    cells: |object, now| {
        let count = |field: &str| match &object["spec"][field] {
            Value::Null => json!("N/A"),
            Value::Number(number) => json!(number.to_string()),
            other => other.clone(),
        };
        let allowed = object["status"]["disruptionsAllowed"].as_i64().unwrap_or(0);
        vec![
            name(object),
            count("minAvailable"),
            count("maxUnavailable"),
            json!(allowed),
            age(object, now),
        ]
    },
    ..Kind::WITH_GENERATION_AND_STATUS
};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn min_available_and_max_unavailable_are_exclusive_and_bounded() {
        let budget = |spec: Value| json!({"metadata": {"name": "a"}, "spec": spec});
        assert_eq!(POD_DISRUPTION_BUDGET.validate(&budget(json!({"minAvailable": "50%"}))), vec![]);
        for invalid in [
            json!({"minAvailable": 1, "maxUnavailable": 1}),
            json!({"minAvailable": "101%"}),
            json!({"maxUnavailable": -1}),
        ] {
            assert_eq!(POD_DISRUPTION_BUDGET.validate(&budget(invalid)).len(), 1);
        }
    }
}
