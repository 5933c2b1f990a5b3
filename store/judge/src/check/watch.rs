//! Checks etcd's watch guarantees: ordered, unique, atomic, reliable, resumable and bookmarkable,
//! with correct previous values.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use anyhow::{Result, anyhow, bail};

use crate::history::{Entry, Key};

/// The key that single-key watchers watch.
pub const ONE_KEY: Key = 0;

/// A change to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub key: Key,
    /// The new entry; `None` for a delete.
    pub entry: Option<Entry>,
    pub revision: i64,
    /// The entry before the change (`prev_kv`).
    pub previous: Option<Entry>,
}

/// One message to a watcher.
#[derive(Clone, Debug, Default)]
pub struct Message {
    /// Arrival time on the run's global clock.
    pub at_ms: u64,
    /// All events up to this revision have been delivered.
    pub revision: i64,
    /// Empty for a bookmark.
    pub events: Vec<Event>,
    /// The watch was cancelled because history up to `revision` was compacted.
    pub compacted: bool,
}

/// The messages that one watcher received.
#[derive(Clone, Debug, Default)]
pub struct WatchLog {
    /// Identifies the watcher in error messages.
    pub name: String,
    /// The start revision.
    pub start_revision: i64,
    /// All messages, across connections, members and restarts.
    pub messages: Vec<Message>,
}

/// All events of a history, revision by revision.
pub type EventHistory = BTreeMap<i64, Vec<Event>>;

/// The history as observed by one watcher.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    pub events: EventHistory,
    /// Revisions that the watcher missed because they were compacted.
    pub lost: Vec<RangeInclusive<i64>>,
}

impl Observed {
    fn has_lost(&self, revision: i64) -> bool {
        self.lost.iter().any(|lost| lost.contains(&revision))
    }
}

/// All keys at each revision; `None` after a gap in the history.
pub type States = BTreeMap<i64, Option<BTreeMap<Key, Entry>>>;

/// Checks one watcher in isolation and returns the history that it observed.
pub fn check(watched: &WatchLog) -> Result<Observed> {
    let violation = |problem: &str, revision: i64| {
        Err(anyhow!("watch: {} {problem} at revision {revision}", watched.name))
    };
    let mut result = Observed::default();
    let mut last = watched.start_revision - 1;
    let mut last_revision = watched.start_revision - 1;
    for message in &watched.messages {
        if message.compacted {
            if message.revision <= last_revision {
                return violation("was denied history that was not compacted", last_revision + 1);
            }
            result.lost.push(last_revision + 1..=message.revision);
            last = last.max(message.revision);
        }
        for event in &message.events {
            if event.revision <= last_revision {
                return violation(
                    "received an event that an earlier bookmark or message covered",
                    event.revision,
                );
            }
            if event.revision < last {
                return violation("received an event out of order", event.revision);
            }
            last = event.revision;
            let revision_events: &mut Vec<Event> = result.events.entry(event.revision).or_default();
            if revision_events.iter().any(|earlier| earlier.key == event.key) {
                return violation("received an event twice", event.revision);
            }
            revision_events.push(event.clone());
        }
        if message.revision < last {
            return violation(
                "received a message whose revision is lower than that of its events",
                message.revision,
            );
        }
        last_revision = last_revision.max(message.revision);
    }
    Ok(result)
}

/// Merges the histories of all watchers. For each revision, keeps the version with the most
/// previous values.
pub fn merge(observed: &[Observed]) -> EventHistory {
    let previous_count =
        |events: &[Event]| events.iter().filter(|event| event.previous.is_some()).count();
    let mut event_history = EventHistory::new();
    for (revision, events) in observed.iter().flat_map(|observed| &observed.events) {
        let merged: &mut Vec<Event> = event_history.entry(*revision).or_default();
        if merged.is_empty() || previous_count(merged) < previous_count(events) {
            merged.clone_from(events);
        }
    }
    event_history
}

