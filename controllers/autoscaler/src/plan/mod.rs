//! The autoscaler's planning logic. It computes a new state and a list of actions from the cluster,
//! the node groups, the stored state and the time, without I/O.
//!
//! A pass first advances the machines that are being added or removed ([`machines`]). It then adds
//! nodes ([`scale_up`]) and, once per scan interval, searches for nodes to remove ([`scale_down`]).

mod eviction;
mod machines;
mod placement;
mod scale_down;
mod scale_up;
mod template;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use kontiki_client::events::{EventType, ObjectReference};
use kontiki_scheduler::{
    cluster::Cluster,
    model::{Labels, Meta, Node, Pod},
    simulation::Simulation,
};

pub use self::template::DaemonSet;
use crate::{
    Settings,
    metrics::CounterEvent,
    provider::{Group, Removal},
    state::{State, has_elapsed},
    storage,
};

/// Taint of a node that is being drained. Service proxies and load balancers recognize it.
pub const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";
/// Pods below this priority neither trigger a scale-up nor block a scale-down.
const EXPENDABLE_PRIORITY_CUTOFF: i64 = -10;
/// Autoscaling pauses if the unready nodes exceed both of these limits, which suggests an outage.
const UNREADY_NODES_MAX: usize = 3;
const UNREADY_PERCENT_MAX: usize = 45;
/// Interval at which an unchanged event that explains a scaling decision is recorded again.
const EXPLANATION_INTERVAL: Duration = Duration::from_mins(5);

/// The inputs of a pass, besides the scheduler's cache.
pub struct Input<'a> {
    /// The provider's last response. It may be older than the cache.
    pub groups: Result<&'a [Group], &'a anyhow::Error>,
    /// Whether a provider call has finished since `groups` was polled.
    pub are_groups_outdated: bool,
    pub pods: &'a [Arc<Pod>],
    pub daemon_sets: &'a [Arc<DaemonSet>],
    /// Calls that have finished since the last pass.
    pub results: &'a [CallResult],
    /// IDs of the machines with a call in progress.
    pub running: &'a BTreeSet<String>,
    pub now: Timestamp,
    /// Factor for backoffs, close to 1.
    pub jitter: f64,
}

/// The result of [`Action::Create`] or [`Action::Delete`].
pub struct CallResult {
    pub group: String,
    pub machines: Vec<String>,
    pub is_creation: bool,
    pub error: Option<String>,
}

#[derive(Debug)]
pub enum Action {
    Create { group: Arc<Group>, machines: Vec<String> },
    Delete { group: Arc<Group>, removal: Removal },
    Label { node: String, labels: Labels },
    Cordon { node: String },
    Restore { node: String, cordoned: bool },
    Evict(Arc<Pod>),
    Event { object: ObjectReference, type_: EventType, reason: &'static str, message: String },
    Count(CounterEvent),
}

#[derive(Default)]
pub struct Statistics {
    pub is_safe: bool,
    pub ready: usize,
    pub unready: usize,
    pub not_started: usize,
    pub unschedulable_pods: usize,
    pub unneeded_nodes: usize,
}

/// The result of a pass. Its actions may run only after the new state has been stored.
pub struct Plan {
    pub actions: Vec<Action>,
    pub statistics: Statistics,
}

/// The leader's in-memory state between passes. Losing it only delays a scale-down or repeats an
/// event.
pub struct Planner {
    settings: Settings,
    last_scan: Option<Timestamp>,
    /// Since when each node has been unneeded, by UID.
    unneeded: HashMap<String, Timestamp>,
    /// The newest started Node seen in each group, used as the template for new nodes.
    samples: HashMap<String, Arc<Node>>,
    /// The last event that `explain` recorded for each object, by UID.
    explained: HashMap<String, RecordedEvent>,
}

struct RecordedEvent {
    message: String,
    time: Timestamp,
}

/// The context of one pass.
struct Pass<'a> {
    input: &'a Input<'a>,
    planner: &'a mut Planner,
    /// Pods that have a node and have not terminated, by node name.
    pods_by_node: BTreeMap<&'a str, Vec<&'a Arc<Pod>>>,
    actions: Vec<Action>,
}

