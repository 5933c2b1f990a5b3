//! Unpacks a layer the way overlayfs wants it: deletions become character devices 0/0 and opaque folders.
//!
//! In: a tar stream. Out: a folder. The rules for deletions are the OCI image specification's:
//! <https://github.com/opencontainers/image-spec/blob/main/layer.md>.

use std::{
    cell::Cell,
    collections::BTreeSet,
    fs,
    io::{self, Read},
    os::fd::OwnedFd,
    path::{Component, Path, PathBuf},
    rc::Rc,
};

use nix::sys::stat::{Mode, SFlag, mknod};
use rustix::fs::{AtFlags, CWD, OFlags, ResolveFlags, linkat, openat2, unlinkat};

/// Marks a deletion in a layer.
const WHITEOUT: &str = ".wh.";
/// Marks a folder that hides all of the same folder below.
const OPAQUE: &str = ".wh..wh..opq";
/// Longest that all may be that an archive says of one entry, bytes: its names and attributes are read into memory. So Go has it.
const HEADER_BYTES_MAX: u64 = 1 << 20;
/// The same for all folders of a layer together, which are remembered to its end.
const FOLDERS_BYTES_MAX: u64 = 256 << 20;

/// What is remembered of a layer, in a file beside its folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unpacked {
    /// Bytes of its files.
    pub size: u64,
    /// Folders that it does not have itself, though something of it lies in them.
    pub implied: Vec<PathBuf>,
}

impl Unpacked {
    /// Where it is written down.
    pub fn file(layer: &Path) -> PathBuf {
        layer.with_extension("size")
    }

    /// Of a layer that is there.
    pub fn of(layer: &Path) -> Option<Self> {
        if !layer.is_dir() {
            return None;
        }
        let text = fs::read_to_string(Self::file(layer)).ok()?;
        let mut lines = text.lines();
        Some(Self { size: lines.next()?.parse().ok()?, implied: lines.map(PathBuf::from).collect() })
    }

    /// Writes this down, for [`Self::file`].
    pub fn write(&self, file: &Path) -> io::Result<()> {
        // No builder that leaves folders out has names that are no text.
        let lines = self.implied.iter().filter_map(|path| path.to_str()).filter(|path| !path.contains('\n'));
        let text: Vec<String> = std::iter::once(self.size.to_string()).chain(lines.map(str::to_owned)).collect();
        fs::write(file, text.join("\n"))
    }
}

/// Folders on the way to what a layer has, and those that it has itself.
#[derive(Default)]
struct Ways {
    needed: BTreeSet<PathBuf>,
    own: BTreeSet<PathBuf>,
}

impl Ways {
    fn note(&mut self, path: &Path, is_own: bool) {
        let path: PathBuf = path.components().filter(|part| matches!(part, Component::Normal(_))).collect();
        for folder in path.ancestors().skip(1) {
            if !self.needed.insert(folder.to_owned()) {
                break;
            }
        }
        if is_own {
            self.own.insert(path);
        }
    }

    fn implied(self) -> Vec<PathBuf> {
        self.needed.into_iter().filter(|folder| !folder.as_os_str().is_empty() && !self.own.contains(folder)).collect()
    }
}

/// A source of which no more than `left` bytes may be read.
struct Bounded<R> {
    source: R,
    left: Rc<Cell<u64>>,
}

impl<R: Read> Read for Bounded<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.left.get();
        if left == 0 {
            return Err(refused("it says too much of one entry"));
        }
        let room = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        let read = self.source.read(&mut buffer[..room])?;
        self.left.set(left - read as u64);
        Ok(read)
    }
}

fn refused(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the layer is refused: {why}"))
}

