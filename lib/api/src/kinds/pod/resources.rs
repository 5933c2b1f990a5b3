//! Computes a pod's effective resource requests and limits. The scheduler and the kubelet share
//! this code.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/init-containers/#resource-sharing-within-containers>

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::requirements::{self, HUGE_PAGES_PREFIX};
use crate::{
    check::{At, Errors},
    kinds::common::items,
    object::Pointer,
    quantity::Quantity,
};

/// Quantities by resource name.
pub type ResourceQuantities = BTreeMap<String, Quantity>;

/// Parses the `requests` or `limits` of a container or pod spec, skipping invalid quantities.
#[must_use]
pub fn parse_resources(container: &Value, field: &str) -> ResourceQuantities {
    parse_resource_list(container.at(&format!("/resources/{field}")))
}

fn parse_resource_list(list: Option<&Value>) -> ResourceQuantities {
    let parse = |(name, value): (&String, &Value)| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        text.parse().ok().map(|quantity| (name.clone(), quantity))
    };
    list.and_then(Value::as_object).into_iter().flatten().filter_map(parse).collect()
}

fn add_resources(to: &mut ResourceQuantities, from: &ResourceQuantities) {
    for (name, amount) in from {
        let sum = to.entry(name.clone()).or_default();
        *sum = *sum + *amount;
    }
}

fn max_resources(to: &mut ResourceQuantities, from: &ResourceQuantities) {
    for (name, amount) in from {
        let max = to.entry(name.clone()).or_default();
        *max = (*max).max(*amount);
    }
}

/// Formats an aggregated quantity as Kubernetes does: decimal for CPU, binary suffixes for
/// everything else.
pub(super) fn format_quantity(name: &str, amount: Quantity) -> String {
    if name == "cpu" { amount.to_string() } else { amount.to_binary() }
}

/// Returns a pod's effective requests. For each resource, this is the larger of two values: the sum
/// over regular containers and sidecars, and the peak during initialization (one init container
/// plus the sidecars started before it). Pod-level requests take precedence, and pod overhead is
/// added.
#[must_use]
pub fn pod_requests(spec: &Value) -> ResourceQuantities {
    pod_total(spec, "requests", &ResourceQuantities::new())
}

/// Like `pod_requests`, but uses `default` for resources that a container does not request.
#[must_use]
pub fn pod_requests_with_defaults(
    spec: &Value,
    default: &ResourceQuantities,
) -> ResourceQuantities {
    pod_total(spec, "requests", default)
}

/// A pod's effective limits, aggregated like `pod_requests`.
#[must_use]
pub fn pod_limits(spec: &Value) -> ResourceQuantities {
    pod_total(spec, "limits", &ResourceQuantities::new())
}

/// Returns a pod's effective requests or limits during an in-place resize. For each regular
/// container and sidecar, uses the maximum of its desired, allocated and actual resources. Desired
/// resources are ignored if the resize is infeasible.
#[must_use]
pub fn pod_resources_during_resize(pod: &Value, field: &str) -> ResourceQuantities {
    let statuses = ["/status/containerStatuses", "/status/initContainerStatuses"]
        .into_iter()
        .flat_map(|list| items(pod, list));
    let statuses: BTreeMap<&str, &Value> =
        statuses.filter_map(|status| Some((status["name"].as_str()?, status))).collect();
    let pending =
        items(pod, "/status/conditions").find(|condition| condition["type"] == "PodResizePending");
    let is_infeasible = pending.is_some_and(|pending| pending["reason"] == "Infeasible");
    let effective = |container: &Value, is_long_running: bool| {
        let requested = parse_resources(container, field);
        let status = container["name"].as_str().and_then(|name| statuses.get(name));
        let Some(status) =
            status.filter(|status| is_long_running && !status["resources"].is_null())
        else {
            return requested;
        };
        let mut max = if is_infeasible { ResourceQuantities::new() } else { requested };
        max_resources(&mut max, &parse_resources(status, field));
        if field == "requests" {
            max_resources(&mut max, &parse_resource_list(status.get("allocatedResources")));
        }
        max
    };
    let spec = &pod["spec"];
    with_pod_level_and_overhead(spec, field, aggregate_containers_by(spec, effective))
}

