//! `NodeResourcesBalancedAllocation`: prefers nodes on which CPU and memory are allocated evenly.

use super::SCORE_MAX;
use crate::{cluster::NodeInfo, model::Pod};

/// Weight of the score.
pub const WEIGHT: i64 = 1;

/// Scores how much the pod improves the node's balance of CPU and memory. A pod that requests
/// neither scores 0.
pub fn score(pod: &Pod, info: &NodeInfo) -> i64 {
    let requested = &pod.spec.requests;
    let used = &info.requested;
    if requested.milli_cpu == 0 && requested.memory == 0 {
        return 0;
    }
    let allocatable = &info.node.status.allocatable.amounts;
    let balance = |cpu: i64, memory: i64| {
        if allocatable.milli_cpu == 0 || allocatable.memory == 0 {
            return SCORE_MAX;
        }
        let fraction = |used: i64, allocatable: i64| (used as f64 / allocatable as f64).min(1.0);
        let deviation =
            (fraction(cpu, allocatable.milli_cpu) - fraction(memory, allocatable.memory)).abs()
                / 2.0;
        ((1.0 - deviation) * SCORE_MAX as f64) as i64
    };
    let after = balance(
        used.milli_cpu.saturating_add(requested.milli_cpu),
        used.memory.saturating_add(requested.memory),
    );
    let before = balance(used.milli_cpu, used.memory);
    SCORE_MAX / 2 + (SCORE_MAX / 2 + after - before) / 2
}
