//! Fail points at which a member can be made to exit or sleep, for etcd's own test suites.
//!
//! etcd builds for the robustness suite contain such points (<https://github.com/etcd-io/gofail>). The suite sets them over HTTP
//! and runs almost nothing without them. Those with a counterpart here are offered under etcd's names, but only by a member whose
//! environment enables them at startup; otherwise none can be set. No fail point causes an incorrect response: injected bugs are
//! in `fault`, which release builds exclude. A sleeping fail point blocks the same requests as in etcd, because the suites verify
//! that clients wait or fail over.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::duration;

// Alias that keeps the earlier public path working.
#[doc(hidden)]
pub use self::FailPoint as Moment;

/// One of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailPoint {
    /// Consensus is about to write entries or to tell others that it leads, and does nothing else until then.
    BeforeSave,
    /// The log was just synced.
    AfterSave,
    /// A leader is about to write entries and to send them.
    BeforeLeaderSend,
    /// A follower is about to answer.
    BeforeFollowerSend,
    /// A snapshot has been received and is about to become durable, or did so.
    BeforeSaveSnapshot,
    /// See [`FailPoint::BeforeSaveSnapshot`].
    AfterSaveSnapshot,
    /// A snapshot is about to take the state's place, or did so.
    BeforeApplySnapshot,
    /// Its files are about to be opened, or were.
    BeforeOpenSnapshot,
    /// See [`FailPoint::BeforeOpenSnapshot`].
    AfterOpenSnapshot,
    /// See [`FailPoint::BeforeApplySnapshot`].
    AfterApplySnapshot,
    /// Committed entries are about to be applied.
    BeforeApply,
    /// A change of membership is.
    BeforeApplyMembership,
    /// What entries do to the state is about to be written, or was.
    BeforeCommit,
    /// See [`FailPoint::BeforeCommit`].
    AfterCommit,
    /// It is about to be seen by readers.
    BeforeVisible,
    /// A part of what was compacted is about to be removed, or was.
    BeforeCompactBatch,
    /// See [`FailPoint::BeforeCompactBatch`].
    AfterCompactBatch,
    /// The last part is.
    BeforeCompactEnd,
    /// The last part was.
    AfterCompactEnd,
    /// The database is about to be written anew.
    BeforeDefragment,
    /// The file for that is opened, or all of it is done: both can fail.
    OpenDefragmented,
    /// See [`FailPoint::OpenDefragmented`].
    Defragment,
    /// Events are about to be sent to a watcher.
    BeforeWatchResponse,
    /// The time of a lease is about to be read or to begin anew.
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

/// Those at which something can fail; nothing else happens there.
const FALLIBLE: [FailPoint; 2] = [FailPoint::OpenDefragmented, FailPoint::Defragment];

/// What happens at each: nothing, the end, a failure, or a wait of so many microseconds.
static ACTS: [AtomicU64; NAMES.len()] = [const { AtomicU64::new(NOTHING) }; NAMES.len()];
const NOTHING: u64 = 0;
const END: u64 = u64::MAX;
const FAILURE: u64 = u64::MAX - 1;
/// Why each of them fails.
static REASONS: [Mutex<String>; FALLIBLE.len()] = [const { Mutex::new(String::new()) }; FALLIBLE.len()];

/// How many wait where etcd has locked its database.
static LOCKED: AtomicUsize = AtomicUsize::new(0);
/// Told when nobody does any more.
static UNLOCKED: Notify = Notify::const_new();

/// How long to wait at a moment; `None` nearly always.
fn wait_at(moment: FailPoint) -> Option<Duration> {
    match ACTS[moment as usize].load(Ordering::Relaxed) {
        NOTHING | FAILURE => None,
        END => {
            tracing::error!(fail_point = NAMES[moment as usize], "fail point reached; aborting this member");
            std::process::abort()
        }
        microseconds => Some(Duration::from_micros(microseconds)),
    }
}

/// A moment has come, on a thread that may block.
pub fn reach(moment: FailPoint) {
    if let Some(time) = wait_at(moment) {
        std::thread::sleep(time);
    }
}

/// A moment has come, in a task.
pub async fn pass(moment: FailPoint) {
    if let Some(time) = wait_at(moment) {
        tokio::time::sleep(time).await;
    }
}

