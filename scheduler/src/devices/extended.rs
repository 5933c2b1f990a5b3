//! Extended resources such as `example.com/gpu` that are backed by a DeviceClass: container
//! requests become the requests of a ResourceClaim that is generated for the pod.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/#extended-resource>

use super::ResolveError;
use crate::model::devices::AllocationMode;
use std::{collections::BTreeSet, sync::Arc};

use serde::Serialize;

use super::{Alternative, Inventory, Open, requests::Chooser};
use crate::model::{Node, Pod, devices::ExactRequest, extended::ExtendedRequest};

/// An extended resource that a pod requests and a DeviceClass backs.
#[derive(Clone, Debug)]
pub struct Extended {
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
pub fn any(pod: &Pod, stock: &Inventory) -> bool {
    pod.extended.iter().any(|request| stock.class_of(&request.resource).is_some())
}

/// Returns the pod's DeviceClass-backed extended resources, sorted by name.
///
/// # Errors
/// Evaluating the classes' selectors exceeds the cost limit.
pub(super) fn of(
    pod: &Pod,
    stock: &Inventory,
    chooser: &mut Chooser<'_>,
) -> Result<Vec<Extended>, ResolveError> {
    let resources: BTreeSet<&str> =
        pod.extended.iter().map(|request| request.resource.as_str()).collect();
    let mut found = Vec::new();
    for resource in resources {
        let Some(class) = stock.class_of(resource) else { continue };
        let (wanted, mappings) =
            requests(pod.extended.iter().filter(|request| request.resource == resource).collect());
        let exact_request = ExactRequest {
            device_class_name: class.metadata.name.clone(),
            allocation_mode: AllocationMode::ExactCount,
            ..ExactRequest::default()
        };
        let any = chooser.alternative(resource, resource.to_owned(), &exact_request)?;
        let of = |(name, count)| Alternative {
            name,
            request: ExactRequest { count, ..exact_request.clone() },
            ..any.clone()
        };
        found.push(Extended {
            resource: resource.to_owned(),
            requests: wanted.into_iter().map(of).collect(),
            mappings,
        });
    }
    Ok(found)
}

/// Returns the claim and container mappings for the extended resources that no device plugin
/// provides on `node`.
pub fn on(extended: &[Extended], node: &Node) -> Option<(Open, Vec<Mapping>)> {
    let of_devices =
        extended.iter().filter(|one| node.status.allocatable.amounts.other(&one.resource) == 0);
    let mut requests = Vec::new();
    let mut mappings = Vec::new();
    for one in of_devices {
        requests.extend(one.requests.iter().map(|request| vec![request.clone()]));
        mappings.extend(one.mappings.iter().cloned());
    }
    requests.sort_by(|one, other| one[0].name.cmp(&other[0].name));
    (!requests.is_empty()).then(|| (Open { claim: Arc::default(), requests }, mappings))
}

/// Returns the request names and counts for one resource, and the container mappings. Regular init
/// containers reuse the devices of later containers, and share one extra request for any shortfall.
fn requests(requested: Vec<&ExtendedRequest>) -> (Vec<(String, i64)>, Vec<Mapping>) {
    let (passing, lasting): (Vec<&ExtendedRequest>, Vec<_>) =
        requested.into_iter().partition(|one| one.runs_to_completion);
    let name = |one: &ExtendedRequest| {
        format!("container-{}-request-{}", one.container_index, one.request_index)
    };
    let mapping = |user: &ExtendedRequest, used: &ExtendedRequest| Mapping {
        container_name: user.container.clone(),
        resource_name: user.resource.clone(),
        request_name: name(used),
    };
    let later = |one: &ExtendedRequest| {
        let number = one.container_index;
        lasting.iter().copied().filter(move |other| other.container_index > number)
    };
    let missing =
        |one: &ExtendedRequest| one.amount - later(one).map(|other| other.amount).sum::<i64>();
    let needy = passing.iter().copied().filter(|one| missing(one) > 0);
    let most =
        needy.reduce(|most, other| if missing(other) > missing(most) { other } else { most });
    let mut mappings: Vec<Mapping> = lasting.iter().map(|one| mapping(one, one)).collect();
    for one in &passing {
        let mut left = one.amount;
        for other in later(one) {
            if left > 0 {
                mappings.push(mapping(one, other));
                left -= other.amount;
            }
        }
        mappings.extend(most.filter(|_| left > 0).map(|most| mapping(one, most)));
    }
    let shared = most.map(|one| (name(one), missing(one)));
    (
        shared.into_iter().chain(lasting.iter().map(|one| (name(one), one.amount))).collect(),
        mappings,
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Checks the requests and mappings for containers that request `x.com/a`. `+` marks a sidecar,
    /// `-` a regular init container.
    fn check(containers: &[(&str, i64)], wanted: &str) {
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
        let list = |some: Vec<&(&str, i64)>| some.into_iter().map(container).collect::<Vec<_>>();
        let spec = json!({"initContainers": list(init), "containers": list(main)});
        let requested = crate::cycle::tests::pod("p", json!({}), spec).extended.clone();
        let (requests, mappings) = requests(requested.iter().collect());
        let requests = requests.iter().map(|(name, count)| format!("{name}={count}"));
        let mappings =
            mappings.iter().map(|one| format!("{}:{}", one.container_name, one.request_name));
        let text = requests.chain(mappings).collect::<Vec<_>>().join(" ");
        assert_eq!(text.replace("container-", "").replace("-request-1", ""), wanted);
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
