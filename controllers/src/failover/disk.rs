//! Replaces the pods of a node whose data disk stays failed.
//!
//! The node reports the failure itself, so no peer has to confirm it. `policy` selects the same
//! pods as on a lost node. Unlike those, they may still serve requests, so a pod is deleted only if
//! a node with a working disk can take its replacement.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use kontiki_api::{
    node_selector::RequiredNodeAffinity,
    resources::PODS,
    taint::{NO_EXECUTE, NO_SCHEDULE, Taint, untolerated},
};
use kontiki_client::Error;
use serde_json::Value;
use tokio::{sync::Notify, time::Instant};

use super::{Context, UNREACHABLE_CONDITION, delete, warn, workloads};
use crate::{
    model::{ConditionStatus, Pod, condition_type},
    node_lifecycle::{
        Node,
        health::{DATA_DISK_FAILED, DATA_DISK_FAILED_TAINT},
        zones::EvictionLimiter,
    },
    pod_control::reference,
};

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest failover delay, and how long a recovered disk still counts as failed. Nodes that
/// share a storage system report its failure and its return several seconds apart.
const SETTLE_TIME: Duration = Duration::from_secs(10);

fn is_true(node: &Node, type_: &str) -> bool {
    node.condition(type_).is_some_and(|condition| condition.status == ConditionStatus::True)
}

/// A node's failure, timed on this server's clock. A new leader starts the count again.
struct Failure {
    /// Distinguishes two failures of one node.
    transition_time: Option<Timestamp>,
    first_seen: Instant,
    last_seen: Instant,
}

/// The current and recent failures, by node name.
#[derive(Default)]
struct Failures(HashMap<String, Failure>);

impl Failures {
    /// Returns the nodes whose disk has been failed for at least [`SETTLE_TIME`], with that time.
    fn update(&mut self, nodes: &[Arc<Node>], now: Instant) -> Vec<(Arc<Node>, Duration)> {
        let mut settled = Vec::new();
        for node in nodes.iter().filter(|node| is_true(node, DATA_DISK_FAILED)) {
            let name = &node.metadata.name;
            let transition_time = node
                .condition(DATA_DISK_FAILED)
                .and_then(|condition| condition.last_transition_time);
            let previous =
                self.0.get(name).filter(|failure| failure.transition_time == transition_time);
            let first_seen = previous.map_or(now, |failure| failure.first_seen);
            self.0.insert(name.clone(), Failure { transition_time, first_seen, last_seen: now });
            if now - first_seen >= SETTLE_TIME {
                settled.push((Arc::clone(node), now - first_seen));
            }
        }
        self.0.retain(|_, failure| now - failure.last_seen < SETTLE_TIME);
        settled
    }

    /// Whether a node takes new pods, and has had no disk failure lately.
    fn is_healthy(&self, node: &Node) -> bool {
        is_true(node, condition_type::READY)
            && !is_true(node, UNREACHABLE_CONDITION)
            && !self.0.contains_key(&node.metadata.name)
    }

    /// Whether a healthy node admits a replacement of `pod`. Free resources are not considered.
    fn has_target(&self, nodes: &[Arc<Node>], pod: &Pod, affinity: &RequiredNodeAffinity) -> bool {
        let effects = [NO_SCHEDULE, NO_EXECUTE];
        nodes.iter().any(|node| {
            self.is_healthy(node)
                && !node.spec.unschedulable
                && untolerated(&node.spec.taints, &pod.spec.tolerations, &effects).is_none()
                && affinity.matches(&node.metadata.name, &node.metadata.labels)
        })
    }
}

/// Whether the scheduler keeps pods off the node, and has not simply placed `pod` despite that: its
/// replacement could then return to the node, in a loop.
fn replacement_avoids(node: &Node, pod: &Pod) -> bool {
    let taint = Taint::new(DATA_DISK_FAILED_TAINT, NO_SCHEDULE);
    let is_tolerated = pod.spec.tolerations.iter().any(|toleration| toleration.tolerates(&taint));
    node.spec.taints.iter().any(|present| present.has_same_key_and_effect(&taint))
        && (!is_tolerated || pod.status.start_time.is_some())
}

