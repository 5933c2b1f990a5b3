//! Tracks which of a member's state directories is the current one.

use std::path::Path;

use super::database::StateError;

/// The file that holds the name of the current directory.
const CURRENT: &str = "CURRENT";

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{STAGING as UNFINISHED, promote_staging as finish};

/// Name prefix of current and former state directories.
const STATE: &str = "state-";
/// A new member's state directory.
const FIRST: &str = "state-0";
/// Staging directory for a snapshot restore. `CURRENT` never points to it, so a member cannot start
/// from a partial restore after a crash.
pub const STAGING: &str = "state-unfinished";

/// Returns the name of the current directory, initializing it for a new member.
///
/// # Errors
/// Fails if the name is corrupt or lost: continuing would delete all other directories as
/// leftovers.
pub fn current(root: &Path) -> Result<String, StateError> {
    let recorded = match std::fs::read(root.join(CURRENT)) {
        Ok(name) => Some(String::from_utf8_lossy(&name).trim().to_owned()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => return Err(error.into()),
    };
    let names =
        std::fs::read_dir(root)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut existing = names.collect::<std::io::Result<Vec<_>>>()?;
    existing.retain(|name| name.starts_with(STATE));
    let name = recorded.as_deref().unwrap_or(FIRST).to_owned();
    if !(existing.contains(&name) || existing.is_empty() && name == FIRST) {
        return Err(StateError::Damaged("file CURRENT, which names its directory,"));
    }
    if lacks_current_file(&root.join(&name)) {
        return Err(StateError::Damaged("list of tables"));
    }
    if recorded.is_none() {
        switch(root, &name)?;
    }
    Ok(name)
}

/// Whether a database has SST files but lacks RocksDB's own `CURRENT` file. RocksDB would create an
/// empty database there and delete the SST files at the next start.
fn lacks_current_file(database: &Path) -> bool {
    let mut files =
        std::fs::read_dir(database).into_iter().flatten().flatten().map(|entry| entry.path());
    !database.join(CURRENT).exists()
        && files.any(|file| file.extension().is_some_and(|extension| extension == "sst"))
}

/// Atomically sets the current directory: a crash leaves either the old name or the new one.
pub fn switch(root: &Path, name: &str) -> Result<(), StateError> {
    let temporary = root.join("CURRENT.new");
    std::fs::write(&temporary, name)?;
    std::fs::File::open(&temporary)?.sync_all()?;
    // Make the target directory durable before pointing to it.
    std::fs::File::open(root)?.sync_all()?;
    std::fs::rename(&temporary, root.join(CURRENT))?;
    std::fs::File::open(root)?.sync_all()?;
    Ok(())
}

/// Promotes the completed staging directory to the member's first state directory.
pub fn promote_staging(root: &Path) -> Result<(), StateError> {
    std::fs::rename(root.join(STAGING), root.join(FIRST))?;
    switch(root, FIRST)
}

/// Removes stale state and snapshot directories left by a crash or a snapshot installation.
pub fn remove_others(root: &Path, current: &str) -> Result<(), StateError> {
    for entry in std::fs::read_dir(root)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_managed = [STATE, "incoming-", "outgoing-"]
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix));
        if is_managed && name != current {
            match std::fs::remove_dir_all(entry.path()) {
                // A member that has just stopped in this process may be removing it concurrently.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                removed => removed?,
            }
        }
    }
    Ok(())
}
