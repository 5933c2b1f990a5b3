//! The strategy for LimitRange objects.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use crate::{
    check::{At, Errors},
    kinds::{common::items_mut, kind::Kind, pod::requirements},
    names,
    object::meta,
    quantity::Quantity,
};

const TYPES: [&str; 3] = ["Pod", "Container", "PersistentVolumeClaim"];

pub static LIMIT_RANGE: Kind = Kind {
    defaults: |object| {
        for limit in items_mut(object, "/spec/limits").filter(|limit| limit["type"] == "Container")
        {
            copy_missing(limit, "max", "default");
            copy_missing(limit, "default", "defaultRequest");
            copy_missing(limit, "min", "defaultRequest");
        }
    },
    prepare_for_create: |object, _| {
        if meta::name(object).is_empty() {
            let uid = meta::uid(object).to_owned();
            meta::set(object, "name", uid);
        }
    },
    validate: check,
    columns: &[
        crate::kinds::common::NAME,
        crate::kinds::common::column("Created At", "date", 0, "When the object was created."),
    ],
    cells: |object, _now| {
        vec![
            crate::kinds::common::name(object),
            crate::object::text(object, "/metadata/creationTimestamp").into(),
        ]
    },
    ..Kind::NEW
};

/// Copies the entries of the map `from` that are missing in the map `to`.
fn copy_missing(limit: &mut Value, from: &str, to: &str) {
    let entries: Map<_, _> = limit[from].as_object().cloned().unwrap_or_default();
    for (name, value) in entries {
        if limit[to].get(&name).is_none() {
            limit[to][name] = value;
        }
    }
}

fn check(object: &Value, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for limit in At::root(object).items("spec.limits") {
        let type_ = limit.get("type");
        let errors_before = errors.len();
        names::qualified_name(type_.text())
            .into_iter()
            .for_each(|reason| type_.invalid(reason, errors));
        if errors.len() == errors_before
            && !type_.text().contains('/')
            && !TYPES.contains(&type_.text())
        {
            type_.invalid("must be a standard limit type or fully qualified", errors);
        }
        if !seen.insert(type_.text().to_owned()) {
            type_.duplicate(errors);
        }
        let names = |field: &str, errors: &mut Errors| check_resource_names(&limit, field, errors);
        names("max", errors);
        names("min", errors);
        if type_.text() == "Pod" {
            for field in ["default", "defaultRequest"]
                .map(|field| limit.get(field))
                .iter()
                .filter(|field| !field.is_empty())
            {
                field.forbidden("may not be specified when `type` is 'Pod'", errors);
            }
        } else {
            names("default", errors);
            names("defaultRequest", errors);
        }
        if type_.text() == "PersistentVolumeClaim"
            && limit.get("min.storage").is_absent()
            && limit.get("max.storage").is_absent()
        {
            let detail =
                "either minimum or maximum storage value is required, but neither was provided";
            limit.get("limits").required(detail, errors);
        }
        names("maxLimitRequestRatio", errors);
        check_quantities(&limit, errors);
    }
}

fn check_resource_names(limit: &At<'_>, field: &str, errors: &mut Errors) {
    let is_compute_limit = matches!(limit.get("type").text(), "Pod" | "Container");
    for (name, at) in limit.entries(field) {
        if is_compute_limit {
            requirements::check_container_resource_name(name, &at, errors);
        } else {
            requirements::check_name(name, &at, errors);
        }
    }
}

/// Requires the quantity in the field `lower` not to exceed the quantity in the field `upper`.
struct OrderConstraint {
    lower: &'static str,
    upper: &'static str,
    /// The field that the error is reported on.
    error_field: &'static str,
    /// How the error message describes `lower`.
    lower_label: &'static str,
    /// How the error message describes `upper`.
    upper_label: &'static str,
}

const ORDER_CONSTRAINTS: [OrderConstraint; 6] = [
    OrderConstraint {
        lower: "min",
        upper: "max",
        error_field: "min",
        lower_label: "min value",
        upper_label: "max value",
    },
    OrderConstraint {
        lower: "min",
        upper: "defaultRequest",
        error_field: "defaultRequest",
        lower_label: "min value",
        upper_label: "default request value",
    },
    OrderConstraint {
        lower: "defaultRequest",
        upper: "max",
        error_field: "defaultRequest",
        lower_label: "default request value",
        upper_label: "max value",
    },
    OrderConstraint {
        lower: "defaultRequest",
        upper: "default",
        error_field: "defaultRequest",
        lower_label: "default request value",
        upper_label: "default limit value",
    },
    OrderConstraint {
        lower: "min",
        upper: "default",
        error_field: "default",
        lower_label: "min value",
        upper_label: "default value",
    },
    OrderConstraint {
        lower: "default",
        upper: "max",
        error_field: "default",
        lower_label: "default value",
        upper_label: "max value",
    },
];

