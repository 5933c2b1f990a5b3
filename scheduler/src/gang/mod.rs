//! Gang scheduling: places the minimum of a PodGroup's pods together, or none of them. Pure; the
//! caller passes the time.
//!
//! The pods of a gang below its minimum stay out of the scheduling queue. A round visits the gangs
//! in one order. Each is bound if it fits, and otherwise reserves capacity by nominating its pods:
//! where preemption makes room, or where pods will finish. Invariant: a gang ignores the
//! reservations of later gangs, so reservations cannot deadlock.

#[cfg(test)]
mod tests;
mod trial;

use crate::model::condition::ConditionReason;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    mem::take,
    sync::Arc,
    time::{Duration, Instant},
};

pub use self::trial::Assignment;
use self::trial::Trial;
use crate::{
    cluster::{AssumedPod, Cluster, GroupKey, Members},
    cycle::Scheduler,
    hints::Event,
    model::{Pod, pod_group::RESERVED_SUFFIX},
    queue::Queue,
};

/// Maximum time between two rounds while a gang waits.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// How long a round yields to queued pods of a higher priority. It covers their backoff after an
/// event.
const YIELD_DURATION: Duration = Duration::from_millis(150);
/// Minimum time between two reports on a gang, and before the first report that pods or the
/// PodGroup are missing.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// An unchanged report is repeated after this long, because events expire.
const REPORT_REPEAT_INTERVAL: Duration = Duration::from_secs(300);
/// How long an interrupted binding may stay incomplete before the bound pods are evicted.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a gang that has lost pods keeps the rest against another such gang. It leaves time for
/// a node to be added.
const DEADLOCK_TIMEOUT: Duration = Duration::from_secs(300);
/// Controllers whose pods do not finish.
const LONG_RUNNING_CONTROLLERS: [&str; 5] =
    ["DaemonSet", "Node", "ReplicaSet", "ReplicationController", "StatefulSet"];

/// The API requests for one gang. The gang gets no other action until [`Gangs::finish`].
pub enum Action {
    /// Binds assumed pods. With `is_initial`, the PodGroup is first marked as
    /// [`ConditionReason::Binding`].
    Bind {
        pods: Vec<AssumedPod>,
        is_initial: bool,
    },
    /// Marks the PodGroup as scheduled.
    Confirm,
    Wait(Report),
    /// Evicts the pods of an interrupted binding.
    RollBack(Vec<Arc<Pod>>),
}

/// Why a gang waits, and what must be removed for it.
#[derive(Default)]
pub struct Report {
    pub message: String,
    pub pending: Vec<Arc<Pod>>,
    /// The nominated node by pod UID. Only a preemption is published, because the autoscaler adds
    /// no node for a nominated pod.
    pub nominated: BTreeMap<String, String>,
    pub victims: Assignment,
    /// A pod's ResourceClaim to deallocate.
    pub claim_to_deallocate: Option<(Arc<Pod>, String)>,
    /// Whether the PodGroup must stay marked as [`ConditionReason::Binding`].
    pub is_interrupted: bool,
}

#[derive(Default)]
struct Gang {
    first_seen: Option<Instant>,
    /// Position in the current round.
    position: usize,
    is_busy: bool,
    backoff_until: Option<Instant>,
    partial_since: Option<Instant>,
    /// The placed pods, while the gang lacks the capacity for the others.
    stalled: Vec<Arc<Pod>>,
    reserved: Assignment,
    victims: Assignment,
    last_report: Option<LastReport>,
}

struct LastReport {
    time: Instant,
    message: String,
    pod_uids: Vec<String>,
}

/// The groups that have changed, wait for capacity or have an action in progress.
#[derive(Default)]
pub struct Gangs {
    gangs: BTreeMap<GroupKey, Gang>,
    round: VecDeque<GroupKey>,
    next_round: Option<Instant>,
    paused_until: Option<Instant>,
    has_yielded: bool,
    /// Separate from the queue's, so that trials do not evict its cached results.
    scheduler: Scheduler,
}

impl Gangs {
    /// When [`Gangs::pop`] has work even without a change to the cluster.
    pub fn next_due(&self) -> Option<Instant> {
        if self.round.is_empty() {
            self.next_round.and(self.next_round.max(self.paused_until))
        } else {
            self.paused_until
        }
    }

    pub fn pause(&mut self, until: Instant) {
        self.paused_until = self.paused_until.max(Some(until));
    }

