//! Packs and unpacks the tar archives of `cp`.
//!
//! Invariant: an archive from a container creates no link and nothing outside the destination, and replaces a file only by a
//! complete one.

use std::{
    fs::{self, File, Permissions},
    io::{self, Read, Write},
    os::unix::fs::PermissionsExt,
    path::{Component, Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use tar::{Archive, Builder, EntryType};

use crate::output;

/// Writes an archive that has the file or directory `source` as `name`.
pub fn pack(source: &Path, name: &str, output: impl Write) -> io::Result<()> {
    let mut builder = Builder::new(output);
    builder.follow_symlinks(false);
    // BusyBox cannot extract sparse files.
    builder.sparse(false);
    if source.is_dir() {
        builder.append_dir_all(name, source)?;
    } else {
        builder.append_path_with_name(source, name)?;
    }
    builder.finish()
}

/// Extracts the file or directory `name` as `destination`, and returns the number of extracted entries.
pub fn unpack(input: impl Read, name: &str, destination: &Path) -> Result<usize> {
    let (mut archive, mut extracted) = (Archive::new(input), 0);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let mut path = locate(&entry.path()?, name, destination)?;
        let (kind, mode, size) = (entry.header().entry_type(), entry.header().mode()?, entry.size());
        if !kind.is_dir() && path == destination && path.is_dir() {
            path.push(name);
        }
        let written = match kind {
            EntryType::Directory => fs::create_dir_all(&path),
            EntryType::Regular => write(&mut entry, size, &path, mode),
            EntryType::Link => {
                let mut original = File::open(locate(&entry.link_name()?.unwrap_or_default(), name, destination)?)?;
                let size = original.metadata()?.len();
                write(&mut original, size, &path, mode)
            }
            _ => {
                output::note(format_args!("warning: skipping {}: it is a symlink or a special file", path.display()));
                continue;
            }
        };
        written.with_context(|| format!("write {}", path.display()))?;
        extracted += 1;
    }
    // tar pads its output.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    Ok(extracted)
}

/// The local path of an entry.
fn locate(entry: &Path, name: &str, destination: &Path) -> Result<PathBuf> {
    let mut parts = entry.components().filter(|part| *part != Component::CurDir);
    let is_requested = name == "." || parts.next().is_some_and(|first| first.as_os_str() == name);
    let is_inside = parts.clone().all(|part| matches!(part, Component::Normal(_)));
    ensure!(is_requested && is_inside, "the container sent {}, which is outside the source", entry.display());
    let mut path = destination.to_owned();
    for part in parts {
        path.push(part);
        ensure!(!path.is_symlink(), "{} is a symlink, which may lead out of the destination", path.display());
    }
    Ok(path)
}

fn write(content: &mut impl Read, size: u64, path: &Path, mode: u32) -> io::Result<()> {
    let existing = fs::symlink_metadata(path).ok();
    if existing.as_ref().is_some_and(|existing| !existing.is_file()) {
        // Never replace a destination such as /dev/stdout.
        return io::copy(content, &mut File::create(path)?).map(drop);
    }
    let permissions = existing.map_or(Permissions::from_mode(mode & 0o777), |existing| existing.permissions());
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory)?;
    let mut file = tempfile::Builder::new().permissions(permissions).tempfile_in(directory)?;
    if io::copy(content, &mut file)? != size {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    file.persist(path)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_outside_the_destination_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("elsewhere", directory.path().join("link")).unwrap();
        assert_eq!(locate(Path::new("./a/b"), "a", directory.path()).unwrap(), directory.path().join("b"));
        for (entry, name) in [("a/../b", "a"), ("ab", "a"), ("/a", "a"), ("/a", "."), ("..", "."), ("a/link/b", "a")] {
            assert!(locate(Path::new(entry), name, directory.path()).is_err(), "{entry}");
        }
    }

    #[test]
    fn truncated_archive_keeps_the_existing_file() {
        let directory = tempfile::tempdir().unwrap();
        let (path, mut archive) = (directory.path().join("a"), Vec::new());
        fs::write(&path, [1; 2000]).unwrap();
        pack(&path, "a", &mut archive).unwrap();
        fs::write(&path, "old").unwrap();
        assert!(unpack(&archive[..1024], "a", &path).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(unpack(&archive[..], "a", directory.path()).unwrap(), 1);
        assert_eq!(fs::read(&path).unwrap(), [1; 2000]);
    }
}
