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
const UNSCHEDULABLE_FOR: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Active,
    BackingOff,
    Unschedulable,
    Gated,
    InFlight,
}

struct Entry {
    pod: Arc<Pod>,
    place: State,
    /// Identifies the pod's current heap entry. Entries with another ticket are stale.
    ticket: u64,
    since: Instant,
    first: Instant,
    attempts: u32,
    /// Number of attempts that found the pod unschedulable.
    refusals: u32,
    /// Number of binding failures since the pod was last unschedulable.
    failures: u32,
    backs_off_until: Instant,
    plugins: BTreeSet<&'static str>,
}

/// Orders the active queue: by priority, then by the time and the sequence number of entry.
type Turn = (i64, Reverse<Instant>, Reverse<u64>);

#[derive(Default)]
pub struct Queue {
    entries: HashMap<String, Entry>,
    active: BinaryHeap<(Turn, String)>,
    backing_off: BinaryHeap<Reverse<(Instant, u64, String)>>,
    tickets: u64,
    /// UIDs of the pods that wait for an event. Queueing hints are evaluated only for these.
    unschedulable: HashSet<String>,
    /// The earliest time at which an unschedulable pod can time out.
    next_flush: Option<Instant>,
}

/// A pod popped from the queue.
pub struct Next {
    pub pod: Arc<Pod>,
    /// When the pod was first queued.
    pub first: Instant,
    /// Number of scheduling attempts, including this one.
    pub attempts: u32,
}

impl Queue {
    fn put(&mut self, uid: &str, place: State, now: Instant) {
        self.tickets += 1;
        let ticket = self.tickets;
        let Some(entry) = self.entries.get_mut(uid) else { return };
        entry.place = place;
        entry.ticket = ticket;
        entry.since = now;
        if place == State::Unschedulable {
            self.unschedulable.insert(uid.to_owned());
        } else {
            self.unschedulable.remove(uid);
        }
        match place {
            State::Active => {
                self.active.push((
                    (entry.pod.spec.priority, Reverse(now), Reverse(ticket)),
                    uid.to_owned(),
                ));
            }
            State::BackingOff => {
                self.backing_off.push(Reverse((entry.backs_off_until, ticket, uid.to_owned())))
            }
            State::Unschedulable | State::Gated | State::InFlight => {}
        }
    }

    /// Moves a pod to the active queue, or to the backoff queue if its backoff has not expired.
    fn wake(&mut self, uid: &str, now: Instant, event: &'static str) {
        let is_calm = self.backing_off.len() < SHORT_BACKOFF_PODS_MAX;
        let Some(entry) = self.entries.get_mut(uid) else { return };
        if is_calm {
            entry.backs_off_until = entry.backs_off_until.min(entry.since + SHORT_BACKOFF);
        }
        let place = if entry.backs_off_until > now { State::BackingOff } else { State::Active };
        metrics::count_incoming(if place == State::Active { "active" } else { "backoff" }, event);
        self.put(uid, place, now);
    }

