//! Formats the message of a `FailedScheduling` event: each rejection reason with its number of
//! nodes, and the result of preemption. Pure.

use std::collections::BTreeMap;

use crate::plugins::{Rejection, node_affinity};

/// Message of the DRA plugin's PostFilter, which runs before preemption, for a pod without
/// ResourceClaims.
pub const NO_CLAIMS: &str = "no new claims to deallocate";
/// DRA PostFilter message for a claim that is deallocated because the pod cannot run where its
/// devices are.
pub const CLAIM_RELEASED: &str = "deallocation of ResourceClaim completed";
/// DRA PostFilter message if no claim is deallocated.
pub const CLAIMS_KEPT: &str = "still not schedulable";
/// DRA PostFilter message for a pod that was rejected before the DRA plugin's PreFilter ran.
const PRE_FILTER_NOT_RUN: &str = "not found";

fn counted<'a>(reasons: impl Iterator<Item = (&'a str, usize)>) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    reasons.for_each(|(reason, count)| *counts.entry(reason).or_default() += count);
    let mut parts: Vec<_> =
        counts.into_iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    parts.sort();
    parts.join(", ")
}

/// Formats a PreFilter rejection. `preemption` is the preemption result, which exists only if the
/// DRA plugin's PreFilter ran.
pub fn before_filters(nodes: usize, refusal: &Rejection, preemption: Option<&str>) -> String {
    let after = preemption.map_or_else(
        || PRE_FILTER_NOT_RUN.to_owned(),
        |why| format!("{NO_CLAIMS}, preemption: {why}"),
    );
    format!("0/{nodes} nodes are available: {}. {after}", refusal.reasons.join(", "))
}

/// Formats a filter error that aborted the search.
pub fn aborted(refusal: &Rejection) -> String {
    format!("running {:?} filter plugin: {}", refusal.plugin, refusal.reasons.join(", "))
}

/// Formats the message for a pod that every node rejected. `left_out` counts the nodes that its
/// node affinity excludes by name, `claims` is the DRA PostFilter message, and `preemption` is why
/// preemption failed.
pub fn after_filters<'a>(
    nodes: usize,
    refusals: impl Iterator<Item = &'a Rejection>,
    left_out: usize,
    claims: &str,
    preemption: Option<&str>,
) -> String {
    let others = format!("node(s) didn't satisfy plugin(s) [{}]", node_affinity::NAME);
    let rest = (left_out > 0).then_some((others.as_str(), left_out));
    let reasons = counted(
        refusals
            .flat_map(|refusal| refusal.reasons.iter().map(|reason| (reason.as_str(), 1)))
            .chain(rest),
    );
    let mut message = format!("0/{nodes} nodes are available: {reasons}.");
    if let Some(preemption) = preemption {
        message += &format!(" {claims}, preemption: {preemption}");
    }
    message
}

/// Formats why preemption failed: the reasons of the nodes that were tried, and "not helpful" for
/// the rest.
pub fn no_preemption<'a>(
    nodes: usize,
    tried: impl ExactSizeIterator<Item = &'a [String]>,
) -> String {
    let rest = nodes.saturating_sub(tried.len());
    let rest = (rest > 0).then_some(("Preemption is not helpful for scheduling", rest));
    let reasons = counted(tried.flatten().map(|reason| (reason.as_str(), 1)).chain(rest));
    format!("0/{nodes} nodes are available: {reasons}.")
}