/// Whether the resource can be set at pod level, where the containers share it.
#[must_use]
pub fn is_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with(HUGE_PAGES_PREFIX)
}

fn pod_total(spec: &Value, field: &str, default: &ResourceQuantities) -> ResourceQuantities {
    with_pod_level_and_overhead(
        spec,
        field,
        aggregate_containers_with_defaults(spec, field, default),
    )
}

/// Overrides the containers' aggregate with pod-level resources, then adds pod overhead.
fn with_pod_level_and_overhead(
    spec: &Value,
    field: &str,
    mut total: ResourceQuantities,
) -> ResourceQuantities {
    total.extend(parse_resources(spec, field).into_iter().filter(|(name, _)| is_pod_level(name)));
    let overhead = spec.get("overhead").and_then(Value::as_object).into_iter().flatten();
    let overhead =
        overhead.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.parse().ok()?)));
    // Overhead is added only to non-zero limits, so that an unlimited resource stays unlimited.
    let is_bounded =
        |name: &str| field == "requests" || total.get(name).is_some_and(|limit| !limit.is_zero());
    let overhead: ResourceQuantities = overhead.filter(|(name, _)| is_bounded(name)).collect();
    add_resources(&mut total, &overhead);
    total
}

/// Aggregates the resources of a pod's containers. `field` is `requests` or `limits`.
#[must_use]
pub fn aggregate_containers(spec: &Value, field: &str) -> ResourceQuantities {
    aggregate_containers_with_defaults(spec, field, &ResourceQuantities::new())
}

fn aggregate_containers_with_defaults(
    spec: &Value,
    field: &str,
    default: &ResourceQuantities,
) -> ResourceQuantities {
    aggregate_containers_by(spec, |container, _| {
        let mut resources = default.clone();
        resources.extend(parse_resources(container, field));
        resources
    })
}

/// Aggregates `container_resources` over the containers. Its second argument is true for regular
/// containers and sidecars.
fn aggregate_containers_by(
    spec: &Value,
    container_resources: impl Fn(&Value, bool) -> ResourceQuantities,
) -> ResourceQuantities {
    let mut running = ResourceQuantities::new();
    items(spec, "/containers")
        .for_each(|container| add_resources(&mut running, &container_resources(container, true)));
    let mut sidecars = ResourceQuantities::new();
    let mut peak = ResourceQuantities::new();
    for container in items(spec, "/initContainers") {
        let is_sidecar = container["restartPolicy"] == "Always";
        let resources = container_resources(container, is_sidecar);
        if is_sidecar {
            add_resources(&mut sidecars, &resources);
            max_resources(&mut peak, &sidecars);
        } else {
            let mut init_usage = sidecars.clone();
            add_resources(&mut init_usage, &resources);
            max_resources(&mut peak, &init_usage);
        }
    }
    add_resources(&mut running, &sidecars);
    max_resources(&mut running, &peak);
    running
}

