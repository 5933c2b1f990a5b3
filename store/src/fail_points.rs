//! Fail points at which a member can be made to exit or sleep, for etcd's own test suites.
//!
//! etcd's robustness suite sets gofail fail points (<https://github.com/etcd-io/gofail>) over HTTP,
//! and skips most scenarios without them. The fail points that have a counterpart in this store
//! keep etcd's names. They can be set only if the member's environment enables them at startup. No
//! fail point causes an incorrect response: injected bugs are in `fault`, which release builds
//! exclude. A sleeping fail point blocks the same requests as in etcd, because the suites verify
//! that clients wait or fail over.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::duration;

// Alias for backward compatibility.
#[doc(hidden)]
pub use self::FailPoint as Moment;

/// A point in the code that corresponds to one of etcd's fail points.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailPoint {
    /// Before Raft writes entries or sends heartbeats. Blocks all other Raft activity.
    BeforeSave,
    /// After the log is synced.
    AfterSave,
    /// Before a leader writes and sends entries.
    BeforeLeaderSend,
    /// Before a follower responds.
    BeforeFollowerSend,
    /// Before a received snapshot is made durable.
    BeforeSaveSnapshot,
    /// Follows [`FailPoint::BeforeSaveSnapshot`], once the snapshot is durable.
    AfterSaveSnapshot,
    /// Before a snapshot replaces the state.
    BeforeApplySnapshot,
    /// Before a snapshot's files are opened.
    BeforeOpenSnapshot,
    /// Follows [`FailPoint::BeforeOpenSnapshot`], once the files are open.
    AfterOpenSnapshot,
    /// Follows [`FailPoint::BeforeApplySnapshot`], once the state is replaced.
    AfterApplySnapshot,
    /// Before committed entries are applied.
    BeforeApply,
    /// Before a membership change is applied.
    BeforeApplyMembership,
    /// Before the changes of applied entries are written to the database.
    BeforeCommit,
    /// Follows [`FailPoint::BeforeCommit`], once the changes are written.
    AfterCommit,
    /// Before applied changes become visible to readers.
    BeforeVisible,
    /// Before a batch of compacted history is removed.
    BeforeCompactBatch,
    /// Follows [`FailPoint::BeforeCompactBatch`], once the batch is removed.
    AfterCompactBatch,
    /// Before the last batch of compacted history is removed.
    BeforeCompactEnd,
    /// After the last batch of compacted history is removed.
    AfterCompactEnd,
    /// Before defragmentation rewrites the database.
    BeforeDefragment,
    /// Simulates a failure to open the output file of a defragmentation.
    OpenDefragmented,
    /// Like [`FailPoint::OpenDefragmented`], but fails the defragmentation itself.
    Defragment,
    /// Before events are sent to a watcher.
    BeforeWatchResponse,
    /// Before a lease's remaining TTL is read or renewed.
    BeforeLeaseRenewed,
}

/// etcd's names, in the order of [`FailPoint`].
const NAMES: [&str; 24] = [
    "raftBeforeSave",
    "raftAfterSave",
    "raftBeforeLeaderSend",
    "raftBeforeFollowerSend",
    "raftBeforeSaveSnap",
    "raftAfterSaveSnap",
    "raftBeforeApplySnap",
    "applyBeforeOpenSnapshot",
    "applyAfterOpenSnapshot",
    "raftAfterApplySnap",
    "beforeApplyOneEntryNormal",
    "beforeApplyOneConfChange",
    "beforeCommit",
    "afterCommit",
    "beforeWritebackBuf",
    "compactBeforeCommitBatch",
    "compactAfterCommitBatch",
    "compactBeforeSetFinishedCompact",
    "compactAfterSetFinishedCompact",
    "defragBeforeCopy",
    "defragOpenFileError",
    "defragdbFail",
    "beforeSendWatchResponse",
    "beforeCheckpointInLeaseRenew",
];

/// The fail points that can return an error. No other action has an effect on them.
const FALLIBLE: [FailPoint; 2] = [FailPoint::OpenDefragmented, FailPoint::Defragment];

/// Each fail point's action: `NOTHING`, `END` (abort), `FAILURE`, or a sleep duration in
/// microseconds.
static ACTS: [AtomicU64; NAMES.len()] = [const { AtomicU64::new(NOTHING) }; NAMES.len()];
const NOTHING: u64 = 0;
const END: u64 = u64::MAX;
const FAILURE: u64 = u64::MAX - 1;
/// The error message of each fail point in `FALLIBLE`.
static REASONS: [Mutex<String>; FALLIBLE.len()] =
    [const { Mutex::new(String::new()) }; FALLIBLE.len()];

/// Number of threads sleeping at a fail point where etcd would hold its database lock.
static LOCKED: AtomicUsize = AtomicUsize::new(0);
/// Notified when a sleep counted in `LOCKED` ends.
static UNLOCKED: Notify = Notify::const_new();

/// The sleep duration set for a fail point, if any. Aborts the process if the fail point is set to
/// `panic`.
fn wait_at(moment: FailPoint) -> Option<Duration> {
    match ACTS[moment as usize].load(Ordering::Relaxed) {
        NOTHING | FAILURE => None,
        END => {
            tracing::error!(
                fail_point = NAMES[moment as usize],
                "fail point reached; aborting this member"
            );
            std::process::abort()
        }
        microseconds => Some(Duration::from_micros(microseconds)),
    }
}

