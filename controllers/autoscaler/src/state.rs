//! The autoscaler's persisted state: machines that are being added or removed, backoffs, and a
//! summary of each group.

use kontiki_backoff::Exponential;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::Settings;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct State {
    pub groups: BTreeMap<String, GroupState>,
    /// Why the autoscaler is paused, if it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GroupState {
    pub min_size: usize,
    pub max_size: usize,
    /// The group's Nodes at the last pass.
    pub nodes: BTreeSet<String>,
    /// The number of Ready nodes in `nodes`.
    pub ready: usize,
    /// Machines that are being added or removed, oldest first.
    pub machines: Vec<Machine>,
    pub last_scale_up: Option<Timestamp>,
    /// Delays the next scale-up.
    pub backoff: Backoff,
    /// Why the group cannot grow, if its configuration is the cause.
    pub problem: Option<String>,
}

/// A machine that is being added or removed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Machine {
    /// Identifies the record. Unless the provider names its machines itself, it is also the name of
    /// the Node.
    pub id: String,
    /// Name of the Node. For a provider-named machine, `None` until it has registered.
    pub node: Option<String>,
    /// When the phase began.
    pub since: Timestamp,
    #[serde(flatten)]
    pub phase: Phase,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "phase", rename_all_fields = "camelCase")]
pub enum Phase {
    Starting {
        /// False if the autoscaler did not request the machine, but found it in the provider's
        /// target size.
        is_requested: bool,
    },
    Draining {
        /// When the node was first seen with the deletion taint.
        tainted: Option<Timestamp>,
        /// Whether the node was cordoned before the drain. If so, it stays cordoned when the drain
        /// is reverted.
        was_cordoned: bool,
        reason: RemovalReason,
    },
    /// The drain failed, and the node is being returned to service.
    Restoring {
        was_cordoned: bool,
    },
    Deleting {
        reason: RemovalReason,
        backoff: Backoff,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemovalReason {
    Empty,
    Underutilized,
    Unready,
    FailedToStart,
}

/// A backoff doubles at most this often, even if it is still below its maximum.
const DOUBLINGS_MAX: u32 = 20;

/// Exponential backoff after failures.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backoff {
    pub failures: u32,
    pub until: Option<Timestamp>,
    /// The last failure.
    pub error: String,
}

impl Backoff {
    pub fn is_active(&self, now: Timestamp) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    /// Records a failure and starts a backoff. Failures during an active backoff count as the same
    /// attempt, and do not extend it.
    pub fn fail(&mut self, error: &str, settings: &Settings, now: Timestamp, jitter: f64) {
        error.clone_into(&mut self.error);
        if !self.is_active(now) {
            let backoff = Exponential::new(settings.initial_backoff, settings.max_backoff);
            let delay = backoff.delay(self.failures.min(DOUBLINGS_MAX));
            self.until = now.checked_add(delay.mul_f64(jitter)).ok();
            self.failures = self.failures.saturating_add(1);
        }
    }
}

/// Whether `duration` has passed since `start`.
pub fn has_elapsed(start: Timestamp, duration: Duration, now: Timestamp) -> bool {
    start.checked_add(duration).is_ok_and(|end| end <= now)
}

impl Machine {
    pub fn is_starting(&self) -> bool {
        matches!(self.phase, Phase::Starting { .. })
    }

    pub fn is_being_removed(&self) -> bool {
        matches!(self.phase, Phase::Draining { .. } | Phase::Deleting { .. })
    }

    /// The name to show in messages.
    pub fn name(&self) -> &str {
        self.node.as_deref().unwrap_or(&self.id)
    }

    pub fn enter(&mut self, phase: Phase, now: Timestamp) {
        self.phase = phase;
        self.since = now;
    }
}

impl GroupState {
    /// The number of machines that exist or may exist. `max_size` is compared with this number.
    pub fn size(&self) -> usize {
        self.nodes.len()
            + self.machines.iter().filter(|machine| !self.nodes.contains(machine.name())).count()
    }

    /// The group's size once all removals have finished. `min_size` is compared with this number.
    pub fn remaining_size(&self) -> usize {
        self.size() - self.machines.iter().filter(|machine| machine.is_being_removed()).count()
    }

    pub fn machine_for_node(&self, node: &str) -> Option<&Machine> {
        self.machines.iter().find(|machine| machine.node.as_deref() == Some(node))
    }
}

/// The autoscaler's part of `kontiki status`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// One line for each node group.
    pub groups: Vec<String>,
    /// What keeps the autoscaler from adding or removing nodes.
    pub problems: Vec<String>,
}

impl State {
    pub fn summary(&self, now: Timestamp) -> Summary {
        let mut problems: Vec<String> = self
            .problem
            .iter()
            .map(|problem| format!("the autoscaler is paused: {problem}"))
            .collect();
        let mut lines = Vec::new();
        for (name, group) in &self.groups {
            let count = |predicate: fn(&Machine) -> bool| {
                group.machines.iter().filter(|machine| predicate(machine)).count()
            };
            let changes = [
                (count(Machine::is_starting), "starting"),
                (count(Machine::is_being_removed), "being removed"),
            ];
            let changes = changes
                .iter()
                .filter(|(count, _)| *count > 0)
                .map(|(count, label)| format!("{count} {label}"));
            let parts: Vec<String> =
                std::iter::once(format!("{} Ready", group.ready)).chain(changes).collect();
            lines.push(format!(
                "{name}: {} (min {}, max {})",
                parts.join(", "),
                group.min_size,
                group.max_size
            ));
            problems.extend(
                group.problem.iter().map(|problem| format!("node group {name}: {problem}")),
            );
            if let Some(until) = group.backoff.until.filter(|until| now < *until) {
                problems.push(format!(
                    "node group {name} is in backoff until {until:.0}: {}",
                    group.backoff.error
                ));
            }
            for machine in &group.machines {
                if let Phase::Deleting { backoff, .. } = &machine.phase
                    && backoff.failures > 0
                {
                    problems.push(format!(
                        "node group {name}: cannot delete {}: {}",
                        machine.name(),
                        backoff.error
                    ));
                }
            }
        }
        Summary { groups: lines, problems }
    }
}