    /// Whether `time` has come. If not, schedules a round for then.
    fn has_reached(&mut self, time: Instant, now: Instant) -> bool {
        if now < time {
            self.schedule_round(time);
        }
        now >= time
    }

    fn schedule_round(&mut self, time: Instant) {
        self.next_round = Some(self.next_round.map_or(time, |next| next.min(time)));
    }

    /// Whether a reservation applies against pods of this priority.
    pub fn reserves_against(&self, priority: i64) -> bool {
        self.gangs
            .values()
            .filter_map(|gang| gang.reserved.first())
            .any(|(pod, _)| pod.spec.priority >= priority)
    }

    /// Number of pods that were reported as unschedulable.
    pub fn unschedulable_count(&self) -> usize {
        self.gangs
            .values()
            .filter_map(|gang| gang.last_report.as_ref())
            .map(|report| report.pod_uids.len())
            .sum()
    }

    /// When a gang started to wait.
    pub fn first_seen(&self, key: &GroupKey) -> Option<Instant> {
        self.gangs.get(key)?.first_seen
    }

    /// Ends a gang's action. A failed one has a `backoff`, during which the pods that were not
    /// bound keep their nodes.
    pub fn finish(
        &mut self,
        key: &GroupKey,
        unbound: Assignment,
        backoff: Option<Duration>,
        cluster: &mut Cluster,
        now: Instant,
    ) {
        self.schedule_round(now);
        let Some(gang) = self.gangs.get_mut(key) else { return };
        nominate(cluster, &unbound, true);
        gang.reserved.extend(unbound);
        gang.is_busy = false;
        gang.backoff_until = backoff.map(|backoff| now + backoff);
        gang.last_report.take_if(|_| backoff.is_some());
    }

    /// Returns the gang to pass to [`Gangs::step`] next, starting a round if one is due.
    pub fn pop(&mut self, cluster: &mut Cluster, queue: &Queue, now: Instant) -> Option<GroupKey> {
        for key in take(&mut cluster.groups.changed) {
            self.gangs.entry(key).or_default().first_seen.get_or_insert(now);
            self.schedule_round(now);
        }
        if take(&mut cluster.groups.may_fit) && !self.gangs.is_empty() {
            self.schedule_round(now);
        }
        if self.paused_until.is_some_and(|until| now < until) {
            return None;
        }
        if self.round.is_empty() && self.next_round.is_some_and(|due| due <= now) {
            self.start_round(cluster, queue, now);
        }
        self.round.pop_front()
    }

    /// Orders the gangs by priority, then the partly placed first, then by age.
    fn start_round(&mut self, cluster: &Cluster, queue: &Queue, now: Instant) {
        let mut order = Vec::new();
        for (key, gang) in &self.gangs {
            let members = cluster.members(key);
            let created = members.pending.iter().map(|pod| pod.metadata.creation_timestamp).min();
            order.push((
                Reverse(members.priority()),
                !members.is_partial(),
                created,
                gang.first_seen,
                key.clone(),
            ));
        }
        order.sort();
        let may_yield = !take(&mut self.has_yielded)
            && order.iter().all(|(_, is_not_partial, ..)| *is_not_partial);
        if may_yield
            && order.last().is_some_and(|(Reverse(lowest), ..)| queue.has_ready_above(*lowest))
        {
            self.has_yielded = true;
            return self.pause(now + YIELD_DURATION);
        }
        self.next_round = (!order.is_empty()).then(|| now + RESYNC_INTERVAL);
        for (position, (.., key)) in order.into_iter().enumerate() {
            self.gangs.entry(key.clone()).or_default().position = position;
            self.round.push_back(key);
        }
    }

