//! Computes a pod's effective resource requests and limits. The scheduler and the kubelet share
//! this code.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/init-containers/#resource-sharing-within-containers>

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::requirements::{self, HUGE_PAGES};
use crate::{
    check::{At, Errors},
    kinds::common::items,
    object::Pointer,
    quantity::Quantity,
};

/// Quantities by resource name.
pub type Amounts = BTreeMap<String, Quantity>;

/// Parses the `requests` or `limits` of a container or pod spec, skipping invalid quantities.
#[must_use]
pub fn amounts(container: &Value, field: &str) -> Amounts {
    listed(container.at(&format!("/resources/{field}")))
}

fn listed(list: Option<&Value>) -> Amounts {
    let parse = |(name, value): (&String, &Value)| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        text.parse().ok().map(|quantity| (name.clone(), quantity))
    };
    list.and_then(Value::as_object).into_iter().flatten().filter_map(parse).collect()
}

fn add(to: &mut Amounts, from: &Amounts) {
    for (name, amount) in from {
        let sum = to.entry(name.clone()).or_default();
        *sum = *sum + *amount;
    }
}

fn raise(to: &mut Amounts, from: &Amounts) {
    for (name, amount) in from {
        let most = to.entry(name.clone()).or_default();
        *most = (*most).max(*amount);
    }
}

/// Formats an aggregated quantity as Kubernetes does: decimal for CPU, binary suffixes for
/// everything else.
pub(super) fn shown(name: &str, amount: Quantity) -> String {
    if name == "cpu" { amount.to_string() } else { amount.to_binary() }
}

/// Returns a pod's effective requests. For each resource, this is the larger of two values: the sum
/// over regular containers and sidecars, and the peak during initialization (one init container
/// plus the sidecars started before it). Pod-level requests take precedence, and pod overhead is
/// added.
#[must_use]
pub fn pod_requests(spec: &Value) -> Amounts {
    total(spec, "requests", &Amounts::new())
}

/// Like `pod_requests`, but uses `default` for resources that a container does not request.
#[must_use]
pub fn pod_requests_or(spec: &Value, default: &Amounts) -> Amounts {
    total(spec, "requests", default)
}

/// A pod's effective limits, aggregated like `pod_requests`.
#[must_use]
pub fn pod_limits(spec: &Value) -> Amounts {
    total(spec, "limits", &Amounts::new())
}

/// Returns a pod's effective requests or limits during an in-place resize. For each regular
/// container and sidecar, uses the maximum of its desired, allocated and actual resources. Desired
/// resources are ignored if the resize is infeasible.
#[must_use]
pub fn pod_takes(pod: &Value, field: &str) -> Amounts {
    let reported = ["/status/containerStatuses", "/status/initContainerStatuses"]
        .into_iter()
        .flat_map(|list| items(pod, list));
    let reported: BTreeMap<&str, &Value> =
        reported.filter_map(|status| Some((status["name"].as_str()?, status))).collect();
    let pending =
        items(pod, "/status/conditions").find(|condition| condition["type"] == "PodResizePending");
    let is_infeasible = pending.is_some_and(|pending| pending["reason"] == "Infeasible");
    let takes = |container: &Value, lasts: bool| {
        let requested = amounts(container, field);
        let status = container["name"].as_str().and_then(|name| reported.get(name));
        let Some(status) = status.filter(|status| lasts && !status["resources"].is_null()) else {
            return requested;
        };
        let mut most = if is_infeasible { Amounts::new() } else { requested };
        raise(&mut most, &amounts(status, field));
        if field == "requests" {
            raise(&mut most, &listed(status.get("allocatedResources")));
        }
        most
    };
    let spec = &pod["spec"];
    with_pod_level_and_overhead(spec, field, of_containers_by(spec, takes))
}

/// Whether the resource can be set at pod level, where the containers share it.
#[must_use]
pub fn is_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with(HUGE_PAGES)
}

fn total(spec: &Value, field: &str, default: &Amounts) -> Amounts {
    with_pod_level_and_overhead(spec, field, of_containers_or(spec, field, default))
}

/// Overrides the containers' aggregate with pod-level resources, then adds pod overhead.
fn with_pod_level_and_overhead(spec: &Value, field: &str, mut all: Amounts) -> Amounts {
    all.extend(amounts(spec, field).into_iter().filter(|(name, _)| is_pod_level(name)));
    let overhead = spec.get("overhead").and_then(Value::as_object).into_iter().flatten();
    let overhead =
        overhead.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.parse().ok()?)));
    // Overhead is added only to non-zero limits, so that an unlimited resource stays unlimited.
    let is_bounded =
        |name: &str| field == "requests" || all.get(name).is_some_and(|limit| !limit.is_zero());
    let overhead: Amounts = overhead.filter(|(name, _)| is_bounded(name)).collect();
    add(&mut all, &overhead);
    all
}

/// Aggregates the resources of a pod's containers. `field` is `requests` or `limits`.
#[must_use]
pub fn of_containers(spec: &Value, field: &str) -> Amounts {
    of_containers_or(spec, field, &Amounts::new())
}

fn of_containers_or(spec: &Value, field: &str, default: &Amounts) -> Amounts {
    of_containers_by(spec, |container, _| {
        let mut own = default.clone();
        own.extend(amounts(container, field));
        own
    })
}

