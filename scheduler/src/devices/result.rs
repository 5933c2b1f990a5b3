//! Builds the allocation result for a ResourceClaim's status.

use std::{borrow::Cow, sync::Arc};

use serde_json::{Value, json};

use super::{
    AllocatedClaim, Alternative, DeviceRequests, Open,
    extended::{self, Mapping},
    inventory::only,
    search::{Failure, Pick, is_meant, search},
};
use crate::model::{
    Node,
    devices::{Allocated, DeviceId, ResourceClaim, selects},
};

/// Maximum number of `firstAvailable` subrequests.
const ALTERNATIVES_MAX: i64 = 8;

/// Rejection reason for a node that cannot access a claim's allocated devices.
pub const OUT_OF_REACH: &str = "resourceclaim not available on the node";

/// The ResourceClaim changes to write before a pod is bound.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    pub allocate: Vec<ClaimAllocation>,
    /// The claim to create for the pod's extended resources.
    pub make: Option<Box<Made>>,
    /// Already allocated claims whose `reservedFor` the pod is added to.
    pub share: Vec<Arc<ResourceClaim>>,
    /// Claims whose devices have binding conditions to wait for.
    pub prepare: Vec<Arc<ResourceClaim>>,
    /// Node score: higher if the claims get more preferred alternatives.
    pub rank: i64,
}

/// The planned allocation of an existing claim.
#[derive(Clone, Debug)]
pub struct ClaimAllocation {
    pub claim: Arc<ResourceClaim>,
    pub devices: Vec<Allocated>,
    /// The claim's `status.allocation`.
    pub allocation: Value,
}

/// A generated extended resource claim and its allocation.
#[derive(Clone, Debug)]
pub struct Made {
    /// The claim's `spec.devices.requests`.
    pub requests: Vec<Value>,
    /// Maps each container's extended resources to these requests.
    pub mappings: Vec<Mapping>,
    pub devices: Vec<Allocated>,
    /// The claim's `status.allocation`.
    pub allocation: Value,
}

impl Made {
    /// Whether any device has binding conditions that must be met before the pod is bound.
    pub fn waits(&self) -> bool {
        have_conditions(&self.devices)
    }
}

impl Plan {
    /// Whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        self.allocate.is_empty() && self.make.is_none() && self.share.is_empty()
    }

    /// Whether any device has binding conditions that must be met before the pod is bound.
    pub fn waits(&self) -> bool {
        !self.prepare.is_empty() || self.make.as_ref().is_some_and(|made| made.waits())
    }
}

fn have_conditions(devices: &[Allocated]) -> bool {
    devices.iter().any(|device| !device.binding_conditions.is_empty())
}

/// Whether a claim's allocated devices are accessible from a node.
pub fn is_within_reach(claim: &ResourceClaim, node: &Node) -> bool {
    let selector =
        claim.status.allocation.as_ref().and_then(|allocation| allocation.node_selector.as_ref());
    selector.is_none_or(|selector| selects(selector, &node.metadata.name, &node.metadata.labels))
}

