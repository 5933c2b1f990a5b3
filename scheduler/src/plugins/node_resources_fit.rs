//! `NodeResourcesFit`: requires free capacity for the pod's requests, and prefers the least
//! allocated nodes.

use super::{Rejection, SCORE_MAX};
use crate::{
    cluster::{Cluster, NodeInfo},
    model::Pod,
};

/// Plugin name.
pub const NAME: &str = "NodeResourcesFit";
/// Weight of the score.
pub const WEIGHT: i64 = 1;

/// Rejects nodes with insufficient resources, with one reason per resource. An extended resource
/// that the node does not advertise but a DeviceClass backs is left to `DynamicResources`.
pub fn filter(pod: &Pod, info: &NodeInfo, cluster: &Cluster) -> Option<Rejection> {
    let mut reasons = Vec::new();
    let mut resolvable = true;
    let requested = &pod.spec.requests;
    let allocatable = &info.node.status.allocatable;
    let used = &info.requested;
    if i64::try_from(info.pods.len()).unwrap_or(i64::MAX) >= allocatable.pods {
        reasons.push("Too many pods".to_owned());
    }
    let mut check = |name: &str, requested: i64, allocatable: i64, used: i64| {
        if requested > 0 && requested > allocatable - used {
            reasons.push(format!("Insufficient {name}"));
            // Preemption cannot help if the request exceeds the node's allocatable amount.
            resolvable &= requested <= allocatable;
        }
    };
    check("cpu", requested.milli_cpu, allocatable.amounts.milli_cpu, used.milli_cpu);
    check("memory", requested.memory, allocatable.amounts.memory, used.memory);
    check(
        "ephemeral-storage",
        requested.ephemeral_storage,
        allocatable.amounts.ephemeral_storage,
        used.ephemeral_storage,
    );
    for (name, amount) in &requested.others {
        let allocatable = allocatable.amounts.other(name);
        if allocatable > 0 || cluster.devices.class_for_resource(name).is_none() {
            check(name, *amount, allocatable, used.other(name));
        }
    }
    (!reasons.is_empty()).then_some(Rejection {
        plugin: NAME,
        reasons,
        resolvable,
        is_fatal: false,
    })
}

/// `LeastAllocated`: the mean percentage of CPU and memory that would remain free.
pub fn score(pod: &Pod, info: &NodeInfo) -> i64 {
    let allocatable = &info.node.status.allocatable.amounts;
    let free = |requested: i64, used: i64, allocatable: i64| {
        let after = requested.saturating_add(used);
        (allocatable > 0).then(|| {
            if after > allocatable {
                0
            } else {
                (allocatable - after).saturating_mul(SCORE_MAX) / allocatable
            }
        })
    };
    let request = pod.spec.non_zero_requests;
    let node_total = info.non_zero_requested;
    let scores = [
        free(request.milli_cpu, node_total.milli_cpu, allocatable.milli_cpu),
        free(request.memory, node_total.memory, allocatable.memory),
    ];
    let resource_count = i64::try_from(scores.iter().flatten().count()).unwrap_or(0);
    if resource_count == 0 { 0 } else { scores.iter().flatten().sum::<i64>() / resource_count }
}
