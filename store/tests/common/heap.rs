//! Wraps the system allocator to count the bytes that Rust code has allocated. RocksDB's
//! allocations are not counted.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};

#[global_allocator]
static HEAP: Counting = Counting;
static HELD: AtomicUsize = AtomicUsize::new(0);
static MOST: AtomicUsize = AtomicUsize::new(0);

struct Counting;

// SAFETY: every block comes from the system's allocator and goes back to it, with the caller's
// layout.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        MOST.fetch_max(
            HELD.fetch_add(layout.size(), Ordering::Relaxed) + layout.size(),
            Ordering::Relaxed,
        );
        // SAFETY: the caller upholds the `GlobalAlloc::alloc` contract, which is all that `System`
        // requires.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        HELD.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller guarantees that the block came from this allocator, and therefore from
        // `System`.
        unsafe { System.dealloc(block, layout) }
    }
}

/// Returns the bytes currently allocated and resets the peak that [`most`] reports.
pub fn begin() -> usize {
    let held = HELD.load(Ordering::Relaxed);
    MOST.store(held, Ordering::Relaxed);
    held
}

/// Peak allocated bytes since the last reset.
pub fn most() -> usize {
    MOST.load(Ordering::Relaxed)
}
