//! The global allocator: mimalloc, which also replaces `malloc` for the C libraries.
//!
//! A request mostly makes small allocations that another thread frees, which mimalloc handles
//! faster than glibc.

#![allow(unsafe_code)]

use std::{
    alloc::{GlobalAlloc, Layout},
    cell::Cell,
    ffi::{c_int, c_long},
    time::{Duration, Instant},
};

use libmimalloc_sys::{
    mi_collect, mi_free, mi_malloc, mi_malloc_aligned, mi_option_set, mi_realloc,
    mi_realloc_aligned, mi_zalloc_aligned,
};

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// The minimum alignment of every mimalloc block. Explicitly aligned allocation is slower, and
/// rarely needed.
const MIN_ALIGNMENT: usize = size_of::<usize>();

struct MiMalloc;

// SAFETY: mimalloc returns null or a block of the requested size and alignment, and any thread may
// free any of its blocks.
unsafe impl GlobalAlloc for MiMalloc {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let size = layout.size();
        let align = layout.align();
        // SAFETY: a layout's alignment is a power of two.
        unsafe {
            if align <= MIN_ALIGNMENT { mi_malloc(size) } else { mi_malloc_aligned(size, align) }
        }
        .cast()
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: a layout's alignment is a power of two.
        unsafe { mi_zalloc_aligned(layout.size(), layout.align()) }.cast()
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let block = block.cast();
        let align = layout.align();
        // SAFETY: a layout's alignment is a power of two, and the caller guarantees that this
        // allocator returned the block.
        unsafe {
            if align <= MIN_ALIGNMENT {
                mi_realloc(block, size)
            } else {
                mi_realloc_aligned(block, size, align)
            }
        }
        .cast()
    }

    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: the caller guarantees that this allocator returned the block.
        unsafe { mi_free(block.cast()) }
    }
}

/// `mi_option_eager_commit`: whether a thread's whole segment is committed up front.
const EAGER_COMMIT: c_int = 3;
/// `mi_option_purge_delay`: milliseconds until free pages are returned to the kernel.
const PURGE_DELAY: c_int = 15;
/// `mi_option_purge_extend_delay`: milliseconds added to a pending purge when more pages are freed.
const PURGE_EXTEND_DELAY: c_int = 25;
/// `mi_option_arena_purge_mult`: multiplier of the purge delay for free segments.
const ARENA_PURGE_MULTIPLIER: c_int = 24;
/// Minimum interval between forced collections on one thread.
const MIN_COLLECTION_INTERVAL: Duration = Duration::from_secs(1);

/// Commits pages on demand and returns them to the kernel as soon as they are free. Otherwise,
/// memory from one burst of load would stay resident until the next.
pub fn purge_immediately() {
    set_options(&[(EAGER_COMMIT, 0), (PURGE_DELAY, 0)]);
}

/// Returns free pages to the kernel after 100 ms. Intended for API servers, which reuse freed pages
/// quickly: with immediate purging, page faults are a sixth of a PATCH request's cost. The store
/// does not benefit.
pub fn purge_after_delay() {
    set_options(&[(PURGE_DELAY, 100), (PURGE_EXTEND_DELAY, 0), (ARENA_PURGE_MULTIPLIER, 1)]);
}

fn set_options(options: &[(c_int, c_long)]) {
    for (option, value) in options {
        // SAFETY: this only sets an integer option, and every index is a valid option of mimalloc
        // version 2.
        unsafe { mi_option_set(*option, *value) };
    }
}

/// Returns free memory to the kernel. Call it before a thread goes idle: mimalloc only checks its
/// purge delay during allocator calls.
pub fn release_free_memory() {
    thread_local!(static LAST_COLLECTION: Cell<Option<Instant>> = const { Cell::new(None) });
    let now = Instant::now();
    if LAST_COLLECTION.get().is_none_or(|last| now - last >= MIN_COLLECTION_INTERVAL) {
        LAST_COLLECTION.set(Some(now));
        // SAFETY: `mi_collect` has no preconditions.
        unsafe { mi_collect(true) };
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn resident_bytes() -> usize {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        status
            .split_whitespace()
            .skip_while(|field| *field != "VmRSS:")
            .nth(1)
            .unwrap()
            .parse::<usize>()
            .unwrap()
            << 10
    }

    #[test]
    fn allocations_have_the_requested_alignment() {
        #[derive(Clone)]
        #[repr(align(256))]
        struct Overaligned(u8);
        let mut integers = Vec::new();
        let mut overaligned = Vec::new();
        for byte in 0..=u8::MAX {
            integers.push(u64::from(byte));
            overaligned.push(Overaligned(byte));
            let copy = overaligned.clone();
            assert!(
                integers.as_ptr().is_aligned()
                    && overaligned.as_ptr().is_aligned()
                    && copy.as_ptr().is_aligned()
            );
        }
        assert!(
            integers
                .iter()
                .zip(overaligned)
                .all(|(value, overaligned)| *value == u64::from(overaligned.0))
        );
    }

    #[test]
    fn free_pages_between_live_allocations_are_released() {
        const CHUNKS: usize = 2048;
        const CHUNK_BYTES: usize = 32 << 10;
        purge_immediately();
        purge_after_delay();
        let mut chunks: Vec<_> = (0..CHUNKS).map(|_| Some(vec![1_u8; CHUNK_BYTES])).collect();
        let before = resident_bytes();
        // A mimalloc page, 512 KiB for this size class, stays resident while any of its blocks is
        // in use.
        for (index, chunk) in chunks.iter_mut().enumerate() {
            if index % 64 != 0 {
                *chunk = None;
            }
        }
        release_free_memory();
        let released_bytes = before.saturating_sub(resident_bytes());
        assert!(
            released_bytes > CHUNKS * CHUNK_BYTES / 2,
            "{released_bytes} bytes of {}",
            CHUNKS * CHUNK_BYTES
        );
        assert!(chunks.iter().flatten().all(|chunk| chunk[CHUNK_BYTES - 1] == 1));
    }
}
