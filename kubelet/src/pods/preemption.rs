//! Preempts less important pods to admit a critical pod on a full node.
//!
//! Selects as few victims as will free the missing resources, lowest QoS class first.
//!
//! <https://kubernetes.io/docs/tasks/administer-cluster/guaranteed-scheduling-critical-addon-pods/>

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::Pod;
use kontiki_client::events::EventType;
use tokio::sync::watch;

use super::{
    admission, config,
    enums::QosClass,
    model::{self, Termination},
    resize::{self, NodeResources},
    worker::{Desired, Worker},
};
use crate::eviction::rank::is_critical;

/// The reason in a preempted pod's status and event.
pub const REASON: &str = "Preempting";
const MESSAGE: &str = "Preempted in order to admit critical pod";
/// The minimum timeout for victims to terminate.
const VICTIM_TIMEOUT_MIN: Duration = Duration::from_secs(10);
/// The polling interval while waiting for victims.
const POLL_PERIOD: Duration = Duration::from_millis(200);

/// The missing resources: millicores, bytes of memory and pod slots. Never negative.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Shortfall([i64; 3]);

/// The resources freed by preempting a pod.
fn freed_by(pod: &Pod) -> [i64; 3] {
    let resize::ResourceAmounts { cpu, memory } = resize::total_requests(pod);
    [cpu, memory, 1]
}

impl Shortfall {
    /// The shortfall for admitting `pod` alongside the other pods.
    fn for_pod(pod: &Pod, node_resources: &NodeResources, others: usize, pods_max: u64) -> Self {
        let to_i64 = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        let [cpu, memory, pod_slots] = freed_by(pod);
        let excess = |requested: i64, used: i64, capacity: i64| {
            if requested > 0 { (requested.saturating_add(used) - capacity).max(0) } else { 0 }
        };
        Self([
            excess(cpu, node_resources.used.cpu, node_resources.allocatable.cpu),
            excess(memory, node_resources.used.memory, node_resources.allocatable.memory),
            excess(pod_slots, i64::try_from(others).unwrap_or(i64::MAX), to_i64(pods_max)),
        ])
    }

    /// The shortfall that remains after preempting `pods`.
    fn without<'a>(self, pods: impl IntoIterator<Item = &'a Arc<Pod>>) -> Self {
        pods.into_iter().fold(self, |shortfall, pod| {
            let freed = freed_by(pod);
            Self(std::array::from_fn(|index| (shortfall.0[index] - freed[index]).max(0)))
        })
    }

    fn is_zero(self) -> bool {
        self.0 == [0; 3]
    }

    /// Scores the shortfall that remains after preempting `pod`: the sum of the squared remaining
    /// fractions, each in millionths.
    fn distance(self, pod: &Arc<Pod>) -> i128 {
        let remaining = self.without([pod]);
        let fraction = |(remaining, total): (i64, i64)| {
            i128::from(remaining) * 1_000_000 / i128::from(total.max(1))
        };
        remaining.0.into_iter().zip(self.0).map(fraction).map(|fraction| fraction * fraction).sum()
    }

    fn describe(self) -> String {
        let named =
            ["cpu", "memory", "pods"].into_iter().zip(self.0).filter(|(_, amount)| *amount > 0);
        let entries: String =
            named.map(|(name, amount)| format!("(res: {name}, q: {amount}), ")).collect();
        format!("[{entries}]")
    }
}

/// Selects victims greedily until the shortfall is covered or no pods remain. Prefers the pod that
/// covers the most, then the smallest.
fn select_greedily(mut pods: Vec<Arc<Pod>>, mut shortfall: Shortfall) -> Vec<Arc<Pod>> {
    let mut selected = Vec::new();
    while !shortfall.is_zero() {
        let size = |pod: &Pod| {
            let [cpu, memory, _] = freed_by(pod);
            (memory, cpu)
        };
        let best = pods
            .iter()
            .enumerate()
            .min_by_key(|(_, pod)| (shortfall.distance(pod), size(pod)))
            .map(|(index, _)| index);
        let Some(index) = best else { break };
        let pod = pods.swap_remove(index);
        shortfall = shortfall.without([&pod]);
        selected.push(pod);
    }
    selected
}

/// Whether `pod` may preempt `other`.
fn can_preempt(pod: &Pod, other: &Pod) -> bool {
    let priority = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.priority);
    let has_higher_priority =
        priority(pod).zip(priority(other)).is_some_and(|(preemptor, other)| preemptor > other);
    is_critical(pod) && !is_critical(other) || has_higher_priority
}

/// Selects the victims. If all eligible pods are not enough, returns the remaining shortfall as the
/// error.
fn select_victims(
    pod: &Pod,
    others: &[Arc<Pod>],
    shortfall: Shortfall,
) -> Result<Vec<Arc<Pod>>, Shortfall> {
    let candidates_in = |class: QosClass| -> Vec<Arc<Pod>> {
        let preemptable = others.iter().filter(|other| can_preempt(pod, other));
        preemptable.filter(|other| config::qos_class(other) == class).cloned().collect()
    };
    let best_effort = candidates_in(QosClass::BestEffort);
    let burstable = candidates_in(QosClass::Burstable);
    let guaranteed = candidates_in(QosClass::Guaranteed);
    let missing = shortfall.without(best_effort.iter().chain(&burstable).chain(&guaranteed));
    if !missing.is_zero() {
        return Err(missing);
    }
    let guaranteed =
        select_greedily(guaranteed, shortfall.without(best_effort.iter().chain(&burstable)));
    let burstable =
        select_greedily(burstable, shortfall.without(best_effort.iter().chain(&guaranteed)));
    let best_effort =
        select_greedily(best_effort, shortfall.without(burstable.iter().chain(&guaranteed)));
    Ok([best_effort, burstable, guaranteed].concat())
}