/// A moment has come, on a thread that may block, during which nobody reads.
pub fn reach_locked(moment: FailPoint) {
    if let Some(time) = wait_at(moment) {
        LOCKED.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(time);
        LOCKED.fetch_sub(1, Ordering::Relaxed);
        UNLOCKED.notify_waiters();
    }
}

/// Somebody is about to read, which takes as long as others wait where nobody does.
pub async fn read() {
    while LOCKED.load(Ordering::Relaxed) > 0 {
        let unlocked = UNLOCKED.notified();
        // What is told before that is not heard.
        if LOCKED.load(Ordering::Relaxed) > 0 {
            unlocked.await;
        }
    }
}

/// Why something fails, if it is made to.
pub fn failure(moment: FailPoint) -> Option<String> {
    let fails = ACTS[moment as usize].load(Ordering::Relaxed) == FAILURE;
    reason(moment as usize).filter(|_| fails).map(|reason| reason.lock().clone())
}

fn reason(place: usize) -> Option<&'static Mutex<String>> {
    FALLIBLE.iter().position(|moment| *moment as usize == place).map(|position| &REASONS[position])
}

/// Sets what is given in gofail's form: `name=term`, several with semicolons between them.
///
/// # Errors
/// Says which is none.
pub fn set_all(text: &str) -> Result<(), String> {
    text.split(';').filter(|one| !one.is_empty()).try_for_each(|one| {
        let (name, term) = one.split_once('=').ok_or_else(|| format!("{one:?} is not of the form NAME=TERM"))?;
        set(name, term)
    })
}

/// Sets one.
///
/// # Errors
/// There is none of that name, or the term is not understood.
pub fn set(name: &str, term: &str) -> Result<(), String> {
    let place = NAMES.iter().position(|known| *known == name).ok_or_else(|| format!("unknown fail point {name}"))?;
    let act = match (reason(place), returned(term)) {
        (Some(reason), Some(text)) => {
            text.clone_into(&mut reason.lock());
            FAILURE
        }
        _ => parse(term).ok_or_else(|| format!("invalid term {term:?}: expected panic, sleep(...) or off"))?,
    };
    ACTS[place].store(act, Ordering::Relaxed);
    Ok(())
}

/// The text that a term returns.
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

/// All of them, each with its term; an empty one says that nothing happens there.
pub fn all() -> impl Iterator<Item = (&'static str, String)> {
    let shown = |(place, act): (usize, &AtomicU64)| match act.load(Ordering::Relaxed) {
        NOTHING => String::new(),
        END => "panic".to_owned(),
        FAILURE => format!("return({:?})", reason(place).map(|reason| reason.lock().clone()).unwrap_or_default()),
        microseconds => format!("sleep(\"{}ms\")", microseconds / 1000),
    };
    NAMES.into_iter().zip(ACTS.iter().enumerate().map(shown))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn terms_are_read_as_gofail_has_them() {
        assert_eq!(parse("panic"), Some(END));
        assert_eq!(parse(r#"sleep("1s")"#), Some(1_000_000));
        assert_eq!(parse("sleep(30)"), Some(30_000));
        assert_eq!((parse("off"), parse("return(1)"), parse("sleep(x)")), (Some(NOTHING), None, None));
    }

    #[test]
    fn a_point_is_set_told_and_taken_back() {
        // No other test comes to this moment.
        let name = NAMES[FailPoint::BeforeDefragment as usize];
        set_all(&format!("{name}=sleep(1)")).unwrap();
        assert_eq!(all().find(|(known, _)| *known == name), Some((name, "sleep(\"1ms\")".to_owned())));
        assert_eq!(wait_at(FailPoint::BeforeDefragment), Some(Duration::from_millis(1)));
        set(name, "off").unwrap();
        assert_eq!(wait_at(FailPoint::BeforeDefragment), None);
        set("nowhere", "panic").unwrap_err();
        let name = NAMES[FailPoint::Defragment as usize];
        set(name, r#"return("no space")"#).unwrap();
        assert_eq!(all().find(|(known, _)| *known == name), Some((name, r#"return("no space")"#.to_owned())));
        set(name, "off").unwrap();
        assert_eq!(failure(FailPoint::Defragment), None);
    }
}
