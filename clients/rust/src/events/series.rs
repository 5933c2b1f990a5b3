//! The recorder for `events.k8s.io` Events: the first occurrence is sent immediately, the second
//! starts a series, and later ones are only counted until the series ends.
//!
//! Invariant: memory use is bounded for any input.
//! <https://kubernetes.io/docs/reference/kubernetes-api/cluster-resources/event-v1/>

use std::{collections::HashMap, sync::Arc, time::Duration};

use ahash::RandomState;
use jiff::Timestamp;
use kontiki_api::resources::EVENTS_V1;
use serde_json::{Value, json};
use tokio::{sync::mpsc, time::MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::{EventType, ObjectReference, PENDING_MAX, name};
use crate::{client::Client, error::Error, params::Patch};

/// A series ends after this long without a repeat. Also the interval between sweeps for ended
/// series.
const ENDS_AFTER: Duration = Duration::from_secs(360);
/// Number of sweeps between refreshes of an ongoing series. Events expire after an hour.
const RENEWED_AFTER: u32 = 5;
/// Maximum number of tracked events. Beyond it, each occurrence is sent as a new event.
const CACHE_CAPACITY: usize = 16_384;

/// Alias of [`SeriesEvent`].
pub type Happening = SeriesEvent;

/// One occurrence of an event.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SeriesEvent {
    /// The reporting controller.
    pub by: String,
    /// The object that the event is about.
    pub regarding: ObjectReference,
    /// An optional secondary object.
    pub related: Option<ObjectReference>,
    /// The event's severity.
    pub type_: EventType,
    /// Machine-readable reason, such as `FailedScheduling`.
    pub reason: &'static str,
    /// Machine-readable action, such as `Scheduling`.
    pub action: &'static str,
    /// Human-readable description.
    pub note: String,
}

/// Records events and combines repeats into series. Cheap to clone.
#[derive(Clone)]
pub struct SeriesRecorder {
    sender: mpsc::Sender<(Arc<SeriesEvent>, Timestamp)>,
}

impl SeriesRecorder {
    /// A recorder for components that run on `host`.
    #[must_use]
    pub fn start(client: Client, host: &str, cancel: CancellationToken) -> Self {
        let (sender, mut receiver) = mpsc::channel(PENDING_MAX);
        let sink = Sink { client, host: host.to_owned() };
        tokio::spawn(async move {
            let mut known = SeriesCache::default();
            let mut look = tokio::time::interval(ENDS_AFTER);
            look.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                let pending = tokio::select! {
                    next = receiver.recv() => match next {
                        Some((happening, at)) => known.observe(happening, at).into_iter().collect(),
                        None => return,
                    },
                    _ = look.tick() => known.sweep(Timestamp::now()),
                    () = cancel.cancelled() => return,
                };
                for event in pending {
                    if let Err(error) = sink.send(&event).await {
                        tracing::debug!(
                            %error,
                            reason = event.happening.reason,
                            "event not recorded",
                        );
                    }
                }
            }
        });
        Self { sender }
    }

    /// Alias of [`Self::record`].
    pub fn tell(&self, event: SeriesEvent) {
        self.record(event);
    }

    /// Queues the event without blocking. It is dropped if the queue is full.
    pub fn record(&self, event: SeriesEvent) {
        if self.sender.try_send((Arc::new(event), Timestamp::now())).is_err() {
            tracing::debug!("event dropped: the queue is full");
        }
    }
}

/// An event to send to the API server.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PendingEvent {
    happening: Arc<SeriesEvent>,
    /// Time of the first occurrence.
    first: Timestamp,
    /// The count and last observed time, if the event has repeated.
    series: Option<(u32, Timestamp)>,
}

/// Cache of recent events, used to detect repeats.
#[derive(Default)]
struct SeriesCache {
    hasher: RandomState,
    events: HashMap<u64, PendingEvent, RandomState>,
    sweeps: u32,
}

impl SeriesCache {
    /// Records an occurrence. Returns an event to send for the first and second occurrence only.
    fn observe(&mut self, happening: Arc<SeriesEvent>, at: Timestamp) -> Option<PendingEvent> {
        let key = self.key(&happening);
        let Some(known) = self.events.get_mut(&key) else {
            let pending = PendingEvent { happening, first: at, series: None };
            // Normal events are not expected to repeat, so only warnings are tracked.
            if pending.happening.type_ == EventType::Warning && self.events.len() < CACHE_CAPACITY {
                self.events.insert(key, pending.clone());
            }
            return Some(pending);
        };
        let is_first_repeat = known.series.is_none();
        let count = known.series.map_or(1, |(count, _)| count);
        known.series = Some((count.saturating_add(1), at));
        is_first_repeat.then(|| known.clone())
    }

    /// The deduplication key. Digits in the note are ignored, because counts change with every node
    /// and pod.
    fn key(&self, happening: &SeriesEvent) -> u64 {
        let SeriesEvent { by, regarding, related, type_, reason, action, note } = happening;
        let words: String = note.chars().filter(|letter| !letter.is_ascii_digit()).collect();
        self.hasher.hash_one((by, regarding, related, type_, reason, action, words))
    }