/// Plans the allocations for a pod on a node, or returns why it cannot run there.
pub fn plan(wanted: &DeviceRequests, node: &Node) -> Result<Plan, Failure> {
    let name = &node.metadata.name;
    let mut plan = Plan::default();
    let mut is_out_of_reach = false;
    for AllocatedClaim { claim, needs_reservation } in &wanted.allocated {
        is_out_of_reach |= !is_within_reach(claim, node);
        if *needs_reservation {
            plan.share.push(Arc::clone(claim));
        }
        if claim
            .status
            .allocation
            .as_ref()
            .is_some_and(|allocation| have_conditions(&allocation.devices.results))
        {
            plan.prepare.push(Arc::clone(claim));
        }
    }
    let (made, mappings) = extended::on(&wanted.extended, node).unzip();
    let open = match made {
        None => Cow::Borrowed(&wanted.open),
        Some(made) => Cow::Owned(wanted.open.iter().cloned().chain([made]).collect()),
    };
    let picks = search(&open, &wanted.left, node)?;
    // Checked after the search: deallocating the claim helps only on nodes where the other claims
    // can be allocated.
    if is_out_of_reach {
        return Err(Failure::Here(OUT_OF_REACH.to_owned()));
    }
    for (number, open) in open.iter().enumerate() {
        let own: Vec<Pick<'_>> =
            picks.iter().filter(|pick| pick.claim == number).cloned().collect();
        let devices: Vec<Allocated> = own.iter().map(allocated).collect();
        plan.rank += rank(open, &own);
        let allocation = allocation(&open.claim, &own, name);
        if let Some(mappings) = mappings.as_ref().filter(|_| number == wanted.open.len()) {
            plan.make = Some(Box::new(Made {
                requests: requests(open),
                mappings: mappings.clone(),
                devices,
                allocation,
            }));
            continue;
        }
        if have_conditions(&devices) {
            plan.prepare.push(Arc::clone(&open.claim));
        }
        plan.allocate.push(ClaimAllocation { claim: Arc::clone(&open.claim), devices, allocation });
    }
    Ok(plan)
}