fn check_quantities(limit: &At<'_>, errors: &mut Errors) {
    let fields = ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];
    let resources: BTreeSet<&str> =
        fields.iter().flat_map(|field| limit.entries(field)).map(|(name, _)| name).collect();
    for resource in resources {
        let quantity = |field: &str| {
            let value = limit.get(field).value.get(resource)?;
            Some((value, value.as_str()?.parse::<Quantity>().ok()?))
        };
        let at = |field: &str| format!("{}[{resource}]", limit.get(field).path);
        for OrderConstraint { lower, upper, error_field, lower_label, upper_label } in
            ORDER_CONSTRAINTS
        {
            if let Some((lower_value, lower_quantity)) = quantity(lower)
                && let Some((upper_value, upper_quantity)) = quantity(upper)
                && lower_quantity > upper_quantity
            {
                let detail = format!(
                    "{lower_label} {} is greater than {upper_label} {}",
                    quantity_text(lower_value),
                    quantity_text(upper_value)
                );
                // For a default outside the bounds, Kubernetes v1.36 quotes the bound instead of
                // the default.
                let bad_value = match (lower_label, upper_label) {
                    ("min value", "default value") => lower_value,
                    ("default value", "max value") => upper_value,
                    _ => quantity(error_field).map_or(lower_value, |(value, _)| value),
                };
                At::new(bad_value, at(error_field)).invalid(detail, errors);
            }
        }
        if let Some((value, ratio)) = quantity("maxLimitRequestRatio")
            && ratio < Quantity::from_integer(1)
        {
            At::new(value, at("maxLimitRequestRatio"))
                .invalid(format!("ratio {} is less than 1", quantity_text(value)), errors);
        }
        if let Some((value, ratio)) = quantity("maxLimitRequestRatio")
            && let Some((_, min)) = quantity("min")
            && let Some((_, max)) = quantity("max")
        {
            let max_ratio = max.milli() as f64 / min.milli() as f64;
            if ratio.milli() as f64 / 1000.0 > max_ratio {
                let detail = format!(
                    "ratio {} is greater than max/min = {max_ratio:.6}",
                    quantity_text(value)
                );
                At::new(value, at("maxLimitRequestRatio")).invalid(detail, errors);
            }
        }
        if let Some((value, default_limit)) = quantity("default")
            && let Some((request, default_request)) = quantity("defaultRequest")
            && default_limit != default_request
            && !requirements::may_be_overcommitted(resource)
        {
            let default_limit = quantity_text(value);
            let default_request = quantity_text(request);
            let detail = format!(
                "default value {default_limit} must equal to defaultRequest value \
                 {default_request} in {resource}"
            );
            At::new(request, at("defaultRequest")).invalid(detail, errors);
        }
    }
}

fn quantity_text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;
    use serde_json::json;

    #[test]
    fn container_defaults_are_derived_from_max_and_min() {
        let mut object = json!({
            "spec": {
                "limits": [{"type": "Container", "max": {"cpu": "2"}, "min": {"memory": "1Mi"}}],
            },
        });
        LIMIT_RANGE.set_defaults(&mut object);
        let limit = &object["spec"]["limits"][0];
        assert_eq!(
            (&limit["default"], &limit["defaultRequest"]),
            (&json!({"cpu": "2"}), &json!({"cpu": "2", "memory": "1Mi"}))
        );
        assert_eq!(LIMIT_RANGE.validate(&object), vec![]);
    }

    #[test]
    fn missing_name_defaults_to_uid() {
        let mut object = json!({"metadata": {"uid": "0f1e"}, "spec": {"limits": []}});
        LIMIT_RANGE.prepare_for_create(&mut object, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(meta::name(&object), "0f1e");
    }

    #[test]
    fn inconsistent_min_max_default_and_ratio_are_rejected() {
        let object = json!({
            "spec": {"limits": [{"type": "Pod", "min": {"cpu": "2"}, "max": {"cpu": "1"}}]},
        });
        let errors = LIMIT_RANGE.validate(&object);
        assert_eq!(
            errors[0].to_string(),
            "spec.limits[0].min[cpu]: Invalid value: \"2\": min value 2 is greater than max value 1"
        );
        let limit = json!({
            "type": "Container",
            "min": {"cpu": "1"},
            "max": {"cpu": "2"},
            "default": {"cpu": "3"},
            "maxLimitRequestRatio": {"cpu": "4"},
        });
        let errors: Vec<_> = LIMIT_RANGE
            .validate(&json!({"spec": {"limits": [limit]}}))
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            errors,
            [
                "spec.limits[0].default[cpu]: Invalid value: \"2\": default value 3 is greater \
                 than max value 2",
                "spec.limits[0].maxLimitRequestRatio[cpu]: Invalid value: \"4\": ratio 4 is \
                 greater than max/min = 2.000000",
            ]
        );
    }
}
