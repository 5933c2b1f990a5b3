//! The resources that a pod occupies on its node during an in-place resize. Pure.
//!
//! <https://kubernetes.io/docs/tasks/configure-pod-container/resize-container-resources/>

use std::collections::BTreeMap;

use kontiki_api::{kinds::pod::resources::Amounts, quantity::Quantity};
use serde::Deserialize;
use serde_json::{Value, json};

/// Unparsed quantities by resource name.
pub type Texts = BTreeMap<String, String>;

/// A container's resources as reported by the node.
#[derive(Clone, Debug, Default, PartialEq, Hash, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerStatus {
    name: String,
    /// Requests that the node has admitted.
    allocated_resources: Option<Texts>,
    /// Resources applied to the running container.
    resources: Option<Actual>,
}

#[derive(Clone, Debug, Default, PartialEq, Hash, Deserialize)]
#[serde(default)]
struct Actual {
    requests: Option<Texts>,
}

fn read(text: &str) -> Quantity {
    text.parse().unwrap_or_default()
}

impl ContainerStatus {
    /// The per-resource maximum of allocated and actual requests; `None` if the node has reported
    /// neither.
    fn taken(&self) -> Option<Amounts> {
        if self.allocated_resources.is_none() && self.resources.is_none() {
            return None;
        }
        let actual = self.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let mut taken = Amounts::new();
        for (name, text) in self.allocated_resources.iter().chain(actual).flatten() {
            let most = taken.entry(name.clone()).or_default();
            *most = (*most).max(read(text));
        }
        Some(taken)
    }
}

/// Sets the requests in `spec` to the maximum of the desired, allocated and actual values. The
/// desired value of an infeasible resize (`is_infeasible`) is ignored, because it would keep all
/// other pods off the node. `whole` is the pod-level allocation.
pub fn settle(
    spec: &mut Value,
    whole: Option<Texts>,
    containers: &[ContainerStatus],
    is_infeasible: bool,
) {
    // The pod-level allocation includes the overhead, which is counted separately.
    let overhead = |name: &str| spec["overhead"][name].as_str().map(read).unwrap_or_default();
    let whole = whole.map(|whole| {
        whole.iter().map(|(name, text)| (name.clone(), read(text) - overhead(name))).collect()
    });
    count(spec, whole.as_ref(), is_infeasible);
    for list in ["containers", "initContainers"] {
        for container in spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let own = containers.iter().find(|status| container["name"] == status.name.as_str());
            count(container, own.and_then(ContainerStatus::taken).as_ref(), is_infeasible);
        }
    }
}

/// Applies the rule of `settle` to the explicit requests of one pod or container.
fn count(asking: &mut Value, taken: Option<&Amounts>, is_infeasible: bool) {
    let Some(taken) = taken else { return };
    for (name, requested) in asking
        .pointer_mut("/resources/requests")
        .and_then(Value::as_object_mut)
        .into_iter()
        .flatten()
    {
        let taken = taken.get(name).copied().unwrap_or_default();
        if is_infeasible || requested.as_str().is_some_and(|requested| taken > read(requested)) {
            *requested = json!(taken.to_string());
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
    fn counted(requested: &str, given: &str, has: &str, reason: &str, kind: &str) -> i64 {
        let container = json!({
            "name": "c",
            "restartPolicy": "Always",
            "resources": {"requests": {"cpu": requested}},
        });
        let status = json!({
            "name": "c",
            "allocatedResources": {"cpu": given},
            "resources": {"requests": {"cpu": has}},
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
                counted("1", "2", "1", "", kind),
                2000,
                "the allocated request counts until the node admits the scale-down"
            );
            assert_eq!(
                counted("1", "1", "3", "", kind),
                3000,
                "the actual request counts until the container is resized"
            );
            assert_eq!(
                counted("2", "1", "1", "Deferred", kind),
                2000,
                "a deferred resize counts the desired request"
            );
            assert_eq!(
                counted("1000", "1", "1", "Infeasible", kind),
                1000,
                "an infeasible resize does not count the desired request"
            );
        }
    }

    #[test]
    fn pod_level_allocation_counts_overhead_once() {
        let counted = |requested: &str, reason: &str| {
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
            (counted("1", ""), counted("3", "Deferred"), counted("900", "Infeasible")),
            (2100, 3100, 2100)
        );
    }
}
