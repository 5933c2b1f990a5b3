//! The resources that a pod occupies on its node during an in-place resize. Pure.
//!
//! <https://kubernetes.io/docs/tasks/configure-pod-container/resize-container-resources/>

use std::collections::BTreeMap;

use kontiki_api::{kinds::pod::resources::ResourceQuantities, quantity::Quantity};
use serde::Deserialize;
use serde_json::{Value, json};

/// Unparsed quantities by resource name.
pub type ResourceList = BTreeMap<String, String>;

/// A container's resources as reported by the node.
#[derive(Clone, Debug, Default, PartialEq, Hash, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerStatus {
    name: String,
    /// Requests that the node has admitted.
    allocated_resources: Option<ResourceList>,
    /// Resources applied to the running container.
    resources: Option<ActualResources>,
}

#[derive(Clone, Debug, Default, PartialEq, Hash, Deserialize)]
#[serde(default)]
struct ActualResources {
    requests: Option<ResourceList>,
}

fn parse_quantity(text: &str) -> Quantity {
    text.parse().unwrap_or_default()
}

impl ContainerStatus {
    /// The per-resource maximum of allocated and actual requests; `None` if the node has reported
    /// neither.
    fn max_requests(&self) -> Option<ResourceQuantities> {
        if self.allocated_resources.is_none() && self.resources.is_none() {
            return None;
        }
        let actual = self.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let mut allocated = ResourceQuantities::new();
        for (name, text) in self.allocated_resources.iter().chain(actual).flatten() {
            let max = allocated.entry(name.clone()).or_default();
            *max = (*max).max(parse_quantity(text));
        }
        Some(allocated)
    }
}

/// Sets the requests in `spec` to the maximum of the desired, allocated and actual values. The
/// desired value of an infeasible resize (`is_infeasible`) is ignored, because it would keep all
/// other pods off the node. `pod_level` is the pod-level allocation.
pub fn apply_allocations(
    spec: &mut Value,
    pod_level: Option<ResourceList>,
    containers: &[ContainerStatus],
    is_infeasible: bool,
) {
    // The pod-level allocation includes the overhead, which is counted separately.
    let overhead =
        |name: &str| spec["overhead"][name].as_str().map(parse_quantity).unwrap_or_default();
    let pod_level = pod_level.map(|pod_level| {
        pod_level
            .iter()
            .map(|(name, text)| (name.clone(), parse_quantity(text) - overhead(name)))
            .collect()
    });
    apply_allocation(spec, pod_level.as_ref(), is_infeasible);
    for list in ["containers", "initContainers"] {
        for container in spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let container_status =
                containers.iter().find(|status| container["name"] == status.name.as_str());
            apply_allocation(
                container,
                container_status.and_then(ContainerStatus::max_requests).as_ref(),
                is_infeasible,
            );
        }
    }
}

/// Applies the rule of `apply_allocations` to the explicit requests of one pod or container.
fn apply_allocation(
    target: &mut Value,
    allocated: Option<&ResourceQuantities>,
    is_infeasible: bool,
) {
    let Some(allocated) = allocated else { return };
    for (name, requested) in target
        .pointer_mut("/resources/requests")
        .and_then(Value::as_object_mut)
        .into_iter()
        .flatten()
    {
        let allocated = allocated.get(name).copied().unwrap_or_default();
        if is_infeasible
            || requested.as_str().is_some_and(|requested| allocated > parse_quantity(requested))
        {
            *requested = json!(allocated.to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::model::Pod;

    /// The effective CPU request, in millicores, of a pod with the given desired, allocated and
    /// actual values.
    fn effective_cpu(
        requested: &str,
        allocated: &str,
        actual: &str,
        reason: &str,
        kind: &str,
    ) -> i64 {
        let container = json!({
            "name": "c",
            "restartPolicy": "Always",
            "resources": {"requests": {"cpu": requested}},
        });
        let status = json!({
            "name": "c",
            "allocatedResources": {"cpu": allocated},
            "resources": {"requests": {"cpu": actual}},
        });
        let mut pod = json!({
            "metadata": {"name": "p"},
            "spec": {kind: [container]},
            "status": {
                "conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}],
            },
        });
        pod["status"][kind.replace("ers", "erStatuses")] = json!([status]);
        serde_json::from_value::<Pod>(pod).unwrap().spec.requests.milli_cpu
    }

    #[test]
    fn resizing_pod_counts_max_of_desired_allocated_and_actual_requests() {
        for kind in ["containers", "initContainers"] {
            assert_eq!(
                effective_cpu("1", "2", "1", "", kind),
                2000,
                "the allocated request counts until the node admits the scale-down"
            );
            assert_eq!(
                effective_cpu("1", "1", "3", "", kind),
                3000,
                "the actual request counts until the container is resized"
            );
            assert_eq!(
                effective_cpu("2", "1", "1", "Deferred", kind),
                2000,
                "a deferred resize counts the desired request"
            );
            assert_eq!(
                effective_cpu("1000", "1", "1", "Infeasible", kind),
                1000,
                "an infeasible resize does not count the desired request"
            );
        }
    }

    #[test]
    fn pod_level_allocation_counts_overhead_once() {
        let effective_cpu = |requested: &str, reason: &str| {
            let pod = json!({
                "metadata": {"name": "p"},
                "spec": {
                    "containers": [{"name": "c"}],
                    "overhead": {"cpu": "100m"},
                    "resources": {"requests": {"cpu": requested}},
                },
                "status": {
                    "allocatedResources": {"cpu": "2100m"},
                    "conditions": [{"type": "PodResizePending", "reason": reason}],
                },
            });
            serde_json::from_value::<Pod>(pod).unwrap().spec.requests.milli_cpu
        };
        assert_eq!(
            (
                effective_cpu("1", ""),
                effective_cpu("3", "Deferred"),
                effective_cpu("900", "Infeasible")
            ),
            (2100, 3100, 2100)
        );
    }
}