/// Scores a claim by the position of its chosen subrequests in `firstAvailable`: earlier
/// subrequests score higher. `exactly` requests do not count.
fn rank(open: &Open, picks: &[Pick<'_>]) -> i64 {
    let is_got = |alternative: &Alternative| {
        picks.iter().any(|pick| pick.alternative.name == alternative.name)
    };
    let ranked = open
        .requests
        .iter()
        .flat_map(|alternatives| (1..=ALTERNATIVES_MAX).rev().zip(alternatives));
    ranked
        .filter(|(_, alternative)| alternative.name.contains('/') && is_got(alternative))
        .map(|(rank, _)| rank)
        .sum()
}

/// Builds `spec.devices.requests` for a generated claim.
fn requests(open: &Open) -> Vec<Value> {
    let request = |alternative: &Alternative| {
        let exact_request = &alternative.request;
        let exactly = json!({
            "deviceClassName": exact_request.device_class_name,
            "allocationMode": exact_request.allocation_mode,
            "count": exact_request.count,
        });
        json!({ "name": alternative.name, "exactly": exactly })
    };
    open.requests.iter().flatten().map(request).collect()
}

fn allocated(pick: &Pick<'_>) -> Allocated {
    let consumed =
        pick.share.iter().flatten().map(|(name, amount)| (name.clone(), amount.to_binary()));
    Allocated {
        id: pick.offer.id.clone(),
        admin_access: pick.alternative.request.admin_access,
        share_id: pick.share.as_ref().map(|_| String::new()),
        consumed_capacity: consumed.collect(),
        binding_conditions: pick.offer.device().binding_conditions.clone(),
    }
}

fn allocation(claim: &ResourceClaim, picks: &[Pick<'_>], node: &str) -> Value {
    let result = |pick: &Pick<'_>| {
        let DeviceId { driver, pool, device } = &pick.offer.id;
        let mut result = json!({
            "request": pick.alternative.name,
            "driver": driver,
            "pool": pool,
            "device": device,
        });
        let exact_request = &pick.alternative.request;
        if let Some(shared) = exact_request.admin_access {
            result["adminAccess"] = json!(shared);
        }
        // The device taint eviction controller reads the tolerations from the result.
        if !exact_request.tolerations.is_empty() {
            result["tolerations"] = json!(exact_request.tolerations);
        }
        let device = pick.offer.device();
        if !device.binding_conditions.is_empty() {
            result["bindingConditions"] = json!(device.binding_conditions);
            result["bindingFailureConditions"] = json!(device.binding_failure_conditions);
        }
        if pick.share.is_some() {
            result["shareID"] = json!("");
            result["consumedCapacity"] = json!(allocated(pick).consumed_capacity);
        }
        result
    };
    let mut allocation =
        json!({ "devices": { "results": picks.iter().map(result).collect::<Vec<_>>() } });
    let config = config(claim, picks);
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
fn config(claim: &ResourceClaim, picks: &[Pick<'_>]) -> Vec<Value> {
    let mut known: Vec<&str> = Vec::new();
    // Emit each class's configuration once for all its requests, because the number of entries is
    // limited.
    let mut classes: Vec<(&Alternative, Vec<&str>)> = Vec::new();
    for alternative in picks.iter().map(|pick| pick.alternative) {
        let name = alternative.name.as_str();
        if known.contains(&name) {
            continue;
        }
        known.push(name);
        let is_same = |class: &&mut (&Alternative, _)| {
            class.0.request.device_class_name == alternative.request.device_class_name
        };
        match classes.iter_mut().find(is_same) {
            Some((_, names)) => names.push(name),
            None => classes.push((alternative, vec![name])),
        }
    }
    let of_class = |(class, names): &(&Alternative, Vec<&str>)| {
        class
            .class_config
            .iter()
            .map(|entry| with(entry, "FromClass", json!(names)))
            .collect::<Vec<_>>()
    };
    let mut config: Vec<Value> = classes.iter().flat_map(of_class).collect();
    for entry in &claim.spec.devices.config {
        let requests: Vec<String> =
            serde_json::from_value(entry["requests"].clone()).unwrap_or_default();
        if known.iter().any(|name| is_meant(&requests, name)) {
            config.push(with(entry, "FromClaim", json!(requests)));
        }
    }
    config
}

fn with(entry: &Value, source: &str, requests: Value) -> Value {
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
    if picks.iter().any(|pick| pick.offer.device().binds_to_node == Some(true)) {
        return Some(only(node));
    }
    let selectors: Vec<Value> =
        picks.iter().filter_map(|pick| pick.offer.node_selector()).collect();
    let mut term = json!({});
    for selector in &selectors {
        // A slice's selector has one term.
        for list in ["matchFields", "matchExpressions"] {
            for requirement in
                selector["nodeSelectorTerms"][0][list].as_array().into_iter().flatten()
            {
                if !term[list].as_array().is_some_and(|known| known.contains(requirement)) {
                    let mut known = term[list].as_array().cloned().unwrap_or_default();
                    known.push(requirement.clone());
                    term[list] = json!(known);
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
        let mut all = cluster(["a", "b"].map(|name| node(name, json!({}), json!({}))));
        let class = serde_json::from_value(json!({"metadata": {"name": "any"}})).unwrap();
        all.devices.classes.insert("any".to_owned(), Arc::new(class));
        let request = json!({
            "name": "r",
            "exactly": {"deviceClassName": "any", "allocationMode": "ExactCount", "count": 1},
        });
        for (name, status) in
            [("elsewhere", json!({"allocation": {"nodeSelector": only("c")}})), ("open", json!({}))]
        {
            let meta = json!({"name": name, "namespace": "n"});
            let spec = json!({"devices": {"requests": [request]}});
            let claim =
                serde_json::from_value(json!({"metadata": meta, "spec": spec, "status": status}))
                    .unwrap();
            all.devices.set_claim(("n".to_owned(), name.to_owned()), Some(Arc::new(claim)));
        }
        let check = |claims: &[&str], wanted: &str| {
            let claims: Vec<_> = claims
                .iter()
                .map(|name| json!({"name": name, "resourceClaimName": name}))
                .collect();
            let asking = pod("p", json!({}), json!({"resourceClaims": claims}));
            let Decision::Refused(refused) =
                Scheduler::default().decide(&asking, &all, &mut |_, _| {})
            else {
                panic!("it fits")
            };
            assert!(refused.message.starts_with(wanted), "{}", refused.message);
            refused.release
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
