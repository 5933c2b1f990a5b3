//! The scheduling queue, ordered by priority and then by waiting time. Time is an argument.
//!
//! A pod is active, in backoff after a failure, unschedulable until a relevant event occurs, gated until its scheduling gates are
//! removed, or in flight while it is scheduled and bound. Invariant: a pod is in exactly one of these states.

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

/// First and longest wait after a failure.
const BACK_OFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));
/// What a refused pod waits at least, and how many may wait no longer than that: news may help it at once, but thousands are not to be
/// decided on again with each pod that ends.
const EARLY: (Duration, usize) = (Duration::from_millis(100), 256);
/// After this time a pod is tried again even without news.
const UNSCHEDULABLE_FOR: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Active,
    BackingOff,
    Unschedulable,
    Gated,
    InFlight,
}

struct Entry {
    pod: Arc<Pod>,
    place: Place,
    /// Which of its places in the heaps is true.
    ticket: u64,
    since: Instant,
    first: Instant,
    attempts: u32,
    /// How often it was refused.
    refusals: u32,
    /// How often it could not be bound since then.
    failures: u32,
    backs_off_until: Instant,
    plugins: BTreeSet<&'static str>,
}

type Turn = (i64, Reverse<Instant>, Reverse<u64>);

/// The queue.
#[derive(Default)]
pub struct Queue {
    entries: HashMap<String, Entry>,
    active: BinaryHeap<(Turn, String)>,
    backing_off: BinaryHeap<Reverse<(Instant, u64, String)>>,
    tickets: u64,
    /// Pods that wait for news: the only ones that an event is weighed for.
    unschedulable: HashSet<String>,
    /// None of them has waited for too long before this.
    tires_at: Option<Instant>,
}

/// A pod whose turn it is.
pub struct Next {
    /// The pod.
    pub pod: Arc<Pod>,
    /// When it came first.
    pub first: Instant,
    /// How often it was tried, this time included.
    pub attempts: u32,
}

impl Queue {
    fn put(&mut self, uid: &str, place: Place, now: Instant) {
        self.tickets += 1;
        let ticket = self.tickets;
        let Some(entry) = self.entries.get_mut(uid) else { return };
        entry.place = place;
        entry.ticket = ticket;
        entry.since = now;
        if place == Place::Unschedulable {
            self.unschedulable.insert(uid.to_owned());
        } else {
            self.unschedulable.remove(uid);
        }
        match place {
            Place::Active => {
                self.active.push(((entry.pod.spec.priority, Reverse(now), Reverse(ticket)), uid.to_owned()));
            }
            Place::BackingOff => self.backing_off.push(Reverse((entry.backs_off_until, ticket, uid.to_owned()))),
            Place::Unschedulable | Place::Gated | Place::InFlight => {}
        }
    }

    /// Active, or first backing off, whichever is due.
    fn wake(&mut self, uid: &str, now: Instant, event: &'static str) {
        let is_calm = self.backing_off.len() < EARLY.1;
        let Some(entry) = self.entries.get_mut(uid) else { return };
        if is_calm {
            entry.backs_off_until = entry.backs_off_until.min(entry.since + EARLY.0);
        }
        let place = if entry.backs_off_until > now { Place::BackingOff } else { Place::Active };
        metrics::count_incoming(if place == Place::Active { "active" } else { "backoff" }, event);
        self.put(uid, place, now);
    }

    /// A pod that waits, as it is now.
    pub fn set(&mut self, pod: &Arc<Pod>, now: Instant) {
        let uid = pod.metadata.uid.clone();
        let Some(entry) = self.entries.get_mut(&uid) else {
            let entry = Entry {
                pod: Arc::clone(pod),
                place: Place::Gated,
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
                self.put(&uid, Place::Gated, now);
            } else {
                self.wake(&uid, now, "UnscheduledPodAdd");
            }
            return;
        };
        let before = std::mem::replace(&mut entry.pod, Arc::clone(pod));
        let changed = before.shape != pod.shape || before.spec.gated != pod.spec.gated;
        match entry.place {
            Place::InFlight => {}
            _ if pod.spec.gated => self.put(&uid, Place::Gated, now),
            Place::Gated => self.wake(&uid, now, "UnscheduledPodUpdate"),
            Place::Unschedulable if changed => self.wake(&uid, now, "UnscheduledPodUpdate"),
            Place::Active if before.spec.priority != pod.spec.priority => self.put(&uid, Place::Active, now),
            Place::Active | Place::BackingOff | Place::Unschedulable => {}
        }
    }

