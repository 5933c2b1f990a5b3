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
            fill(limit, "max", "default");
            fill(limit, "default", "defaultRequest");
            fill(limit, "min", "defaultRequest");
        }
    },
    create: |object, _| {
        if meta::name(object).is_empty() {
            let unique = meta::uid(object).to_owned();
            meta::set(object, "name", unique);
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
fn fill(limit: &mut Value, from: &str, to: &str) {
    let members: Map<_, _> = limit[from].as_object().cloned().unwrap_or_default();
    for (name, value) in members {
        if limit[to].get(&name).is_none() {
            limit[to][name] = value;
        }
    }
}

fn check(object: &Value, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for limit in At::root(object).items("spec.limits") {
        let type_ = limit.get("type");
        let before = errors.len();
        names::qualified_name(type_.text())
            .into_iter()
            .for_each(|reason| type_.invalid(reason, errors));
        if errors.len() == before && !type_.text().contains('/') && !TYPES.contains(&type_.text()) {
            type_.invalid("must be a standard limit type or fully qualified", errors);
        }
        if !seen.insert(type_.text().to_owned()) {
            type_.duplicate(errors);
        }
        let names = |field: &str, errors: &mut Errors| check_names(&limit, field, errors);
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
        check_amounts(&limit, errors);
    }
}

fn check_names(limit: &At<'_>, field: &str, errors: &mut Errors) {
    let of_containers = matches!(limit.get("type").text(), "Pod" | "Container");
    for (name, at) in limit.members(field) {
        if of_containers {
            requirements::of_container(name, &at, errors);
        } else {
            requirements::check_name(name, &at, errors);
        }
    }
}

/// Ordering constraints. Each entry has the lower field, the upper field, the field that the error
/// is reported on, and the descriptions of the lower and upper field in the error message.
const ORDER: [(&str, &str, &str, &str, &str); 6] = [
    ("min", "max", "min", "min value", "max value"),
    ("min", "defaultRequest", "defaultRequest", "min value", "default request value"),
    ("defaultRequest", "max", "defaultRequest", "default request value", "max value"),
    ("defaultRequest", "default", "defaultRequest", "default request value", "default limit value"),
    ("min", "default", "default", "min value", "default value"),
    ("default", "max", "default", "default value", "max value"),
];

fn check_amounts(limit: &At<'_>, errors: &mut Errors) {
    let fields = ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];
    let resources: BTreeSet<&str> =
        fields.iter().flat_map(|field| limit.members(field)).map(|(name, _)| name).collect();
    for resource in resources {
        let amount = |field: &str| {
            let value = limit.get(field).value.get(resource)?;
            Some((value, value.as_str()?.parse::<Quantity>().ok()?))
        };
        let at = |field: &str| format!("{}[{resource}]", limit.get(field).path);
        for (less, more, field, lesser, greater) in ORDER {
            if let (Some((less, small)), Some((more, large))) = (amount(less), amount(more))
                && small > large
            {
                let detail =
                    format!("{lesser} {} is greater than {greater} {}", shown(less), shown(more));
                // For a default outside the bounds, Kubernetes v1.36 quotes the bound instead of
                // the default.
                let quoted = match (lesser, greater) {
                    ("min value", "default value") => less,
                    ("default value", "max value") => more,
                    _ => amount(field).map_or(less, |(value, _)| value),
                };
                At::new(quoted, at(field)).invalid(detail, errors);
            }
        }
        if let Some((value, ratio)) = amount("maxLimitRequestRatio")
            && ratio < Quantity::from_whole(1)
        {
            At::new(value, at("maxLimitRequestRatio"))
                .invalid(format!("ratio {} is less than 1", shown(value)), errors);
        }
        if let (Some((value, ratio)), Some((_, least)), Some((_, most))) =
            (amount("maxLimitRequestRatio"), amount("min"), amount("max"))
        {
            let possible = most.milli() as f64 / least.milli() as f64;
            if ratio.milli() as f64 / 1000.0 > possible {
                let detail =
                    format!("ratio {} is greater than max/min = {possible:.6}", shown(value));
                At::new(value, at("maxLimitRequestRatio")).invalid(detail, errors);
            }
        }
        if let (Some((value, all)), Some((request, part))) =
            (amount("default"), amount("defaultRequest"))
            && all != part
            && !requirements::may_be_overcommitted(resource)
        {
            let all = shown(value);
            let part = shown(request);
            let detail = format!(
                "default value {all} must equal to defaultRequest value {part} in {resource}"
            );
            At::new(request, at("defaultRequest")).invalid(detail, errors);
        }
    }
}

fn shown(value: &Value) -> &str {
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
