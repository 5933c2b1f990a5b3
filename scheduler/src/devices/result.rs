//! Builds the allocation result for a ResourceClaim's status.

use std::{borrow::Cow, sync::Arc};

use serde_json::{Value, json};

use super::{
    AllocatedClaim, Alternative, DeviceRequests, UnallocatedClaim,
    extended::{self, Mapping},
    inventory::single_node_selector,
    search::{AllocationFailure, Pick, covers_request, search},
};
use crate::model::{
    Node,
    devices::{AllocatedDevice, DeviceId, ResourceClaim, selector_matches},
};

/// Maximum number of `firstAvailable` subrequests.
const ALTERNATIVES_MAX: i64 = 8;

/// Rejection reason for a node that cannot access a claim's allocated devices.
pub const NOT_AVAILABLE_ON_NODE: &str = "resourceclaim not available on the node";

/// The ResourceClaim changes to write before a pod is bound.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    pub allocate: Vec<ClaimAllocation>,
    /// The claim to create for the pod's extended resources.
    pub create: Option<Box<GeneratedClaim>>,
    /// Already allocated claims whose `reservedFor` the pod is added to.
    pub reserve: Vec<Arc<ResourceClaim>>,
    /// Claims whose devices have binding conditions to wait for.
    pub with_binding_conditions: Vec<Arc<ResourceClaim>>,
    /// Node score: higher if the claims get more preferred alternatives.
    pub score: i64,
}

/// The planned allocation of an existing claim.
#[derive(Clone, Debug)]
pub struct ClaimAllocation {
    pub claim: Arc<ResourceClaim>,
    pub devices: Vec<AllocatedDevice>,
    /// The claim's `status.allocation`.
    pub allocation: Value,
}

/// A generated extended resource claim and its allocation.
#[derive(Clone, Debug)]
pub struct GeneratedClaim {
    /// The claim's `spec.devices.requests`.
    pub requests: Vec<Value>,
    /// Maps each container's extended resources to these requests.
    pub mappings: Vec<Mapping>,
    pub devices: Vec<AllocatedDevice>,
    /// The claim's `status.allocation`.
    pub allocation: Value,
}

impl GeneratedClaim {
    /// Whether any device has binding conditions that must be met before the pod is bound.
    pub fn has_binding_conditions(&self) -> bool {
        have_conditions(&self.devices)
    }
}

impl Plan {
    /// Whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        self.allocate.is_empty() && self.create.is_none() && self.reserve.is_empty()
    }

    /// Whether any device has binding conditions that must be met before the pod is bound.
    pub fn has_binding_conditions(&self) -> bool {
        !self.with_binding_conditions.is_empty()
            || self.create.as_ref().is_some_and(|generated| generated.has_binding_conditions())
    }
}

fn have_conditions(devices: &[AllocatedDevice]) -> bool {
    devices.iter().any(|device| !device.binding_conditions.is_empty())
}

/// Whether a claim's allocated devices are accessible from a node.
pub fn is_accessible(claim: &ResourceClaim, node: &Node) -> bool {
    let selector =
        claim.status.allocation.as_ref().and_then(|allocation| allocation.node_selector.as_ref());
    selector.is_none_or(|selector| {
        selector_matches(selector, &node.metadata.name, &node.metadata.labels)
    })
}

/// Plans the allocations for a pod on a node, or returns why it cannot run there.
pub fn plan(requests: &DeviceRequests, node: &Node) -> Result<Plan, AllocationFailure> {
    let name = &node.metadata.name;
    let mut plan = Plan::default();
    let mut is_inaccessible = false;
    for AllocatedClaim { claim, needs_reservation } in &requests.allocated {
        is_inaccessible |= !is_accessible(claim, node);
        if *needs_reservation {
            plan.reserve.push(Arc::clone(claim));
        }
        if claim
            .status
            .allocation
            .as_ref()
            .is_some_and(|allocation| have_conditions(&allocation.devices.results))
        {
            plan.with_binding_conditions.push(Arc::clone(claim));
        }
    }
    let (generated, mappings) = extended::claim_for_node(&requests.extended, node).unzip();
    let unallocated = match generated {
        None => Cow::Borrowed(&requests.unallocated),
        Some(generated) => {
            Cow::Owned(requests.unallocated.iter().cloned().chain([generated]).collect())
        }
    };
    let picks = search(&unallocated, &requests.availability, node)?;
    // Checked after the search: deallocating the claim helps only on nodes where the other claims
    // can be allocated.
    if is_inaccessible {
        return Err(AllocationFailure::Unschedulable(NOT_AVAILABLE_ON_NODE.to_owned()));
    }
    for (index, unallocated) in unallocated.iter().enumerate() {
        let claim_picks: Vec<Pick<'_>> =
            picks.iter().filter(|pick| pick.claim_index == index).cloned().collect();
        let devices: Vec<AllocatedDevice> = claim_picks.iter().map(allocated_device).collect();
        plan.score += score(unallocated, &claim_picks);
        let allocation = allocation_result(&unallocated.claim, &claim_picks, name);
        if let Some(mappings) = mappings.as_ref().filter(|_| index == requests.unallocated.len()) {
            plan.create = Some(Box::new(GeneratedClaim {
                requests: generated_requests(unallocated),
                mappings: mappings.clone(),
                devices,
                allocation,
            }));
            continue;
        }
        if have_conditions(&devices) {
            plan.with_binding_conditions.push(Arc::clone(&unallocated.claim));
        }
        plan.allocate.push(ClaimAllocation {
            claim: Arc::clone(&unallocated.claim),
            devices,
            allocation,
        });
    }
    Ok(plan)
}

