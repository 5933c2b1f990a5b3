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

use super::{EventType, ObjectReference, QUEUE_CAPACITY, event_name};
use crate::{client::Client, error::Error, params::Patch};

/// A series ends after this long without a repeat. Also the interval between sweeps for ended
/// series.
const SERIES_IDLE_TIMEOUT: Duration = Duration::from_secs(360);
/// Number of sweeps between refreshes of an ongoing series. Events expire after an hour.
const SWEEPS_PER_REFRESH: u32 = 5;
/// Maximum number of tracked events. Beyond it, each occurrence is sent as a new event.
const CACHE_CAPACITY: usize = 16_384;

/// A released name of [`SeriesEvent`].
#[doc(hidden)]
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
        let (sender, mut receiver) = mpsc::channel(QUEUE_CAPACITY);
        let sink = Sink { client, host: host.to_owned() };
        tokio::spawn(async move {
            let mut cache = SeriesCache::default();
            let mut sweep_timer = tokio::time::interval(SERIES_IDLE_TIMEOUT);
            sweep_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                let pending = tokio::select! {
                    next = receiver.recv() => match next {
                        Some((event, timestamp)) => cache.observe(event, timestamp).into_iter().collect(),
                        None => return,
                    },
                    _ = sweep_timer.tick() => cache.sweep(Timestamp::now()),
                    () = cancel.cancelled() => return,
                };
                for pending_event in pending {
                    if let Err(error) = sink.send(&pending_event).await {
                        tracing::debug!(
                            %error,
                            reason = pending_event.event.reason,
                            "event not recorded",
                        );
                    }
                }
            }
        });
        Self { sender }
    }

    /// A released name of [`Self::record`].
    #[doc(hidden)]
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
    event: Arc<SeriesEvent>,
    /// Time of the first occurrence.
    first_timestamp: Timestamp,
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
    fn observe(&mut self, event: Arc<SeriesEvent>, timestamp: Timestamp) -> Option<PendingEvent> {
        let key = self.key(&event);
        let Some(cached) = self.events.get_mut(&key) else {
            let pending = PendingEvent { event, first_timestamp: timestamp, series: None };
            // Normal events are not expected to repeat, so only warnings are tracked.
            if pending.event.type_ == EventType::Warning && self.events.len() < CACHE_CAPACITY {
                self.events.insert(key, pending.clone());
            }
            return Some(pending);
        };
        let is_first_repeat = cached.series.is_none();
        let count = cached.series.map_or(1, |(count, _)| count);
        cached.series = Some((count.saturating_add(1), timestamp));
        is_first_repeat.then(|| cached.clone())
    }

    /// The deduplication key. Digits in the note are ignored, because counts change with every node
    /// and pod.
    fn key(&self, event: &SeriesEvent) -> u64 {
        let SeriesEvent { by, regarding, related, type_, reason, action, note } = event;
        let note_without_digits: String =
            note.chars().filter(|character| !character.is_ascii_digit()).collect();
        self.hasher.hash_one((by, regarding, related, type_, reason, action, note_without_digits))
    }

    /// Evicts events that have not repeated for `SERIES_IDLE_TIMEOUT`, and returns the series that
    /// ended. Every `SWEEPS_PER_REFRESH` sweeps, it also returns the ongoing series to refresh
    /// them.
    fn sweep(&mut self, now: Timestamp) -> Vec<PendingEvent> {
        let last_observed = |pending: &PendingEvent| {
            pending.series.map_or(pending.first_timestamp, |(_, last_observed)| last_observed)
        };
        let has_ended = |pending: &PendingEvent| {
            now.duration_since(last_observed(pending)).unsigned_abs() >= SERIES_IDLE_TIMEOUT
        };
        let ended = self.events.extract_if(|_, pending| has_ended(pending));
        let mut pending: Vec<PendingEvent> = ended.map(|(_, pending)| pending).collect();
        self.sweeps = self.sweeps.wrapping_add(1);
        if self.sweeps.is_multiple_of(SWEEPS_PER_REFRESH) {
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
        let regarding = &pending.event.regarding;
        let namespace =
            if regarding.namespace.is_empty() { "default" } else { &regarding.namespace };
        if let Some(series) = series(pending) {
            let name = event_name(&regarding.name, pending.first_timestamp);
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
        let SeriesEvent { by, regarding, related, type_, reason, action, note } = &*pending.event;
        let mut event = json!({
            "apiVersion": "events.k8s.io/v1",
            "kind": "Event",
            "metadata": { "name": event_name(&regarding.name, pending.first_timestamp) },
            "eventTime": format_time(pending.first_timestamp),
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
    pending.series.map(|(count, last_observed)| {
        json!({
            "count": count,
            "lastObservedTime": format_time(last_observed),
        })
    })
}

fn format_time(timestamp: Timestamp) -> String {
    timestamp.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string()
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
        let mut cache = SeriesCache::default();
        let mut observe = |second| {
            let pending = cache
                .observe(occurrence("a", &format!("{second} of 5 nodes are full")), at(second));
            pending.map(|pending| (pending.first_timestamp, pending.series))
        };
        assert_eq!(observe(0), Some((at(0), None)));
        assert_eq!(observe(1), Some((at(0), Some((2, at(1))))));
        assert_eq!(
            (observe(2), observe(3)),
            (None, None),
            "further repeats are counted but not sent"
        );
        assert!(cache.observe(occurrence("a", "something else"), at(3)).is_some());
        let series = |pending: Vec<PendingEvent>| {
            pending.into_iter().map(|pending| pending.series).collect::<Vec<_>>()
        };
        assert_eq!(cache.sweep(at(300)), []);
        assert_eq!(
            series(cache.sweep(at(363))),
            [Some((4, at(3)))],
            "an event that never repeated is not sent again"
        );
        assert_eq!(cache.events.len(), 0);
        assert_eq!(
            cache
                .observe(occurrence("a", "0 of 5 nodes are full"), at(400))
                .map(|pending| pending.series),
            Some(None)
        );
    }

    #[test]
    fn ongoing_series_is_refreshed_before_its_event_expires() {
        let mut cache = SeriesCache::default();
        let count: usize = (0..10)
            .map(|sweep| {
                cache.observe(occurrence("a", "full"), at(sweep * 300));
                cache.sweep(at(sweep * 300)).len()
            })
            .sum();
        assert_eq!(count, 2);
    }

    #[test]
    fn event_cache_is_bounded() {
        let mut cache = SeriesCache::default();
        for number in 0..CACHE_CAPACITY + 10 {
            assert!(cache.observe(occurrence(&number.to_string(), "full"), at(0)).is_some());
        }
        assert_eq!(cache.events.len(), CACHE_CAPACITY);
    }
}