/// Aggregates `amounts_of` over the containers. Its second argument is true for regular containers
/// and sidecars.
fn of_containers_by(spec: &Value, amounts_of: impl Fn(&Value, bool) -> Amounts) -> Amounts {
    let mut running = Amounts::new();
    items(spec, "/containers")
        .for_each(|container| add(&mut running, &amounts_of(container, true)));
    let mut sidecars = Amounts::new();
    let mut peak = Amounts::new();
    for container in items(spec, "/initContainers") {
        let is_sidecar = container["restartPolicy"] == "Always";
        let own = amounts_of(container, is_sidecar);
        if is_sidecar {
            add(&mut sidecars, &own);
            raise(&mut peak, &sidecars);
        } else {
            let mut during = sidecars.clone();
            add(&mut during, &own);
            raise(&mut peak, &during);
        }
    }
    add(&mut running, &sidecars);
    raise(&mut running, &peak);
    running
}

/// Returns `Guaranteed`, `Burstable` or `BestEffort`. If pod-level resources are set, container
/// resources are ignored. <https://kubernetes.io/docs/concepts/workloads/pods/pod-qos/>
#[must_use]
pub fn qos_class(spec: &Value) -> &'static str {
    let whole = spec.get("resources").filter(|own| !own.is_null()).map(|_| spec);
    let containers = items(spec, "/initContainers")
        .chain(items(spec, "/containers"))
        .filter(|_| whole.is_none());
    let counted = |amounts: Amounts| -> Amounts {
        amounts
            .into_iter()
            .filter(|(name, amount)| matches!(name.as_str(), "cpu" | "memory") && !amount.is_zero())
            .collect()
    };
    let mut any = false;
    let mut guaranteed = true;
    for container in containers.chain(whole) {
        let requests = counted(amounts(container, "requests"));
        let limits = counted(amounts(container, "limits"));
        any |= !requests.is_empty() || !limits.is_empty();
        let equal = requests.iter().all(|(name, amount)| limits.get(name) == Some(amount));
        guaranteed &= limits.len() == 2 && equal;
    }
    match (any, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

/// Validates pod-level resources: requests must cover the containers' aggregate, and limits must
/// cover each container's limit.
pub(super) fn check(spec: &At<'_>, claims: &BTreeSet<&str>, errors: &mut Errors) {
    let own = spec.get("resources");
    if own.is_set() && spec.get("os.name").text() == "windows" {
        return own.forbidden("may not be set for a windows pod", errors);
    }
    if own.get("claims").is_set() {
        own.get("claims").forbidden("claims may not be set for Resources at pod-level", errors);
    }
    requirements::check(&own, claims, requirements::of_pod, errors);
    let requests = amounts(spec.value, "requests");
    let limits = amounts(spec.value, "limits");
    for (name, wanted) in of_containers(spec.value, "requests") {
        if requests.get(&name).is_some_and(|own| *own < wanted) {
            let at = At {
                path: own.path.field("requests").key(&name),
                value: &own.value["requests"][&name],
            };
            at.invalid(
                format!(
                    "must be greater than or equal to aggregate container requests of {}",
                    shown(&name, wanted)
                ),
                errors,
            );
        }
    }
    for (name, wanted) in of_containers(spec.value, "limits")
        .into_iter()
        .filter(|(name, _)| name.starts_with(HUGE_PAGES))
    {
        if limits.get(&name).is_some_and(|own| *own < wanted) {
            let at = At {
                path: own.path.field("limits").key(&name),
                value: &own.value["limits"][&name],
            };
            at.invalid(
                format!(
                    "must be greater than or equal to aggregate container limits of {}",
                    shown(&name, wanted)
                ),
                errors,
            );
        }
    }
    for (index, container) in items(spec.value, "/containers").enumerate() {
        for (name, limit) in amounts(container, "limits") {
            if let Some(most) = limits.get(&name).filter(|most| **most < limit) {
                let path = own.path.field("containers").index(index).key(&name).field("limits");
                let detail =
                    format!("must be less than or equal to pod limits of {}", shown(&name, *most));
                At { value: &json!(shown(&name, limit)), path }.invalid(detail, errors);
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
        let counted = |requested: &str, reason: &str| {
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
            ["requests", "limits"].map(|field| pod_takes(&pod, field)["cpu"].milli())
        };
        assert_eq!(counted("1000", "Infeasible"), [3_000, 2_000]);
        assert_eq!(counted("1000", "Deferred"), [1_000_000, 1_000_000]);
        assert_eq!(
            counted("1", ""),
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
        let check = |resources: Value, wanted: &[&str]| {
            let container =
                json!({"resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}});
            let spec = json!({"containers": [container, container], "resources": resources});
            let mut errors = Vec::new();
            check(&At::new(&spec, "spec"), &BTreeSet::new(), &mut errors);
            assert_eq!(
                errors.iter().map(ToString::to_string).collect::<Vec<_>>(),
                wanted,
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
        let pages = json!({
            "resources": {
                "limits": {"cpu": "1", "hugepages-2Mi": "4Mi"},
                "requests": {"hugepages-2Mi": "4Mi"},
            },
        });
        let resources = json!({
            "limits": {"cpu": "2", "hugepages-2Mi": "6Mi"},
            "requests": {"hugepages-2Mi": "6Mi"},
        });
        let spec = json!({"containers": [pages, pages], "resources": resources});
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
