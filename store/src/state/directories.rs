//! Tracks which of a member's state directories is the current one.

use std::path::Path;

use super::database::StateError;

/// Name of the file that names it.
const CURRENT: &str = "CURRENT";

/// What the names of directories begin with that are or were in use.
const STATE: &str = "state-";
/// The one of a new member.
const FIRST: &str = "state-0";
/// One that is being filled from a snapshot's file. Nothing names it, so that no member starts with what a crash leaves of it.
pub const UNFINISHED: &str = "state-unfinished";

/// Name of the directory in use; a new member gets its first one.
///
/// # Errors
/// The name is damaged or lost: all other directories would be taken for left over, and removed.
pub fn current(root: &Path) -> Result<String, StateError> {
    let named = match std::fs::read(root.join(CURRENT)) {
        Ok(name) => Some(String::from_utf8_lossy(&name).trim().to_owned()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => return Err(error.into()),
    };
    let names = std::fs::read_dir(root)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut there = names.collect::<std::io::Result<Vec<_>>>()?;
    there.retain(|name| name.starts_with(STATE));
    let name = named.as_deref().unwrap_or(FIRST).to_owned();
    if !(there.contains(&name) || there.is_empty() && name == FIRST) {
        return Err(StateError::Damaged("file CURRENT, which names its directory,"));
    }
    if has_lost_its_head(&root.join(&name)) {
        return Err(StateError::Damaged("list of tables"));
    }
    if named.is_none() {
        switch(root, &name)?;
    }
    Ok(name)
}

/// Whether a database has tables, and not RocksDB's own file of that name: RocksDB would begin anew there, and remove them at the next start.
fn has_lost_its_head(database: &Path) -> bool {
    let mut files = std::fs::read_dir(database).into_iter().flatten().flatten().map(|entry| entry.path());
    !database.join(CURRENT).exists() && files.any(|file| file.extension().is_some_and(|extension| extension == "sst"))
}

/// Names the directory in use, so that a crash leaves the old name or the new one.
pub fn switch(root: &Path, name: &str) -> Result<(), StateError> {
    let temporary = root.join("CURRENT.new");
    std::fs::write(&temporary, name)?;
    std::fs::File::open(&temporary)?.sync_all()?;
    // What it names is there first.
    std::fs::File::open(root)?.sync_all()?;
    std::fs::rename(&temporary, root.join(CURRENT))?;
    std::fs::File::open(root)?.sync_all()?;
    Ok(())
}

/// Makes the directory that has been filled the first one in use.
pub fn finish(root: &Path) -> Result<(), StateError> {
    std::fs::rename(root.join(UNFINISHED), root.join(FIRST))?;
    switch(root, FIRST)
}

/// Removes what a crash or an installed snapshot left behind.
pub fn remove_others(root: &Path, current: &str) -> Result<(), StateError> {
    for entry in std::fs::read_dir(root)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_ours = [STATE, "incoming-", "outgoing-"].iter().any(|ours| name.to_string_lossy().starts_with(ours));
        if is_ours && name != current {
            match std::fs::remove_dir_all(entry.path()) {
                // A member of this process that has just stopped removes its own.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                removed => removed?,
            }
        }
    }
    Ok(())
}
