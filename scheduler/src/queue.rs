//! The scheduling queue, ordered by priority and then by waiting time. The caller passes the
//! current time.
//!
//! A pod is active, in backoff after a failure, unschedulable until a relevant event occurs, gated
//! until its scheduling gates are removed, or in flight while it is scheduled and bound. Invariant:
//! a pod is in exactly one of these states.

use kontiki_backoff::Exponential;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    hints::{self, Event},
    metrics,
    model::Pod,
};

const BACKOFF: Exponential = Exponential::new(Duration::from_secs(1), Duration::from_secs(10));
/// The backoff of a pod that an event requeues, which should be retried soon.
const SHORT_BACKOFF: Duration = Duration::from_millis(100);
/// The backoff queue length below which `SHORT_BACKOFF` applies. Thousands of pods must not be
/// retried every time one pod terminates.
const SHORT_BACKOFF_PODS_MAX: usize = 256;
/// An unschedulable pod is retried after this long, even without an event.
const UNSCHEDULABLE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Active,
    Backoff,
    Unschedulable,
    Gated,
    InFlight,
}

struct Entry {
    pod: Arc<Pod>,
    state: State,
    /// Identifies the pod's current heap entry. Entries with another sequence number are stale.
    sequence: u64,
    since: Instant,
    enqueued_at: Instant,
    attempts: u32,
    /// Number of attempts that found the pod unschedulable.
    unschedulable_count: u32,
    /// Number of binding failures since the pod was last unschedulable.
    failure_count: u32,
    backoff_until: Instant,
    plugins: BTreeSet<&'static str>,
}

/// Orders the active queue: by priority, then by the time and the sequence number of entry.
type ActiveKey = (i64, Reverse<Instant>, Reverse<u64>);

#[derive(Default)]
pub struct Queue {
    entries: HashMap<String, Entry>,
    active: BinaryHeap<(ActiveKey, String)>,
    backoff: BinaryHeap<Reverse<(Instant, u64, String)>>,
    last_sequence: u64,
    /// UIDs of the pods that wait for an event. Queueing hints are evaluated only for these.
    unschedulable: HashSet<String>,
    /// The earliest time at which an unschedulable pod can time out.
    next_flush: Option<Instant>,
}

/// A pod popped from the queue.
pub struct QueuedPod {
    pub pod: Arc<Pod>,
    /// When the pod was first queued.
    pub enqueued_at: Instant,
    /// Number of scheduling attempts, including this one.
    pub attempts: u32,
}

impl Queue {
    fn move_to(&mut self, uid: &str, state: State, now: Instant) {
        self.last_sequence += 1;
        let sequence = self.last_sequence;
        let Some(entry) = self.entries.get_mut(uid) else { return };
        entry.state = state;
        entry.sequence = sequence;
        entry.since = now;
        if state == State::Unschedulable {
            self.unschedulable.insert(uid.to_owned());
        } else {
            self.unschedulable.remove(uid);
        }
        match state {
            State::Active => {
                self.active.push((
                    (entry.pod.spec.priority, Reverse(now), Reverse(sequence)),
                    uid.to_owned(),
                ));
            }
            State::Backoff => {
                self.backoff.push(Reverse((entry.backoff_until, sequence, uid.to_owned())));
            }
            State::Unschedulable | State::Gated | State::InFlight => {}
        }
    }

    /// Moves a pod to the active queue, or to the backoff queue if its backoff has not expired.
    fn requeue(&mut self, uid: &str, now: Instant, event: &'static str) {
        let has_few_backoffs = self.backoff.len() < SHORT_BACKOFF_PODS_MAX;
        let Some(entry) = self.entries.get_mut(uid) else { return };
        if has_few_backoffs {
            entry.backoff_until = entry.backoff_until.min(entry.since + SHORT_BACKOFF);
        }
        let state = if entry.backoff_until > now { State::Backoff } else { State::Active };
        metrics::count_incoming(if state == State::Active { "active" } else { "backoff" }, event);
        self.move_to(uid, state, now);
    }

