//! In-place pod resize: the desired, allocated and actuated resources of a running pod. Pure.
//!
//! The desired resources (`spec`) are allocated when the node has capacity for them. An allocation
//! is actuated by writing the limits to the containers' cgroups or, if the container's resize
//! policy requires it, by a restart.
//!
//! <https://kubernetes.io/docs/tasks/configure-pod-container/resize-container-resources/>

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{Container as ContainerSpec, ContainerStatus, Pod, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity as QuantityText,
};
use kontiki_api::{
    kinds::pod::resources::{self, ResourceQuantities},
    quantity::Quantity,
};

use serde_json::{Value, json};

use super::model;

/// The resources allocated to a pod.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Allocation {
    /// Resources by container name. A container without an entry uses its spec. Pod-level resources
    /// are under [`POD_LEVEL`].
    pub containers: BTreeMap<String, ResourceRequirements>,
    /// Set while a requested resize cannot be allocated.
    pub pending: Option<Pending>,
}

/// The key for pod-level resources. It is not a valid container name.
const POD_LEVEL: &str = "";

/// The reason and message of a pending resize.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pending {
    pub reason: PendingReason,
    pub message: String,
}

/// The reason of the `PodResizePending` condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PendingReason {
    /// The resize can never fit on this node.
    Infeasible,
    /// The resize may fit once other pods free resources.
    Deferred,
}

impl PendingReason {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Infeasible => "Infeasible",
            Self::Deferred => "Deferred",
        }
    }
}

/// An amount of CPU and memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceAmounts {
    /// Millicores.
    pub cpu: i64,
    /// Bytes.
    pub memory: i64,
}

/// The node's resources, for checking whether a pod fits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeResources {
    pub allocatable: ResourceAmounts,
    /// The total requests of the other pods.
    pub used: ResourceAmounts,
    /// Whether the pod has exclusive CPUs, whose number cannot change.
    pub has_exclusive_cpus: bool,
}

/// The fields of the pod spec that [`resources`] needs, as JSON. The rest is omitted because it can
/// be large, and each status computation calls this several times.
pub fn resource_fields(pod: &Pod) -> Value {
    let Some(spec) = &pod.spec else { return Value::Null };
    let container = |container: &ContainerSpec| {
        json!({
            "resources": container.resources,
            "restartPolicy": container.restart_policy,
        })
    };
    let containers = |list: &[ContainerSpec]| list.iter().map(container).collect::<Vec<_>>();
    json!({
        "containers": containers(&spec.containers),
        "initContainers": containers(spec.init_containers.as_deref().unwrap_or_default()),
        "overhead": spec.overhead,
        "resources": spec.resources,
    })
}

/// The pod's total CPU and memory requests.
pub fn total_requests(pod: &Pod) -> ResourceAmounts {
    let spec = resource_fields(pod);
    let requests = resources::pod_requests(&spec);
    let amount = |name: &str| requests.get(name).copied().unwrap_or_default();
    ResourceAmounts { cpu: amount("cpu").milli(), memory: amount("memory").value() }
}

/// A summary of the containers' resources, for resize events.
pub fn summary(pod: &Pod, error: Option<&str>) -> Value {
    let container = |container: &ContainerSpec| {
        json!({
            "name": container.name,
            "resources": container_resources(container),
        })
    };
    let mut summary = json!({
        "containers": model::containers(pod).iter().map(container).collect::<Vec<_>>(),
        "generation": pod.metadata.generation,
    });
    let init = model::init_containers(pod);
    if !init.is_empty() {
        summary["initContainers"] = init.iter().map(container).collect();
    }
    if let Some(error) = error {
        summary["error"] = json!(error);
    }
    summary
}

fn specs(pod: &Pod) -> impl Iterator<Item = &ContainerSpec> {
    model::containers(pod).iter().chain(model::init_containers(pod))
}

fn container_resources(spec: &ContainerSpec) -> ResourceRequirements {
    spec.resources.clone().unwrap_or_default()
}

