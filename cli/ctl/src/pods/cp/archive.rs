//! Packs and unpacks the tar archives of `cp`.
//!
//! Invariants: an archive from a container creates no link and nothing outside the destination, and
//! changes a file only once its contents have arrived in full. As with kubectl, existing
//! directories keep their owner and mode, and an existing local file changes only in its contents.

use std::{
    fs::{self, DirBuilder, DirEntry, File, Metadata, Permissions},
    io::{self, Read, Seek, Write},
    os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt},
    path::{Component, Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use nix::sys::stat::{major, minor};
use tar::{Archive, Builder, EntryType, Header};

use crate::output;

/// Writes an archive that has the file or directory `source` as `name`.
pub fn pack(source: &Path, name: &str, output: impl Write) -> io::Result<()> {
    let mut builder = Builder::new(output);
    builder.follow_symlinks(false);
    // BusyBox cannot extract sparse files.
    builder.sparse(false);
    append(&mut builder, source, Path::new(name))?;
    builder.finish()
}

fn append(builder: &mut Builder<impl Write>, source: &Path, name: &Path) -> io::Result<()> {
    let metadata = source.symlink_metadata()?;
    if metadata.is_file() || metadata.is_symlink() {
        return builder.append_path_with_name(source, name);
    }
    if !metadata.is_dir() {
        return builder.append_data(&mut special_header(source, &metadata)?, name, io::empty());
    }
    let mut entries = fs::read_dir(source)?.collect::<io::Result<Vec<_>>>()?;
    // `tar` applies a directory's entry to an existing directory: it sets the owner and mode, and
    // replaces a symlink. It creates the parents of a file by itself, so only an empty directory
    // needs an entry. The destination, `.`, always exists.
    if entries.is_empty() && name != Path::new(".") {
        return builder.append_dir(name, source);
    }
    entries.sort_by_key(DirEntry::file_name);
    entries
        .iter()
        .try_for_each(|entry| append(builder, &entry.path(), &name.join(entry.file_name())))
}

/// The header of a FIFO or a device. `append_path_with_name` would ignore the name of such a file.
fn special_header(source: &Path, metadata: &Metadata) -> io::Result<Header> {
    if metadata.file_type().is_socket() {
        return Err(io::Error::other(format!(
            "{} is a socket, which cannot be copied",
            source.display()
        )));
    }
    let mut header = Header::new_gnu();
    header.set_metadata(metadata);
    header.set_device_major(major(metadata.rdev()).try_into().map_err(io::Error::other)?)?;
    header.set_device_minor(minor(metadata.rdev()).try_into().map_err(io::Error::other)?)?;
    Ok(header)
}

/// Extracts the file or directory `name` as `destination`, and returns the number of extracted
/// entries.
pub fn unpack(input: impl Read, name: &str, destination: &Path) -> Result<usize> {
    let mut archive = Archive::new(input);
    let mut extracted = 0;
    for entry in archive.entries()? {
        let mut entry = entry?;
        let mut path = local_path(&entry.path()?, name, destination)?;
        let kind = entry.header().entry_type();
        let mode = entry.header().mode()?;
        let size = entry.size();
        if !kind.is_dir() && path == destination && path.is_dir() {
            path.push(name);
        }
        let written = match kind {
            EntryType::Directory => create_directory(&path),
            EntryType::Regular => write(&mut entry, size, &path, mode),
            EntryType::Link => {
                let mut original = File::open(local_path(
                    &entry.link_name()?.unwrap_or_default(),
                    name,
                    destination,
                )?)?;
                let size = original.metadata()?.len();
                write(&mut original, size, &path, mode)
            }
            _ => {
                output::stderr_line(format_args!(
                    "warning: skipping {}: it is a symlink or a special file",
                    path.display()
                ));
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
fn local_path(entry: &Path, name: &str, destination: &Path) -> Result<PathBuf> {
    let mut parts = entry.components().filter(|part| *part != Component::CurDir);
    let is_requested = name == "." || parts.next().is_some_and(|first| first.as_os_str() == name);
    let is_inside = parts.clone().all(|part| matches!(part, Component::Normal(_)));
    ensure!(
        is_requested && is_inside,
        "the container sent {}, which is outside the source",
        entry.display()
    );
    let mut path = destination.to_owned();
    for part in parts {
        path.push(part);
        ensure!(
            !path.is_symlink(),
            "{} is a symlink, which may lead out of the destination",
            path.display()
        );
    }
    Ok(path)
}

/// Creates a directory and its missing parents with kubectl's mode.
fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o755).create(path)
}

/// Writes `size` bytes to `path`. `mode` applies only to a new file.
fn write(content: &mut impl Read, size: u64, path: &Path, mode: u32) -> io::Result<()> {
    if path.is_file() {
        return overwrite(content, size, path);
    }
    if path.symlink_metadata().is_ok() {
        // Never replace a destination such as /dev/stdout.
        return copy_all(content, size, &mut File::create(path)?);
    }
    let directory = parent(path);
    create_directory(directory)?;
    let mut file = tempfile::Builder::new()
        .permissions(Permissions::from_mode(mode & 0o777))
        .tempfile_in(directory)?;
    copy_all(content, size, &mut file)?;
    file.persist(path)?;
    Ok(())
}

/// Replaces a file's contents in place. A rename would lose its owner, mode, extended attributes
/// and hard links, and would replace a write-protected file.
fn overwrite(content: &mut impl Read, size: u64, path: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    // A writable file may be in a directory that is not writable.
    let mut staged = tempfile::tempfile_in(parent(path)).or_else(|_| tempfile::tempfile())?;
    copy_all(content, size, &mut staged)?;
    staged.rewind()?;
    io::copy(&mut staged, &mut file)?;
    file.set_len(size)
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Fails if `content` ends before `size` bytes.
fn copy_all(content: &mut impl Read, size: u64, output: &mut impl Write) -> io::Result<()> {
    if io::copy(content, output)? == size {
        Ok(())
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_outside_the_destination_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("elsewhere", directory.path().join("link")).unwrap();
        assert_eq!(
            local_path(Path::new("./a/b"), "a", directory.path()).unwrap(),
            directory.path().join("b")
        );
        for (entry, name) in
            [("a/../b", "a"), ("ab", "a"), ("/a", "a"), ("/a", "."), ("..", "."), ("a/link/b", "a")]
        {
            assert!(local_path(Path::new(entry), name, directory.path()).is_err(), "{entry}");
        }
    }

    fn pack_to_vec(source: &Path, name: &str) -> Vec<u8> {
        let mut archive = Vec::new();
        pack(source, name, &mut archive).unwrap();
        archive
    }

    #[test]
    fn only_empty_directories_below_the_destination_have_entries() {
        let directory = tempfile::tempdir().unwrap();
        let site = directory.path();
        for name in ["empty", "full"] {
            fs::create_dir(site.join(name)).unwrap();
        }
        fs::write(site.join("full/page"), "").unwrap();
        std::os::unix::fs::symlink("full", site.join("link")).unwrap();
        nix::unistd::mkfifo(&site.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let names = |source: &Path, name: &str| -> Vec<PathBuf> {
            let mut archive = Archive::new(io::Cursor::new(pack_to_vec(source, name)));
            archive
                .entries()
                .unwrap()
                .map(|entry| entry.unwrap().path().unwrap().into_owned())
                .collect()
        };
        let expected = ["empty", "full/page", "link", "pipe"];
        assert_eq!(names(site, "."), expected.map(PathBuf::from));
        assert_eq!(names(site, "site"), expected.map(|name| Path::new("site").join(name)));
        assert!(names(&site.join("empty"), ".").is_empty());
    }

    #[test]
    fn existing_file_keeps_its_inode_and_mode() {
        let directory = tempfile::tempdir().unwrap();
        let [source, path, link] =
            ["source", "file", "link"].map(|name| directory.path().join(name));
        fs::write(&source, "new").unwrap();
        fs::write(&path, "longer old contents").unwrap();
        // Any usual umask would clear a bit of this mode.
        fs::set_permissions(&path, Permissions::from_mode(0o666)).unwrap();
        fs::hard_link(&path, &link).unwrap();
        unpack(&pack_to_vec(&source, "a")[..], "a", &path).unwrap();
        assert_eq!(fs::read(&link).unwrap(), b"new");
        assert_eq!(path.metadata().unwrap().mode() & 0o7777, 0o666);
    }

    #[test]
    fn truncated_archive_keeps_the_existing_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a");
        let mut archive = Vec::new();
        fs::write(&path, [1; 2000]).unwrap();
        pack(&path, "a", &mut archive).unwrap();
        fs::write(&path, "old").unwrap();
        assert!(unpack(&archive[..1024], "a", &path).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(unpack(&archive[..], "a", directory.path()).unwrap(), 1);
        assert_eq!(fs::read(&path).unwrap(), [1; 2000]);
    }
}
