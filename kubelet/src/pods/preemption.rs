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
const GONE_DEADLINE: Duration = Duration::from_secs(10);
/// The polling interval while waiting for victims.
const POLL_PERIOD: Duration = Duration::from_millis(200);

/// The missing resources: millicores, bytes of memory and pod slots. Never negative.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Shortfall([i64; 3]);

/// The resources freed by preempting a pod.
fn left_by(pod: &Pod) -> [i64; 3] {
    let resize::Amount { cpu, memory } = resize::requested(pod);
    [cpu, memory, 1]
}

impl Shortfall {
    /// The shortfall for admitting `pod` alongside the other pods.
    fn of(pod: &Pod, room: &NodeResources, others: usize, pods_max: u64) -> Self {
        let whole = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        let [cpu, memory, one] = left_by(pod);
        let beyond = |wanted: i64, used: i64, all: i64| {
            if wanted > 0 { (wanted.saturating_add(used) - all).max(0) } else { 0 }
        };
        Self([
            beyond(cpu, room.used.cpu, room.allocatable.cpu),
            beyond(memory, room.used.memory, room.allocatable.memory),
            beyond(one, i64::try_from(others).unwrap_or(i64::MAX), whole(pods_max)),
        ])
    }

    /// The shortfall that remains after preempting `pods`.
    fn without<'a>(self, pods: impl IntoIterator<Item = &'a Arc<Pod>>) -> Self {
        pods.into_iter().fold(self, |lack, pod| {
            let left = left_by(pod);
            Self(std::array::from_fn(|at| (lack.0[at] - left[at]).max(0)))
        })
    }

    fn is_none(self) -> bool {
        self.0 == [0; 3]
    }

    /// Scores the shortfall that remains after preempting `pod`: the sum of the squared remaining
    /// fractions, each in millionths.
    fn distance(self, pod: &Arc<Pod>) -> i128 {
        let still = self.without([pod]);
        let part =
            |(still, all): (i64, i64)| i128::from(still) * 1_000_000 / i128::from(all.max(1));
        still.0.into_iter().zip(self.0).map(part).map(|part| part * part).sum()
    }

    fn describe(self) -> String {
        let named =
            ["cpu", "memory", "pods"].into_iter().zip(self.0).filter(|(_, amount)| *amount > 0);
        let all: String =
            named.map(|(name, amount)| format!("(res: {name}, q: {amount}), ")).collect();
        format!("[{all}]")
    }
}

/// Selects victims greedily until the shortfall is covered or no pods remain. Prefers the pod that
/// covers the most, then the smallest.
fn take(mut pods: Vec<Arc<Pod>>, mut lack: Shortfall) -> Vec<Arc<Pod>> {
    let mut taken = Vec::new();
    while !lack.is_none() {
        let size = |pod: &Pod| {
            let [cpu, memory, _] = left_by(pod);
            (memory, cpu)
        };
        let nearest = pods
            .iter()
            .enumerate()
            .min_by_key(|(_, pod)| (lack.distance(pod), size(pod)))
            .map(|(at, _)| at);
        let Some(at) = nearest else { break };
        let pod = pods.swap_remove(at);
        lack = lack.without([&pod]);
        taken.push(pod);
    }
    taken
}

/// Whether `pod` may preempt `other`.
fn can_preempt(pod: &Pod, other: &Pod) -> bool {
    let priority = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.priority);
    let matters_more = priority(pod).zip(priority(other)).is_some_and(|(own, other)| own > other);
    is_critical(pod) && !is_critical(other) || matters_more
}

/// Selects the victims. If all eligible pods are not enough, returns the remaining shortfall as the
/// error.
fn victims(pod: &Pod, others: &[Arc<Pod>], lack: Shortfall) -> Result<Vec<Arc<Pod>>, Shortfall> {
    let of = |class: QosClass| -> Vec<Arc<Pod>> {
        let less = others.iter().filter(|other| can_preempt(pod, other));
        less.filter(|other| config::qos_class(other) == class).cloned().collect()
    };
    let best_effort = of(QosClass::BestEffort);
    let burstable = of(QosClass::Burstable);
    let guaranteed = of(QosClass::Guaranteed);
    let missing = lack.without(best_effort.iter().chain(&burstable).chain(&guaranteed));
    if !missing.is_none() {
        return Err(missing);
    }
    let guaranteed = take(guaranteed, lack.without(best_effort.iter().chain(&burstable)));
    let burstable = take(burstable, lack.without(best_effort.iter().chain(&guaranteed)));
    let best_effort = take(best_effort, lack.without(burstable.iter().chain(&guaranteed)));
    Ok([best_effort, burstable, guaranteed].concat())
}