/// Unpacks into an empty folder.
pub fn unpack(tar: impl Read, target: &Path) -> io::Result<Unpacked> {
    fs::create_dir_all(target)?;
    let left = Rc::new(Cell::new(HEADER_BYTES_MAX));
    let mut archive = tar::Archive::new(Bounded { source: tar, left: Rc::clone(&left) });
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(true);
    archive.set_preserve_mtime(true);
    archive.set_unpack_xattrs(true);
    archive.set_overwrite(true);
    let (mut size, mut ways) = (0, Ways::default());
    // Folders come last: writing into them changes their times and a read-only one takes nothing.
    let (mut folders, mut folders_bytes) = (Vec::new(), 0);
    for entry in archive.entries()? {
        let header_bytes = HEADER_BYTES_MAX - left.replace(u64::MAX);
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let kind = entry.header().entry_type();
        ways.note(&path, kind.is_dir() || kind.is_symlink());
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        if let Some(hidden) = name.strip_prefix(WHITEOUT) {
            let parent = inside(target, path.parent().unwrap_or(Path::new("")))?;
            fs::create_dir_all(&parent)?;
            if name == OPAQUE {
                xattr::set(&parent, "trusted.overlay.opaque", b"y")?;
            } else {
                mknod(&parent.join(hidden), SFlag::S_IFCHR, Mode::empty(), 0)?;
            }
        } else if kind.is_dir() {
            fs::create_dir_all(inside(target, &path)?)?;
            folders_bytes += header_bytes;
            if folders_bytes > FOLDERS_BYTES_MAX {
                return Err(refused("it says too much of its folders"));
            }
            folders.push(entry);
        } else if kind.is_hard_link() {
            let to = entry.link_name()?.ok_or_else(|| refused("a link leads nowhere"))?;
            link(target, &to, &path)?;
        } else {
            size += entry.size();
            entry.unpack_in(target)?;
            // Nothing but headers is left to read before the next one.
            io::copy(&mut entry, &mut io::sink())?;
        }
        left.set(HEADER_BYTES_MAX);
    }
    folders.sort_by(|left, right| right.path_bytes().cmp(&left.path_bytes()));
    for mut folder in folders {
        folder.unpack_in(target)?;
    }
    Ok(Unpacked { size, implied: ways.implied() })
}

/// Gives a file of the layer another name, `path`. Both are paths within the layer, whether they begin with a slash or not: some
/// builders write one, and the tar crate would take it for the node's root.
fn link(target: &Path, file: &Path, path: &Path) -> io::Result<()> {
    let root = openat2(CWD, target, OFlags::PATH | OFlags::CLOEXEC, rustix::fs::Mode::empty(), ResolveFlags::empty())?;
    let open = |path: &Path| -> io::Result<OwnedFd> {
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        Ok(openat2(&root, folder, flags, rustix::fs::Mode::empty(), resolve)?)
    };
    let (Some(from), Some(to)) = (file.file_name(), path.file_name()) else { return Err(refused("a link has no name")) };
    let there = match open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            fs::create_dir_all(inside(target, path.parent().unwrap_or(Path::new("")))?)?;
            open(path)?
        }
        other => other?,
    };
    let missing =
        |error: io::Error| io::Error::new(error.kind(), format!("{}, a link to {}: {error}", path.display(), file.display()));
    let here = open(file).map_err(missing)?;
    match unlinkat(&there, to, AtFlags::empty()) {
        Ok(()) | Err(rustix::io::Errno::NOENT) => {}
        Err(error) => return Err(missing(error.into())),
    }
    linkat(&here, from, &there, to, AtFlags::empty()).map_err(|error| missing(error.into()))
}

