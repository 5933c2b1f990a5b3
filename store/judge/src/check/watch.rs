//! Checks etcd's watch guarantees: ordered, unique, atomic, reliable, resumable and bookmarkable,
//! with correct previous values.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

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
pub struct Watched {
    /// Identifies the watcher in error messages.
    pub name: String,
    /// The start revision.
    pub from: i64,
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
pub fn check(watched: &Watched) -> Result<Observed, String> {
    let wrong =
        |what: &str, at: i64| Err(format!("watch: {} {what} at revision {at}", watched.name));
    let mut result = Observed::default();
    let mut last = watched.from - 1;
    let mut last_revision = watched.from - 1;
    for message in &watched.messages {
        if message.compacted {
            if message.revision <= last_revision {
                return wrong("was denied history that was not compacted", last_revision + 1);
            }
            result.lost.push(last_revision + 1..=message.revision);
            last = last.max(message.revision);
        }
        for event in &message.events {
            if event.revision <= last_revision {
                return wrong(
                    "received an event that an earlier bookmark or message covered",
                    event.revision,
                );
            }
            if event.revision < last {
                return wrong("received an event out of order", event.revision);
            }
            last = event.revision;
            let same: &mut Vec<Event> = result.events.entry(event.revision).or_default();
            if same.iter().any(|known| known.key == event.key) {
                return wrong("received an event twice", event.revision);
            }
            same.push(event.clone());
        }
        if message.revision < last {
            return wrong(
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
    let known = |events: &[Event]| events.iter().filter(|event| event.previous.is_some()).count();
    let mut truth = EventHistory::new();
    for (revision, events) in observed.iter().flat_map(|observed| &observed.events) {
        let merged: &mut Vec<Event> = truth.entry(*revision).or_default();
        if merged.is_empty() || known(merged) < known(events) {
            merged.clone_from(events);
        }
    }
    truth
}

/// Whether two event lists match. A previous value that was compacted may be missing.
fn agree(one: &[Event], truth: &[Event], compacted: i64) -> bool {
    let same = |(one, truth): (&Event, &Event)| {
        let without = one.previous.is_none() && one.revision <= compacted;
        one == truth || without && *one == Event { previous: None, ..truth.clone() }
    };
    one.len() == truth.len() && one.iter().zip(truth).all(same)
}

/// Checks that a watcher received exactly the events in `truth`, up to its last revision.
/// `compacted` is the highest revision in any compaction request.
pub fn check_against(
    watched: &Watched,
    observed: &Observed,
    truth: &EventHistory,
    compacted: i64,
) -> Result<(), String> {
    let upto = watched.messages.iter().map(|message| message.revision).max().unwrap_or(0);
    for (revision, events) in truth
        .range(watched.from..=upto.max(watched.from))
        .filter(|(revision, _)| **revision <= upto)
    {
        match observed.events.get(revision) {
            None if observed.has_lost(*revision) => {}
            None => {
                return Err(format!(
                    "watch: {} missed revision {revision}: {events:?}",
                    watched.name
                ));
            }
            Some(known) if !agree(known, events, compacted) => {
                return Err(format!(
                    "watch: {} received {known:?}, expected {events:?}",
                    watched.name
                ));
            }
            Some(_) => {}
        }
    }
    match observed.events.keys().find(|revision| !truth.contains_key(revision)) {
        Some(revision) => Err(format!(
            "watch: {} received revision {revision}, which no other watcher received",
            watched.name
        )),
        None => Ok(()),
    }
}

/// Checks that a watcher of [`ONE_KEY`] received exactly that key's events, up to its last
/// revision.
pub fn check_one_key(watched: &Watched, truth: &EventHistory) -> Result<(), String> {
    let observed = check(watched)?;
    let upto = watched.messages.iter().map(|message| message.revision).max().unwrap_or(0);
    for (revision, events) in
        truth.range(..=upto).filter(|(revision, _)| !observed.has_lost(**revision))
    {
        let wanted: Vec<_> = events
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
        if received != wanted {
            return Err(format!(
                "watch: {} received {received:?} at revision {revision}, expected {wanted:?}",
                watched.name
            ));
        }
    }
    Ok(())
}

/// Replays the history and checks that each previous value is correct and no revision is missing,
/// unless every watcher lost it to compaction. Returns the state at each revision.
pub fn check_history(
    truth: &EventHistory,
    observed: &[Observed],
    compacted: i64,
) -> Result<States, String> {
    let mut entries: BTreeMap<Key, Entry> = BTreeMap::new();
    let mut states = States::from([(1, Some(entries.clone()))]);
    // After a gap, only the state of these keys is known.
    let mut known: Option<BTreeSet<Key>> = None;
    let mut expected = 2;
    for (revision, events) in truth {
        if let Some(missing) = (expected..*revision)
            .find(|missing| !observed.iter().all(|observed| observed.has_lost(*missing)))
        {
            return Err(format!("watch: revision {missing} is missing from history"));
        }
        if *revision > expected {
            known = Some(BTreeSet::new());
        }
        expected = revision + 1;
        for event in events {
            let judged = known.as_ref().is_none_or(|known| known.contains(&event.key));
            let before = entries.get(&event.key);
            let without = event.previous.is_none() && *revision <= compacted;
            if judged && !without && before != event.previous.as_ref() {
                return Err(format!(
                    "watch: at revision {revision} the previous value should be {before:?}: \
                     {event:?}"
                ));
            }
            if let Some(known) = &mut known {
                known.insert(event.key);
            }
            match event.entry {
                Some(entry) => drop(entries.insert(event.key, entry)),
                None => drop(entries.remove(&event.key)),
            }
        }
        states.insert(*revision, known.is_none().then(|| entries.clone()));
    }
    Ok(states)
}