/// Returns the rule's loop, which is idle while no disk has failed and never ends.
pub(super) fn start(context: &Arc<Context>) -> impl Future<Output = ()> + use<> {
    let changed = Arc::new(Notify::new());
    let notify = Arc::clone(&changed);
    context.nodes.on_old_and_new(move |node| {
        if is_true(node, DATA_DISK_FAILED) {
            notify.notify_one();
        }
    });
    let mut rule = DiskFailover {
        context: Arc::clone(context),
        failures: Failures::default(),
        limiter: EvictionLimiter::default(),
        affinities: HashMap::new(),
        blocked_pods: HashSet::new(),
    };
    async move {
        loop {
            rule.run_round().await;
            if rule.failures.0.is_empty() {
                rule.affinities.clear();
                rule.blocked_pods.clear();
                changed.notified().await;
            } else {
                tokio::time::sleep(ROUND_INTERVAL).await;
            }
        }
    }
}

struct DiskFailover {
    context: Arc<Context>,
    failures: Failures,
    limiter: EvictionLimiter,
    /// By UID, for the pods that had no node to go to. The cached pod lacks its affinity.
    affinities: HashMap<String, RequiredNodeAffinity>,
    /// UIDs of pods whose failover is blocked by a writable shared volume.
    blocked_pods: HashSet<String>,
}

impl DiskFailover {
    async fn run_round(&mut self) {
        let context = Arc::clone(&self.context);
        let nodes = context.nodes.list();
        let failed = self.failures.update(&nodes, Instant::now());
        let unhealthy = nodes.iter().filter(|node| !self.failures.is_healthy(node));
        let unhealthy = unhealthy.map(|node| node.metadata.name.clone()).collect();
        self.limiter.recount(&nodes, &unhealthy, Timestamp::now());
        for (node, failed_for) in failed {
            let mut pods = context.pods.on_node(&node.metadata.name);
            pods.retain(|pod| {
                workloads::delay(&context, pod).is_some_and(|delay| delay <= failed_for)
                    && replacement_avoids(&node, pod)
                    && self.may_move(&nodes, pod)
            });
            let rates = &context.options.eviction_rates;
            if pods.is_empty() || !self.limiter.try_acquire(rates, &node, Timestamp::now()) {
                continue;
            }
            for pod in pods {
                if let Err(error) = self.fail_over(&nodes, &pod).await
                    && !error.is_conflict()
                    && !error.is_not_found()
                {
                    let object = reference(&pod.metadata, PODS);
                    warn(&context, &object, "FailoverFailed", error.to_string());
                }
            }
        }
    }

    /// False for a pod that is known to stay, so that it does not use up the rate limit.
    fn may_move(&self, nodes: &[Arc<Node>], pod: &Pod) -> bool {
        let uid = &pod.metadata.uid;
        let unconstrained = RequiredNodeAffinity::default();
        let affinity = self.affinities.get(uid).unwrap_or(&unconstrained);
        !self.blocked_pods.contains(uid) && self.failures.has_target(nodes, pod, affinity)
    }

