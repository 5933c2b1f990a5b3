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

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{
    evaluate as reach, evaluate_async as pass, evaluate_locked as reach_locked,
    injected_error as failure, list as all, wait_until_unlocked as read,
};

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

/// Each fail point's action: `OFF`, `ABORT`, `RETURN_ERROR`, or a sleep duration in
/// microseconds.
static ACTIONS: [AtomicU64; NAMES.len()] = [const { AtomicU64::new(OFF) }; NAMES.len()];
const OFF: u64 = 0;
const ABORT: u64 = u64::MAX;
const RETURN_ERROR: u64 = u64::MAX - 1;
/// The error message of each fail point in `FALLIBLE`.
static ERROR_MESSAGES: [Mutex<String>; FALLIBLE.len()] =
    [const { Mutex::new(String::new()) }; FALLIBLE.len()];

/// Number of threads sleeping at a fail point where etcd would hold its database lock.
static LOCKED: AtomicUsize = AtomicUsize::new(0);
/// Notified when a sleep counted in `LOCKED` ends.
static UNLOCKED: Notify = Notify::const_new();

/// The sleep duration set for a fail point, if any. Aborts the process if the fail point is set to
/// `panic`.
fn sleep_duration(point: FailPoint) -> Option<Duration> {
    match ACTIONS[point as usize].load(Ordering::Relaxed) {
        OFF | RETURN_ERROR => None,
        ABORT => {
            tracing::error!(
                fail_point = NAMES[point as usize],
                "fail point reached; aborting this member"
            );
            std::process::abort()
        }
        microseconds => Some(Duration::from_micros(microseconds)),
    }
}

/// Evaluates a fail point on a thread that may block.
pub fn evaluate(point: FailPoint) {
    if let Some(delay) = sleep_duration(point) {
        std::thread::sleep(delay);
    }
}

/// Evaluates a fail point in an async task.
pub async fn evaluate_async(point: FailPoint) {
    if let Some(delay) = sleep_duration(point) {
        tokio::time::sleep(delay).await;
    }
}

/// Evaluates a fail point on a thread that may block, and blocks reads while it sleeps.
pub fn evaluate_locked(point: FailPoint) {
    if let Some(delay) = sleep_duration(point) {
        LOCKED.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(delay);
        LOCKED.fetch_sub(1, Ordering::Relaxed);
        UNLOCKED.notify_waiters();
    }
}

/// Called before a read. Waits while any thread sleeps in `evaluate_locked`.
pub async fn wait_until_unlocked() {
    while LOCKED.load(Ordering::Relaxed) > 0 {
        let unlocked = UNLOCKED.notified();
        // Check again: a notification sent before `notified()` is lost.
        if LOCKED.load(Ordering::Relaxed) > 0 {
            unlocked.await;
        }
    }
}

/// The error message, if the fail point is set to return one.
pub fn injected_error(point: FailPoint) -> Option<String> {
    let fails = ACTIONS[point as usize].load(Ordering::Relaxed) == RETURN_ERROR;
    error_message(point as usize).filter(|_| fails).map(|message| message.lock().clone())
}

fn error_message(index: usize) -> Option<&'static Mutex<String>> {
    FALLIBLE
        .iter()
        .position(|point| *point as usize == index)
        .map(|position| &ERROR_MESSAGES[position])
}

/// Sets fail points from gofail's syntax: `name=term` pairs separated by semicolons.
///
/// # Errors
/// Describes the first invalid pair.
pub fn set_all(text: &str) -> Result<(), String> {
    text.split(';').filter(|pair| !pair.is_empty()).try_for_each(|pair| {
        let (name, term) =
            pair.split_once('=').ok_or_else(|| format!("{pair:?} is not of the form NAME=TERM"))?;
        set(name, term)
    })
}

/// Sets one fail point.
///
/// # Errors
/// The name is unknown or the term is invalid.
pub fn set(name: &str, term: &str) -> Result<(), String> {
    let index = NAMES
        .iter()
        .position(|candidate| *candidate == name)
        .ok_or_else(|| format!("unknown fail point {name}"))?;
    let action = match (error_message(index), parse_return(term)) {
        (Some(message), Some(text)) => {
            text.clone_into(&mut message.lock());
            RETURN_ERROR
        }
        _ => parse(term)
            .ok_or_else(|| format!("invalid term {term:?}: expected panic, sleep(...) or off"))?,
    };
    ACTIONS[index].store(action, Ordering::Relaxed);
    Ok(())
}

/// Extracts the text from a gofail term of the form `return("text")`.
fn parse_return(term: &str) -> Option<&str> {
    term.trim().strip_prefix("return(\"")?.strip_suffix("\")")
}

fn parse(term: &str) -> Option<u64> {
    match term.trim() {
        "panic" => Some(ABORT),
        "off" | "" => Some(OFF),
        term => {
            let argument = term.strip_prefix("sleep(")?.strip_suffix(')')?;
            let delay = match argument.parse() {
                Ok(milliseconds) => Duration::from_millis(milliseconds),
                Err(_) => duration::parse(argument.trim_matches('"'))?,
            };
            u64::try_from(delay.as_micros())
                .ok()
                .filter(|microseconds| *microseconds < RETURN_ERROR)
        }
    }
}

/// Lists all fail points with their terms. An empty term means disabled.
pub fn list() -> impl Iterator<Item = (&'static str, String)> {
    let format_term = |(index, action): (usize, &AtomicU64)| match action.load(Ordering::Relaxed) {
        OFF => String::new(),
        ABORT => "panic".to_owned(),
        RETURN_ERROR => format!(
            "return({:?})",
            error_message(index).map(|message| message.lock().clone()).unwrap_or_default()
        ),
        microseconds => format!("sleep(\"{}ms\")", microseconds / 1000),
    };
    NAMES.into_iter().zip(ACTIONS.iter().enumerate().map(format_term))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn gofail_terms_are_parsed() {
        assert_eq!(parse("panic"), Some(ABORT));
        assert_eq!(parse(r#"sleep("1s")"#), Some(1_000_000));
        assert_eq!(parse("sleep(30)"), Some(30_000));
        assert_eq!((parse("off"), parse("return(1)"), parse("sleep(x)")), (Some(OFF), None, None));
    }

    #[test]
    fn fail_point_can_be_set_listed_and_disabled() {
        // No other test reaches this fail point.
        let name = NAMES[FailPoint::BeforeDefragment as usize];
        set_all(&format!("{name}=sleep(1)")).unwrap();
        assert_eq!(
            list().find(|(candidate, _)| *candidate == name),
            Some((name, "sleep(\"1ms\")".to_owned()))
        );
        assert_eq!(sleep_duration(FailPoint::BeforeDefragment), Some(Duration::from_millis(1)));
        set(name, "off").unwrap();
        assert_eq!(sleep_duration(FailPoint::BeforeDefragment), None);
        set("nowhere", "panic").unwrap_err();
        let name = NAMES[FailPoint::Defragment as usize];
        set(name, r#"return("no space")"#).unwrap();
        assert_eq!(
            list().find(|(candidate, _)| *candidate == name),
            Some((name, r#"return("no space")"#.to_owned()))
        );
        set(name, "off").unwrap();
        assert_eq!(injected_error(FailPoint::Defragment), None);
    }
}
