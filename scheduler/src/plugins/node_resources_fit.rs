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
    let wanted = &pod.spec.requests;
    let all = &info.node.status.allocatable;
    let taken = &info.requested;
    if i64::try_from(info.pods.len()).unwrap_or(i64::MAX) >= all.pods {
        reasons.push("Too many pods".to_owned());
    }
    let mut check = |name: &str, wanted: i64, all: i64, taken: i64| {
        if wanted > 0 && wanted > all - taken {
            reasons.push(format!("Insufficient {name}"));
            // Preemption cannot help if the request exceeds the node's allocatable amount.
            resolvable &= wanted <= all;
        }
    };
    check("cpu", wanted.milli_cpu, all.amounts.milli_cpu, taken.milli_cpu);
    check("memory", wanted.memory, all.amounts.memory, taken.memory);
    check(
        "ephemeral-storage",
        wanted.ephemeral_storage,
        all.amounts.ephemeral_storage,
        taken.ephemeral_storage,
    );
    for (name, amount) in &wanted.others {
        let all = all.amounts.other(name);
        if all > 0 || cluster.devices.class_of(name).is_none() {
            check(name, *amount, all, taken.other(name));
        }
    }
    (!reasons.is_empty()).then_some(Rejection {
        plugin: NAME,
        reasons,
        resolvable,
        everywhere: false,
    })
}

/// `LeastAllocated`: the mean percentage of CPU and memory that would remain free.
pub fn score(pod: &Pod, info: &NodeInfo) -> i64 {
    let all = &info.node.status.allocatable.amounts;
    let free = |wanted: i64, taken: i64, all: i64| {
        let after = wanted.saturating_add(taken);
        (all > 0)
            .then(|| if after > all { 0 } else { (all - after).saturating_mul(SCORE_MAX) / all })
    };
    let request = pod.spec.non_zero_requests;
    let used = info.non_zero_requested;
    let parts = [
        free(request.milli_cpu, used.milli_cpu, all.milli_cpu),
        free(request.memory, used.memory, all.memory),
    ];
    let known = i64::try_from(parts.iter().flatten().count()).unwrap_or(0);
    if known == 0 { 0 } else { parts.iter().flatten().sum::<i64>() / known }
}