impl Planner {
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            last_scan: None,
            unneeded: HashMap::new(),
            samples: HashMap::new(),
            explained: HashMap::new(),
        }
    }

    /// Runs one pass and updates `state`. Simulated changes to `cluster` are rolled back.
    pub fn plan(&mut self, input: &Input<'_>, cluster: &mut Cluster, state: &mut State) -> Plan {
        self.explained.retain(|_, event| !has_elapsed(event.time, EXPLANATION_INTERVAL, input.now));
        let mut pods_by_node: BTreeMap<&str, Vec<&Arc<Pod>>> = BTreeMap::new();
        for pod in
            input.pods.iter().filter(|pod| !pod.spec.node_name.is_empty() && !pod.is_terminal())
        {
            pods_by_node.entry(&pod.spec.node_name).or_default().push(pod);
        }
        let mut pass = Pass { input, planner: self, pods_by_node, actions: Vec::new() };
        let statistics = pass.run(cluster, state);
        Plan { actions: pass.actions, statistics }
    }
}

impl Pass<'_> {
    fn run(&mut self, cluster: &mut Cluster, state: &mut State) -> Statistics {
        let input = self.input;
        let now = self.input.now;
        input.results.iter().for_each(|result| self.apply_result(result, state));
        // Skip if listing the groups failed: a machine that has already joined could be treated as
        // missing.
        if let Ok(groups) = input.groups {
            for (name, removed) in state
                .groups
                .extract_if(.., |name, _| groups.iter().all(|group| group.name != *name))
            {
                for machine in &removed.machines {
                    let message = format!(
                        "group {name} is gone; its machine {} is left as it is",
                        machine.name()
                    );
                    self.group_event(EventType::Warning, "NodeGroupGone", message);
                }
            }
            for group in groups {
                self.advance_machines(
                    group,
                    cluster,
                    state.groups.entry(group.name.clone()).or_default(),
                );
            }
        }
        let pending = placement::unschedulable_pods(input.pods);
        let mut statistics =
            Statistics { unschedulable_pods: pending.len(), ..count_nodes(cluster, state) };
        let Statistics { ready, unready, .. } = statistics;
        let is_outage =
            unready > UNREADY_NODES_MAX && unready * 100 > (ready + unready) * UNREADY_PERCENT_MAX;
        let outage =
            is_outage.then(|| format!("{unready} of {} nodes are not Ready", ready + unready));
        let problem = input.groups.err().map(|error| format!("{error:#}")).or(outage);
        if let Some(problem) = problem.as_ref().filter(|_| state.problem.is_none()) {
            self.group_event(
                EventType::Warning,
                "ClusterUnhealthy",
                format!("autoscaling is paused: {problem}"),
            );
        }
        state.problem = problem;
        let Some(groups) = input.groups.ok().filter(|_| state.problem.is_none()) else {
            self.planner.unneeded.clear();
            return statistics;
        };
        let mut simulation = Simulation::new(cluster);
        let start = simulation.checkpoint();
        let pending = self.scale_up(groups, &pending, &mut simulation, state);
        simulation.roll_back(start);
        if self.planner.last_scan.is_none_or(|last| {
            now < last || has_elapsed(last, self.planner.settings.scan_interval, now)
        }) {
            self.planner.last_scan = Some(now);
            self.scale_down(groups, &pending, &mut simulation, state);
        }
        statistics.is_safe = true;
        statistics.unneeded_nodes = self.planner.unneeded.len();
        statistics
    }

    fn group_event(&mut self, type_: EventType, reason: &'static str, message: String) {
        self.actions.push(Action::Event { object: storage::reference(), type_, reason, message });
    }

    fn event(
        &mut self,
        kind: &str,
        object: &Meta,
        type_: EventType,
        reason: &'static str,
        message: String,
    ) {
        let object = ObjectReference {
            api_version: "v1".to_owned(),
            kind: kind.to_owned(),
            namespace: object.namespace.clone(),
            name: object.name.clone(),
            uid: object.uid.clone(),
            ..ObjectReference::default()
        };
        self.actions.push(Action::Event { object, type_, reason, message });
    }

    /// Records an event that explains a decision about an object, unless the same message was
    /// recorded recently.
    fn explain(&mut self, kind: &str, object: &Meta, reason: &'static str, message: String) {
        if self.planner.explained.get(&object.uid).is_none_or(|last| last.message != message) {
            self.planner.explained.insert(
                object.uid.clone(),
                RecordedEvent { message: message.clone(), time: self.input.now },
            );
            self.event(kind, object, EventType::Normal, reason, message);
        }
    }
}

fn count_nodes(cluster: &Cluster, state: &State) -> Statistics {
    let mut statistics = Statistics::default();
    for (_, info) in cluster.nodes() {
        match state.groups.values().find_map(|group| group.machine_for_node(info.name())) {
            Some(machine) if machine.is_starting() => statistics.not_started += 1,
            Some(machine) if machine.is_being_removed() => {}
            _ if info.node.status.is_ready => statistics.ready += 1,
            _ => statistics.unready += 1,
        }
    }
    statistics
}