    /// Adds or updates a pending pod.
    pub fn set(&mut self, pod: &Arc<Pod>, now: Instant) {
        let uid = pod.metadata.uid.clone();
        let Some(entry) = self.entries.get_mut(&uid) else {
            let entry = Entry {
                pod: Arc::clone(pod),
                place: State::Gated,
                ticket: 0,
                since: now,
                first: now,
                attempts: 0,
                refusals: 0,
                failures: 0,
                backs_off_until: now,
                plugins: BTreeSet::new(),
            };
            self.entries.insert(uid.clone(), entry);
            if pod.spec.gated {
                metrics::count_incoming("gated", "UnscheduledPodAdd");
                self.put(&uid, State::Gated, now);
            } else {
                self.wake(&uid, now, "UnscheduledPodAdd");
            }
            return;
        };
        let before = std::mem::replace(&mut entry.pod, Arc::clone(pod));
        let changed = before.shape != pod.shape || before.spec.gated != pod.spec.gated;
        match entry.place {
            State::InFlight => {}
            _ if pod.spec.gated => self.put(&uid, State::Gated, now),
            State::Gated => self.wake(&uid, now, "UnscheduledPodUpdate"),
            State::Unschedulable if changed => self.wake(&uid, now, "UnscheduledPodUpdate"),
            State::Active if before.spec.priority != pod.spec.priority => {
                self.put(&uid, State::Active, now)
            }
            State::Active | State::BackingOff | State::Unschedulable => {}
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
            .backing_off
            .iter()
            .map(|Reverse((_, _, uid))| uid)
            .chain(self.active.peek().map(|(_, uid)| uid));
        uids.filter_map(|uid| self.entries.get(uid)).any(|entry| entry.pod.spec.priority > priority)
    }

    /// Whether a pod is being scheduled or bound.
    #[must_use]
    pub fn is_in_flight(&self, uid: &str) -> bool {
        self.entries.get(uid).is_some_and(|entry| entry.place == State::InFlight)
    }

    /// Takes the next active pod and marks it as in flight.
    pub fn pop(&mut self, now: Instant) -> Option<Next> {
        self.end_back_offs(now);
        while let Some(((_, _, Reverse(ticket)), uid)) = self.active.pop() {
            let Some(entry) = self.entries.get_mut(&uid).filter(|entry| entry.ticket == ticket)
            else {
                continue;
            };
            entry.attempts += 1;
            let next =
                Next { pod: Arc::clone(&entry.pod), first: entry.first, attempts: entry.attempts };
            self.put(&uid, State::InFlight, now);
            return Some(next);
        }
        None
    }

    fn end_back_offs(&mut self, now: Instant) {
        while let Some(Reverse((until, ticket, uid))) = self.backing_off.peek().cloned() {
            if until > now {
                return;
            }
            self.backing_off.pop();
            if self.entries.get(&uid).is_some_and(|entry| entry.ticket == ticket) {
                metrics::count_incoming("active", "BackoffComplete");
                self.put(&uid, State::Active, now);
            }
        }
    }

    fn back_off(entry: &mut Entry, times: u32, now: Instant) {
        entry.backs_off_until = now + BACKOFF.delay(times.saturating_sub(1));
    }

    /// Marks a pod as unschedulable because `plugins` rejected it.
    pub fn refused(&mut self, uid: &str, plugins: BTreeSet<&'static str>, now: Instant) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.plugins = plugins;
            entry.refusals += 1;
            entry.failures = 0;
            Self::back_off(entry, entry.refusals, now);
        }
        metrics::count_incoming("unschedulable", "ScheduleAttemptFailure");
        self.put(uid, State::Unschedulable, now);
    }