/// Scores a claim by the position of its chosen subrequests in `firstAvailable`: earlier
/// subrequests score higher. `exactly` requests do not count.
fn score(unallocated: &UnallocatedClaim, picks: &[Pick<'_>]) -> i64 {
    let is_picked = |alternative: &Alternative| {
        picks.iter().any(|pick| pick.alternative.name == alternative.name)
    };
    let ranked = unallocated
        .requests
        .iter()
        .flat_map(|alternatives| (1..=ALTERNATIVES_MAX).rev().zip(alternatives));
    ranked
        .filter(|(_, alternative)| alternative.name.contains('/') && is_picked(alternative))
        .map(|(rank, _)| rank)
        .sum()
}

/// Builds `spec.devices.requests` for a generated claim.
fn generated_requests(unallocated: &UnallocatedClaim) -> Vec<Value> {
    let request = |alternative: &Alternative| {
        let exact_request = &alternative.request;
        let exactly = json!({
            "deviceClassName": exact_request.device_class_name,
            "allocationMode": exact_request.allocation_mode,
            "count": exact_request.count,
        });
        json!({ "name": alternative.name, "exactly": exactly })
    };
    unallocated.requests.iter().flatten().map(request).collect()
}

fn allocated_device(pick: &Pick<'_>) -> AllocatedDevice {
    let consumed =
        pick.share.iter().flatten().map(|(name, amount)| (name.clone(), amount.to_binary()));
    AllocatedDevice {
        id: pick.published.id.clone(),
        admin_access: pick.alternative.request.admin_access,
        share_id: pick.share.as_ref().map(|_| String::new()),
        consumed_capacity: consumed.collect(),
        binding_conditions: pick.published.device().binding_conditions.clone(),
    }
}

fn allocation_result(claim: &ResourceClaim, picks: &[Pick<'_>], node: &str) -> Value {
    let result = |pick: &Pick<'_>| {
        let DeviceId { driver, pool, device } = &pick.published.id;
        let mut result = json!({
            "request": pick.alternative.name,
            "driver": driver,
            "pool": pool,
            "device": device,
        });
        let exact_request = &pick.alternative.request;
        if let Some(admin_access) = exact_request.admin_access {
            result["adminAccess"] = json!(admin_access);
        }
        // The device taint eviction controller reads the tolerations from the result.
        if !exact_request.tolerations.is_empty() {
            result["tolerations"] = json!(exact_request.tolerations);
        }
        let device = pick.published.device();
        if !device.binding_conditions.is_empty() {
            result["bindingConditions"] = json!(device.binding_conditions);
            result["bindingFailureConditions"] = json!(device.binding_failure_conditions);
        }
        if pick.share.is_some() {
            result["shareID"] = json!("");
            result["consumedCapacity"] = json!(allocated_device(pick).consumed_capacity);
        }
        result
    };
    let mut allocation =
        json!({ "devices": { "results": picks.iter().map(result).collect::<Vec<_>>() } });
    let config = driver_config(claim, picks);
    if !config.is_empty() {
        allocation["devices"]["config"] = json!(config);
    }
    if let Some(selector) = node_selector(picks, node) {
        allocation["nodeSelector"] = selector;
    }
    allocation
}

/// Builds the driver configuration: the DeviceClasses' entries, then the claim's entries that apply
/// to allocated requests.
fn driver_config(claim: &ResourceClaim, picks: &[Pick<'_>]) -> Vec<Value> {
    let mut request_names: Vec<&str> = Vec::new();
    // Emit each class's configuration once for all its requests, because the number of entries is
    // limited.
    let mut classes: Vec<(&Alternative, Vec<&str>)> = Vec::new();
    for alternative in picks.iter().map(|pick| pick.alternative) {
        let name = alternative.name.as_str();
        if request_names.contains(&name) {
            continue;
        }
        request_names.push(name);
        let is_same = |class: &&mut (&Alternative, _)| {
            class.0.request.device_class_name == alternative.request.device_class_name
        };
        match classes.iter_mut().find(is_same) {
            Some((_, names)) => names.push(name),
            None => classes.push((alternative, vec![name])),
        }
    }
    let class_entries = |(class, names): &(&Alternative, Vec<&str>)| {
        class
            .class_config
            .iter()
            .map(|entry| config_entry(entry, "FromClass", json!(names)))
            .collect::<Vec<_>>()
    };
    let mut config: Vec<Value> = classes.iter().flat_map(class_entries).collect();
    for entry in &claim.spec.devices.config {
        let requests: Vec<String> =
            serde_json::from_value(entry["requests"].clone()).unwrap_or_default();
        if request_names.iter().any(|name| covers_request(&requests, name)) {
            config.push(config_entry(entry, "FromClaim", json!(requests)));
        }
    }
    config
}

fn config_entry(entry: &Value, source: &str, requests: Value) -> Value {
    let mut entry = entry.clone();
    entry["source"] = json!(source);
    match requests.as_array().is_some_and(Vec::is_empty) {
        true => drop(entry.as_object_mut().and_then(|entry| entry.remove("requests"))),
        false => entry["requests"] = requests,
    }
    entry
}

/// Selects the nodes that can access all the devices, by merging their requirements into one term.
fn node_selector(picks: &[Pick<'_>], node: &str) -> Option<Value> {
    if picks.iter().any(|pick| pick.published.device().binds_to_node == Some(true)) {
        return Some(single_node_selector(node));
    }
    let selectors: Vec<Value> =
        picks.iter().filter_map(|pick| pick.published.node_selector()).collect();
    let mut term = json!({});
    for selector in &selectors {
        // A slice's selector has one term.
        for list in ["matchFields", "matchExpressions"] {
            for requirement in
                selector["nodeSelectorTerms"][0][list].as_array().into_iter().flatten()
            {
                if !term[list]
                    .as_array()
                    .is_some_and(|requirements| requirements.contains(requirement))
                {
                    let mut requirements = term[list].as_array().cloned().unwrap_or_default();
                    requirements.push(requirement.clone());
                    term[list] = json!(requirements);
                }
            }
        }
    }
    (!selectors.is_empty()).then(|| json!({ "nodeSelectorTerms": [term] }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::cycle::{
        Decision, Scheduler,
        tests::{cluster, node, pod},
    };

    #[test]
    fn unreachable_claim_is_deallocated_only_if_other_claims_can_be_allocated() {
        let mut cluster = cluster(["a", "b"].map(|name| node(name, json!({}), json!({}))));
        let class = serde_json::from_value(json!({"metadata": {"name": "any"}})).unwrap();
        cluster.devices.classes.insert("any".to_owned(), Arc::new(class));
        let request = json!({
            "name": "r",
            "exactly": {"deviceClassName": "any", "allocationMode": "ExactCount", "count": 1},
        });
        for (name, status) in [
            ("elsewhere", json!({"allocation": {"nodeSelector": single_node_selector("c")}})),
            ("open", json!({})),
        ] {
            let meta = json!({"name": name, "namespace": "n"});
            let spec = json!({"devices": {"requests": [request]}});
            let claim =
                serde_json::from_value(json!({"metadata": meta, "spec": spec, "status": status}))
                    .unwrap();
            cluster.devices.set_claim(("n".to_owned(), name.to_owned()), Some(Arc::new(claim)));
        }
        let check = |claims: &[&str], expected: &str| {
            let claims: Vec<_> = claims
                .iter()
                .map(|name| json!({"name": name, "resourceClaimName": name}))
                .collect();
            let requesting_pod = pod("p", json!({}), json!({"resourceClaims": claims}));
            let Decision::Unschedulable(failure) =
                Scheduler::default().decide(&requesting_pod, &cluster, &mut |_, _| {})
            else {
                panic!("it fits")
            };
            assert!(failure.message.starts_with(expected), "{}", failure.message);
            failure.claim_to_deallocate
        };
        let released = check(
            &["elsewhere"],
            "0/2 nodes are available: 2 resourceclaim not available on the node. ",
        );
        assert_eq!(released.as_deref(), Some("elsewhere"));
        assert_eq!(
            check(
                &["elsewhere", "open"],
                "0/2 nodes are available: 2 cannot allocate all claims. "
            ),
            None
        );
    }
}