/// Whether two event lists match. A previous value that was compacted may be missing.
fn events_match(received: &[Event], expected: &[Event], compacted: i64) -> bool {
    let is_match = |(received, expected): (&Event, &Event)| {
        let previous_compacted = received.previous.is_none() && received.revision <= compacted;
        received == expected
            || previous_compacted && *received == Event { previous: None, ..expected.clone() }
    };
    received.len() == expected.len() && received.iter().zip(expected).all(is_match)
}

/// Checks that a watcher received exactly the events in `event_history`, up to its last revision.
/// `compacted` is the highest revision in any compaction request.
pub fn check_against(
    watched: &WatchLog,
    observed: &Observed,
    event_history: &EventHistory,
    compacted: i64,
) -> Result<()> {
    let last_revision = watched.messages.iter().map(|message| message.revision).max().unwrap_or(0);
    for (revision, events) in event_history
        .range(watched.start_revision..=last_revision.max(watched.start_revision))
        .filter(|(revision, _)| **revision <= last_revision)
    {
        match observed.events.get(revision) {
            None if observed.has_lost(*revision) => {}
            None => {
                bail!("watch: {} missed revision {revision}: {events:?}", watched.name);
            }
            Some(received) if !events_match(received, events, compacted) => {
                bail!("watch: {} received {received:?}, expected {events:?}", watched.name);
            }
            Some(_) => {}
        }
    }
    match observed.events.keys().find(|revision| !event_history.contains_key(revision)) {
        Some(revision) => Err(anyhow!(
            "watch: {} received revision {revision}, which no other watcher received",
            watched.name
        )),
        None => Ok(()),
    }
}

/// Checks that a watcher of [`ONE_KEY`] received exactly that key's events, up to its last
/// revision.
pub fn check_one_key(watched: &WatchLog, event_history: &EventHistory) -> Result<()> {
    let observed = check(watched)?;
    let last_revision = watched.messages.iter().map(|message| message.revision).max().unwrap_or(0);
    for (revision, events) in
        event_history.range(..=last_revision).filter(|(revision, _)| !observed.has_lost(**revision))
    {
        let expected: Vec<_> = events
            .iter()
            .filter(|event| event.key == ONE_KEY)
            .map(|event| (event.key, event.entry))
            .collect();
        let received: Vec<_> = observed
            .events
            .get(revision)
            .into_iter()
            .flatten()
            .map(|event| (event.key, event.entry))
            .collect();
        if received != expected {
            bail!(
                "watch: {} received {received:?} at revision {revision}, expected {expected:?}",
                watched.name
            );
        }
    }
    Ok(())
}

/// Replays the history and checks that each previous value is correct and no revision is missing,
/// unless every watcher lost it to compaction. Returns the state at each revision.
pub fn check_history(
    event_history: &EventHistory,
    observed: &[Observed],
    compacted: i64,
) -> Result<States> {
    let mut entries: BTreeMap<Key, Entry> = BTreeMap::new();
    let mut states = States::from([(1, Some(entries.clone()))]);
    // After a gap, only the state of these keys is known.
    let mut known_keys: Option<BTreeSet<Key>> = None;
    let mut expected = 2;
    for (revision, events) in event_history {
        if let Some(missing) = (expected..*revision)
            .find(|missing| !observed.iter().all(|observed| observed.has_lost(*missing)))
        {
            bail!("watch: revision {missing} is missing from history");
        }
        if *revision > expected {
            known_keys = Some(BTreeSet::new());
        }
        expected = revision + 1;
        for event in events {
            let is_known =
                known_keys.as_ref().is_none_or(|known_keys| known_keys.contains(&event.key));
            let before = entries.get(&event.key);
            let previous_compacted = event.previous.is_none() && *revision <= compacted;
            if is_known && !previous_compacted && before != event.previous.as_ref() {
                bail!(
                    "watch: at revision {revision} the previous value should be {before:?}: \
                     {event:?}"
                );
            }
            if let Some(known_keys) = &mut known_keys {
                known_keys.insert(event.key);
            }
            match event.entry {
                Some(entry) => drop(entries.insert(event.key, entry)),
                None => drop(entries.remove(&event.key)),
            }
        }
        states.insert(*revision, known_keys.is_none().then(|| entries.clone()));
    }
    Ok(states)
}
