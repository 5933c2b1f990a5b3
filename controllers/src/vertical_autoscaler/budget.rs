//! Limits how many pods of one controller the updater disrupts in a round. PodDisruptionBudgets
//! apply in addition.

use super::plan::Pod;

/// The state of the pods of one controller, such as a ReplicaSet.
#[derive(Clone, Copy, Debug, Default)]
pub struct Budget {
    /// Pods that are neither terminated nor being deleted.
    pub live: i64,
    /// The desired number of pods.
    replicas: i64,
    running: i64,
    ready: i64,
    disrupted: i64,
}

impl Budget {
    /// Counts a controller's active pods. If `replicas` is `None`, the desired replica count is the
    /// number of active pods.
    pub fn new<'a>(pods: impl Iterator<Item = &'a Pod>, replicas: Option<i64>) -> Self {
        let mut budget = Self::default();
        for pod in pods {
            budget.live += 1;
            budget.running += i64::from(pod.is_running());
            budget.ready += i64::from(pod.is_ready());
        }
        Self { replicas: replicas.unwrap_or(budget.live), ..budget }
    }

    /// Whether a pod may be disrupted. `tolerance` is the fraction of replicas that may be down at
    /// once, with a minimum of one replica.
    pub fn allows(&self, pod: &Pod, tolerance: f64) -> bool {
        let tolerated = ((self.replicas as f64 * tolerance) as i64).max(1);
        // Pods that are not ready, perhaps for lack of memory, must not block each other's update.
        let available = if pod.is_ready() { self.ready } else { self.running };
        !pod.is_running() || available - self.disrupted > self.replicas - tolerated
    }

    /// Records the disruption of a pod.
    pub fn record_disruption(&mut self, pod: &Pod) {
        self.disrupted += i64::from(pod.is_running());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Counts how many of the pods can be disrupted, in order. `R` is ready, `r` running but not
    /// ready, `p` pending.
    fn disrupted(states: &str, replicas: i64) -> usize {
        let pod = |state: char| -> Pod {
            let ready =
                json!({"type": "Ready", "status": if state == 'R' { "True" } else { "False" }});
            let status = json!({
                "phase": if state == 'p' { "Pending" } else { "Running" },
                "conditions": [ready],
            });
            serde_json::from_value(json!({"status": status})).unwrap()
        };
        let pods: Vec<Pod> = states.chars().map(pod).collect();
        let mut budget = Budget::new(pods.iter(), Some(replicas));
        let mut count = 0;
        for pod in &pods {
            if budget.allows(pod, 0.5) {
                budget.record_disruption(pod);
                count += 1;
            }
        }
        count
    }

    #[test]
    fn at_most_the_tolerated_share_of_replicas_is_down() {
        for (states, replicas, expected) in
            [("RRRR", 4, 2), ("RRR", 4, 1), ("R", 1, 1), ("R", 2, 0), ("rr", 2, 1), ("Rpp", 3, 2)]
        {
            assert_eq!(disrupted(states, replicas), expected, "{states} of {replicas}");
        }
    }
}