impl Allocation {
    /// Restores the allocation from the pod's status after a kubelet restart.
    pub fn from_status(pod: &Pod) -> Self {
        let status = pod.status.as_ref();
        let statuses = status.into_iter().flat_map(|status| {
            status.container_statuses.iter().chain(&status.init_container_statuses).flatten()
        });
        let to_entry = |status: &ContainerStatus| {
            let requests =
                status.allocated_resources.clone().filter(|requests| !requests.is_empty());
            let limits = status.resources.as_ref().and_then(|resources| resources.limits.clone());
            let is_reported = requests.is_some() || status.resources.is_some();
            is_reported.then(|| {
                (
                    status.name.clone(),
                    ResourceRequirements { requests, limits, ..ResourceRequirements::default() },
                )
            })
        };
        let pod_entry = status
            .and_then(|status| status.resources.as_ref())
            .map(|reported| (POD_LEVEL.to_owned(), pod_level_from_status(pod, reported)));
        Self { containers: statuses.filter_map(to_entry).chain(pod_entry).collect(), pending: None }
    }

    /// Whether `other` changes the CPU or memory of any existing entry.
    pub fn differs(&self, other: &Self) -> bool {
        let is_changed = |(name, allocated): (&String, &ResourceRequirements)| {
            self.containers.get(name).is_some_and(|before| !same_cpu_and_memory(before, allocated))
        };
        other.containers.iter().any(is_changed)
    }

    /// Allocates the spec's resources if they fit on the node. `node_resources` is called only if
    /// they differ from the current allocation.
    pub fn try_allocate(&self, pod: &Pod, node_resources: impl FnOnce() -> NodeResources) -> Self {
        let desired = specs(pod).map(|spec| (spec.name.clone(), container_resources(spec)));
        let desired: BTreeMap<_, _> =
            desired.chain([(POD_LEVEL.to_owned(), pod_level(pod))]).collect();
        let same = desired.iter().all(|(name, requests)| {
            self.containers
                .get(name)
                .is_none_or(|allocated| same_cpu_and_memory(allocated, requests))
        });
        if self.containers.is_empty() || same {
            return Self { containers: desired, pending: None };
        }
        let node_resources = node_resources();
        let requests = total_requests(pod);
        let before = total_requests(&self.apply(pod));
        let list = [
            (
                "cpu",
                requests.cpu,
                before.cpu,
                node_resources.used.cpu,
                node_resources.allocatable.cpu,
            ),
            (
                "memory",
                requests.memory,
                before.memory,
                node_resources.used.memory,
                node_resources.allocatable.memory,
            ),
        ];
        let pending_for = |reason, message| Self {
            containers: self.containers.clone(),
            pending: Some(Pending { reason, message }),
        };
        if node_resources.has_exclusive_cpus && requests.cpu != before.cpu {
            let message =
                "Resize is infeasible for Guaranteed Pods alongside CPU Manager policy \"static\"";
            return pending_for(PendingReason::Infeasible, message.to_owned());
        }
        if let Some((name, requests, .., capacity)) =
            list.iter().find(|(_, requests, _, _, capacity)| requests > capacity)
        {
            let message = format!(
                "Node didn't have enough capacity: {name}, requested: {requests}, capacity: \
                 {capacity}"
            );
            return pending_for(PendingReason::Infeasible, message);
        }
        // An increase must fit alongside the other pods. A decrease always fits.
        let insufficient = list.iter().find(|(_, requests, before, used, capacity)| {
            requests > before && used + requests > *capacity
        });
        if let Some((name, requests, _, used, capacity)) = insufficient {
            let message = format!(
                "Node didn't have enough resource: {name}, requested: {requests}, used: {used}, \
                 capacity: {capacity}"
            );
            return pending_for(PendingReason::Deferred, message);
        }
        Self { containers: desired, pending: None }
    }