/// `path` below `target`, provided that nothing on the way leads out of it.
pub fn inside(target: &Path, path: &Path) -> io::Result<PathBuf> {
    let refused = || refused(&format!("{} leads out of it", path.display()));
    let mut whole = target.to_owned();
    for component in path.components() {
        match component {
            Component::Normal(part) => whole.push(part),
            Component::CurDir | Component::RootDir => continue,
            _ => return Err(refused()),
        }
        if whole.symlink_metadata().is_ok_and(|metadata| metadata.is_symlink()) {
            return Err(refused());
        }
    }
    Ok(whole)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn layer(entries: &[(&str, Option<&str>)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (path, contents) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_mode(if contents.is_some() { 0o644 } else { 0o755 });
            header.set_entry_type(if contents.is_some() { tar::EntryType::Regular } else { tar::EntryType::Directory });
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(0);
            header.set_size(contents.map_or(0, |contents| contents.len() as u64));
            // As a hostile archive would: the builder itself refuses such names.
            let name = path.as_bytes();
            header.as_mut_bytes()[..name.len()].copy_from_slice(name);
            header.set_cksum();
            builder.append(&header, contents.unwrap_or_default().as_bytes()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn files_and_folders_are_there() {
        let folder = tempfile::tempdir().unwrap();
        let entries = [("./etc/", None), ("etc/passwd", Some("root")), ("usr/bin/tool", Some("")), ("usr/bin/other", Some(""))];
        let unpacked = unpack(&layer(&entries)[..], folder.path()).unwrap();
        assert_eq!(unpacked, Unpacked { size: 4, implied: vec!["usr".into(), "usr/bin".into()] });
        let place = folder.path().join("etc");
        unpacked.write(&Unpacked::file(&place)).unwrap();
        assert_eq!(Unpacked::of(&place), Some(unpacked));
        assert_eq!(fs::read_to_string(folder.path().join("etc/passwd")).unwrap(), "root");
    }

    #[test]
    #[ignore = "needs root"]
    fn deletions_become_what_overlayfs_reads() {
        use std::os::unix::fs::FileTypeExt;
        let folder = tempfile::tempdir().unwrap();
        unpack(&layer(&[("a/.wh.gone", Some("")), ("b/.wh..wh..opq", Some(""))])[..], folder.path()).unwrap();
        assert!(folder.path().join("a/gone").symlink_metadata().unwrap().file_type().is_char_device());
        let opaque = xattr::get(folder.path().join("b"), "trusted.overlay.opaque");
        // Not every file system keeps trusted attributes.
        assert_eq!(opaque.unwrap_or(Some(b"y".to_vec())), Some(b"y".to_vec()));
    }

    #[test]
    fn hard_links_lead_within_the_layer() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("layer");
        fs::write(folder.path().join("x"), "outside").unwrap();
        let linked = |to: &str| {
            let mut archive = tar::Builder::new(layer(&[("usr/a", Some("a")), ("usr/b", Some("old"))]));
            // Without the two empty blocks at its end.
            let length = archive.get_ref().len() - 1024;
            archive.get_mut().truncate(length);
            for name in ["usr/b", "bin/c"] {
                let mut header = tar::Header::new_gnu();
                header.set_entry_type(tar::EntryType::Link);
                header.set_size(0);
                archive.append_link(&mut header, name, to).unwrap();
            }
            archive.into_inner().unwrap()
        };
        for to in ["/usr/a", "usr/a"] {
            unpack(&linked(to)[..], &target).unwrap();
            for name in ["usr/b", "bin/c"] {
                assert_eq!(fs::read_to_string(target.join(name)).unwrap(), "a", "{name} -> {to}");
            }
            fs::remove_dir_all(&target).unwrap();
        }
        assert!(unpack(&linked("/../x")[..], &target).is_err());
    }

    #[test]
    fn what_is_said_of_an_entry_is_read_to_a_limit() {
        let folder = tempfile::tempdir().unwrap();
        let mut long = tar::Header::new_gnu();
        long.set_entry_type(tar::EntryType::GNULongName);
        long.set_size(1 << 40);
        long.set_cksum();
        let error = unpack(long.as_bytes().chain(io::repeat(b'a')), folder.path()).unwrap_err().to_string();
        assert!(error.contains("too much"), "{error}");
        let big = "x".repeat(3 << 20);
        let unpacked = unpack(&layer(&[("big", Some(&big)), ("small", Some(""))])[..], folder.path()).unwrap();
        assert_eq!(unpacked.size, 3 << 20, "files may be as long as they like");
    }

    #[test]
    fn nothing_is_written_outside() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("layer");
        let result = unpack(&layer(&[("../outside", Some("x"))])[..], &target);
        assert!(!folder.path().join("outside").exists(), "{result:?}");
        assert!(unpack(&layer(&[("../.wh.victim", Some(""))])[..], &target).is_err());
    }
}
