//! The history of all client responses, and its validation.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use anyhow::{Context, Result};
use kontiki_judge::{
    check::{
        self, historical_reads::ReadHistory, indeterminate, leases::Lease, linearizability,
        watch::WatchLog,
    },
    history::{History, Key},
    trace::Trace,
};
use parking_lot::Mutex;

use super::MEMBERS;

/// An atomic counter.
#[derive(Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Increments the counter and returns the previous value.
    pub fn increment(&self) -> u64 {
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
    pub historical_reads: Mutex<ReadHistory>,
    /// Watchers of the whole key range.
    pub all_keys_watchers: [Mutex<WatchLog>; MEMBERS],
    /// Watchers of a single key.
    pub one_key_watchers: [Mutex<WatchLog>; MEMBERS],
    /// Successful reads and writes per member.
    pub responses: [Counter; MEMBERS],
    /// If set, a member's clients pause once its `responses` count reaches this value.
    pub response_limits: Mutex<Option<[u64; MEMBERS]>>,
    /// Attempted lease grants.
    pub grants: Counter,
    /// Successful lease renewals.
    pub renewals: Counter,
    /// Successful compactions.
    pub compactions: Counter,
}

/// The revision up to which a watcher has received all events.
pub fn received_revision(watched: &Mutex<WatchLog>) -> i64 {
    let watched = watched.lock();
    watched.messages.last().map_or(watched.start_revision - 1, |message| message.revision)
}

impl Records {
    pub fn new() -> Self {
        let trace = Arc::new(Trace::with_real_time(Instant::now()));
        let watchers = |keys: &str| {
            std::array::from_fn(|index| {
                Mutex::new(WatchLog {
                    name: format!("watcher {index} of {keys}"),
                    start_revision: 2,
                    messages: vec![],
                })
            })
        };
        Self {
            history: History::new(trace.clone()),
            trace,
            leases: Mutex::default(),
            historical_reads: Mutex::default(),
            all_keys_watchers: watchers("all keys"),
            one_key_watchers: watchers("one key"),
            responses: Default::default(),
            response_limits: Mutex::default(),
            grants: Counter::default(),
            renewals: Counter::default(),
            compactions: Counter::default(),
        }
    }

    /// Whether a member's clients should pause.
    pub fn has_reached_limit(&self, member: usize) -> bool {
        self.response_limits
            .lock()
            .is_some_and(|response_limits| self.responses[member].get() >= response_limits[member])
    }

    /// Coverage counts. A count of zero means that the corresponding check passes vacuously.
    pub fn counts(&self) -> [(&'static str, u64); 6] {
        let leases = self.leases.lock().clone();
        let events = |watchers: &[Mutex<WatchLog>]| -> Vec<_> {
            let events_of_watcher = |watched: &WatchLog| {
                watched
                    .messages
                    .iter()
                    .flat_map(|message| message.events.clone())
                    .collect::<Vec<_>>()
            };
            watchers.iter().flat_map(|watched| events_of_watcher(&watched.lock())).collect()
        };
        let all_keys_watchers = events(&self.all_keys_watchers);
        let has_expired = |key: &&Key| {
            all_keys_watchers.iter().any(|event| event.key == **key && event.entry.is_none())
        };
        let expired = leases
            .iter()
            .filter(|(_, lease)| !lease.revoked)
            .map(|(key, _)| key)
            .filter(has_expired)
            .count();
        let reads =
            self.historical_reads.lock().reads.iter().filter(|read| read.entries.is_some()).count();
        [
            (
                "events with a previous value",
                all_keys_watchers.iter().filter(|event| event.previous.is_some()).count() as u64,
            ),
            ("events of one key", events(&self.one_key_watchers).len() as u64),
            ("renewals", self.renewals.get()),
            ("leases that ran out", expired as u64),
            ("reads of the past", reads as u64),
            ("compactions", self.compactions.get()),
        ]
    }

    /// Runs the checkers. Watchers must first have received all acknowledged writes.
    pub fn validate(&self) -> Result<()> {
        let copy = |watchers: &[Mutex<WatchLog>]| -> Vec<WatchLog> {
            watchers.iter().map(|watched| watched.lock().clone()).collect()
        };
        let all_keys_watchers = copy(&self.all_keys_watchers);
        let committed = check::check_watches(
            &all_keys_watchers,
            &copy(&self.one_key_watchers),
            &self.historical_reads.lock(),
        )?;
        let settled = indeterminate::resolve(&self.history.operations(), &committed);
        settled.and_then(|settled| linearizability::check(&settled)).context("linearizability")?;
        check::leases::check(&self.leases.lock(), &all_keys_watchers)
    }
}
