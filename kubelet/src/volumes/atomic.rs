//! Atomic writer: updates all files of a volume in one step.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::{PermissionsExt, chown, symlink},
    path::{Component, Path},
};

use super::ownership;
use crate::walk;

/// The symlink that is swapped on each update.
const DATA: &str = "..data";

/// One file of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub contents: Vec<u8>,
    /// Permission bits.
    pub mode: u32,
    /// The owner's UID; defaults to root.
    pub owner: Option<u32>,
}

/// Files by their path within the volume.
pub type Entries = BTreeMap<String, Entry>;

/// Replaces the directory's files with `entries`, unless they already match. Files are owned by
/// `group`, if given.
pub fn write(directory: &Path, entries: &Entries, group: Option<u32>) -> io::Result<()> {
    let entries =
        entries.iter().map(|(path, entry)| normalize(path).map(|path| (path, entry.clone())));
    let entries = &entries.collect::<io::Result<Entries>>()?;
    fs::create_dir_all(directory)?;
    fs::set_permissions(directory, fs::Permissions::from_mode(0o755))?;
    // The `..data` link may have been tampered with. Use its target, and later delete it, only if
    // this writer could have created it.
    let old = fs::read_link(directory.join(DATA)).ok().filter(|old| is_data_directory(old));
    if old.is_some() && is_current(directory, entries, group) {
        // The kubelet may have crashed between swapping `..data` and creating the user-visible
        // links.
        return sync_visible_links(directory, entries);
    }
    let name = format!("..{}", uuid::Uuid::new_v4());
    let new = directory.join(&name);
    fs::create_dir(&new)?;
    fs::set_permissions(&new, fs::Permissions::from_mode(0o755))?;
    for (path, entry) in entries {
        let file = new.join(path);
        if let Some(parent) = file.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::write(&file, &entry.contents)?;
        if entry.owner.is_some() || group.is_some() {
            chown(&file, entry.owner, group)?;
        }
        fs::set_permissions(&file, fs::Permissions::from_mode(file_mode(entry, group)))?;
    }
    let temporary_link = directory.join("..data_tmp");
    let _ = fs::remove_file(&temporary_link);
    symlink(&name, &temporary_link)?;
    fs::rename(&temporary_link, directory.join(DATA))?;
    sync_visible_links(directory, entries)?;
    old.map_or(Ok(()), |old| walk::remove(&directory.join(old)))
}

/// Whether the volume has been populated at least once.
pub fn is_populated(directory: &Path) -> bool {
    directory.join(DATA).exists()
}

/// Whether a link target has the form that [`write`] creates: a sibling with the reserved `..`
/// prefix.
fn is_data_directory(target: &Path) -> bool {
    let mut parts = target.components();
    let is_hidden = matches!(
        parts.next(),
        Some(Component::Normal(name)) if name.as_encoded_bytes().starts_with(b".."),
    );
    is_hidden && parts.next().is_none()
}

/// Removes `.` and empty components. Rejects a path that is empty, absolute, contains `..` or has
/// the reserved `..` prefix.
fn normalize(path: &str) -> io::Result<String> {
    let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    let is_below = !path.starts_with('/') && !names.contains(&"..");
    if is_below && names.first().is_some_and(|first| !first.starts_with("..")) {
        return Ok(names.join("/"));
    }
    Err(io::Error::new(
        io::ErrorKind::InvalidInput,
        format!("{path:?} must be a relative path without '..'"),
    ))
}

fn file_mode(entry: &Entry, group: Option<u32>) -> u32 {
    group.map_or(entry.mode, |_| ownership::with_group_bits(entry.mode, false, true))
}

fn is_current(directory: &Path, entries: &Entries, group: Option<u32>) -> bool {
    let data = directory.join(DATA);
    let same = |path: &String, entry: &Entry| {
        let file = data.join(path);
        let mode = fs::metadata(&file).map(|metadata| metadata.permissions().mode() & 0o7777);
        mode.is_ok_and(|mode| mode == file_mode(entry, group))
            && fs::read(&file).is_ok_and(|read| read == entry.contents)
    };
    data.exists()
        && count_files(&data) == entries.len()
        && entries.iter().all(|(path, entry)| same(path, entry))
}