    /// Decides on one gang. Pods beyond its minimum go to the queue.
    pub fn step(
        &mut self,
        key: &GroupKey,
        cluster: &mut Cluster,
        queue: &mut Queue,
        schedulers: &[String],
        now: Instant,
    ) -> Option<Action> {
        let backoff_until = self.gangs.get(key).filter(|gang| !gang.is_busy)?.backoff_until;
        if !self.has_reached(backoff_until.unwrap_or(now), now) {
            return None;
        }
        let mut gang = self.gangs.remove(key)?;
        let mut members = cluster.members(key);
        let is_handled = |pod: &Arc<Pod>| schedulers.iter().any(|name| name == pod.scheduler());
        members.pending.retain(is_handled);
        members.placed.retain(is_handled);
        let condition = cluster
            .groups
            .get(key)
            .map(|group| group.scheduled_condition.clone())
            .unwrap_or_default();
        let is_interrupted = members.is_partial() && condition.reason == ConditionReason::Binding;
        let partial_since = gang.partial_since.unwrap_or(now);
        gang.partial_since = members.is_partial().then_some(partial_since);
        gang.stalled = Vec::new();
        let previous = take(&mut gang.reserved);
        nominate(cluster, &previous, false);
        for pod in &members.pending {
            if members.needed == 0 {
                queue.set(pod, now);
            } else {
                queue.remove(&pod.metadata.uid);
                cluster.nominate(pod, None);
            }
        }
        let is_waiting = members.needed > 0 && !members.pending.is_empty();
        let action = if is_interrupted && self.has_reached(partial_since + ROLLBACK_TIMEOUT, now) {
            Some(Action::RollBack(members.placed))
        } else if is_waiting {
            match self.plan(key, &mut gang, &members, &previous, cluster, now) {
                Some(Action::Wait(report)) => self.throttle(
                    &mut gang,
                    Report { is_interrupted, pending: members.pending, ..report },
                    now,
                ),
                action => action,
            }
        } else {
            (members.needed == 0 && !members.placed.is_empty() && !condition.is_true())
                .then_some(Action::Confirm)
        };
        nominate(cluster, &gang.reserved, true);
        if sorted_nodes(&previous) != sorted_nodes(&gang.reserved)
            && let Some((pod, _)) = previous.into_iter().max_by_key(|(pod, _)| pod.spec.priority)
        {
            queue.on_event(&Event::NominationRemoved(pod), now);
        }
        gang.is_busy = action.is_some();
        if gang.is_busy || is_waiting || is_interrupted {
            self.gangs.insert(key.clone(), gang);
        }
        action
    }

    /// Plans for a gang with pending pods below its minimum. `previous` is its previous
    /// reservation.
    fn plan(
        &mut self,
        key: &GroupKey,
        gang: &mut Gang,
        members: &Members,
        previous: &Assignment,
        cluster: &mut Cluster,
        now: Instant,
    ) -> Option<Action> {
        let name = &key.1;
        let needed = members.needed;
        let pending = members.pending.len();
        if pending < needed {
            let message = match cluster.groups.get(key) {
                Some(_) => format!(
                    "PodGroup {name} needs {needed} pods placed together, but has only {pending} \
                     to schedule"
                ),
                None => format!(
                    "PodGroup {name} does not exist, or a server lacks --enable-gang-scheduling"
                ),
            };
            let is_report_due = self.has_reached(gang.first_seen? + REPORT_INTERVAL, now);
            return is_report_due.then(|| Action::Wait(Report { message, ..Report::default() }));
        }
        // A new leader knows only the nominations in the pods' status.
        let nodes: HashMap<_, _> =
            previous.iter().map(|(pod, node)| (&pod.metadata.uid, node)).collect();
        let node = |pod: &Pod| {
            nodes.get(&pod.metadata.uid).copied().unwrap_or(&pod.status.nominated_node_name).clone()
        };
        let preferred: Assignment = members
            .pending
            .iter()
            .map(|pod| (Arc::clone(pod), node(pod)))
            .filter(|(_, node)| !node.is_empty())
            .collect();
        let mut stalled = HashMap::new();
        for other in self.gangs.values() {
            let is_stuck = other.reserved.is_empty()
                && other.partial_since.is_some_and(|since| now >= since + DEADLOCK_TIMEOUT);
            stalled.extend(other.stalled.iter().map(|pod| (pod.metadata.uid.as_str(), is_stuck)));
        }
        let later: Vec<_> =
            self.gangs.values().filter(|other| other.position > gang.position).collect();
        later.iter().for_each(|other| nominate(cluster, &other.reserved, false));
        let action = gang.place(
            name,
            Trial::new(cluster, &mut self.scheduler, members),
            members,
            &preferred,
            &stalled,
        );
        later.iter().for_each(|other| nominate(cluster, &other.reserved, true));
        Some(action)
    }

    /// Drops a report that is unchanged or too early.
    fn throttle(&mut self, gang: &mut Gang, report: Report, now: Instant) -> Option<Action> {
        let pods: Vec<String> = report.pending.iter().map(|pod| pod.metadata.uid.clone()).collect();
        if let Some(last) = &gang.last_report {
            let is_same = last.message == report.message
                && last.pod_uids == pods
                && report.victims.is_empty()
                && report.claim_to_deallocate.is_none();
            if !self.has_reached(
                last.time + if is_same { REPORT_REPEAT_INTERVAL } else { REPORT_INTERVAL },
                now,
            ) {
                return None;
            }
        }
        gang.last_report =
            Some(LastReport { time: now, message: report.message.clone(), pod_uids: pods });
        Some(Action::Wait(report))
    }
}

