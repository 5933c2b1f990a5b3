//! Defines the functions that the static C++ runtime would import from a glibc newer than 2.34.
//!
//! The linker prefers these definitions over glibc's. `tools/dist.sh` rejects a binary that still
//! requires a newer glibc.

#![allow(unsafe_code)]

use nix::{errno::Errno, libc};

/// Added in glibc 2.36 and used by `std::random_device`. It cannot return an error, so it aborts if
/// `getrandom` fails.
// SAFETY: this function has the same signature and contract as the C function that it replaces.
#[unsafe(no_mangle)]
extern "C" fn arc4random() -> u32 {
    let mut bytes = [0_u8; 4];
    loop {
        // SAFETY: the kernel writes at most `bytes.len()` bytes to the buffer.
        match Errno::result(unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), bytes.len(), 0) }) {
            Ok(4) => return u32::from_ne_bytes(bytes),
            Ok(_) | Err(Errno::EINTR) => {}
            Err(_) => std::process::abort(),
        }
    }
}
