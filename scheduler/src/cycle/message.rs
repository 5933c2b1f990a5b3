//! Formats the message of a `FailedScheduling` event: each rejection reason with its number of
//! nodes, and the result of preemption. Pure.

use std::collections::BTreeMap;

use crate::plugins::{Rejection, node_affinity};

/// Message of the DRA plugin's PostFilter, which runs before preemption, for a pod without
/// ResourceClaims.
pub const NO_CLAIMS: &str = "no new claims to deallocate";
/// DRA PostFilter message for a claim that is deallocated because the pod cannot run where its
/// devices are.
pub const CLAIM_DEALLOCATED: &str = "deallocation of ResourceClaim completed";
/// DRA PostFilter message if no claim is deallocated.
pub const STILL_UNSCHEDULABLE: &str = "still not schedulable";
/// DRA PostFilter message for a pod that was rejected before the DRA plugin's PreFilter ran.
const PRE_FILTER_NOT_RUN: &str = "not found";

fn format_counts<'a>(reasons: impl Iterator<Item = (&'a str, usize)>) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    reasons.for_each(|(reason, count)| *counts.entry(reason).or_default() += count);
    let mut parts: Vec<_> =
        counts.into_iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    parts.sort();
    parts.join(", ")
}

/// Formats a PreFilter rejection. `preemption` is the preemption result, which exists only if the
/// DRA plugin's PreFilter ran.
pub fn pre_filter_failure(nodes: usize, rejection: &Rejection, preemption: Option<&str>) -> String {
    let post_filter = preemption.map_or_else(
        || PRE_FILTER_NOT_RUN.to_owned(),
        |reason| format!("{NO_CLAIMS}, preemption: {reason}"),
    );
    format!("0/{nodes} nodes are available: {}. {post_filter}", rejection.reasons.join(", "))
}

/// Formats a filter error that aborted the search.
pub fn filter_error(rejection: &Rejection) -> String {
    format!("running {:?} filter plugin: {}", rejection.plugin, rejection.reasons.join(", "))
}

/// Formats the message for a pod that every node rejected. `excluded` counts the nodes that its
/// node affinity excludes by name, `claims` is the DRA PostFilter message, and `preemption` is why
/// preemption failed.
pub fn filter_failure<'a>(
    nodes: usize,
    rejections: impl Iterator<Item = &'a Rejection>,
    excluded: usize,
    claims: &str,
    preemption: Option<&str>,
) -> String {
    let excluded_reason = format!("node(s) didn't satisfy plugin(s) [{}]", node_affinity::NAME);
    let rest = (excluded > 0).then_some((excluded_reason.as_str(), excluded));
    let reasons = format_counts(
        rejections
            .flat_map(|rejection| rejection.reasons.iter().map(|reason| (reason.as_str(), 1)))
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
    let reasons = format_counts(tried.flatten().map(|reason| (reason.as_str(), 1)).chain(rest));
    format!("0/{nodes} nodes are available: {reasons}.")
}