    /// A pod that waits no more.
    pub fn remove(&mut self, uid: &str) {
        self.entries.remove(uid);
        self.unschedulable.remove(uid);
    }

    /// Whether a pod is being decided on or bound.
    #[must_use]
    pub fn is_in_flight(&self, uid: &str) -> bool {
        self.entries.get(uid).is_some_and(|entry| entry.place == Place::InFlight)
    }

    /// The pod whose turn it is.
    pub fn pop(&mut self, now: Instant) -> Option<Next> {
        self.end_back_offs(now);
        while let Some(((_, _, Reverse(ticket)), uid)) = self.active.pop() {
            let Some(entry) = self.entries.get_mut(&uid).filter(|entry| entry.ticket == ticket) else { continue };
            entry.attempts += 1;
            let next = Next { pod: Arc::clone(&entry.pod), first: entry.first, attempts: entry.attempts };
            self.put(&uid, Place::InFlight, now);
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
                self.put(&uid, Place::Active, now);
            }
        }
    }

    fn back_off(entry: &mut Entry, times: u32, now: Instant) {
        let doublings = times.saturating_sub(1).min(8);
        entry.backs_off_until = now + (BACK_OFF.0 * 2_u32.pow(doublings)).min(BACK_OFF.1);
    }

    /// A pod that these plugins refused.
    pub fn refused(&mut self, uid: &str, plugins: BTreeSet<&'static str>, now: Instant) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.plugins = plugins;
            entry.refusals += 1;
            entry.failures = 0;
            Self::back_off(entry, entry.refusals, now);
        }
        metrics::count_incoming("unschedulable", "ScheduleAttemptFailure");
        self.put(uid, Place::Unschedulable, now);
    }

    /// A pod that was not decided on, because something of it is still to come that this plugin looks at: it has done nothing that it
    /// had to back off for.
    pub fn set_aside(&mut self, uid: &str, plugin: &'static str, now: Instant) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.attempts = entry.attempts.saturating_sub(1);
            entry.plugins = BTreeSet::from([plugin]);
        }
        self.put(uid, Place::Unschedulable, now);
    }

    /// A pod whose turn has come too early.
    pub fn postpone(&mut self, uid: &str, now: Instant) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.attempts = entry.attempts.saturating_sub(1);
            entry.backs_off_until = now + EARLY.0;
        }
        self.put(uid, Place::BackingOff, now);
    }

    /// A pod whose binding failed.
    pub fn failed(&mut self, uid: &str, now: Instant) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.failures += 1;
            Self::back_off(entry, entry.failures, now);
        }
        metrics::count_incoming("backoff", "ScheduleAttemptFailure");
        self.put(uid, Place::BackingOff, now);
    }

    /// A pod that waits for news which will not come.
    pub fn retry(&mut self, uid: &str, now: Instant) {
        if self.unschedulable.contains(uid) {
            self.failed(uid, now);
        }
    }

    /// Wakes the pods that an event may help.
    pub fn event(&mut self, event: &Event, now: Instant) {
        let helped = |entry: &Entry| hints::helps(event, &entry.pod, entry.plugins.iter());
        self.wake_all(helped, now, event.name());
    }

    /// Wakes the pods that have waited for news for too long.
    pub fn tire(&mut self, now: Instant) {
        // There may be thousands, and somebody asks every millisecond.
        if self.tires_at.is_some_and(|at| now < at) {
            return;
        }
        let tired = |entry: &Entry| now >= entry.since + UNSCHEDULABLE_FOR;
        self.wake_all(tired, now, "UnschedulableTimeout");
        let since = self.unschedulable.iter().filter_map(|uid| self.entries.get(uid)).map(|entry| entry.since).min();
        self.tires_at = Some(since.unwrap_or(now) + UNSCHEDULABLE_FOR);
    }

    fn wake_all(&mut self, which: impl Fn(&Entry) -> bool, now: Instant, event: &'static str) {
        let waiting = self.unschedulable.iter().filter(|uid| self.entries.get(*uid).is_some_and(&which));
        let mut woken: Vec<String> = waiting.cloned().collect();
        woken.sort_by_key(|uid| self.entries.get(uid).map(|entry| entry.first));
        woken.iter().for_each(|uid| self.wake(uid, now, event));
    }

    /// When a back-off ends next.
    #[must_use]
    pub fn due(&self) -> Option<Instant> {
        self.backing_off.peek().map(|Reverse((until, _, _))| *until)
    }

    /// How many pods each plugin refuses, by plugin and scheduler.
    #[must_use]
    pub fn refusing(&self) -> BTreeMap<(&'static str, String), i64> {
        let mut counts = BTreeMap::new();
        for entry in self.entries.values().filter(|entry| entry.place == Place::Unschedulable) {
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
            ("active", count(Place::Active)),
            ("backoff", count(Place::BackingOff)),
            ("unschedulable", count(Place::Unschedulable)),
            ("gated", count(Place::Gated)),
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
    fn the_most_important_come_first_then_the_oldest() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        for (name, priority) in [("a", 0), ("b", 10), ("c", 0), ("d", 10)] {
            queue.set(&pod(name, json!({}), json!({"priority": priority})), now);
        }
        assert_eq!(names(&mut queue, now), ["b", "d", "a", "c"]);
    }

    #[test]
    fn a_refused_pod_waits_for_news_and_backs_off() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        let waiting = pod("a", json!({"cpu": "1"}), json!({}));
        queue.set(&waiting, now);
        assert!(queue.pop(now).is_some());
        queue.refused("a", BTreeSet::from([node_resources_fit::NAME]), now);
        queue.event(&Event::Storage, now);
        assert_eq!(queue.counts()[2], ("unschedulable", 1));
        queue.event(&Event::Node(node("n", json!({"cpu": "4"}), json!({}))), now);
        assert!(queue.pop(now).is_none(), "it backs off first");
        let mut due = queue.due().unwrap();
        assert_eq!(due, now + EARLY.0);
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
    fn where_thousands_wait_for_the_same_news_most_of_them_back_off() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        for number in 0..2_000 {
            let name = format!("p{number}");
            queue.set(&pod(&name, json!({}), json!({})), now);
            assert!(queue.pop(now).is_some());
            queue.refused(&name, BTreeSet::from([node_resources_fit::NAME]), now);
        }
        queue.event(&Event::PodLeft(pod("gone", json!({}), json!({}))), now);
        assert_eq!(names(&mut queue, now + EARLY.0).len(), EARLY.1);
        assert_eq!(names(&mut queue, now + Duration::from_secs(1)).len(), 2_000 - EARLY.1);
    }

    #[test]
    fn a_pod_that_was_set_aside_goes_on_at_once() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        queue.set(&pod("a", json!({}), json!({})), now);
        assert!(queue.pop(now).is_some());
        queue.set_aside("a", dynamic_resources::NAME, now);
        queue.event(&Event::Storage, now);
        assert!(queue.pop(now).is_none());
        queue.event(&Event::Devices, now);
        assert_eq!(queue.pop(now).unwrap().attempts, 1);
    }

    #[test]
    fn gates_hold_a_pod_and_time_wakes_one() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        queue.set(&pod("a", json!({}), json!({"schedulingGates": [{"name": "x/y"}]})), now);
        assert!(queue.pop(now).is_none());
        queue.set(&pod("a", json!({}), json!({})), now);
        assert!(queue.pop(now).is_some());
        queue.refused("a", BTreeSet::new(), now);
        queue.tire(now + Duration::from_secs(299));
        assert!(queue.pop(now + Duration::from_secs(299)).is_none());
        queue.tire(now + Duration::from_secs(300));
        assert!(queue.pop(now + Duration::from_secs(300)).is_some());
    }
}
