//! `DynamicResources`: checks the devices that the pod's claims have been allocated, or could be
//! allocated on a node.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/>

use super::{Rejection, node_result::PodContext};
use crate::{
    cluster::NodeInfo,
    devices::{
        result::{NOT_AVAILABLE_ON_NODE, Plan, is_accessible, plan},
        search::AllocationFailure,
    },
    model::devices::ResourceClaim,
};

/// Plugin name.
pub const NAME: &str = "DynamicResources";
/// Default score weight.
pub const WEIGHT: i64 = 2;

/// PreFilter: returns a rejection that applies to every node, if any.
pub fn pre_filter(context: &PodContext) -> Option<Rejection> {
    context.devices.as_ref().err().map(|error| Rejection::unresolvable(NAME, error.to_string()))
}

/// Filters and scores a node. The score is higher if earlier `firstAvailable` subrequests can be
/// satisfied.
///
/// # Errors
/// The node cannot access the allocated devices, or the claims cannot be allocated on it.
pub fn evaluate(context: &PodContext, info: &NodeInfo) -> Result<i64, Rejection> {
    let Some(requests) = context.devices.as_ref().ok().filter(|requests| !requests.is_empty())
    else {
        return Ok(0);
    };
    plan(requests, &info.node).map(|plan| plan.score).map_err(|failure| match failure {
        AllocationFailure::Unschedulable(reason) => Rejection::unresolvable(NAME, reason),
        AllocationFailure::Fatal(reason) => {
            Rejection { is_fatal: true, ..Rejection::unresolvable(NAME, reason) }
        }
    })
}

/// Finds a claim that no other pod uses and whose allocation excludes otherwise feasible nodes.
/// Deallocating it lets the pod get other devices.
pub fn claim_to_deallocate<'a>(
    context: &PodContext,
    mut rejected: impl Iterator<Item = (&'a NodeInfo, &'a Rejection)>,
) -> Option<String> {
    let requests =
        context.devices.as_ref().ok().filter(|requests| !requests.allocated.is_empty())?;
    let uid = context.pod.metadata.uid.as_str();
    let is_unshared = |claim: &ResourceClaim| {
        claim.status.reserved_for.iter().all(|consumer| consumer.uid == uid)
    };
    let unshared: Vec<_> = requests
        .allocated
        .iter()
        .map(|allocated| &allocated.claim)
        .filter(|claim| is_unshared(claim))
        .collect();
    rejected.find_map(|(info, rejection)| {
        let inaccessible = unshared.iter().find(|claim| {
            rejection.reasons == [NOT_AVAILABLE_ON_NODE] && !is_accessible(claim, &info.node)
        })?;
        Some(inaccessible.metadata.name.clone())
    })
}

/// The ResourceClaim writes needed before the pod can run on the node.
pub fn plan_for_node(context: &PodContext, info: &NodeInfo) -> Plan {
    context
        .devices
        .as_ref()
        .ok()
        .and_then(|requests| plan(requests, &info.node).ok())
        .unwrap_or_default()
}

#[cfg(test)]
pub(crate) mod tests;