    async fn fail_over(&mut self, nodes: &[Arc<Node>], pod: &Pod) -> Result<(), Error> {
        let context = Arc::clone(&self.context);
        let meta = &pod.metadata;
        let live: Value = context.client().get(PODS, &meta.namespace, &meta.name).await?;
        let affinity = RequiredNodeAffinity::from_pod_spec(&live["spec"]);
        if !self.failures.has_target(nodes, pod, &affinity) {
            self.affinities.insert(meta.uid.clone(), affinity);
            let message =
                "No node with a working disk matches the pod's node selector and affinity";
            warn(&context, &reference(meta, PODS), "FailoverBlocked", message.to_owned());
        } else if !delete(&context, pod, "has a failed data disk").await? {
            self.blocked_pods.insert(meta.uid.clone());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A Ready node, whose disk failed at the given second if there is one.
    fn node(name: &str, failed_at: Option<i64>, spec: &Value) -> Arc<Node> {
        let mut conditions = vec![json!({ "type": "Ready", "status": "True" })];
        conditions.extend(failed_at.map(|second| {
            let time = Timestamp::from_second(second).unwrap();
            json!({ "type": DATA_DISK_FAILED, "status": "True", "lastTransitionTime": time })
        }));
        let node = json!({
            "metadata": { "name": name, "labels": { "name": name } },
            "spec": spec,
            "status": { "conditions": conditions },
        });
        serde_json::from_value(node).unwrap()
    }

    fn pod(tolerations: &Value, status: &Value) -> Pod {
        let pod =
            json!({ "metadata": {}, "spec": { "tolerations": tolerations }, "status": status });
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn failure_counts_from_its_first_observation_and_restarts_after_a_recovery() {
        let start = Instant::now();
        let mut failures = Failures::default();
        let mut failed_for = |second: u64, failed_at: Option<i64>| {
            let nodes = [node("a", failed_at, &json!({}))];
            let settled = failures.update(&nodes, start + Duration::from_secs(second));
            settled.first().map(|(_, duration)| duration.as_secs())
        };
        assert_eq!(failed_for(0, Some(1)), None);
        assert_eq!(failed_for(9, Some(1)), None);
        assert_eq!(failed_for(10, Some(1)), Some(10));
        assert_eq!(failed_for(11, None), None);
        assert_eq!(failed_for(12, Some(2)), None);
        assert_eq!(failed_for(30, Some(2)), Some(18));
    }

    #[test]
    fn shared_storage_that_fails_and_returns_leaves_no_target_for_a_failover() {
        let start = Instant::now();
        let mut failures = Failures::default();
        let pod = pod(&json!([]), &json!({}));
        let mut fails_over = |second: u64, disks: [Option<i64>; 2]| {
            let nodes = [node("a", disks[0], &json!({})), node("b", disks[1], &json!({}))];
            !failures.update(&nodes, start + Duration::from_secs(second)).is_empty()
                && failures.has_target(&nodes, &pod, &RequiredNodeAffinity::default())
        };
        assert!(!fails_over(0, [Some(1), None]));
        assert!(!fails_over(7, [Some(1), None]));
        assert!(!fails_over(8, [Some(1), Some(1)]));
        assert!(!fails_over(100, [Some(1), Some(1)]));
        assert!(!fails_over(105, [Some(1), None]));
        assert!(fails_over(110, [Some(1), None]), "only the other disk has stayed failed");
    }

    #[test]
    fn target_must_admit_the_pod() {
        let tainted = json!({ "taints": [{ "key": "gpu", "effect": "NoSchedule" }] });
        for (spec, tolerations, selector, has_target) in [
            (json!({}), json!([]), json!({ "name": "b" }), true),
            (json!({}), json!([]), json!({ "name": "a" }), false),
            (json!({ "unschedulable": true }), json!([]), json!({}), false),
            (tainted.clone(), json!([]), json!({}), false),
            (tainted, json!([{ "key": "gpu", "operator": "Exists" }]), json!({}), true),
        ] {
            let nodes = [node("a", Some(1), &json!({})), node("b", None, &spec)];
            let mut failures = Failures::default();
            failures.update(&nodes, Instant::now());
            let affinity =
                RequiredNodeAffinity::from_pod_spec(&json!({ "nodeSelector": selector }));
            assert_eq!(
                failures.has_target(&nodes, &pod(&tolerations, &json!({})), &affinity),
                has_target,
                "{spec} {tolerations} {selector}"
            );
        }
    }

    #[test]
    fn pod_stays_if_its_replacement_would_return_to_the_node() {
        let taints = json!([{ "key": DATA_DISK_FAILED_TAINT, "effect": "NoSchedule" }]);
        let tainted = node("a", Some(1), &json!({ "taints": taints }));
        let tolerations = json!([{ "key": DATA_DISK_FAILED_TAINT, "operator": "Exists" }]);
        let started = json!({ "startTime": "2027-01-01T00:00:00Z" });
        assert!(replacement_avoids(&tainted, &pod(&json!([]), &json!({}))));
        assert!(replacement_avoids(&tainted, &pod(&tolerations, &started)));
        assert!(!replacement_avoids(&tainted, &pod(&tolerations, &json!({}))));
        assert!(!replacement_avoids(&node("a", Some(1), &json!({})), &pod(&json!([]), &started)));
    }
}
