//! Event correlation: a repeated event increments the original Event's count, many similar events
//! are aggregated into one, and events are rate-limited per object. Performs no I/O.
//!
//! Invariant: memory use is bounded for any input.

use std::{
    collections::{HashMap, HashSet},
    hash::Hash,
    time::{Duration, Instant},
};

use ahash::RandomState;
use jiff::Timestamp;

use super::{Occurrence, event_name};

/// Events that differ only in their message are aggregated once there are this many.
const AGGREGATION_THRESHOLD: usize = 10;
/// Aggregation resets after this long without a similar event.
const AGGREGATION_WINDOW: Duration = Duration::from_secs(600);
/// Rate limiter burst, per component, object and event type.
const BURST: u32 = 25;
/// Interval at which the rate limiter regains one token.
const REFILL_INTERVAL: Duration = Duration::from_secs(300);
/// Capacity of each of the correlator's caches.
const CACHE_CAPACITY: usize = 4096;

/// An event to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorrelatedEvent {
    /// Name of the event.
    pub name: String,
    /// Number of occurrences. Above 1, an Event with this name is expected to exist.
    pub count: u32,
    /// Time of the first occurrence.
    pub first_timestamp: Timestamp,
    /// The message, with a prefix if the event is aggregated.
    pub message: String,
}

struct EventRecord {
    name: String,
    count: u32,
    first_timestamp: Timestamp,
}

struct SimilarEvents {
    messages: HashSet<u64, RandomState>,
    last_seen: Instant,
}

/// An approximate LRU cache with two generations, keyed by hash.
struct LruCache<V> {
    young: HashMap<u64, V, RandomState>,
    old: HashMap<u64, V, RandomState>,
}

impl<V> Default for LruCache<V> {
    fn default() -> Self {
        Self { young: HashMap::default(), old: HashMap::default() }
    }
}

impl<V> LruCache<V> {
    fn entry(&mut self, key: u64, new: impl FnOnce() -> V) -> &mut V {
        let existing = self.old.remove(&key);
        if self.young.len() >= CACHE_CAPACITY / 2 && !self.young.contains_key(&key) {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.entry(key).or_insert_with(|| existing.unwrap_or_else(new))
    }
}

/// Deduplication, aggregation and rate-limiting state for recent events.
#[derive(Default)]
pub struct Correlator {
    hasher: RandomState,
    records: LruCache<EventRecord>,
    similar: LruCache<SimilarEvents>,
    /// Per object, the time at which its token bucket is full again.
    bucket_full_at: LruCache<Instant>,
}

impl Correlator {
    /// Returns the event to send, or `None` if it is rate-limited. `timestamp` is the event's
    /// timestamp; intervals use the monotonic `now`, because the wall clock can jump.
    pub fn correlate(
        &mut self,
        occurrence: &Occurrence,
        timestamp: Timestamp,
        now: Instant,
    ) -> Option<CorrelatedEvent> {
        let Occurrence { component, object, type_, reason, message, .. } = occurrence;
        let rate_limit_key = self.hash((
            component,
            &object.api_version,
            &object.kind,
            &object.namespace,
            &object.name,
            &object.uid,
            type_,
        ));
        let aggregate_key = self.hash((rate_limit_key, reason));
        let event_key = self.hash((aggregate_key, message, &object.field_path));
        let is_aggregated = self.should_aggregate(aggregate_key, self.hash(message), now);
        let message = if is_aggregated {
            format!("(combined from similar events): {message}")
        } else {
            message.clone()
        };
        let new_record = || EventRecord {
            name: event_name(&object.name, timestamp),
            count: 0,
            first_timestamp: timestamp,
        };
        let record =
            self.records.entry(if is_aggregated { aggregate_key } else { event_key }, new_record);
        record.count = record.count.saturating_add(1);
        let correlated = CorrelatedEvent {
            name: record.name.clone(),
            count: record.count,
            first_timestamp: record.first_timestamp,
            message,
        };
        self.try_take_token(rate_limit_key, now).then_some(correlated)
    }