    /// Adds or updates a pending pod.
    pub fn set(&mut self, pod: &Arc<Pod>, now: Instant) {
        let uid = pod.metadata.uid.clone();
        let Some(entry) = self.entries.get_mut(&uid) else {
            let entry = Entry {
                pod: Arc::clone(pod),
                state: State::Gated,
                sequence: 0,
                since: now,
                enqueued_at: now,
                attempts: 0,
                unschedulable_count: 0,
                failure_count: 0,
                backoff_until: now,
                plugins: BTreeSet::new(),
            };
            self.entries.insert(uid.clone(), entry);
            if pod.spec.gated {
                metrics::count_incoming("gated", "UnscheduledPodAdd");
                self.move_to(&uid, State::Gated, now);
            } else {
                self.requeue(&uid, now, "UnscheduledPodAdd");
            }
            return;
        };
        let previous = std::mem::replace(&mut entry.pod, Arc::clone(pod));
        let changed = previous.signature != pod.signature || previous.spec.gated != pod.spec.gated;
        match entry.state {
            State::InFlight => {}
            _ if pod.spec.gated => self.move_to(&uid, State::Gated, now),
            State::Gated => self.requeue(&uid, now, "UnscheduledPodUpdate"),
            State::Unschedulable if changed => self.requeue(&uid, now, "UnscheduledPodUpdate"),
            State::Active if previous.spec.priority != pod.spec.priority => {
                self.move_to(&uid, State::Active, now);
            }
            State::Active | State::Backoff | State::Unschedulable => {}
        }
    }

    pub fn remove(&mut self, uid: &str) {
        self.entries.remove(uid);
        self.unschedulable.remove(uid);
    }

    #[must_use]
    pub fn contains(&self, uid: &str) -> bool {
        self.entries.contains_key(uid)
    }

    /// Whether a pod with a priority above `priority` is active or in backoff.
    #[must_use]
    pub fn has_ready_above(&self, priority: i64) -> bool {
        let uids = self
            .backoff
            .iter()
            .map(|Reverse((_, _, uid))| uid)
            .chain(self.active.peek().map(|(_, uid)| uid));
        uids.filter_map(|uid| self.entries.get(uid)).any(|entry| entry.pod.spec.priority > priority)
    }

    /// Whether a pod is being scheduled or bound.
    #[must_use]
    pub fn is_in_flight(&self, uid: &str) -> bool {
        self.entries.get(uid).is_some_and(|entry| entry.state == State::InFlight)
    }

    /// Takes the next active pod and marks it as in flight.
    pub fn pop(&mut self, now: Instant) -> Option<QueuedPod> {
        self.flush_backoff(now);
        while let Some(((_, _, Reverse(sequence)), uid)) = self.active.pop() {
            let Some(entry) = self.entries.get_mut(&uid).filter(|entry| entry.sequence == sequence)
            else {
                continue;
            };
            entry.attempts += 1;
            let next = QueuedPod {
                pod: Arc::clone(&entry.pod),
                enqueued_at: entry.enqueued_at,
                attempts: entry.attempts,
            };
            self.move_to(&uid, State::InFlight, now);
            return Some(next);
        }
        None
    }

    fn flush_backoff(&mut self, now: Instant) {
        while let Some(Reverse((until, sequence, uid))) = self.backoff.peek().cloned() {
            if until > now {
                return;
            }
            self.backoff.pop();
            if self.entries.get(&uid).is_some_and(|entry| entry.sequence == sequence) {
                metrics::count_incoming("active", "BackoffComplete");
                self.move_to(&uid, State::Active, now);
            }
        }
    }

    fn back_off(entry: &mut Entry, failures: u32, now: Instant) {
        entry.backoff_until = now + BACKOFF.delay(failures.saturating_sub(1));
    }