impl Worker {
    /// Preempts pods for a critical pod and waits for them to terminate. Returns a rejection if
    /// preemption cannot admit the pod.
    pub(super) async fn preempt(
        &self,
        pod: &Pod,
        others: &[Arc<Pod>],
        room: &NodeResources,
        desired: &mut watch::Receiver<Desired>,
    ) -> Option<Termination> {
        if let Some(refused) = admission::refuse_for_ports(pod, others) {
            return Some(refused);
        }
        let lack = Shortfall::of(pod, room, others.len(), self.options.capacity.pods);
        let victims = match victims(pod, others, lack) {
            Ok(victims) => victims,
            Err(missing) => return Some(admission::without_victims(&missing.describe())),
        };
        let mut longest = Duration::ZERO;
        for victim in &victims {
            let grace = Duration::from_secs(model::grace_seconds(victim).unsigned_abs());
            longest = longest.max(grace);
            self.event(victim, EventType::Warning, REASON, MESSAGE);
            let reason = REASON.to_owned();
            let message = MESSAGE.to_owned();
            self.handle.end(
                model::uid(victim),
                Termination {
                    reason,
                    message,
                    refused: false,
                    grace: Some(grace),
                    is_disruption: true,
                },
            );
        }
        let gone = async {
            while !victims.iter().all(|victim| self.handle.is_over(victim)) {
                tokio::time::sleep(POLL_PERIOD).await;
            }
        };
        // A victim that is slow to terminate must not block the critical pod.
        until_terminating(
            desired,
            tokio::time::timeout((longest + longest / 2).max(GONE_DEADLINE), gone),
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
        let whole = json!({"cpu": "500m", "memory": "1Mi"});
        let others = [
            pod("idle", 0, json!({}), json!({})),
            cpu("small", 0, "100m"),
            cpu("fitting", 0, "300m"),
            cpu("large", 0, "900m"),
            pod("promised", 0, whole.clone(), whole),
            cpu("system", CRITICAL, "1"),
        ];
        let names = |lack| -> Result<Vec<String>, Shortfall> {
            let found = victims(&cpu("new", CRITICAL, "1"), &others, lack)?;
            Ok(found.iter().map(|pod| model::name(pod).to_owned()).collect())
        };
        let words = |names: &[&str]| -> Result<Vec<String>, Shortfall> {
            Ok(names.iter().map(|name| (*name).to_owned()).collect())
        };
        assert_eq!(names(Shortfall([250, 0, 0])), words(&["fitting"]));
        assert_eq!(names(Shortfall([1200, 0, 0])), words(&["large", "fitting"]));
        assert_eq!(
            names(Shortfall([1500, 0, 0])),
            words(&["large", "small", "promised"]),
            "Guaranteed pods are preempted last"
        );
        assert_eq!(names(Shortfall([0, 0, 1])), words(&["idle"]));
        assert_eq!(
            names(Shortfall([2000, 0, 0])).map_err(Shortfall::describe),
            Err("[(res: cpu, q: 200), ]".to_owned())
        );
    }

    #[test]
    fn shortfall_counts_only_requested_resources() {
        let amount = |cpu, memory| resize::Amount { cpu, memory };
        let room = NodeResources {
            allocatable: amount(1000, 100),
            used: amount(900, 200),
            ..NodeResources::default()
        };
        assert_eq!(
            Shortfall::of(&cpu("a", 0, "300m"), &room, 110, 110),
            Shortfall([200, 0, 1]),
            "the pod requests no memory"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn deleted_pod_stops_waiting_for_its_victims() {
        let (sender, mut desired) =
            watch::channel(Desired { pod: cpu("new", CRITICAL, "1"), removed: false, ended: None });
        let hour = Duration::from_secs(3600);
        let began = tokio::time::Instant::now();
        let delete = async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            let deleted =
                json!({"metadata": {"name": "new", "deletionTimestamp": "2026-01-01T00:00:00Z"}});
            sender.send_modify(|desired| {
                desired.pod = Arc::new(serde_json::from_value(deleted).unwrap())
            });
        };
        tokio::join!(until_terminating(&mut desired, tokio::time::sleep(hour)), delete);
        assert!(began.elapsed() < hour);
    }
}
