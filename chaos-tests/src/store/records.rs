//! The history of all client responses, and its validation.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use kontiki_judge::{
    check::{
        self, historical_reads::Past, indeterminate, leases::Lease, linearizability, watch::Watched,
    },
    history::{History, Key},
    trace::Trace,
};
use parking_lot::Mutex;

use super::MEMBERS;

/// An atomic counter.
#[derive(Default)]
pub struct Count(AtomicU64);

impl Count {
    /// Increments the counter and returns the previous value.
    pub fn add(&self) -> u64 {
        self.0.fetch_add(1, Ordering::SeqCst)
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

/// The records of a run.
pub struct Records {
    pub trace: Arc<Trace>,
    pub history: History,
    pub leases: Mutex<BTreeMap<Key, Lease>>,
    pub past: Mutex<Past>,
    /// Watchers of the whole key range.
    pub of_all: [Mutex<Watched>; MEMBERS],
    /// Watchers of a single key.
    pub of_one_key: [Mutex<Watched>; MEMBERS],
    /// Successful reads and writes per member.
    pub answers: [Count; MEMBERS],
    /// If set, a member's clients pause once its `answers` count reaches this value.
    pub enough: Mutex<Option<[u64; MEMBERS]>>,
    /// Attempted lease grants.
    pub grants: Count,
    /// Successful lease renewals.
    pub renewals: Count,
    /// Successful compactions.
    pub compactions: Count,
}

/// The revision up to which a watcher has received all events.
pub fn reach(watched: &Mutex<Watched>) -> i64 {
    let watched = watched.lock();
    watched.messages.last().map_or(watched.from - 1, |message| message.revision)
}

impl Records {
    pub fn new() -> Self {
        let trace = Arc::new(Trace::since(Instant::now()));
        let watchers = |keys: &str| {
            std::array::from_fn(|number| {
                Mutex::new(Watched {
                    name: format!("watcher {number} of {keys}"),
                    from: 2,
                    messages: vec![],
                })
            })
        };
        Self {
            history: History::new(trace.clone()),
            trace,
            leases: Mutex::default(),
            past: Mutex::default(),
            of_all: watchers("all keys"),
            of_one_key: watchers("one key"),
            answers: Default::default(),
            enough: Mutex::default(),
            grants: Count::default(),
            renewals: Count::default(),
            compactions: Count::default(),
        }
    }

    /// Whether a member's clients should pause.
    pub fn has_enough(&self, member: usize) -> bool {
        self.enough.lock().is_some_and(|enough| self.answers[member].get() >= enough[member])
    }

    /// Coverage counts. A count of zero means that the corresponding check passes vacuously.
    pub fn counts(&self) -> [(&'static str, u64); 6] {
        let leases = self.leases.lock().clone();
        let events = |watchers: &[Mutex<Watched>]| -> Vec<_> {
            let of = |watched: &Watched| {
                watched
                    .messages
                    .iter()
                    .flat_map(|message| message.events.clone())
                    .collect::<Vec<_>>()
            };
            watchers.iter().flat_map(|watched| of(&watched.lock())).collect()
        };
        let of_all = events(&self.of_all);
        let ran_out =
            |key: &&Key| of_all.iter().any(|event| event.key == **key && event.entry.is_none());
        let ended = leases
            .iter()
            .filter(|(_, lease)| !lease.revoked)
            .map(|(key, _)| key)
            .filter(ran_out)
            .count();
        let looks = self.past.lock().reads.iter().filter(|look| look.found.is_some()).count();
        [
            (
                "events with a previous value",
                of_all.iter().filter(|event| event.previous.is_some()).count() as u64,
            ),
            ("events of one key", events(&self.of_one_key).len() as u64),
            ("renewals", self.renewals.get()),
            ("leases that ran out", ended as u64),
            ("reads of the past", looks as u64),
            ("compactions", self.compactions.get()),
        ]
    }

    /// Runs the checkers. Watchers must first have received all acknowledged writes.
    pub fn judge(&self) -> Result<(), String> {
        let copy = |watchers: &[Mutex<Watched>]| -> Vec<Watched> {
            watchers.iter().map(|watched| watched.lock().clone()).collect()
        };
        let of_all = copy(&self.of_all);
        let truth = check::check_watches(&of_all, &copy(&self.of_one_key), &self.past.lock())?;
        let settled = indeterminate::settle(&self.history.operations(), &truth);
        settled
            .and_then(|settled| linearizability::check(&settled))
            .map_err(|error| format!("linearizability: {error}"))?;
        check::leases::check(&self.leases.lock(), &of_all)
    }
}