/// Evaluates a fail point on a thread that may block.
pub fn reach(moment: FailPoint) {
    if let Some(time) = wait_at(moment) {
        std::thread::sleep(time);
    }
}

/// Evaluates a fail point in an async task.
pub async fn pass(moment: FailPoint) {
    if let Some(time) = wait_at(moment) {
        tokio::time::sleep(time).await;
    }
}

/// Evaluates a fail point on a thread that may block, and blocks reads while it sleeps.
pub fn reach_locked(moment: FailPoint) {
    if let Some(time) = wait_at(moment) {
        LOCKED.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(time);
        LOCKED.fetch_sub(1, Ordering::Relaxed);
        UNLOCKED.notify_waiters();
    }
}

/// Called before a read. Waits while any thread sleeps in `reach_locked`.
pub async fn read() {
    while LOCKED.load(Ordering::Relaxed) > 0 {
        let unlocked = UNLOCKED.notified();
        // Check again: a notification sent before `notified()` is lost.
        if LOCKED.load(Ordering::Relaxed) > 0 {
            unlocked.await;
        }
    }
}

/// The error message, if the fail point is set to return one.
pub fn failure(moment: FailPoint) -> Option<String> {
    let fails = ACTS[moment as usize].load(Ordering::Relaxed) == FAILURE;
    reason(moment as usize).filter(|_| fails).map(|reason| reason.lock().clone())
}

fn reason(place: usize) -> Option<&'static Mutex<String>> {
    FALLIBLE.iter().position(|moment| *moment as usize == place).map(|position| &REASONS[position])
}

/// Sets fail points from gofail's syntax: `name=term` pairs separated by semicolons.
///
/// # Errors
/// Describes the first invalid pair.
pub fn set_all(text: &str) -> Result<(), String> {
    text.split(';').filter(|one| !one.is_empty()).try_for_each(|one| {
        let (name, term) =
            one.split_once('=').ok_or_else(|| format!("{one:?} is not of the form NAME=TERM"))?;
        set(name, term)
    })
}

/// Sets one fail point.
///
/// # Errors
/// The name is unknown or the term is invalid.
pub fn set(name: &str, term: &str) -> Result<(), String> {
    let place = NAMES
        .iter()
        .position(|known| *known == name)
        .ok_or_else(|| format!("unknown fail point {name}"))?;
    let act = match (reason(place), returned(term)) {
        (Some(reason), Some(text)) => {
            text.clone_into(&mut reason.lock());
            FAILURE
        }
        _ => parse(term)
            .ok_or_else(|| format!("invalid term {term:?}: expected panic, sleep(...) or off"))?,
    };
    ACTS[place].store(act, Ordering::Relaxed);
    Ok(())
}

/// Extracts the text from a gofail term of the form `return("text")`.
fn returned(term: &str) -> Option<&str> {
    term.trim().strip_prefix("return(\"")?.strip_suffix("\")")
}

fn parse(term: &str) -> Option<u64> {
    match term.trim() {
        "panic" => Some(END),
        "off" | "" => Some(NOTHING),
        term => {
            let time = term.strip_prefix("sleep(")?.strip_suffix(')')?;
            let time = match time.parse() {
                Ok(milliseconds) => Duration::from_millis(milliseconds),
                Err(_) => duration::parse(time.trim_matches('"'))?,
            };
            u64::try_from(time.as_micros()).ok().filter(|microseconds| *microseconds < FAILURE)
        }
    }
}

/// Lists all fail points with their terms. An empty term means disabled.
pub fn all() -> impl Iterator<Item = (&'static str, String)> {
    let shown = |(place, act): (usize, &AtomicU64)| match act.load(Ordering::Relaxed) {
        NOTHING => String::new(),
        END => "panic".to_owned(),
        FAILURE => format!(
            "return({:?})",
            reason(place).map(|reason| reason.lock().clone()).unwrap_or_default()
        ),
        microseconds => format!("sleep(\"{}ms\")", microseconds / 1000),
    };
    NAMES.into_iter().zip(ACTS.iter().enumerate().map(shown))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn gofail_terms_are_parsed() {
        assert_eq!(parse("panic"), Some(END));
        assert_eq!(parse(r#"sleep("1s")"#), Some(1_000_000));
        assert_eq!(parse("sleep(30)"), Some(30_000));
        assert_eq!(
            (parse("off"), parse("return(1)"), parse("sleep(x)")),
            (Some(NOTHING), None, None)
        );
    }

    #[test]
    fn fail_point_can_be_set_listed_and_disabled() {
        // No other test reaches this fail point.
        let name = NAMES[FailPoint::BeforeDefragment as usize];
        set_all(&format!("{name}=sleep(1)")).unwrap();
        assert_eq!(
            all().find(|(known, _)| *known == name),
            Some((name, "sleep(\"1ms\")".to_owned()))
        );
        assert_eq!(wait_at(FailPoint::BeforeDefragment), Some(Duration::from_millis(1)));
        set(name, "off").unwrap();
        assert_eq!(wait_at(FailPoint::BeforeDefragment), None);
        set("nowhere", "panic").unwrap_err();
        let name = NAMES[FailPoint::Defragment as usize];
        set(name, r#"return("no space")"#).unwrap();
        assert_eq!(
            all().find(|(known, _)| *known == name),
            Some((name, r#"return("no space")"#.to_owned()))
        );
        set(name, "off").unwrap();
        assert_eq!(failure(FailPoint::Defragment), None);
    }
}