    /// Evicts events that have not repeated for `ENDS_AFTER`, and returns the series that ended.
    /// Every `RENEWED_AFTER` sweeps, it also returns the ongoing series to refresh them.
    fn sweep(&mut self, now: Timestamp) -> Vec<PendingEvent> {
        let last = |pending: &PendingEvent| pending.series.map_or(pending.first, |(_, last)| last);
        let is_over =
            |pending: &PendingEvent| now.duration_since(last(pending)).unsigned_abs() >= ENDS_AFTER;
        let ended = self.events.extract_if(|_, pending| is_over(pending));
        let mut pending: Vec<PendingEvent> = ended.map(|(_, pending)| pending).collect();
        self.sweeps = self.sweeps.wrapping_add(1);
        if self.sweeps.is_multiple_of(RENEWED_AFTER) {
            pending.extend(self.events.values().cloned());
        }
        pending.retain(|pending| pending.series.is_some());
        pending
    }
}

struct Sink {
    client: Client,
    host: String,
}

impl Sink {
    async fn send(&self, pending: &PendingEvent) -> Result<(), Error> {
        let regarding = &pending.happening.regarding;
        let namespace =
            if regarding.namespace.is_empty() { "default" } else { &regarding.namespace };
        if let Some(series) = series(pending) {
            let name = name(&regarding.name, pending.first);
            let patch = json!({ "series": series });
            match self
                .client
                .patch::<()>(EVENTS_V1, namespace, &name, None, Patch::Strategic(patch))
                .await
            {
                // The Event has expired or was never sent, so create it.
                Err(error) if error.is_not_found() => {}
                result => return result.map(drop),
            }
        }
        self.client.create::<()>(EVENTS_V1, namespace, &self.event(pending)).await
    }

    fn event(&self, pending: &PendingEvent) -> Value {
        let SeriesEvent { by, regarding, related, type_, reason, action, note } =
            &*pending.happening;
        let mut event = json!({
            "apiVersion": "events.k8s.io/v1",
            "kind": "Event",
            "metadata": { "name": name(&regarding.name, pending.first) },
            "eventTime": time(pending.first),
            "reportingController": by,
            "reportingInstance": format!("{by}-{}", self.host),
            "action": action,
            "reason": reason,
            "regarding": regarding,
            "note": note,
            "type": type_.as_str(),
        });
        if let Some(related) = related {
            event["related"] = json!(related);
        }
        if let Some(series) = series(pending) {
            event["series"] = series;
        }
        event
    }
}

fn series(pending: &PendingEvent) -> Option<Value> {
    pending.series.map(|(count, last)| json!({ "count": count, "lastObservedTime": time(last) }))
}

fn time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn occurrence(name: &str, note: &str) -> Arc<SeriesEvent> {
        let regarding = ObjectReference { name: name.to_owned(), ..ObjectReference::default() };
        let type_ = EventType::Warning;
        let reason = "FailedScheduling";
        let action = "Scheduling";
        Arc::new(SeriesEvent {
            by: "test".into(),
            regarding,
            related: None,
            type_,
            reason,
            action,
            note: note.to_owned(),
        })
    }

    #[test]
    fn repeat_starts_a_series_whose_final_count_is_sent() {
        let mut known = SeriesCache::default();
        let mut observe = |second| {
            let pending = known
                .observe(occurrence("a", &format!("{second} of 5 nodes are full")), at(second));
            pending.map(|pending| (pending.first, pending.series))
        };
        assert_eq!(observe(0), Some((at(0), None)));
        assert_eq!(observe(1), Some((at(0), Some((2, at(1))))));
        assert_eq!(
            (observe(2), observe(3)),
            (None, None),
            "further repeats are counted but not sent"
        );
        assert!(known.observe(occurrence("a", "something else"), at(3)).is_some());
        let series = |pending: Vec<PendingEvent>| {
            pending.into_iter().map(|pending| pending.series).collect::<Vec<_>>()
        };
        assert_eq!(known.sweep(at(300)), []);
        assert_eq!(
            series(known.sweep(at(363))),
            [Some((4, at(3)))],
            "an event that never repeated is not sent again"
        );
        assert_eq!(known.events.len(), 0);
        assert_eq!(
            known
                .observe(occurrence("a", "0 of 5 nodes are full"), at(400))
                .map(|pending| pending.series),
            Some(None)
        );
    }

    #[test]
    fn ongoing_series_is_refreshed_before_its_event_expires() {
        let mut known = SeriesCache::default();
        let count: usize = (0..10)
            .map(|look| {
                known.observe(occurrence("a", "full"), at(look * 300));
                known.sweep(at(look * 300)).len()
            })
            .sum();
        assert_eq!(count, 2);
    }

    #[test]
    fn event_cache_is_bounded() {
        let mut known = SeriesCache::default();
        for number in 0..CACHE_CAPACITY + 10 {
            assert!(known.observe(occurrence(&number.to_string(), "full"), at(0)).is_some());
        }
        assert_eq!(known.events.len(), CACHE_CAPACITY);
    }
}
