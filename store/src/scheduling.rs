//! Switches busy threads to the `SCHED_BATCH` scheduling policy.
//!
//! By default, Linux lets a waking thread preempt the running thread. When all CPUs are busy, a
//! client on the same machine is then preempted every time it sends a request, so each request is
//! served alone, with its own context switch, replication round and disk write. Under `SCHED_BATCH`
//! (sched(7)), a waking thread still runs immediately on an idle CPU but does not preempt, so
//! requests accumulate and are batched. If CPU-bound programs share the machine, this delays a
//! single request by some milliseconds, so only busy threads use the policy.

#![allow(unsafe_code)]

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use nix::{
    libc::{self, SCHED_BATCH, SCHED_OTHER, c_int, pid_t},
    sys::{
        resource::{UsageWho, getrusage},
        time::TimeValLike,
    },
};

/// Minimum interval between samples of a thread's CPU usage.
const PERIOD: Duration = Duration::from_millis(100);
/// A thread is busy if it runs for at least `1 / BUSY_ONE_IN` of the time.
const BUSY_ONE_IN: u32 = 12;
/// In `sched_*` calls, PID 0 means the calling thread.
const THIS_THREAD: pid_t = 0;

/// Switches this thread to `SCHED_BATCH` if it has been busy recently, and back to `SCHED_OTHER` if
/// not. Call this function before the thread parks, and when the thread starts, because a new
/// thread inherits its parent's policy. Child processes inherit the policy too.
pub fn reconsider() {
    thread_local!(static LAST: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) });
    let now = Instant::now();
    let last = LAST.get();
    if last.is_some_and(|(then, _)| now - then < PERIOD) {
        return;
    }
    let Ok(usage) = getrusage(UsageWho::RUSAGE_THREAD) else { return };
    let run = Duration::from_micros(
        (usage.user_time() + usage.system_time()).num_microseconds().unsigned_abs(),
    );
    LAST.set(Some((now, run)));
    let load = last.map(|(then, before)| Load { run: run.saturating_sub(before), of: now - then });
    // The main thread never calls this, so it keeps the policy that the process was started with.
    if let Some(wanted) = change(policy(nix::unistd::getpid().as_raw()), policy(THIS_THREAD), load)
    {
        set_policy(wanted);
    }
}

/// A thread's CPU time (`run`) during a wall-clock interval (`of`).
#[derive(Clone, Copy)]
struct Load {
    run: Duration,
    of: Duration,
}

/// The policy to switch a thread to, if it differs from `own`. A policy that an operator set for
/// the `process` or the thread is kept.
fn change(process: c_int, own: c_int, load: Option<Load>) -> Option<c_int> {
    let wanted = if load.is_some_and(|load| load.run * BUSY_ONE_IN >= load.of) {
        SCHED_BATCH
    } else {
        SCHED_OTHER
    };
    (process == SCHED_OTHER && matches!(own, SCHED_OTHER | SCHED_BATCH) && own != wanted)
        .then_some(wanted)
}

fn policy(thread: pid_t) -> c_int {
    // SAFETY: the call takes and returns only integers.
    unsafe { libc::sched_getscheduler(thread) }
}

/// Sets the calling thread's policy. Failure is ignored, because it affects only performance.
fn set_policy(policy: c_int) {
    // SAFETY: `sched_param` contains only integers, so all zeros is a valid value, and it outlives
    // the call.
    unsafe { libc::sched_setscheduler(THIS_THREAD, policy, &std::mem::zeroed()) };
}

#[cfg(test)]
mod tests {
    use nix::libc::{SCHED_FIFO, SCHED_IDLE};

    use super::*;

    #[test]
    fn policy_follows_load_unless_set_by_operator() {
        let load = |run| Some(Load { run: Duration::from_millis(run), of: Duration::from_secs(1) });
        for (process, own, load, wanted) in [
            (SCHED_OTHER, SCHED_OTHER, load(500), Some(SCHED_BATCH)),
            (SCHED_OTHER, SCHED_BATCH, load(500), None),
            (SCHED_OTHER, SCHED_BATCH, load(10), Some(SCHED_OTHER)),
            (SCHED_OTHER, SCHED_OTHER, load(10), None),
            (SCHED_OTHER, SCHED_FIFO, load(500), None),
            (SCHED_IDLE, SCHED_IDLE, load(500), None),
            (SCHED_BATCH, SCHED_BATCH, load(10), None),
        ] {
            assert_eq!(change(process, own, load), wanted, "{process} {own}");
        }
    }

    #[test]
    fn busy_thread_switches_to_sched_batch() {
        let started_with = policy(nix::unistd::getpid().as_raw());
        let wanted = if started_with == SCHED_OTHER { SCHED_BATCH } else { started_with };
        let busy = move || {
            let deadline = Instant::now() + Duration::from_secs(60);
            while policy(THIS_THREAD) != wanted && Instant::now() < deadline {
                reconsider();
            }
            policy(THIS_THREAD)
        };
        assert_eq!(std::thread::spawn(busy).join().ok(), Some(wanted));
    }

    #[test]
    fn new_thread_resets_inherited_sched_batch() {
        let child = || {
            let inherited = policy(THIS_THREAD);
            reconsider();
            (inherited, policy(THIS_THREAD))
        };
        let parent = move || {
            set_policy(SCHED_BATCH);
            std::thread::spawn(child).join().ok()
        };
        let started_with = policy(nix::unistd::getpid().as_raw());
        let then = if started_with == SCHED_OTHER { SCHED_OTHER } else { SCHED_BATCH };
        assert_eq!(std::thread::spawn(parent).join().ok().flatten(), Some((SCHED_BATCH, then)));
    }
}
