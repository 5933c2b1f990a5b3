//! The strategy for ResourceQuota objects.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::quota_scopes;
use crate::{
    check::{At, Errors, validate},
    kinds::{
        common::{AGE, NAME, age, column, items, name},
        kind::Kind,
        pod::requirements,
        warnings,
    },
    object::Pointer,
};

/// Standard resources whose quantities must be integers.
const INTEGER_RESOURCES: [&str; 9] = [
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "persistentvolumeclaims",
    "configmaps",
    "services.nodeports",
    "services.loadbalancers",
];

pub static RESOURCE_QUOTA: Kind = Kind {
    validate: |object, errors| {
        let spec = At::root(object).get("spec");
        check_resource_list(&spec, "hard", errors);
        quota_scopes::check(&spec, errors);
    },
    validate_update: |new, old, errors| {
        let scopes = |object: &Value| {
            items(object, "/spec/scopes").map(ToString::to_string).collect::<BTreeSet<_>>()
        };
        if scopes(new) != scopes(old) {
            At::root(new).get("spec.scopes").invalid(validate::IMMUTABLE, errors);
        }
    },
    validate_status: |new, _old, errors| {
        let status = At::root(new).get("status");
        check_resource_list(&status, "hard", errors);
        check_resource_list(&status, "used", errors);
    },
    columns: &[
        NAME,
        column("Request", "string", 0, "Usage and hard limit for requests."),
        column("Limit", "string", 0, "Usage and hard limit for limits."),
        AGE,
    ],
    cells: |object, now| {
        let (limits, requests): (Vec<String>, Vec<String>) =
            format_usage(object).partition(|text| text.starts_with("limits."));
        vec![name(object), json!(requests.join(", ")), json!(limits.join(", ")), age(object, now)]
    },
    warnings: warnings::for_resource_quota,
    ..Kind::WITH_STATUS
};

fn check_resource_list(parent: &At<'_>, field: &str, errors: &mut Errors) {
    for (resource, value) in parent.entries(field) {
        requirements::check_name(resource, &value, errors);
        if !resource.contains('/') && !quota_scopes::is_standard(resource) {
            value.invalid_value(&json!(resource), "must be a standard resource for quota", errors);
        }
        let parsed = validate::quantity(value.value, &value.path, errors);
        let must_be_integer =
            INTEGER_RESOURCES.contains(&resource) || requirements::is_extended(resource);
        if must_be_integer && parsed.is_some_and(|quantity| quantity.milli() % 1000 != 0) {
            value.invalid("must be an integer", errors);
        }
    }
}

/// Formats usage and hard limit for each resource, such as `pods: 1/10`, sorted by name.
fn format_usage(object: &Value) -> impl Iterator<Item = String> {
    let hard = object.at("/status/hard").and_then(Value::as_object);
    let mut resources: Vec<_> = hard.into_iter().flatten().collect();
    resources.sort_by_key(|(resource, _)| *resource);
    resources.into_iter().map(|(resource, hard)| {
        let used = object["status"]["used"][resource].as_str().unwrap_or("0");
        format!("{resource}: {used}/{}", hard.as_str().unwrap_or_default())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn unknown_resources_fractional_counts_and_conflicting_scopes_are_rejected() {
        let quota = |hard: Value, scopes: Value| json!({"spec": {"hard": hard, "scopes": scopes}});
        let valid = json!({
            "pods": "5",
            "count/jobs.batch": "1",
            "requests.hugepages-2Mi": "4Mi",
            "requests.example.com/gpu": "1",
        });
        assert_eq!(RESOURCE_QUOTA.validate(&quota(valid, json!([]))), vec![]);
        let errors =
            RESOURCE_QUOTA.validate(&quota(json!({"apples": "1", "pods": "1500m"}), json!([])));
        let texts: Vec<_> = errors.iter().map(ToString::to_string).collect();
        let expected = [
            "spec.hard[apples]: Invalid value: \"apples\": must be a standard resource type or \
             fully qualified",
            "spec.hard[apples]: Invalid value: \"apples\": must be a standard resource for quota",
            "spec.hard[pods]: Invalid value: \"1500m\": must be an integer",
        ];
        assert_eq!(texts, expected);
        let errors = RESOURCE_QUOTA
            .validate(&quota(json!({"pods": "1"}), json!(["BestEffort", "NotBestEffort"])));
        assert!(errors[0].to_string().ends_with("conflicting scopes"));
    }

    #[test]
    fn table_shows_used_and_hard_amounts_sorted_by_name() {
        let object =
            json!({"status": {"hard": {"pods": "10", "limits.cpu": "4"}, "used": {"pods": "1"}}});
        assert_eq!(format_usage(&object).collect::<Vec<_>>(), ["limits.cpu: 0/4", "pods: 1/10"]);
    }
}
