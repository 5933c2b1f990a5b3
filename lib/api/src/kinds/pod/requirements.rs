//! Validation of container-level and pod-level resource requests and limits: resource names,
//! quantities and claims.
//!
//! <https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/>

use std::collections::BTreeSet;

use serde_json::json;

use crate::{
    check::{At, Errors, validate},
    field::FieldError,
    names,
    quantity::Quantity,
};

/// Standard resource names, which need no domain prefix.
const STANDARD_RESOURCES: [&str; 20] = [
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "storage",
    "requests.storage",
    "services.nodeports",
    "services.loadbalancers",
];
pub(super) const HUGE_PAGES_PREFIX: &str = "hugepages-";
/// Prefix of the ResourceQuota resource names for hugepages.
const REQUESTS_HUGE_PAGES_PREFIX: &str = "requests.hugepages-";

/// Whether `name` is a standard resource name, including hugepages.
pub(crate) fn is_standard(name: &str) -> bool {
    STANDARD_RESOURCES.contains(&name)
        || name.starts_with(HUGE_PAGES_PREFIX)
        || name.starts_with(REQUESTS_HUGE_PAGES_PREFIX)
}

/// Whether `name` is unqualified or in a `kubernetes.io` domain.
fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Whether `name` is a valid extended resource name, such as `example.com/gpu`.
#[must_use]
pub fn is_extended(name: &str) -> bool {
    !is_native(name)
        && !name.starts_with("requests.")
        && names::qualified_name(&format!("requests.{name}")).is_empty()
}

/// Prefix of a DeviceClass's implicit extended resource name. The class name follows it.
pub const DEVICE_CLASS_RESOURCE: &str = "deviceclass.resource.kubernetes.io/";

/// Whether the resource can be backed by DRA devices.
#[must_use]
pub fn may_be_dra_backed(name: &str) -> bool {
    is_extended(name) || name.starts_with(DEVICE_CLASS_RESOURCE)
}

/// Whether the resource's request may be lower than its limit.
pub(in crate::kinds) fn may_be_overcommitted(name: &str) -> bool {
    is_native(name) && !name.starts_with(HUGE_PAGES_PREFIX)
}

/// Validates a resource name and returns whether it is valid.
pub(crate) fn check_name(name: &str, at: &At<'_>, errors: &mut Errors) -> bool {
    let errors_before = errors.len();
    names::qualified_name(name)
        .into_iter()
        .for_each(|reason| at.invalid_value(&json!(name), reason, errors));
    if errors.len() == errors_before && !name.contains('/') && !is_standard(name) {
        at.invalid_value(
            &json!(name),
            "must be a standard resource type or fully qualified",
            errors,
        );
    }
    errors.len() == errors_before
}

/// Validates a container resource name.
pub(crate) fn check_container_resource_name(name: &str, at: &At<'_>, errors: &mut Errors) {
    check_name(name, at, errors);
    if !name.contains('/') {
        if !STANDARD_RESOURCES[..3].contains(&name) && !name.starts_with(HUGE_PAGES_PREFIX) {
            at.invalid_value(&json!(name), "must be a standard resource for containers", errors);
        }
    } else if !is_native(name) && !is_extended(name) {
        at.invalid_value(&json!(name), "doesn't follow extended resource name standard", errors);
    }
}

/// Validates a pod-level resource name.
pub(super) fn check_pod_resource_name(name: &str, at: &At<'_>, errors: &mut Errors) {
    if check_name(name, at, errors) && !super::resources::is_pod_level(name) {
        errors.push(FieldError::not_supported(
            &at.path,
            &json!(name),
            &["cpu", "hugepages-", "memory"],
        ));
    }
}

fn parse_quantity(at: &At<'_>) -> Option<Quantity> {
    at.text().parse().ok()
}

/// Validates the name and quantity of a container resource limit.
pub(crate) fn check_limit(name: &str, at: &At<'_>, errors: &mut Errors) {
    check_container_resource_name(name, at, errors);
    check_quantity(name, at, errors);
}

fn check_quantity(name: &str, at: &At<'_>, errors: &mut Errors) {
    let quantity = validate::quantity(at.value, &at.path, errors);
    if !is_native(name) && quantity.is_some_and(|quantity| quantity.milli() % 1000 != 0) {
        at.invalid("must be an integer", errors);
    }
    let page_size = name
        .strip_prefix(HUGE_PAGES_PREFIX)
        .map(|size| size.parse::<Quantity>().map_or(0, Quantity::value));
    if page_size.is_some_and(|page_size| {
        page_size <= 0 || quantity.is_some_and(|quantity| quantity.value() % page_size != 0)
    }) {
        at.invalid(format!("{} is not positive integer multiple of {name}", at.text()), errors);
    }
}