    fn hash(&self, value: impl Hash) -> u64 {
        self.hasher.hash_one(value)
    }

    /// Records the message and returns whether its group has reached the aggregation threshold.
    fn should_aggregate(&mut self, aggregate_key: u64, message: u64, now: Instant) -> bool {
        let similar = self.similar.entry(aggregate_key, || SimilarEvents {
            messages: HashSet::default(),
            last_seen: now,
        });
        if now.duration_since(similar.last_seen) > AGGREGATION_WINDOW {
            similar.messages.clear();
        }
        similar.last_seen = now;
        similar.messages.insert(message);
        let is_aggregated = similar.messages.len() >= AGGREGATION_THRESHOLD;
        if is_aggregated && let Some(evicted) = similar.messages.iter().next().copied() {
            similar.messages.remove(&evicted);
        }
        is_aggregated
    }

    /// Takes a token from the object's rate limiter. Returns false if none is left.
    fn try_take_token(&mut self, rate_limit_key: u64, now: Instant) -> bool {
        let full_at = self.bucket_full_at.entry(rate_limit_key, || now);
        let since = (*full_at).max(now);
        if since - now > REFILL_INTERVAL * (BURST - 1) {
            return false;
        }
        *full_at = since + REFILL_INTERVAL;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::events::{EventType, ObjectReference};

    fn occurrence(object: &str, message: String) -> Occurrence {
        Occurrence {
            component: "c".into(),
            object: ObjectReference { name: object.into(), ..ObjectReference::default() },
            type_: EventType::Normal,
            reason: "R".into(),
            message,
            annotations: BTreeMap::new(),
        }
    }

    #[test]
    fn similar_events_are_aggregated() {
        let mut correlator = Correlator::default();
        let started_at = Instant::now();
        let mut record = |number: u32, after| {
            let correlated = correlator.correlate(
                &occurrence("o", format!("made {number}")),
                Timestamp::UNIX_EPOCH,
                started_at + after,
            );
            correlated.map(|correlated| (correlated.message, correlated.count))
        };
        for number in 1..10 {
            assert_eq!(record(number, Duration::ZERO), Some((format!("made {number}"), 1)));
        }
        assert_eq!(
            record(10, Duration::ZERO),
            Some(("(combined from similar events): made 10".into(), 1))
        );
        assert_eq!(
            record(11, Duration::ZERO),
            Some(("(combined from similar events): made 11".into(), 2))
        );
        assert_eq!(
            record(12, Duration::from_secs(601)),
            Some(("made 12".into(), 1)),
            "aggregation resets after ten minutes without a similar event"
        );
    }

    #[test]
    fn repeated_events_are_rate_limited_per_object() {
        let mut correlator = Correlator::default();
        let started_at = Instant::now();
        let mut count = |object, after| {
            let repeated = occurrence(object, "again".into());
            correlator
                .correlate(&repeated, Timestamp::UNIX_EPOCH, started_at + after)
                .map(|correlated| correlated.count)
        };
        for number in 1..=25 {
            assert_eq!(count("o", Duration::ZERO), Some(number));
        }
        assert_eq!(count("o", Duration::ZERO), None);
        assert_eq!(count("other", Duration::ZERO), Some(1));
        assert_eq!(count("o", Duration::from_secs(300)), Some(27));
        assert_eq!(count("o", Duration::from_secs(301)), None);
    }

    #[test]
    fn cache_is_bounded_and_keeps_recently_used_entries() {
        let mut recent = LruCache::default();
        for key in 0..50_000 {
            recent.entry(key, || key);
            recent.entry(0, || 1);
        }
        assert!(recent.young.len() + recent.old.len() <= CACHE_CAPACITY);
        assert_eq!(*recent.entry(0, || 1), 0);
    }
}