    /// Parks a pod until an event relevant to `plugin` occurs, without counting an attempt or
    /// applying backoff. For pods that were skipped because an object they depend on is still
    /// pending.
    pub fn set_aside(&mut self, uid: &str, plugin: &'static str, now: Instant) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.attempts = entry.attempts.saturating_sub(1);
            entry.plugins = BTreeSet::from([plugin]);
        }
        self.put(uid, State::Unschedulable, now);
    }

    /// Requeues a pod after a short delay, without counting an attempt.
    pub fn postpone(&mut self, uid: &str, now: Instant) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.attempts = entry.attempts.saturating_sub(1);
            entry.backs_off_until = now + SHORT_BACKOFF;
        }
        self.put(uid, State::BackingOff, now);
    }

    /// Moves a pod to the backoff queue after its binding failed.
    pub fn failed(&mut self, uid: &str, now: Instant) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.failures += 1;
            Self::back_off(entry, entry.failures, now);
        }
        metrics::count_incoming("backoff", "ScheduleAttemptFailure");
        self.put(uid, State::BackingOff, now);
    }

    /// Retries an unschedulable pod after a backoff. Used when the event that the pod is waiting
    /// for will not occur.
    pub fn retry(&mut self, uid: &str, now: Instant) {
        if self.unschedulable.contains(uid) {
            self.failed(uid, now);
        }
    }

    /// Requeues the pods that an event may make schedulable.
    pub fn event(&mut self, event: &Event, now: Instant) {
        let helped = |entry: &Entry| hints::helps(event, &entry.pod, entry.plugins.iter());
        self.wake_all(helped, now, event.name());
    }

    /// Requeues the pods that have been unschedulable for `UNSCHEDULABLE_FOR`.
    pub fn flush_unschedulable(&mut self, now: Instant) {
        // Avoid the scan: there may be thousands of pods, and this may be called every millisecond.
        if self.next_flush.is_some_and(|at| now < at) {
            return;
        }
        let tired = |entry: &Entry| now >= entry.since + UNSCHEDULABLE_FOR;
        self.wake_all(tired, now, "UnschedulableTimeout");
        let since = self
            .unschedulable
            .iter()
            .filter_map(|uid| self.entries.get(uid))
            .map(|entry| entry.since)
            .min();
        self.next_flush = Some(since.unwrap_or(now) + UNSCHEDULABLE_FOR);
    }

    fn wake_all(&mut self, which: impl Fn(&Entry) -> bool, now: Instant, event: &'static str) {
        let waiting =
            self.unschedulable.iter().filter(|uid| self.entries.get(*uid).is_some_and(&which));
        let mut woken: Vec<String> = waiting.cloned().collect();
        woken.sort_by_key(|uid| self.entries.get(uid).map(|entry| entry.first));
        woken.iter().for_each(|uid| self.wake(uid, now, event));
    }

    /// When the next backoff expires.
    #[must_use]
    pub fn due(&self) -> Option<Instant> {
        self.backing_off.peek().map(|Reverse((until, _, _))| *until)
    }

    /// Number of unschedulable pods, by rejecting plugin and scheduler name.
    #[must_use]
    pub fn refusing(&self) -> BTreeMap<(&'static str, String), i64> {
        let mut counts = BTreeMap::new();
        for entry in self.entries.values().filter(|entry| entry.place == State::Unschedulable) {
            for plugin in &entry.plugins {
                *counts.entry((*plugin, entry.pod.scheduler().to_owned())).or_default() += 1;
            }
        }
        counts
    }

    /// Number of pods that are active, backing off, unschedulable and gated.
    #[must_use]
    pub fn counts(&self) -> [(&'static str, i64); 4] {
        let count = |place| {
            let number = self.entries.values().filter(|entry| entry.place == place).count();
            i64::try_from(number).unwrap_or(i64::MAX)
        };
        [
            ("active", count(State::Active)),
            ("backoff", count(State::BackingOff)),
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
        queue.refused("a", BTreeSet::from([node_resources_fit::NAME]), now);
        queue.event(&Event::Storage, now);
        assert_eq!(queue.counts()[2], ("unschedulable", 1));
        queue.event(&Event::Node(node("n", json!({"cpu": "4"}), json!({}))), now);
        assert!(queue.pop(now).is_none(), "the requeued pod is still in backoff");
        let mut due = queue.due().unwrap();
        assert_eq!(due, now + SHORT_BACKOFF);
        assert_eq!(queue.pop(due).unwrap().attempts, 2);
        for seconds in [1, 2] {
            queue.failed("a", due);
            due += Duration::from_secs(seconds);
            assert_eq!(queue.due().unwrap(), due);
            assert!(queue.pop(due).is_some());
        }
        queue.remove("a");
        assert!(queue.pop(due + Duration::from_secs(60)).is_none());
    }

    #[test]
    fn shortened_backoff_applies_to_a_limited_number_of_pods() {
        let mut queue = Queue::default();
        let now = Instant::now();
        for number in 0..2_000 {
            let name = format!("p{number}");
            queue.set(&pod(&name, json!({}), json!({})), now);
            assert!(queue.pop(now).is_some());
            queue.refused(&name, BTreeSet::from([node_resources_fit::NAME]), now);
        }
        queue.event(&Event::PodLeft(pod("gone", json!({}), json!({}))), now);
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
        queue.set_aside("a", dynamic_resources::NAME, now);
        queue.event(&Event::Storage, now);
        assert!(queue.pop(now).is_none());
        queue.event(&Event::Devices, now);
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
        queue.refused("a", BTreeSet::new(), now);
        queue.flush_unschedulable(now + Duration::from_secs(299));
        assert!(queue.pop(now + Duration::from_secs(299)).is_none());
        queue.flush_unschedulable(now + Duration::from_secs(300));
        assert!(queue.pop(now + Duration::from_secs(300)).is_some());
    }
}