impl Gang {
    /// Binds, preempts or reserves. `stalled` has the placed pods of other gangs that lack
    /// capacity, by UID, and whether each may be evicted to end a deadlock.
    fn place(
        &mut self,
        name: &str,
        mut trial: Trial<'_>,
        members: &Members,
        preferred: &Assignment,
        stalled: &HashMap<&str, bool>,
    ) -> Action {
        let victims = take(&mut self.victims);
        if trial.fit(preferred) {
            self.last_report = None;
            return Action::Bind {
                pods: trial.into_assumed(),
                is_initial: members.placed.is_empty(),
            };
        }
        let placed = take(&mut trial.max_placed);
        let fit_error = take(&mut trial.fit_error);
        let priority = members.priority();
        let may_preempt = members.pending.iter().all(|pod| !pod.spec.never_preempts);
        // A pod that controls members, such as a Spark driver, finishes only after them.
        let controllers = members
            .pending
            .iter()
            .filter_map(|pod| pod.metadata.controller())
            .map(|owner| &owner.uid);
        let exempt: HashSet<&String> =
            members.placed.iter().map(|pod| &pod.metadata.uid).chain(controllers).collect();
        let victim_rank = |cluster: &Cluster, pod: &Pod| {
            (pod.spec.priority < priority && !exempt.contains(&pod.metadata.uid)).then(|| {
                let is_protected = cluster
                    .budgets
                    .values()
                    .any(|budget| budget.disruptions_allowed < 1 && budget.protects(pod));
                pod.metadata.deletion_timestamp.is_none().then_some((
                    is_protected,
                    pod.spec.priority,
                    pod.spec.group.is_some(),
                ))
            })
        };
        let finishing_rank = |_: &Cluster, pod: &Pod| {
            let is_long_running = pod
                .metadata
                .controller()
                .is_some_and(|owner| LONG_RUNNING_CONTROLLERS.contains(&owner.kind.as_str()));
            let will_leave = !is_long_running
                || pod.metadata.deletion_timestamp.is_some()
                || (may_preempt && pod.spec.priority < priority);
            (will_leave
                && !exempt.contains(&pod.metadata.uid)
                && !stalled.contains_key(pod.metadata.uid.as_str()))
            .then_some(())
        };
        let deadlocked_rank = |_: &Cluster, pod: &Pod| {
            (stalled.get(pod.metadata.uid.as_str()) == Some(&true) && pod.spec.priority <= priority)
                .then_some(())
        };

        trial.remove(&victims);
        let is_preempting = !trial.removed.is_empty() && trial.fit(preferred);
        let preempts = is_preempting
            || (may_preempt && trial.vacate(preferred, victim_rank) && trial.reprieve());
        let waits = !preempts && trial.vacate(preferred, finishing_rank);
        let preempts = preempts
            || (!waits
                && may_preempt
                && members.is_partial()
                && trial.vacate(preferred, deadlocked_rank)
                && trial.reprieve());

        let message = format!(
            "PodGroup {name} needs {} pods placed together, but {placed} fit. For the next: {}",
            members.needed, fit_error.message
        );
        let mut report = Report {
            message,
            claim_to_deallocate: fit_error.claim_to_deallocate,
            ..Report::default()
        };
        self.stalled.clone_from(&members.placed);
        if preempts {
            self.reserved = trial.assignment();
            self.victims.clone_from(&trial.removed);
            report.nominated = self
                .reserved
                .iter()
                .map(|(pod, node)| (pod.metadata.uid.clone(), node.clone()))
                .collect();
            report.victims = self
                .victims
                .iter()
                .filter(|(pod, _)| pod.metadata.deletion_timestamp.is_none())
                .cloned()
                .collect();
            report.message += " Other pods are being preempted.";
        } else if waits {
            self.reserved = trial.assignment();
            report.message += RESERVED_SUFFIX;
        }
        Action::Wait(report)
    }
}

fn nominate(cluster: &mut Cluster, pods: &Assignment, is_reserved: bool) {
    for (pod, node) in pods {
        cluster.nominate(pod, is_reserved.then_some(node.as_str()));
    }
}

fn sorted_nodes(pods: &Assignment) -> Vec<&str> {
    let mut nodes: Vec<&str> = pods.iter().map(|(_, node)| node.as_str()).collect();
    nodes.sort_unstable();
    nodes
}