impl Worker {
    /// Preempts pods for a critical pod and waits for them to terminate. Returns a rejection if
    /// preemption cannot admit the pod.
    pub(super) async fn preempt(
        &self,
        pod: &Pod,
        others: &[Arc<Pod>],
        node_resources: &NodeResources,
        desired: &mut watch::Receiver<Desired>,
    ) -> Option<Termination> {
        if let Some(rejection) = admission::check_host_ports(pod, others) {
            return Some(rejection);
        }
        let shortfall =
            Shortfall::for_pod(pod, node_resources, others.len(), self.options.capacity.pods);
        let victims = match select_victims(pod, others, shortfall) {
            Ok(victims) => victims,
            Err(missing) => return Some(admission::preemption_rejection(&missing.describe())),
        };
        let mut max_grace = Duration::ZERO;
        for victim in &victims {
            let grace = Duration::from_secs(model::grace_seconds(victim).unsigned_abs());
            max_grace = max_grace.max(grace);
            self.event(victim, EventType::Warning, REASON, MESSAGE);
            let reason = REASON.to_owned();
            let message = MESSAGE.to_owned();
            self.handle.terminate(
                model::uid(victim),
                Termination {
                    reason,
                    message,
                    is_rejected: false,
                    grace: Some(grace),
                    is_disruption: true,
                },
            );
        }
        let terminated = async {
            while !victims.iter().all(|victim| self.handle.is_terminated(victim)) {
                tokio::time::sleep(POLL_PERIOD).await;
            }
        };
        // A victim that is slow to terminate must not block the critical pod.
        until_terminating(
            desired,
            tokio::time::timeout((max_grace + max_grace / 2).max(VICTIM_TIMEOUT_MIN), terminated),
        )
        .await;
        None
    }
}

/// Awaits `work`, returning early if the pod starts terminating.
async fn until_terminating(desired: &mut watch::Receiver<Desired>, work: impl Future) {
    tokio::select! {
        _ = work => {}
        // A dropped sender means that the kubelet is shutting down.
        _ = desired.wait_for(Desired::is_terminating) => {}
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    const CRITICAL: i32 = 2_000_001_000;

    fn pod(
        name: &str,
        priority: i32,
        requests: serde_json::Value,
        limits: serde_json::Value,
    ) -> Arc<Pod> {
        let container = json!({"name": "a", "resources": {"requests": requests, "limits": limits}});
        let spec = json!({"priority": priority, "containers": [container]});
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap())
    }

    fn cpu(name: &str, priority: i32, amount: &str) -> Arc<Pod> {
        pod(name, priority, json!({"cpu": amount}), json!({}))
    }

    #[test]
    fn preemption_selects_a_minimal_set_of_victims() {
        let guaranteed = json!({"cpu": "500m", "memory": "1Mi"});
        let others = [
            pod("idle", 0, json!({}), json!({})),
            cpu("small", 0, "100m"),
            cpu("fitting", 0, "300m"),
            cpu("large", 0, "900m"),
            pod("promised", 0, guaranteed.clone(), guaranteed),
            cpu("system", CRITICAL, "1"),
        ];
        let names = |shortfall| -> Result<Vec<String>, Shortfall> {
            let victims = select_victims(&cpu("new", CRITICAL, "1"), &others, shortfall)?;
            Ok(victims.iter().map(|pod| model::name(pod).to_owned()).collect())
        };
        let expected = |names: &[&str]| -> Result<Vec<String>, Shortfall> {
            Ok(names.iter().map(|name| (*name).to_owned()).collect())
        };
        assert_eq!(names(Shortfall([250, 0, 0])), expected(&["fitting"]));
        assert_eq!(names(Shortfall([1200, 0, 0])), expected(&["large", "fitting"]));
        assert_eq!(
            names(Shortfall([1500, 0, 0])),
            expected(&["large", "small", "promised"]),
            "Guaranteed pods are preempted last"
        );
        assert_eq!(names(Shortfall([0, 0, 1])), expected(&["idle"]));
        assert_eq!(
            names(Shortfall([2000, 0, 0])).map_err(Shortfall::describe),
            Err("[(res: cpu, q: 200), ]".to_owned())
        );
    }

    #[test]
    fn shortfall_counts_only_requested_resources() {
        let amount = |cpu, memory| resize::ResourceAmounts { cpu, memory };
        let node_resources = NodeResources {
            allocatable: amount(1000, 100),
            used: amount(900, 200),
            ..NodeResources::default()
        };
        assert_eq!(
            Shortfall::for_pod(&cpu("a", 0, "300m"), &node_resources, 110, 110),
            Shortfall([200, 0, 1]),
            "the pod requests no memory"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn deleted_pod_stops_waiting_for_its_victims() {
        let (sender, mut desired) = watch::channel(Desired {
            pod: cpu("new", CRITICAL, "1"),
            removed: false,
            termination: None,
        });
        let hour = Duration::from_secs(3600);
        let started_at = tokio::time::Instant::now();
        let delete = async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            let deleted =
                json!({"metadata": {"name": "new", "deletionTimestamp": "2026-01-01T00:00:00Z"}});
            sender.send_modify(|desired| {
                desired.pod = Arc::new(serde_json::from_value(deleted).unwrap());
            });
        };
        tokio::join!(until_terminating(&mut desired, tokio::time::sleep(hour)), delete);
        assert!(started_at.elapsed() < hour);
    }
}
