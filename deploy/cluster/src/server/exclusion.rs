//! The marker file that a server writes when it detects that it was removed, or that the cluster
//! was reset or restored without it.
//!
//! Former members can form a quorum among themselves, and the current cluster may be unreachable
//! when they restart. The marker prevents them from starting and acknowledging writes that the
//! current cluster never receives.

use std::{fs, io::ErrorKind, path::Path};

use anyhow::{Context, Error, Result, anyhow};
use kontiki_host::files::{PUBLIC_FILE_MODE, write_atomically};

const FILE: &str = "excluded";

fn excluded_error(directory: &Path, cause: &str) -> Error {
    anyhow!("{cause}; to join again, delete {} and start it with --join", directory.display())
}

/// Writes the marker into the server's directory, and returns the error with which the server
/// exits.
pub(super) fn record(directory: &Path, cause: &str) -> Error {
    let path = directory.join(FILE);
    // An empty file can often be created even on a full disk.
    if let Err(error) = write_atomically(&path, cause.as_bytes(), PUBLIC_FILE_MODE)
        .or_else(|_| write_atomically(&path, b"", PUBLIC_FILE_MODE))
    {
        tracing::error!("cannot record that this server must not start again: {error:#}");
    }
    excluded_error(directory, cause)
}

/// Fails if the server's directory has the marker.
pub(super) fn check(directory: &Path) -> Result<()> {
    let path = directory.join(FILE);
    match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
        Ok(cause) => Err(excluded_error(
            directory,
            if cause.is_empty() { "this server is excluded from its cluster" } else { &cause },
        )),
    }
}
