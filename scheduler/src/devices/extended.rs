//! Extended resources such as `example.com/gpu` that are backed by a DeviceClass: container
//! requests become the requests of a ResourceClaim that is generated for the pod.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/#extended-resource>

use super::ResolveError;
use crate::model::devices::AllocationMode;
use std::{collections::BTreeSet, sync::Arc};

use serde::Serialize;

use super::{Alternative, Inventory, UnallocatedClaim, requests::SelectorEvaluator};
use crate::model::{Node, Pod, devices::ExactDeviceRequest, extended::ExtendedRequest};

/// An extended resource that a pod requests and a DeviceClass backs.
#[derive(Clone, Debug)]
pub struct ExtendedResource {
    resource: String,
    requests: Vec<Alternative>,
    mappings: Vec<Mapping>,
}

/// Maps a container's extended resource to a request in the generated claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Mapping {
    container_name: String,
    resource_name: String,
    request_name: String,
}

/// Whether a DeviceClass backs any extended resource that the pod requests.
pub fn has_any(pod: &Pod, inventory: &Inventory) -> bool {
    pod.extended_requests
        .iter()
        .any(|request| inventory.class_for_resource(&request.resource).is_some())
}

/// Returns the pod's DeviceClass-backed extended resources, sorted by name.
///
/// # Errors
/// Evaluating the classes' selectors exceeds the cost limit.
pub(super) fn resolve(
    pod: &Pod,
    inventory: &Inventory,
    evaluator: &mut SelectorEvaluator<'_>,
) -> Result<Vec<ExtendedResource>, ResolveError> {
    let resources: BTreeSet<&str> =
        pod.extended_requests.iter().map(|request| request.resource.as_str()).collect();
    let mut extended = Vec::new();
    for resource in resources {
        let Some(class) = inventory.class_for_resource(resource) else { continue };
        let (counts, mappings) = map_requests(
            pod.extended_requests.iter().filter(|request| request.resource == resource).collect(),
        );
        let exact_request = ExactDeviceRequest {
            device_class_name: class.metadata.name.clone(),
            allocation_mode: AllocationMode::ExactCount,
            ..ExactDeviceRequest::default()
        };
        let template = evaluator.resolve_request(resource, resource.to_owned(), &exact_request)?;
        let alternative = |(name, count)| Alternative {
            name,
            request: ExactDeviceRequest { count, ..exact_request.clone() },
            ..template.clone()
        };
        extended.push(ExtendedResource {
            resource: resource.to_owned(),
            requests: counts.into_iter().map(alternative).collect(),
            mappings,
        });
    }
    Ok(extended)
}

/// Returns the claim and container mappings for the extended resources that no device plugin
/// provides on `node`.
pub fn claim_for_node(
    extended: &[ExtendedResource],
    node: &Node,
) -> Option<(UnallocatedClaim, Vec<Mapping>)> {
    let dra_backed = extended
        .iter()
        .filter(|backed| node.status.allocatable.amounts.other(&backed.resource) == 0);
    let mut requests = Vec::new();
    let mut mappings = Vec::new();
    for backed in dra_backed {
        requests.extend(backed.requests.iter().map(|request| vec![request.clone()]));
        mappings.extend(backed.mappings.iter().cloned());
    }
    requests.sort_by(|a, b| a[0].name.cmp(&b[0].name));
    (!requests.is_empty()).then(|| (UnallocatedClaim { claim: Arc::default(), requests }, mappings))
}

/// Returns the request names and counts for one resource, and the container mappings. Regular init
/// containers reuse the devices of later containers, and share one extra request for any shortfall.
fn map_requests(requested: Vec<&ExtendedRequest>) -> (Vec<(String, i64)>, Vec<Mapping>) {
    let (init, long_running): (Vec<&ExtendedRequest>, Vec<_>) =
        requested.into_iter().partition(|request| request.runs_to_completion);
    let name = |request: &ExtendedRequest| {
        format!("container-{}-request-{}", request.container_index, request.request_index)
    };
    let mapping = |consumer: &ExtendedRequest, provider: &ExtendedRequest| Mapping {
        container_name: consumer.container.clone(),
        resource_name: consumer.resource.clone(),
        request_name: name(provider),
    };
    let later = |request: &ExtendedRequest| {
        let index = request.container_index;
        long_running.iter().copied().filter(move |other| other.container_index > index)
    };
    let shortfall = |request: &ExtendedRequest| {
        request.amount - later(request).map(|other| other.amount).sum::<i64>()
    };
    let with_shortfall = init.iter().copied().filter(|request| shortfall(request) > 0);
    let largest =
        with_shortfall.reduce(
            |largest, other| if shortfall(other) > shortfall(largest) { other } else { largest },
        );
    let mut mappings: Vec<Mapping> =
        long_running.iter().map(|request| mapping(request, request)).collect();
    for request in &init {
        let mut remaining = request.amount;
        for other in later(request) {
            if remaining > 0 {
                mappings.push(mapping(request, other));
                remaining -= other.amount;
            }
        }
        mappings.extend(largest.filter(|_| remaining > 0).map(|largest| mapping(request, largest)));
    }
    let shared = largest.map(|request| (name(request), shortfall(request)));
    (
        shared
            .into_iter()
            .chain(long_running.iter().map(|request| (name(request), request.amount)))
            .collect(),
        mappings,
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Checks the requests and mappings for containers that request `x.com/a`. `+` marks a sidecar,
    /// `-` a regular init container.
    fn check(containers: &[(&str, i64)], expected: &str) {
        let container = |(name, amount): &(&str, i64)| {
            let restart = if name.starts_with('+') { json!("Always") } else { Value::Null };
            json!({
                "name": name,
                "restartPolicy": restart,
                "resources": {"requests": {"cpu": "1", "x.com/a": amount.to_string()}},
            })
        };
        let (init, main): (Vec<_>, Vec<_>) =
            containers.iter().partition(|(name, _)| name.starts_with(['+', '-']));
        let list =
            |subset: Vec<&(&str, i64)>| subset.into_iter().map(container).collect::<Vec<_>>();
        let spec = json!({"initContainers": list(init), "containers": list(main)});
        let requested = crate::cycle::tests::pod("p", json!({}), spec).extended_requests.clone();
        let (requests, mappings) = map_requests(requested.iter().collect());
        let requests = requests.iter().map(|(name, count)| format!("{name}={count}"));
        let mappings = mappings
            .iter()
            .map(|mapping| format!("{}:{}", mapping.container_name, mapping.request_name));
        let text = requests.chain(mappings).collect::<Vec<_>>().join(" ");
        assert_eq!(text.replace("container-", "").replace("-request-1", ""), expected);
    }

    #[test]
    fn init_containers_reuse_devices_of_later_containers() {
        check(&[("a", 1), ("b", 0), ("c", 2)], "0=1 2=2 a:0 c:2");
        check(&[("-i", 1), ("a", 1)], "1=1 a:1 -i:1");
        check(&[("-i", 2), ("+s", 1), ("-j", 1), ("a", 1)], "1=1 3=1 +s:1 a:3 -i:1 -i:3 -j:3");
        check(&[("-i", 2), ("-j", 4), ("a", 1)], "1=3 2=1 a:2 -i:2 -i:1 -j:2 -j:1");
        check(&[("-i", 2)], "0=2 -i:0");
        check(&[("a", 0)], "");
    }
}
