//! Classifies a node's pods for a drain: evicted, skipped, or blocking the drain.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde_json::Value;

use crate::object::{items, text};

/// The flags that decide what may be evicted.
#[derive(clap::Args, Default)]
pub struct Policy {
    /// Leave the pods of DaemonSets running instead of refusing to drain
    #[arg(long)]
    ignore_daemonsets: bool,
    /// Also evict pods with emptyDir volumes, whose data is lost
    #[arg(long)]
    delete_emptydir_data: bool,
    /// Also evict pods without a controller, which nothing recreates
    #[arg(long)]
    force: bool,
    /// Do not wait for pods whose deletion timestamp is more than this many seconds old; 0 always
    /// waits
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    skip_wait_for_delete_timeout: u32,
}

/// The drain plan for the pods of one node.
#[derive(Debug, Default, PartialEq)]
pub struct Plan {
    /// Indexes of the pods to evict.
    pub evict: Vec<usize>,
    /// One message per reason, with its pods.
    pub warnings: Vec<String>,
    /// One message per reason that blocks the drain, with its pods. If there are any, no pod is
    /// evicted.
    pub errors: Vec<String>,
}

enum PodAction {
    Evict(Option<&'static str>),
    Skip(Option<&'static str>),
    Block(&'static str),
}

/// The namespace and name of the DaemonSet that controls a pod.
pub fn daemon_set(pod: &Value) -> Option<(&str, &str)> {
    let owner = controller(pod)
        .filter(|owner| owner["kind"] == "DaemonSet" && owner["apiVersion"] == "apps/v1")?;
    Some((text(&pod["metadata"]["namespace"]), text(&owner["name"])))
}

fn controller(pod: &Value) -> Option<&Value> {
    items(&pod["metadata"]["ownerReferences"]).iter().find(|owner| owner["controller"] == true)
}

impl Policy {
    /// Plans the drain of `pods`. `missing` has the namespace and name of each owning DaemonSet
    /// that does not exist.
    pub fn plan(&self, pods: &[&Value], missing: &BTreeSet<(&str, &str)>, now: Timestamp) -> Plan {
        let mut evict = Vec::new();
        let mut warnings = BTreeMap::<_, Vec<_>>::new();
        let mut errors = BTreeMap::<_, Vec<_>>::new();
        for (index, pod) in pods.iter().enumerate() {
            let name = format!(
                "{}/{}",
                text(&pod["metadata"]["namespace"]),
                text(&pod["metadata"]["name"])
            );
            let action = self.classify(pod, missing, now);
            if matches!(action, PodAction::Evict(_)) {
                evict.push(index);
            }
            match action {
                PodAction::Evict(Some(reason)) | PodAction::Skip(Some(reason)) => {
                    warnings.entry(reason).or_default().push(name);
                }
                PodAction::Block(reason) => errors.entry(reason).or_default().push(name),
                PodAction::Evict(None) | PodAction::Skip(None) => {}
            }
        }
        Plan {
            evict: if errors.is_empty() { evict } else { Vec::new() },
            warnings: warnings
                .iter()
                .map(|(reason, pods)| format!("{reason}: {}", pods.join(", ")))
                .collect(),
            errors: errors
                .iter()
                .map(|(reason, pods)| format!("cannot delete {reason}: {}", pods.join(", ")))
                .collect(),
        }
    }

    /// Whether a pod has been terminating for so long that the drain does not wait for it.
    pub fn is_overdue(&self, pod: &Value, now: Timestamp) -> bool {
        let limit = i64::from(self.skip_wait_for_delete_timeout);
        let deleted = text(&pod["metadata"]["deletionTimestamp"]).parse::<Timestamp>();
        limit > 0 && deleted.is_ok_and(|deleted| now.as_second() - deleted.as_second() > limit)
    }

    fn classify(&self, pod: &Value, missing: &BTreeSet<(&str, &str)>, now: Timestamp) -> PodAction {
        let is_static = pod["metadata"]["annotations"]["kubernetes.io/config.mirror"].is_string();
        if is_static || self.is_overdue(pod, now) {
            return PodAction::Skip(None);
        }
        if matches!(text(&pod["status"]["phase"]), "Succeeded" | "Failed") {
            return PodAction::Evict(None);
        }
        let is_orphan = daemon_set(pod).is_some_and(|set| missing.contains(&set));
        if daemon_set(pod).is_some() && !is_orphan {
            return match self.ignore_daemonsets {
                true => PodAction::Skip(Some("ignoring DaemonSet-managed Pods")),
                false => {
                    PodAction::Block("DaemonSet-managed Pods (use --ignore-daemonsets to ignore)")
                }
            };
        }
        if !self.delete_emptydir_data
            && items(&pod["spec"]["volumes"]).iter().any(|volume| volume["emptyDir"].is_object())
        {
            return PodAction::Block(
                "Pods with local storage (use --delete-emptydir-data to override)",
            );
        }
        match (is_orphan, controller(pod), self.force) {
            (true, _, true) => {
                PodAction::Evict(Some("deleting Pods whose DaemonSet does not exist"))
            }
            (true, _, false) => {
                PodAction::Block("Pods whose DaemonSet does not exist (use --force to override)")
            }
            (false, None, true) => {
                PodAction::Evict(Some("deleting Pods that declare no controller"))
            }
            (false, None, false) => {
                PodAction::Block("Pods that declare no controller (use --force to override)")
            }
            (false, Some(_), _) => PodAction::Evict(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(name: &str, owner: Option<&str>) -> Value {
        let owner = owner.map(|kind| {
            json!({
                "apiVersion": "apps/v1",
                "kind": kind,
                "name": name,
                "controller": true,
            })
        });
        json!({
            "metadata": {
                "namespace": "n",
                "name": name,
                "ownerReferences": Vec::from_iter(owner),
            },
        })
    }

    fn plan(policy: &Policy) -> Plan {
        let mut scratch = pod("scratch", Some("ReplicaSet"));
        let mut succeeded = pod("done", None);
        let mut mirror = pod("static", None);
        let mut stuck = pod("stuck", Some("ReplicaSet"));
        scratch["spec"] = json!({ "volumes": [{ "emptyDir": {} }] });
        succeeded["status"] = json!({ "phase": "Succeeded" });
        mirror["metadata"]["annotations"] = json!({ "kubernetes.io/config.mirror": "x" });
        stuck["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        let web = pod("web", Some("ReplicaSet"));
        let bare = pod("bare", None);
        let [daemon, orphan] = ["daemon", "orphan"].map(|name| pod(name, Some("DaemonSet")));
        let pods = [&web, &bare, &scratch, &succeeded, &orphan, &daemon, &mirror, &stuck];
        policy.plan(&pods, &[("n", "orphan")].into(), "2026-01-01T00:01:00Z".parse().unwrap())
    }

    #[test]
    fn one_blocking_pod_prevents_all_evictions() {
        let plan = plan(&Policy::default());
        assert!(plan.evict.is_empty());
        let pods: Vec<_> =
            plan.errors.iter().map(|error| error.rsplit(' ').next().unwrap()).collect();
        assert_eq!(pods, ["n/daemon", "n/bare", "n/orphan", "n/scratch"]);
    }

    #[test]
    fn daemon_set_static_and_overdue_pods_are_not_evicted() {
        let permissive = Policy {
            ignore_daemonsets: true,
            delete_emptydir_data: true,
            force: true,
            skip_wait_for_delete_timeout: 59,
        };
        assert_eq!(
            (
                plan(&permissive).evict,
                plan(&permissive).warnings.len(),
                plan(&permissive).errors.len()
            ),
            (vec![0, 1, 2, 3, 4], 3, 0)
        );
        assert_eq!(
            plan(&Policy { skip_wait_for_delete_timeout: 0, ..permissive }).evict,
            [0, 1, 2, 3, 4, 7]
        );
    }
}