    /// A copy of the pod with the allocated resources in its spec.
    pub fn apply(&self, pod: &Pod) -> Pod {
        let mut pod = pod.clone();
        let Some(spec) = pod.spec.as_mut() else { return pod };
        if let Some(allocated) = self.containers.get(POD_LEVEL) {
            spec.resources = Some(allocated.clone())
                .filter(|allocated| allocated.limits.is_some() || allocated.requests.is_some());
        }
        for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten())
        {
            if let Some(allocated) = self.containers.get(&container.name) {
                let claims =
                    container.resources.as_ref().and_then(|resources| resources.claims.clone());
                container.resources = Some(ResourceRequirements { claims, ..allocated.clone() });
            }
        }
        pod
    }
}

/// The pod-level resources (`spec.resources`).
pub fn pod_level(pod: &Pod) -> ResourceRequirements {
    pod.spec.as_ref().and_then(|spec| spec.resources.clone()).unwrap_or_default()
}

/// The spec's pod-level resources, with their amounts taken from the status. The status also has
/// totals derived from the containers, which are ignored.
fn pod_level_from_status(pod: &Pod, reported: &ResourceRequirements) -> ResourceRequirements {
    let amounts = pod_level(pod);
    let with_reported_amounts =
        |amounts: Option<BTreeMap<String, QuantityText>>,
         reported: &Option<BTreeMap<String, QuantityText>>| {
            let mut amounts = amounts?;
            for (name, amount) in &mut amounts {
                if let Some(reported) = reported.as_ref().and_then(|reported| reported.get(name)) {
                    amount.clone_from(reported);
                }
            }
            Some(amounts)
        };
    ResourceRequirements {
        requests: with_reported_amounts(amounts.requests, &reported.requests),
        limits: with_reported_amounts(amounts.limits, &reported.limits),
        claims: None,
    }
}

/// The pod's `status.resources`: its pod-level resources, and the totals derived from its
/// containers.
pub fn status_resources(pod: &Pod) -> ResourceRequirements {
    let spec = resource_fields(pod);
    let text = |amounts: ResourceQuantities| {
        amounts.into_iter().map(|(name, amount)| {
            let text = if is_binary(pod, &name) { amount.to_binary() } else { amount.to_string() };
            (name, QuantityText(text))
        })
    };
    let requests: BTreeMap<_, _> = text(resources::pod_requests(&spec)).collect();
    let mut limits = pod_level(pod).limits.unwrap_or_default();
    limits.extend(text(resources::pod_limits(&spec)).filter(|(name, _)| is_limited(pod, name)));
    ResourceRequirements {
        requests: Some(requests).filter(|requests| !requests.is_empty()),
        limits: Some(limits).filter(|limits| !limits.is_empty()),
        claims: None,
    }
}

/// Whether any quantity of this resource has a binary suffix, in which case totals use one too.
fn is_binary(pod: &Pod, name: &str) -> bool {
    let mut quantity_lists = specs(pod)
        .map(container_resources)
        .chain([pod_level(pod)])
        .flat_map(|resources| [resources.requests, resources.limits]);
    quantity_lists.any(|list| {
        list.is_some_and(|list| list.get(name).is_some_and(|amount| amount.0.ends_with('i')))
    })
}

/// Whether the pod's cgroup has a CPU or memory limit: a pod-level limit, or the sum of the
/// container limits if every container has one.
pub fn is_limited(pod: &Pod, name: &str) -> bool {
    matches!(name, "cpu" | "memory")
        && (amount(&pod_level(pod).limits, name).is_some()
            || specs(pod).all(|spec| amount(&container_resources(spec).limits, name).is_some()))
}

/// The resources for a container's cgroup. A missing limit defaults to the pod-level limit.
pub fn effective_resources(pod: &Pod, declared: &ResourceRequirements) -> ResourceRequirements {
    let mut limits = declared.limits.clone().unwrap_or_default();
    for (name, limit) in pod_level(pod).limits.unwrap_or_default() {
        if matches!(name.as_str(), "cpu" | "memory") {
            limits.entry(name).or_insert(limit);
        }
    }
    ResourceRequirements { limits: Some(limits), ..declared.clone() }
}