/// Validates requests, limits and claims. `check_resource_name` validates each resource name, and
/// `claims` holds the pod's claim names.
pub(super) fn check(
    resources: &At<'_>,
    claims: &BTreeSet<&str>,
    check_resource_name: fn(&str, &At<'_>, &mut Errors),
    errors: &mut Errors,
) {
    let limits = resources.get("limits");
    let requests = resources.get("requests");
    for (name, at) in resources.entries("limits") {
        check_resource_name(name, &at, errors);
        check_quantity(name, &at, errors);
    }
    for (name, at) in resources.entries("requests") {
        check_resource_name(name, &at, errors);
        check_quantity(name, &at, errors);
        let limit = At::new(limits.value.get(name).unwrap_or(&serde_json::Value::Null), "");
        match parse_quantity(&at).zip(parse_quantity(&limit)) {
            Some((requested, limit_quantity))
                if requested != limit_quantity && !may_be_overcommitted(name) =>
            {
                at.with_path(&requests.path)
                    .invalid(format!("must be equal to {name} limit of {}", limit.text()), errors);
            }
            Some((requested, limit_quantity)) if requested > limit_quantity => {
                at.with_path(&requests.path).invalid(
                    format!("must be less than or equal to {name} limit of {}", limit.text()),
                    errors,
                );
            }
            None if limit.is_absent() && !may_be_overcommitted(name) => {
                limits.required("Limit must be set for non overcommitable resources", errors);
            }
            _ => {}
        }
    }
    let resource_names: Vec<&str> = resources
        .entries("limits")
        .chain(resources.entries("requests"))
        .map(|(name, _)| name)
        .collect();
    if resource_names.iter().any(|name| name.starts_with(HUGE_PAGES_PREFIX))
        && !resource_names.iter().any(|name| matches!(*name, "cpu" | "memory"))
    {
        resources.forbidden("HugePages require cpu or memory", errors);
    }
    check_claims(resources, claims, errors);
}

fn check_claims(resources: &At<'_>, claims: &BTreeSet<&str>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for claim in resources.items("claims") {
        let name = claim.get("name");
        let request = claim.get("request");
        if name.is_empty() {
            claim.required("", errors);
            continue;
        }
        request.validate_if_non_empty(names::dns_label, errors);
        let is_duplicate = seen.iter().any(|(seen_name, seen_request)| {
            *seen_name == name.text()
                && (request.is_empty()
                    || matches!(*seen_request, "")
                    || *seen_request == request.text())
        });
        if is_duplicate {
            let key = if request.is_empty() {
                name.text().to_owned()
            } else {
                format!("{}/{}", name.text(), request.text())
            };
            At { value: &json!(key), path: claim.path.clone() }.duplicate(errors);
        }
        seen.insert((name.text(), request.text()));
        if !claims.contains(name.text()) {
            let claim_names: Vec<&str> = claims.iter().copied().collect();
            let list = if claim_names.is_empty() {
                " which is empty".to_owned()
            } else {
                format!(": {}", claim_names.join(", "))
            };
            let mut error = FieldError::duplicate(&claim.path, name.value);
            error.type_ = crate::field::ErrorType::NotFound;
            error.detail = format!("must be one of the names in pod.spec.resourceClaims{list}");
            errors.push(error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn resource_names_quantities_and_claims_are_validated() {
        let first_error = |resources: Value| {
            let mut errors = Vec::new();
            check(
                &At::new(&resources, "r"),
                &BTreeSet::new(),
                check_container_resource_name,
                &mut errors,
            );
            errors.first().map(ToString::to_string).unwrap_or_default()
        };
        for (resources, error) in [
            (
                json!({"requests": {"cpu": "2"}, "limits": {"cpu": "1"}}),
                "r.requests: Invalid value: \"2\": must be less than or equal to cpu limit of 1",
            ),
            (
                json!({"requests": {"a.b/gpu": "1"}}),
                "r.limits: Required value: Limit must be set for non overcommitable resources",
            ),
            (
                json!({"limits": {"a.b/gpu": "500m"}}),
                "r.limits[a.b/gpu]: Invalid value: \"500m\": must be an integer",
            ),
            (
                json!({"limits": {"apples": "1"}}),
                "r.limits[apples]: Invalid value: \"apples\": must be a standard resource type or \
                 fully qualified",
            ),
            (
                json!({"limits": {"hugepages-2Mi": "3Mi", "cpu": "1"}}),
                "r.limits[hugepages-2Mi]: Invalid value: \"3Mi\": 3Mi is not positive integer \
                 multiple of hugepages-2Mi",
            ),
            (
                json!({"claims": [{"name": "a"}]}),
                "r.claims[0]: Not found: \"a\": must be one of the names in \
                 pod.spec.resourceClaims which is empty",
            ),
            (json!({"requests": {"cpu": "1"}, "limits": {"cpu": "1", "memory": "1Gi"}}), ""),
        ] {
            assert_eq!(first_error(resources), error);
        }
    }
}