    /// Marks a pod as unschedulable because `plugins` rejected it.
    pub fn mark_unschedulable(&mut self, uid: &str, plugins: BTreeSet<&'static str>, now: Instant) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.plugins = plugins;
            entry.unschedulable_count += 1;
            entry.failure_count = 0;
            Self::back_off(entry, entry.unschedulable_count, now);
        }
        metrics::count_incoming("unschedulable", "ScheduleAttemptFailure");
        self.move_to(uid, State::Unschedulable, now);
    }

    /// Parks a pod until an event relevant to `plugin` occurs, without counting an attempt or
    /// applying backoff. For pods that were skipped because an object they depend on is still
    /// pending.
    pub fn park(&mut self, uid: &str, plugin: &'static str, now: Instant) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.attempts = entry.attempts.saturating_sub(1);
            entry.plugins = BTreeSet::from([plugin]);
        }
        self.move_to(uid, State::Unschedulable, now);
    }

    /// Requeues a pod after a short delay, without counting an attempt.
    pub fn postpone(&mut self, uid: &str, now: Instant) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.attempts = entry.attempts.saturating_sub(1);
            entry.backoff_until = now + SHORT_BACKOFF;
        }
        self.move_to(uid, State::Backoff, now);
    }

    /// Moves a pod to the backoff queue after its binding failed.
    pub fn mark_failed(&mut self, uid: &str, now: Instant) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.failure_count += 1;
            Self::back_off(entry, entry.failure_count, now);
        }
        metrics::count_incoming("backoff", "ScheduleAttemptFailure");
        self.move_to(uid, State::Backoff, now);
    }

    /// Retries an unschedulable pod after a backoff. Used when the event that the pod is waiting
    /// for will not occur.
    pub fn retry(&mut self, uid: &str, now: Instant) {
        if self.unschedulable.contains(uid) {
            self.mark_failed(uid, now);
        }
    }

    /// Requeues the pods that an event may make schedulable.
    pub fn on_event(&mut self, event: &Event, now: Instant) {
        let should_requeue =
            |entry: &Entry| hints::should_requeue(event, &entry.pod, entry.plugins.iter());
        self.requeue_unschedulable(should_requeue, now, event.name());
    }

    /// Requeues the pods that have been unschedulable for `UNSCHEDULABLE_TIMEOUT`.
    pub fn flush_unschedulable(&mut self, now: Instant) {
        // Avoid the scan: there may be thousands of pods, and this may be called every millisecond.
        if self.next_flush.is_some_and(|next_flush| now < next_flush) {
            return;
        }
        let has_timed_out = |entry: &Entry| now >= entry.since + UNSCHEDULABLE_TIMEOUT;
        self.requeue_unschedulable(has_timed_out, now, "UnschedulableTimeout");
        let since = self
            .unschedulable
            .iter()
            .filter_map(|uid| self.entries.get(uid))
            .map(|entry| entry.since)
            .min();
        self.next_flush = Some(since.unwrap_or(now) + UNSCHEDULABLE_TIMEOUT);
    }

    fn requeue_unschedulable(
        &mut self,
        predicate: impl Fn(&Entry) -> bool,
        now: Instant,
        event: &'static str,
    ) {
        let waiting =
            self.unschedulable.iter().filter(|uid| self.entries.get(*uid).is_some_and(&predicate));
        let mut uids: Vec<String> = waiting.cloned().collect();
        uids.sort_by_key(|uid| self.entries.get(uid).map(|entry| entry.enqueued_at));
        uids.iter().for_each(|uid| self.requeue(uid, now, event));
    }

    /// When the next backoff expires.
    #[must_use]
    pub fn next_due(&self) -> Option<Instant> {
        self.backoff.peek().map(|Reverse((until, _, _))| *until)
    }

    /// Number of unschedulable pods, by rejecting plugin and scheduler name.
    #[must_use]
    pub fn unschedulable_by_plugin(&self) -> BTreeMap<(&'static str, String), i64> {
        let mut counts = BTreeMap::new();
        for entry in self.entries.values().filter(|entry| entry.state == State::Unschedulable) {
            for plugin in &entry.plugins {
                *counts.entry((*plugin, entry.pod.scheduler().to_owned())).or_default() += 1;
            }
        }
        counts
    }

    /// Number of pods that are active, backing off, unschedulable and gated.
    #[must_use]
    pub fn counts(&self) -> [(&'static str, i64); 4] {
        let count = |state| {
            let pods = self.entries.values().filter(|entry| entry.state == state).count();
            i64::try_from(pods).unwrap_or(i64::MAX)
        };
        [
            ("active", count(State::Active)),
            ("backoff", count(State::Backoff)),
            ("unschedulable", count(State::Unschedulable)),
            ("gated", count(State::Gated)),
        ]
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::{
        cycle::tests::{node, pod},
        plugins::{dynamic_resources, node_resources_fit},
    };

    fn names(queue: &mut Queue, now: Instant) -> Vec<String> {
        std::iter::from_fn(|| queue.pop(now)).map(|next| next.pod.metadata.name.clone()).collect()
    }

    #[test]
    fn pods_are_ordered_by_priority_then_age() {
        let mut queue = Queue::default();
        let now = Instant::now();
        for (name, priority) in [("a", 0), ("b", 10), ("c", 0), ("d", 10)] {
            queue.set(&pod(name, json!({}), json!({"priority": priority})), now);
        }
        assert_eq!(names(&mut queue, now), ["b", "d", "a", "c"]);
    }

    #[test]
    fn unschedulable_pod_waits_for_relevant_event_and_backs_off() {
        let mut queue = Queue::default();
        let now = Instant::now();
        let waiting = pod("a", json!({"cpu": "1"}), json!({}));
        queue.set(&waiting, now);
        assert!(queue.pop(now).is_some());
        queue.mark_unschedulable("a", BTreeSet::from([node_resources_fit::NAME]), now);
        queue.on_event(&Event::Storage, now);
        assert_eq!(queue.counts()[2], ("unschedulable", 1));
        queue.on_event(&Event::Node(node("n", json!({"cpu": "4"}), json!({}))), now);
        assert!(queue.pop(now).is_none(), "the requeued pod is still in backoff");
        let mut due = queue.next_due().unwrap();
        assert_eq!(due, now + SHORT_BACKOFF);
        assert_eq!(queue.pop(due).unwrap().attempts, 2);
        for seconds in [1, 2] {
            queue.mark_failed("a", due);
            due += Duration::from_secs(seconds);
            assert_eq!(queue.next_due().unwrap(), due);
            assert!(queue.pop(due).is_some());
        }
        queue.remove("a");
        assert!(queue.pop(due + Duration::from_secs(60)).is_none());
    }

    #[test]
    fn shortened_backoff_applies_to_a_limited_number_of_pods() {
        let mut queue = Queue::default();
        let now = Instant::now();
        for index in 0..2_000 {
            let name = format!("p{index}");
            queue.set(&pod(&name, json!({}), json!({})), now);
            assert!(queue.pop(now).is_some());
            queue.mark_unschedulable(&name, BTreeSet::from([node_resources_fit::NAME]), now);
        }
        queue.on_event(&Event::PodRemoved(pod("gone", json!({}), json!({}))), now);
        assert_eq!(names(&mut queue, now + SHORT_BACKOFF).len(), SHORT_BACKOFF_PODS_MAX);
        assert_eq!(
            names(&mut queue, now + Duration::from_secs(1)).len(),
            2_000 - SHORT_BACKOFF_PODS_MAX
        );
    }

    #[test]
    fn set_aside_pod_is_requeued_without_backoff() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.set(&pod("a", json!({}), json!({})), now);
        assert!(queue.pop(now).is_some());
        queue.park("a", dynamic_resources::NAME, now);
        queue.on_event(&Event::Storage, now);
        assert!(queue.pop(now).is_none());
        queue.on_event(&Event::Devices, now);
        assert_eq!(queue.pop(now).unwrap().attempts, 1);
    }

    #[test]
    fn gated_pod_is_held_and_unschedulable_pod_is_retried_after_timeout() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.set(&pod("a", json!({}), json!({"schedulingGates": [{"name": "x/y"}]})), now);
        assert!(queue.pop(now).is_none());
        queue.set(&pod("a", json!({}), json!({})), now);
        assert!(queue.pop(now).is_some());
        queue.mark_unschedulable("a", BTreeSet::new(), now);
        queue.flush_unschedulable(now + Duration::from_secs(299));
        assert!(queue.pop(now + Duration::from_secs(299)).is_none());
        queue.flush_unschedulable(now + Duration::from_secs(300));
        assert!(queue.pop(now + Duration::from_secs(300)).is_some());
    }
}
