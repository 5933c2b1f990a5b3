//! The global allocator: mimalloc, which also replaces `malloc` for the C libraries.
//!
//! A request mostly makes small allocations that another thread frees, which mimalloc handles faster than glibc.

#![allow(unsafe_code)]

use std::{
    alloc::{GlobalAlloc, Layout},
    cell::Cell,
    ffi::{c_int, c_long},
    time::{Duration, Instant},
};

use libmimalloc_sys::{
    mi_collect, mi_free, mi_malloc, mi_malloc_aligned, mi_option_set, mi_realloc, mi_realloc_aligned, mi_zalloc_aligned,
};

#[global_allocator]
static HEAP: Heap = Heap;

/// Every block of mimalloc's begins at a multiple of this. Asking for an alignment takes a longer way, and hardly anything needs more.
const ALIGNED_ANYWAY: usize = size_of::<usize>();

struct Heap;

// SAFETY: mimalloc returns null or a block of the size and alignment that were asked for, and takes any of its blocks back on any thread.
unsafe impl GlobalAlloc for Heap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let (size, align) = (layout.size(), layout.align());
        // SAFETY: a layout's alignment is a power of two.
        unsafe { if align <= ALIGNED_ANYWAY { mi_malloc(size) } else { mi_malloc_aligned(size, align) } }.cast()
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe { mi_zalloc_aligned(layout.size(), layout.align()) }.cast()
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let (block, align) = (block.cast(), layout.align());
        // SAFETY: as above, and the caller promises that the block is this heap's.
        unsafe { if align <= ALIGNED_ANYWAY { mi_realloc(block, size) } else { mi_realloc_aligned(block, size, align) } }.cast()
    }

    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: the caller promises that the block is this heap's.
        unsafe { mi_free(block.cast()) }
    }
}

/// Whether a thread's segment is taken from the kernel as a whole: `mi_option_eager_commit`.
const EAGER_COMMIT: c_int = 3;
/// Milliseconds until free pages go back to the kernel: `mi_option_purge_delay`.
const PURGE_DELAY: c_int = 15;
/// How much longer they take if others become free meanwhile: `mi_option_purge_extend_delay`.
const PURGE_EXTEND_DELAY: c_int = 25;
/// How many times as long free segments take: `mi_option_arena_purge_mult`.
const ARENA_PURGE_MULTIPLIER: c_int = 24;
/// Between two looks of a thread that has nothing to do for what it could give back.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Takes pages from the kernel as they are needed, and gives them back as soon as they are free: what a load has needed would
/// stay resident until the next one.
pub fn purge_immediately() {
    set(&[(EAGER_COMMIT, 0), (PURGE_DELAY, 0)]);
}

/// Gives pages back a tenth of a second after they are free. For servers of the API: requests need them again in no time, and
/// having each anew was a sixth of what a patch costs. The store gains nothing by it.
pub fn purge_after_delay() {
    set(&[(PURGE_DELAY, 100), (PURGE_EXTEND_DELAY, 0), (ARENA_PURGE_MULTIPLIER, 1)]);
}

fn set(options: &[(c_int, c_long)]) {
    for (option, value) in options {
        // SAFETY: it sets a number that mimalloc reads; all are indices of the options of version 2.
        unsafe { mi_option_set(*option, *value) };
    }
}

/// Gives back what is free now. For a thread that is about to rest: mimalloc looks at the time only when it is asked for memory.
pub fn release_free_memory() {
    thread_local!(static LAST: Cell<Option<Instant>> = const { Cell::new(None) });
    let now = Instant::now();
    if LAST.get().is_none_or(|last| now - last >= IDLE_INTERVAL) {
        LAST.set(Some(now));
        // SAFETY: it has no conditions.
        unsafe { mi_collect(true) };
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn resident_bytes() -> usize {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        status.split_whitespace().skip_while(|word| *word != "VmRSS:").nth(1).unwrap().parse::<usize>().unwrap() << 10
    }

    #[test]
    fn blocks_are_aligned_as_they_were_asked_for() {
        #[derive(Clone)]
        #[repr(align(256))]
        struct Wide(u8);
        let (mut words, mut wide) = (Vec::new(), Vec::new());
        for number in 0..=u8::MAX {
            words.push(u64::from(number));
            wide.push(Wide(number));
            let copy = wide.clone();
            assert!(words.as_ptr().is_aligned() && wide.as_ptr().is_aligned() && copy.as_ptr().is_aligned());
        }
        assert!(words.iter().zip(wide).all(|(word, wide)| *word == u64::from(wide.0)));
    }

    #[test]
    fn what_is_free_between_what_is_in_use_is_given_back() {
        const PIECES: usize = 2048;
        const BYTES: usize = 32 << 10;
        purge_immediately();
        purge_after_delay();
        let mut pieces: Vec<_> = (0..PIECES).map(|_| Some(vec![1_u8; BYTES])).collect();
        let before = resident_bytes();
        // What is free next to something in use within one of mimalloc's own pages, 512 KiB for these pieces, stays.
        for (index, piece) in pieces.iter_mut().enumerate() {
            if index % 64 != 0 {
                *piece = None;
            }
        }
        release_free_memory();
        let given = before.saturating_sub(resident_bytes());
        assert!(given > PIECES * BYTES / 2, "{given} bytes of {}", PIECES * BYTES);
        assert!(pieces.iter().flatten().all(|piece| piece[BYTES - 1] == 1));
    }
}
