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

// Released name, kept for backward compatibility.
#[doc(hidden)]
pub use self::update_policy as reconsider;

/// Minimum interval between samples of a thread's CPU usage.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// A thread is busy if it runs for at least `1 / BUSY_ONE_IN` of the time.
const BUSY_DIVISOR: u32 = 12;
/// In `sched_*` calls, PID 0 means the calling thread.
const THIS_THREAD: pid_t = 0;

/// Switches this thread to `SCHED_BATCH` if it has been busy recently, and back to `SCHED_OTHER` if
/// not. Call this function before the thread parks, and when the thread starts, because a new
/// thread inherits its parent's policy. Child processes inherit the policy too.
pub fn update_policy() {
    thread_local!(static LAST_SAMPLE: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) });
    let now = Instant::now();
    let last = LAST_SAMPLE.get();
    if last.is_some_and(|(sampled_at, _)| now - sampled_at < SAMPLE_INTERVAL) {
        return;
    }
    let Ok(usage) = getrusage(UsageWho::RUSAGE_THREAD) else { return };
    let cpu_time = Duration::from_micros(
        (usage.user_time() + usage.system_time()).num_microseconds().unsigned_abs(),
    );
    LAST_SAMPLE.set(Some((now, cpu_time)));
    let load = last.map(|(sampled_at, before)| Load {
        cpu_time: cpu_time.saturating_sub(before),
        elapsed: now - sampled_at,
    });
    // The main thread never calls this, so it keeps the policy that the process was started with.
    if let Some(desired) =
        next_policy(policy(nix::unistd::getpid().as_raw()), policy(THIS_THREAD), load)
    {
        set_policy(desired);
    }
}

/// A thread's CPU time during a wall-clock interval.
#[derive(Clone, Copy)]
struct Load {
    cpu_time: Duration,
    elapsed: Duration,
}

/// The policy to switch a thread to, if it differs from `current`. A policy that an operator set
/// for the `process` or the thread is kept.
fn next_policy(process: c_int, current: c_int, load: Option<Load>) -> Option<c_int> {
    let desired = if load.is_some_and(|load| load.cpu_time * BUSY_DIVISOR >= load.elapsed) {
        SCHED_BATCH
    } else {
        SCHED_OTHER
    };
    (process == SCHED_OTHER && matches!(current, SCHED_OTHER | SCHED_BATCH) && current != desired)
        .then_some(desired)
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
        let load = |cpu_time| {
            Some(Load {
                cpu_time: Duration::from_millis(cpu_time),
                elapsed: Duration::from_secs(1),
            })
        };
        for (process, current, load, desired) in [
            (SCHED_OTHER, SCHED_OTHER, load(500), Some(SCHED_BATCH)),
            (SCHED_OTHER, SCHED_BATCH, load(500), None),
            (SCHED_OTHER, SCHED_BATCH, load(10), Some(SCHED_OTHER)),
            (SCHED_OTHER, SCHED_OTHER, load(10), None),
            (SCHED_OTHER, SCHED_FIFO, load(500), None),
            (SCHED_IDLE, SCHED_IDLE, load(500), None),
            (SCHED_BATCH, SCHED_BATCH, load(10), None),
        ] {
            assert_eq!(next_policy(process, current, load), desired, "{process} {current}");
        }
    }

    #[test]
    fn busy_thread_switches_to_sched_batch() {
        let started_with = policy(nix::unistd::getpid().as_raw());
        let desired = if started_with == SCHED_OTHER { SCHED_BATCH } else { started_with };
        let busy = move || {
            let deadline = Instant::now() + Duration::from_secs(60);
            while policy(THIS_THREAD) != desired && Instant::now() < deadline {
                update_policy();
            }
            policy(THIS_THREAD)
        };
        assert_eq!(std::thread::spawn(busy).join().ok(), Some(desired));
    }

    #[test]
    fn new_thread_resets_inherited_sched_batch() {
        let child = || {
            let inherited = policy(THIS_THREAD);
            update_policy();
            (inherited, policy(THIS_THREAD))
        };
        let parent = move || {
            set_policy(SCHED_BATCH);
            std::thread::spawn(child).join().ok()
        };
        let started_with = policy(nix::unistd::getpid().as_raw());
        let sampled_at = if started_with == SCHED_OTHER { SCHED_OTHER } else { SCHED_BATCH };
        assert_eq!(
            std::thread::spawn(parent).join().ok().flatten(),
            Some((SCHED_BATCH, sampled_at))
        );
    }
}
