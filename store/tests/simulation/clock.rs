//! Replaces the system clock with simulated time on the simulation thread.
//!
//! Production code gets the time from tokio, whose clock the simulation controls. Lower-level
//! libraries get it from the kernel (h2 expires reset streams after a while) and would make a run
//! depend on the machine's speed. This module overrides the C library's `clock_gettime`, as
//! `entropy` does for `getrandom`. The override returns simulated time on the thread that runs the
//! members, and the kernel's time on all other threads, such as RocksDB's.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::time::Duration;

use nix::libc;

/// The clock's value at the start of the simulation: one hour, so that subtracting durations cannot
/// go below zero.
const START_MS: u64 = 3_600_000;

thread_local! {
    static NOW_MS: Cell<Option<u64>> = const { Cell::new(None) };
    static AHEAD_MS: Cell<u64> = const { Cell::new(0) };
}

/// Sets this thread's clocks to `now_ms` after the start of the simulation.
pub fn set(now_ms: u64) {
    NOW_MS.with(|now| now.set(Some(START_MS + now_ms)));
}

/// Offsets this thread's wall clock (`CLOCK_REALTIME`) by `ahead`; other clocks are unaffected.
pub fn set_ahead(ahead: Duration) {
    AHEAD_MS.set(u64::try_from(ahead.as_millis()).unwrap_or(0));
}

/// Overrides the C library's `clock_gettime` for the whole process.
///
/// # Safety
/// `time` must be valid for writes, as for the C library's function.
// Overriding the symbol requires this exact name and cannot be done in safe code. The C library's
// contract is upheld.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(
    clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    // CPU-time clocks are not simulated.
    let is_simulated =
        !matches!(clock, libc::CLOCK_PROCESS_CPUTIME_ID | libc::CLOCK_THREAD_CPUTIME_ID);
    let now = if is_simulated { NOW_MS.with(Cell::get) } else { None };
    let Some(now) = now else {
        // SAFETY: the caller's arguments are forwarded unchanged to the equivalent system call.
        let result = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) };
        return libc::c_int::try_from(result).unwrap_or(-1);
    };
    let now = if clock == libc::CLOCK_REALTIME { now + AHEAD_MS.get() } else { now };
    let to_long = |number: u64| libc::c_long::try_from(number).unwrap_or(libc::c_long::MAX);
    let seconds = libc::time_t::try_from(now / 1000).unwrap_or(libc::time_t::MAX);
    // SAFETY: the caller guarantees that `time` is valid for writes.
    unsafe {
        time.write(libc::timespec { tv_sec: seconds, tv_nsec: to_long(now % 1000 * 1_000_000) });
    };
    0
}