/// The actuated resources without inherited pod-level limits, which are reported on the pod
/// instead.
pub fn without_inherited_limits(
    actuated: &ResourceRequirements,
    allocated: &ResourceRequirements,
) -> ResourceRequirements {
    let named = |name: &String| {
        allocated.limits.as_ref().is_some_and(|allocated| allocated.contains_key(name))
    };
    let limits = actuated.limits.clone().map(|limits| {
        limits.into_iter().filter(|(name, _)| named(name)).collect::<BTreeMap<_, _>>()
    });
    ResourceRequirements { limits: limits.filter(|limits| !limits.is_empty()), ..actuated.clone() }
}

fn amount(list: &Option<BTreeMap<String, QuantityText>>, name: &str) -> Option<Quantity> {
    list.as_ref()?.get(name)?.0.parse().ok()
}

fn differs(left: &ResourceRequirements, right: &ResourceRequirements, name: &str) -> bool {
    amount(&left.requests, name) != amount(&right.requests, name)
        || amount(&left.limits, name) != amount(&right.limits, name)
}

/// Returns an error message if `usage` is at or above the new memory limit. `subject` names the pod
/// or container.
pub fn memory_limit_error(subject: &str, limit: i64, usage: u64) -> Option<String> {
    let is_below_usage = u64::try_from(limit).is_ok_and(|limit| usage >= limit);
    is_below_usage.then(|| {
        format!("attempting to set {subject} memory limit ({limit}) below current usage ({usage})")
    })
}

/// Whether the CPU and memory quantities are equal, regardless of notation.
pub fn same_cpu_and_memory(left: &ResourceRequirements, right: &ResourceRequirements) -> bool {
    !differs(left, right, "cpu") && !differs(left, right, "memory")
}

