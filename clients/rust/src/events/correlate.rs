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

use super::{Occurrence, name};

/// Events that differ only in their message are aggregated once there are this many.
const SIMILAR_MAX: usize = 10;
/// Aggregation resets after this long without a similar event.
const SIMILAR_FOR: Duration = Duration::from_secs(600);
/// Rate limiter burst, per component, object and event type.
const BURST: u32 = 25;
/// Interval at which the rate limiter regains one token.
const REFILL: Duration = Duration::from_secs(300);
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
    pub first: Timestamp,
    /// The message, with a prefix if the event is aggregated.
    pub message: String,
}

struct Known {
    name: String,
    count: u32,
    first: Timestamp,
}

struct Similar {
    messages: HashSet<u64, RandomState>,
    last: Instant,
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
        let known = self.old.remove(&key);
        if self.young.len() >= CACHE_CAPACITY / 2 && !self.young.contains_key(&key) {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.entry(key).or_insert_with(|| known.unwrap_or_else(new))
    }
}

/// Deduplication, aggregation and rate-limiting state for recent events.
#[derive(Default)]
pub struct Correlator {
    hasher: RandomState,
    known: LruCache<Known>,
    similar: LruCache<Similar>,
    /// Per object, the time at which its token bucket is full again.
    bucket_full_at: LruCache<Instant>,
}

impl Correlator {
    /// Returns the event to send, or `None` if it is rate-limited. `at` is the event's timestamp;
    /// intervals use the monotonic `now`, because the wall clock can jump.
    pub fn correlate(
        &mut self,
        occurrence: &Occurrence,
        at: Timestamp,
        now: Instant,
    ) -> Option<CorrelatedEvent> {
        let Occurrence { component, object, type_, reason, message, .. } = occurrence;
        let about = self.hash((
            component,
            &object.api_version,
            &object.kind,
            &object.namespace,
            &object.name,
            &object.uid,
            type_,
        ));
        let group = self.hash((about, reason));
        let exact = self.hash((group, message, &object.field_path));
        let are_many = self.should_aggregate(group, self.hash(message), now);
        let message = if are_many {
            format!("(combined from similar events): {message}")
        } else {
            message.clone()
        };
        let new = || Known { name: name(&object.name, at), count: 0, first: at };
        let known = self.known.entry(if are_many { group } else { exact }, new);
        known.count = known.count.saturating_add(1);
        let correlated = CorrelatedEvent {
            name: known.name.clone(),
            count: known.count,
            first: known.first,
            message,
        };
        self.is_allowed(about, now).then_some(correlated)
    }

    fn hash(&self, value: impl Hash) -> u64 {
        self.hasher.hash_one(value)
    }

    /// Records the message and returns whether its group has reached the aggregation threshold.
    fn should_aggregate(&mut self, group: u64, message: u64, now: Instant) -> bool {
        let similar =
            self.similar.entry(group, || Similar { messages: HashSet::default(), last: now });
        if now.duration_since(similar.last) > SIMILAR_FOR {
            similar.messages.clear();
        }
        similar.last = now;
        similar.messages.insert(message);
        let are_many = similar.messages.len() >= SIMILAR_MAX;
        if are_many && let Some(any) = similar.messages.iter().next().copied() {
            similar.messages.remove(&any);
        }
        are_many
    }

    /// Takes a token from the object's rate limiter. Returns false if none is left.
    fn is_allowed(&mut self, about: u64, now: Instant) -> bool {
        let whole_at = self.bucket_full_at.entry(about, || now);
        let since = (*whole_at).max(now);
        if since - now > REFILL * (BURST - 1) {
            return false;
        }
        *whole_at = since + REFILL;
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
        let began = Instant::now();
        let mut tell = |number: u32, after| {
            let correlated = correlator.correlate(
                &occurrence("o", format!("made {number}")),
                Timestamp::UNIX_EPOCH,
                began + after,
            );
            correlated.map(|correlated| (correlated.message, correlated.count))
        };
        for number in 1..10 {
            assert_eq!(tell(number, Duration::ZERO), Some((format!("made {number}"), 1)));
        }
        assert_eq!(
            tell(10, Duration::ZERO),
            Some(("(combined from similar events): made 10".into(), 1))
        );
        assert_eq!(
            tell(11, Duration::ZERO),
            Some(("(combined from similar events): made 11".into(), 2))
        );
        assert_eq!(
            tell(12, Duration::from_secs(601)),
            Some(("made 12".into(), 1)),
            "aggregation resets after ten minutes without a similar event"
        );
    }

    #[test]
    fn repeated_events_are_rate_limited_per_object() {
        let mut correlator = Correlator::default();
        let began = Instant::now();
        let mut count = |object, after| {
            let again = occurrence(object, "again".into());
            correlator
                .correlate(&again, Timestamp::UNIX_EPOCH, began + after)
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