/// Returns `Guaranteed`, `Burstable` or `BestEffort`. If pod-level resources are set, container
/// resources are ignored. <https://kubernetes.io/docs/concepts/workloads/pods/pod-qos/>
#[must_use]
pub fn qos_class(spec: &Value) -> &'static str {
    let pod_level = spec.get("resources").filter(|resources| !resources.is_null()).map(|_| spec);
    let containers = items(spec, "/initContainers")
        .chain(items(spec, "/containers"))
        .filter(|_| pod_level.is_none());
    let qos_resources = |amounts: ResourceQuantities| -> ResourceQuantities {
        amounts
            .into_iter()
            .filter(|(name, amount)| matches!(name.as_str(), "cpu" | "memory") && !amount.is_zero())
            .collect()
    };
    let mut has_resources = false;
    let mut guaranteed = true;
    for container in containers.chain(pod_level) {
        let requests = qos_resources(parse_resources(container, "requests"));
        let limits = qos_resources(parse_resources(container, "limits"));
        has_resources |= !requests.is_empty() || !limits.is_empty();
        let requests_equal_limits =
            requests.iter().all(|(name, amount)| limits.get(name) == Some(amount));
        guaranteed &= limits.len() == 2 && requests_equal_limits;
    }
    match (has_resources, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

/// Validates pod-level resources: requests must cover the containers' aggregate, and limits must
/// cover each container's limit.
pub(super) fn check(spec: &At<'_>, claims: &BTreeSet<&str>, errors: &mut Errors) {
    let pod_resources = spec.get("resources");
    if pod_resources.is_set() && spec.get("os.name").text() == "windows" {
        return pod_resources.forbidden("may not be set for a windows pod", errors);
    }
    if pod_resources.get("claims").is_set() {
        pod_resources
            .get("claims")
            .forbidden("claims may not be set for Resources at pod-level", errors);
    }
    requirements::check(&pod_resources, claims, requirements::check_pod_resource_name, errors);
    let requests = parse_resources(spec.value, "requests");
    let limits = parse_resources(spec.value, "limits");
    for (name, aggregate) in aggregate_containers(spec.value, "requests") {
        if requests.get(&name).is_some_and(|pod_level| *pod_level < aggregate) {
            let at = At {
                path: pod_resources.path.field("requests").key(&name),
                value: &pod_resources.value["requests"][&name],
            };
            at.invalid(
                format!(
                    "must be greater than or equal to aggregate container requests of {}",
                    format_quantity(&name, aggregate)
                ),
                errors,
            );
        }
    }
    for (name, aggregate) in aggregate_containers(spec.value, "limits")
        .into_iter()
        .filter(|(name, _)| name.starts_with(HUGE_PAGES_PREFIX))
    {
        if limits.get(&name).is_some_and(|pod_level| *pod_level < aggregate) {
            let at = At {
                path: pod_resources.path.field("limits").key(&name),
                value: &pod_resources.value["limits"][&name],
            };
            at.invalid(
                format!(
                    "must be greater than or equal to aggregate container limits of {}",
                    format_quantity(&name, aggregate)
                ),
                errors,
            );
        }
    }
    for (index, container) in items(spec.value, "/containers").enumerate() {
        for (name, limit) in parse_resources(container, "limits") {
            if let Some(max) = limits.get(&name).filter(|max| **max < limit) {
                let path =
                    pod_resources.path.field("containers").index(index).key(&name).field("limits");
                let detail = format!(
                    "must be less than or equal to pod limits of {}",
                    format_quantity(&name, *max)
                );
                At { value: &json!(format_quantity(&name, limit)), path }.invalid(detail, errors);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(cpu: &str) -> Value {
        json!({"resources": {"requests": {"cpu": cpu}}})
    }

    #[test]
    fn pod_requests_are_max_of_init_and_regular_containers_plus_overhead() {
        let spec = json!({
            "containers": [container("100m"), container("200m")],
            "initContainers": [container("250m")],
        });
        assert_eq!(pod_requests(&spec)["cpu"].milli(), 300);
        let spec = json!({
            "containers": [container("100m")],
            "initContainers": [container("1")],
            "overhead": {"cpu": "10m"},
        });
        assert_eq!(pod_requests(&spec)["cpu"].milli(), 1010);
    }

    #[test]
    fn overhead_is_added_only_to_existing_limits() {
        let container = json!({"resources": {"limits": {"cpu": "1"}}});
        let limits = pod_limits(
            &json!({"containers": [container], "overhead": {"cpu": "10m", "memory": "64Mi"}}),
        );
        assert_eq!((limits["cpu"].milli(), limits.get("memory")), (1010, None));
    }

    #[test]
    fn sidecar_requests_are_added_to_concurrent_containers() {
        let mut sidecar = container("50m");
        sidecar["restartPolicy"] = json!("Always");
        let spec = json!({
            "containers": [container("100m")],
            "initContainers": [sidecar, container("120m")],
        });
        assert_eq!(pod_requests(&spec)["cpu"].milli(), 170);
    }

    #[test]
    fn infeasible_resize_is_excluded_from_effective_resources() {
        let effective_requests = |requested: &str, reason: &str| {
            let pod = json!({
                "spec": {
                    "containers": [{
                        "name": "c",
                        "resources": {"requests": {"cpu": requested}, "limits": {"cpu": requested}},
                    }],
                },
                "status": {
                    "conditions": [{"type": "PodResizePending", "reason": reason}],
                    "containerStatuses": [{
                        "name": "c",
                        "allocatedResources": {"cpu": "3"},
                        "resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2"}},
                    }],
                },
            });
            ["requests", "limits"]
                .map(|field| pod_resources_during_resize(&pod, field)["cpu"].milli())
        };
        assert_eq!(effective_requests("1000", "Infeasible"), [3_000, 2_000]);
        assert_eq!(effective_requests("1000", "Deferred"), [1_000_000, 1_000_000]);
        assert_eq!(
            effective_requests("1", ""),
            [3_000, 2_000],
            "the larger current resources count until a decrease is applied"
        );
    }

    #[test]
    fn pod_level_requests_override_container_aggregate() {
        let spec = json!({
            "containers": [container("100m"), container("100m")],
            "resources": {"requests": {"cpu": "1", "x/y": "3"}},
        });
        assert_eq!(pod_requests(&spec)["cpu"].milli(), 1000);
        assert!(!pod_requests(&spec).contains_key("x/y"));
    }

    #[test]
    fn pod_level_resources_must_cover_container_resources() {
        let check = |resources: Value, aggregate: &[&str]| {
            let container =
                json!({"resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}});
            let spec = json!({"containers": [container, container], "resources": resources});
            let mut errors = Vec::new();
            check(&At::new(&spec, "spec"), &BTreeSet::new(), &mut errors);
            assert_eq!(
                errors.iter().map(ToString::to_string).collect::<Vec<_>>(),
                aggregate,
                "{resources}"
            );
        };
        check(json!({"requests": {"cpu": "2"}, "limits": {"cpu": "3"}}), &[]);
        check(
            json!({"requests": {"cpu": "1500m"}, "limits": {"cpu": "1500m"}}),
            &[
                "spec.resources.requests[cpu]: Invalid value: \"1500m\": must be greater than or \
                 equal to aggregate container requests of 2",
                "spec.resources.containers[0][cpu].limits: Invalid value: \"2\": must be less \
                 than or equal to pod limits of 1500m",
                "spec.resources.containers[1][cpu].limits: Invalid value: \"2\": must be less \
                 than or equal to pod limits of 1500m",
            ],
        );
        let huge_pages = json!({
            "resources": {
                "limits": {"cpu": "1", "hugepages-2Mi": "4Mi"},
                "requests": {"hugepages-2Mi": "4Mi"},
            },
        });
        let resources = json!({
            "limits": {"cpu": "2", "hugepages-2Mi": "6Mi"},
            "requests": {"hugepages-2Mi": "6Mi"},
        });
        let spec = json!({"containers": [huge_pages, huge_pages], "resources": resources});
        let mut errors = Vec::new();
        super::check(&At::new(&spec, "spec"), &BTreeSet::new(), &mut errors);
        let limit = "spec.resources.limits[hugepages-2Mi]: Invalid value: \"6Mi\": must be \
                     greater than or equal to aggregate container limits of 8Mi";
        assert!(errors.iter().any(|error| error.to_string() == limit), "{errors:?}");
        let gpu = "spec.resources.limits[example.org/gpu]: Unsupported value: \"example.org/gpu\": \
                   supported values: \"cpu\", \"hugepages-\", \"memory\"";
        check(json!({"limits": {"example.org/gpu": "1"}}), &[gpu]);
    }

    #[test]
    fn qos_class_uses_pod_level_resources_when_set() {
        let both = json!({"cpu": "1", "memory": "1Gi"});
        let class = |resources: Value| {
            qos_class(&json!({"containers": [container("1")], "resources": resources}))
        };
        assert_eq!(class(json!({"requests": both, "limits": both})), "Guaranteed");
        assert_eq!(
            class(json!({"requests": both, "limits": {"cpu": "2", "memory": "1Gi"}})),
            "Burstable"
        );
    }

    #[test]
    fn qos_class_is_derived_from_requests_and_limits() {
        let both = json!({"cpu": "1", "memory": "1Gi"});
        for (resources, class) in [
            (json!({}), "BestEffort"),
            (json!({"requests": {"cpu": "1"}}), "Burstable"),
            (json!({"requests": both, "limits": both}), "Guaranteed"),
            (json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1"}}), "Burstable"),
        ] {
            assert_eq!(
                qos_class(&json!({"containers": [{"resources": resources}]})),
                class,
                "{resources}"
            );
        }
    }
}