fn count_files(directory: &Path) -> usize {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let is_directory = |entry: &fs::DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir());
    entries.map(|entry| if is_directory(&entry) { count_files(&entry.path()) } else { 1 }).sum()
}

/// Syncs the user-visible symlinks, which point into `..data`.
fn sync_visible_links(directory: &Path, entries: &Entries) -> io::Result<()> {
    let first = |path: &String| path.split('/').next().unwrap_or_default().to_owned();
    let visible_names: std::collections::BTreeSet<String> = entries.keys().map(first).collect();
    for entry in fs::read_dir(directory)?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        // Keep directories: they are mount points of other volumes.
        if !name.starts_with("..")
            && !visible_names.contains(&name)
            && entry.file_type()?.is_symlink()
        {
            fs::remove_file(entry.path())?;
        }
    }
    for name in visible_names {
        let link = directory.join(&name);
        if link.symlink_metadata().is_err() {
            symlink(Path::new(DATA).join(&name), link)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn entries(list: &[(&str, &str)]) -> Entries {
        let entry =
            |text: &str| Entry { contents: text.as_bytes().to_vec(), mode: 0o644, owner: None };
        list.iter().map(|(path, text)| ((*path).to_owned(), entry(text))).collect()
    }

    #[test]
    fn files_are_replaced_atomically() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        write(path, &entries(&[("a", "1"), ("d/b", "2")]), None).unwrap();
        assert_eq!(fs::read_to_string(path.join("d/b")).unwrap(), "2");
        let before = fs::read_link(path.join(DATA)).unwrap();
        write(path, &entries(&[("a", "1"), ("d/b", "2")]), None).unwrap();
        assert_eq!(
            fs::read_link(path.join(DATA)).unwrap(),
            before,
            "unchanged contents are not rewritten"
        );
        write(path, &entries(&[("c", "3")]), None).unwrap();
        assert!(!path.join("a").exists() && !path.join(&before).exists());
        assert_eq!(fs::read_to_string(path.join("c")).unwrap(), "3");
    }

    #[test]
    fn target_of_tampered_data_link_is_not_deleted() {
        let outside = tempfile::tempdir().unwrap();
        let directory = outside.path().join("v");
        let other = outside.path().join("other");
        fs::create_dir_all(other.join("a")).unwrap();
        for target in [other.clone(), "../other".into(), "..".into(), "..x/../../other".into()] {
            write(&directory, &entries(&[("a", "1")]), None).unwrap();
            fs::remove_file(directory.join(DATA)).unwrap();
            symlink(&target, directory.join(DATA)).unwrap();
            write(&directory, &entries(&[("a", "2")]), None).unwrap();
            assert!(other.join("a").exists(), "{}", target.display());
            assert_eq!(fs::read_to_string(directory.join("a")).unwrap(), "2");
        }
    }

    #[test]
    fn paths_outside_volume_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        for path in ["../x", "/x", "", "..x", ".", "./..data", "a/../../x"] {
            assert!(write(directory.path(), &entries(&[(path, "")]), None).is_err(), "{path}");
        }
    }

    #[test]
    fn redundant_path_components_are_normalized() {
        let directory = tempfile::tempdir().unwrap();
        write(directory.path(), &entries(&[("./a", "1"), ("d//./b/", "2")]), None).unwrap();
        assert_eq!(
            ["a", "d/b"].map(|path| fs::read_to_string(directory.path().join(path)).unwrap()),
            ["1", "2"]
        );
    }

    #[test]
    fn missing_links_are_recreated_after_interrupted_write() {
        let directory = tempfile::tempdir().unwrap();
        write(directory.path(), &entries(&[("a", "1")]), None).unwrap();
        fs::remove_file(directory.path().join("a")).unwrap();
        write(directory.path(), &entries(&[("a", "1")]), None).unwrap();
        assert_eq!(fs::read_to_string(directory.path().join("a")).unwrap(), "1");
    }
}
