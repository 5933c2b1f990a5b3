//! Derives all randomness from the seed.
//!
//! Everything that gets random bytes from the kernel (hash maps, `rand`, tokio's choice among ready
//! branches) calls the C library's `getrandom`. This module overrides that function, so production
//! code needs no hook. Each thread has its own random stream, so RocksDB's threads cannot affect
//! the simulation thread's sequence.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

use rand::SeedableRng;
use rand::rngs::StdRng;

static SEED: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static STATE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Sets the seed. Must be called before the process uses any randomness.
pub fn set_seed(seed: u64) {
    SEED.store(seed, Ordering::SeqCst);
}

/// Returns an independent, deterministic generator for each seed and purpose.
pub fn generator(seed: u64, purpose: u64) -> StdRng {
    StdRng::seed_from_u64(mix(seed, purpose))
}

/// Hashes two numbers into one.
#[must_use]
pub fn mix(left: u64, right: u64) -> u64 {
    let mut mixed = left ^ right.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

fn next() -> u64 {
    STATE.with(|state| {
        let current = state
            .get()
            .unwrap_or_else(|| SEED.load(Ordering::SeqCst))
            .wrapping_add(0x9e37_79b9_7f4a_7c15);
        state.set(Some(current));
        mix(current, 1)
    })
}

/// Overrides the C library's `getrandom` for the whole process.
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes, as for the C library's function.
// Overriding the symbol requires this exact name and cannot be done in safe code. The C library's
// contract is upheld: it fills all bytes and returns their number.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    if buffer.is_null() || length == 0 {
        return 0;
    }
    // SAFETY: the caller guarantees exclusive access to `length` writable bytes at `buffer`.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer, length) };
    for chunk in bytes.chunks_mut(8) {
        chunk.copy_from_slice(&next().to_le_bytes()[..chunk.len()]);
    }
    isize::try_from(length).unwrap_or(isize::MAX)
}