/// Whether the container's resize policy requires a restart for the change.
pub fn needs_restart(
    spec: &ContainerSpec,
    from: &ResourceRequirements,
    to: &ResourceRequirements,
) -> bool {
    let restarts = |name: &str| {
        let policies = spec.resize_policy.as_deref().unwrap_or_default();
        policies.iter().any(|policy| {
            policy.resource_name == name && policy.restart_policy == "RestartContainer"
        })
    };
    ["cpu", "memory"].iter().any(|name| differs(from, to, name) && restarts(name))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn pod(cpu: &str, policy: &str) -> Pod {
        let container = json!({
            "name": "a", "resources": {"requests": {"cpu": cpu}},
            "resizePolicy": [{"resourceName": "cpu", "restartPolicy": policy}],
        });
        serde_json::from_value(json!({"spec": {"containers": [container]}})).unwrap()
    }

    fn node_resources(capacity: i64, used: i64) -> NodeResources {
        NodeResources {
            allocatable: ResourceAmounts { cpu: capacity, memory: i64::MAX },
            used: ResourceAmounts { cpu: used, memory: 0 },
            has_exclusive_cpus: false,
        }
    }

    #[test]
    fn resize_is_allocated_only_if_it_fits() {
        let first = Allocation::default()
            .try_allocate(&pod("500m", "NotRequired"), || node_resources(1000, 0));
        assert!(first.containers.contains_key("a"));
        let cases = [
            ("800m", 1000, 100, None),
            ("1200m", 1000, 0, Some(PendingReason::Infeasible)),
            ("900m", 1000, 200, Some(PendingReason::Deferred)),
        ];
        for (cpu, capacity, used, reason) in cases {
            let next =
                first.try_allocate(&pod(cpu, "NotRequired"), || node_resources(capacity, used));
            assert_eq!(next.pending.as_ref().map(|pending| pending.reason), reason, "{cpu}");
            assert_eq!(next.containers == first.containers, reason.is_some(), "{cpu}");
        }
        let fixed = first.try_allocate(&pod("100m", "NotRequired"), || NodeResources {
            has_exclusive_cpus: true,
            ..node_resources(1000, 0)
        });
        assert_eq!(
            fixed.pending.map(|pending| pending.reason),
            Some(PendingReason::Infeasible),
            "the container has exclusive CPUs"
        );
        let decreased =
            first.try_allocate(&pod("100m", "NotRequired"), || node_resources(1000, 5000));
        assert_eq!(decreased.pending, None, "a decrease always fits");
        assert_eq!(total_requests(&decreased.apply(&pod("9", "NotRequired"))).cpu, 100);
    }

    #[test]
    fn allocation_is_restored_from_status() {
        let mut running = pod("2", "NotRequired");
        running.status = serde_json::from_value(json!({
            "containerStatuses": [
                {
                    "name": "a",
                    "allocatedResources": {"cpu": "1"},
                    "resources": {"requests": {"cpu": "1"}},
                    "image": "",
                    "imageID": "",
                    "ready": true,
                    "restartCount": 0,
                },
            ],
        }))
        .unwrap();
        assert_eq!(total_requests(&Allocation::from_status(&running).apply(&running)).cpu, 1000);
    }

    #[test]
    fn pod_level_resources_are_allocated_and_inherited_by_containers() {
        let with = |cpu: &str| {
            let mut pod = pod("100m", "NotRequired");
            let pod_resources = json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}});
            pod.spec.as_mut().unwrap().resources = serde_json::from_value(pod_resources).unwrap();
            pod
        };
        let first = Allocation::default().try_allocate(&with("500m"), || node_resources(1000, 0));
        let pending_for = first.try_allocate(&with("1500m"), || node_resources(1000, 0));
        assert_eq!(
            pending_for.pending.as_ref().map(|pending| pending.reason),
            Some(PendingReason::Infeasible)
        );
        let mut allocated = pending_for.apply(&with("1500m"));
        assert_eq!(total_requests(&allocated).cpu, 500);
        let declared = container_resources(&model::containers(&allocated)[0]);
        let actuated = effective_resources(&allocated, &declared);
        assert_eq!(
            amount(&actuated.limits, "cpu").map(Quantity::milli),
            Some(500),
            "a container without a limit inherits the pod-level limit"
        );
        assert_eq!(without_inherited_limits(&actuated, &declared), declared);
        allocated.status =
            serde_json::from_value(json!({"resources": status_resources(&allocated)})).unwrap();
        allocated.spec.as_mut().unwrap().resources = with("800m").spec.unwrap().resources;
        assert_eq!(
            total_requests(&Allocation::from_status(&allocated).apply(&allocated)).cpu,
            500,
            "the allocation is restored from the status"
        );
    }

    #[test]
    fn totals_keep_the_suffix_style_of_their_parts() {
        for (parts, sum) in [(["1536Mi", "512Mi"], "2Gi"), (["1G", "500M"], "1500M")] {
            let container = |amount: &str| {
                json!({
                    "name": amount,
                    "resources": {"requests": {"memory": amount}},
                })
            };
            let pod = serde_json::from_value(json!({"spec": {"containers": parts.map(container)}}))
                .unwrap();
            assert_eq!(status_resources(&pod).requests.unwrap()["memory"].0, sum);
        }
    }

    #[test]
    fn resize_policy_determines_whether_a_restart_is_needed() {
        let resources =
            |cpu: &str| container_resources(&model::containers(&pod(cpu, "NotRequired"))[0]);
        for (policy, to, expected) in [
            ("NotRequired", "2", false),
            ("RestartContainer", "2", true),
            ("RestartContainer", "1000m", false),
        ] {
            let pod = pod("1", policy);
            assert_eq!(
                needs_restart(&model::containers(&pod)[0], &resources("1"), &resources(to)),
                expected,
                "{policy} {to}"
            );
        }
    }
}
