//! Unpacks a layer's tar stream into a directory for overlayfs, with the semantics of containerd's
//! `archive.Apply`.
//!
//! Whiteouts become character devices 0/0 and opaque directories:
//! <https://github.com/opencontainers/image-spec/blob/main/layer.md>.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs::{self, File},
    io::{self, Read},
    os::unix::{
        ffi::OsStrExt,
        fs::{PermissionsExt, symlink},
    },
    path::{Path, PathBuf},
};

use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use rustix::fs::Timespec;
use tar::EntryType;

use super::{
    pax::{BLOCK, Records},
    tree::{self, Attributes, invalid_data, opaque_xattr, with_path},
};
use crate::user_namespace;

/// Prefix of an entry that deletes a file of the lower layers.
const WHITEOUT: &[u8] = b".wh.";
/// Name of an entry that hides the lower layers' contents of its directory.
const OPAQUE: &str = ".wh..wh..opq";
/// Maximum total size of one entry's headers, which are buffered in memory. Go uses the same limit.
const HEADER_BYTES_MAX: usize = 1 << 20;

/// Metadata of an unpacked layer, stored in a file next to its directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LayerMetadata {
    /// Total size of the layer's files, in bytes.
    pub size: u64,
    /// Implied directories: parent directories that have no tar entry of their own.
    pub implied_directories: Vec<PathBuf>,
    /// Hard links whose target is not in this layer, as path and target.
    pub links: Vec<(PathBuf, PathBuf)>,
}

impl LayerMetadata {
    /// The metadata file of a layer directory.
    pub fn path(layer: &Path) -> PathBuf {
        layer.with_extension("size")
    }

    /// Reads the metadata. Returns `None` if the layer does not exist.
    pub fn read(layer: &Path) -> Option<Self> {
        if !layer.is_dir() {
            return None;
        }
        let text = fs::read_to_string(Self::path(layer)).ok()?;
        let mut lines = text.lines();
        let mut unpacked = Self { size: lines.next()?.parse().ok()?, ..Self::default() };
        for line in lines {
            match line.strip_prefix('\0') {
                Some(link) => unpacked.links.push(serde_json::from_str(link).ok()?),
                None => unpacked.implied_directories.push(line.into()),
            }
        }
        Some(unpacked)
    }

    /// Writes the size, then a line for each implied directory, then a NUL and a JSON pair for each
    /// link.
    pub fn write(&self, file: &Path) -> io::Result<()> {
        // Paths that are not UTF-8 or contain a newline are skipped; such a directory keeps the
        // default owner and mode.
        let implied = self
            .implied_directories
            .iter()
            .filter_map(|path| path.to_str())
            .filter(|path| !path.contains('\n'));
        let mut lines: Vec<String> =
            std::iter::once(self.size.to_string()).chain(implied.map(str::to_owned)).collect();
        for link in &self.links {
            lines.push(format!("\0{}", serde_json::to_string(link)?));
        }
        fs::write(file, lines.join("\n")).map_err(with_path(file))
    }
}

/// A reader that copies the bytes it reads into `headers` while that is `Some`. Fails above
/// [`HEADER_BYTES_MAX`].
struct HeaderRecorder<'a, R> {
    source: R,
    headers: &'a RefCell<Option<Vec<u8>>>,
}

impl<R: Read> Read for HeaderRecorder<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.source.read(buffer)?;
        if let Some(headers) = self.headers.borrow_mut().as_mut() {
            if headers.len() + read > HEADER_BYTES_MAX {
                return Err(invalid_data("the headers of an entry exceed 1 MiB"));
            }
            headers.extend_from_slice(&buffer[..read]);
        }
        Ok(read)
    }
}

/// Unpacks into `target`, which is empty or missing. The caller detects truncation by the stream's
/// digest.
pub fn unpack(tar: impl Read, target: &Path) -> io::Result<LayerMetadata> {
    fs::create_dir_all(target)
        .and_then(|()| fs::set_permissions(target, PermissionsExt::from_mode(0o755)))
        .map_err(with_path(target))?;
    let headers = RefCell::new(Some(Vec::new()));
    // Go accepts a stream that ends without the last file's padding, and some builders rely on
    // that.
    let padded = tar.chain(io::repeat(0).take(2 * BLOCK as u64));
    let mut archive = tar::Archive::new(HeaderRecorder { source: padded, headers: &headers });
    let mut writer = Writer { root: target.to_owned(), ..Writer::default() };
    for entry in archive.entries()? {
        let mut entry = entry?;
        let records = Records::parse(&headers.take().unwrap_or_default());
        let name = records
            .get("GNU.sparse.name")
            .map_or_else(|| entry.path_bytes().into_owned(), <[u8]>::to_vec);
        let path = tree::clean(Path::new(OsStr::from_bytes(&name)));
        let kind = match entry.header().entry_type() {
            EntryType::Regular if name.ends_with(b"/") => EntryType::Directory,
            kind => kind,
        };
        if kind != EntryType::XGlobalHeader {
            writer.add(&path, kind, &mut entry, &records).map_err(with_path(&path))?;
        }
        // Holes take no space in the archive, so discarding them could take forever.
        if kind == EntryType::GNUSparse && entry.read(&mut [0])? > 0 {
            return Err(invalid_data(format!("{}: unexpected sparse contents", path.display())));
        }
        io::copy(&mut entry, &mut io::sink())?;
        headers.replace(Some(Vec::new()));
    }
    writer.finish()
}

/// The state of a layer being unpacked. Paths are relative to `root` and free of symbolic links.
#[derive(Default)]
struct Writer {
    root: PathBuf,
    size: u64,
    implied: BTreeSet<PathBuf>,
    links: BTreeMap<PathBuf, PathBuf>,
    /// Modification times of directories, set last because creating an entry changes them.
    times: BTreeMap<PathBuf, Timespec>,
}

impl Writer {
    fn add(
        &mut self,
        path: &Path,
        kind: EntryType,
        entry: &mut tar::Entry<'_, impl Read>,
        records: &Records,
    ) -> io::Result<()> {
        // The entry of the root directory is ignored.
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(()) };
        let parent = tree::resolve(&self.root, parent)?;
        self.create_parents(&parent)?;
        if name == OPAQUE {
            return xattr::set(self.root.join(parent), opaque_xattr(), b"y");
        }
        if let Some(hidden) = name.as_bytes().strip_prefix(WHITEOUT) {
            return self.add_whiteout(&parent, OsStr::from_bytes(hidden));
        }
        let path = parent.join(name);
        let file = self.root.join(&path);
        let attributes = read_attributes(entry.header(), records)?;
        let link_target = || {
            entry
                .link_name()?
                .map(|to| to.into_owned())
                .ok_or_else(|| invalid_data("the link has no target"))
        };
        match kind {
            EntryType::Directory => {
                self.create_directory(&path)?;
                self.implied.remove(&path);
                self.times.insert(path, attributes.modified);
            }
            EntryType::Link => return self.add_hard_link(path, &tree::clean(&link_target()?)),
            EntryType::Symlink => {
                self.remove(&path)?;
                symlink(link_target()?, &file)?;
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                self.remove(&path)?;
                self.size = self.size.saturating_add(entry.size());
                records.write_contents(entry, &mut File::create_new(&file)?)?;
            }
            EntryType::Fifo => {
                self.remove(&path)?;
                mknod(&file, SFlag::S_IFIFO, Mode::empty(), 0)?;
            }
            // Only the initial user namespace can create devices. A container gets those that it
            // needs in its own /dev.
            EntryType::Char | EntryType::Block if user_namespace::is_inside() => {
                return self.remove(&path);
            }
            EntryType::Char | EntryType::Block => {
                self.remove(&path)?;
                let number =
                    |field: io::Result<Option<u32>>| u64::from(field.ok().flatten().unwrap_or(0));
                let device = makedev(
                    number(entry.header().device_major()),
                    number(entry.header().device_minor()),
                );
                mknod(
                    &file,
                    if kind == EntryType::Char { SFlag::S_IFCHR } else { SFlag::S_IFBLK },
                    Mode::empty(),
                    device,
                )?;
            }
            other => {
                return Err(invalid_data(format!(
                    "unsupported tar entry type {:?}",
                    char::from(other.as_byte())
                )));
            }
        }
        attributes.apply(&file)
    }

    fn create_parents(&mut self, parent: &Path) -> io::Result<()> {
        let missing: Vec<&Path> =
            parent.ancestors().take_while(|path| !self.root.join(path).is_dir()).collect();
        for path in missing.into_iter().rev() {
            if self
                .root
                .join(path)
                .symlink_metadata()
                .is_ok_and(|metadata| !tree::is_whiteout(&metadata))
            {
                return Err(invalid_data(format!("{} is not a directory", path.display())));
            }
            if !self.create_directory(path)? {
                self.implied.insert(path.to_owned());
            }
        }
        Ok(())
    }

    /// Keeps an existing directory and replaces anything else. Returns whether it replaced a
    /// whiteout.
    fn create_directory(&mut self, path: &Path) -> io::Result<bool> {
        let directory = self.root.join(path);
        let existing = directory.symlink_metadata().ok();
        if existing.as_ref().is_some_and(fs::Metadata::is_dir) {
            return Ok(false);
        }
        self.remove(path)?;
        tree::create_directory(&directory)?;
        let was_whiteout = existing.as_ref().is_some_and(tree::is_whiteout);
        if was_whiteout {
            xattr::set(&directory, opaque_xattr(), b"y")?;
        }
        Ok(was_whiteout)
    }

    /// Removes any file or directory that earlier entries created at `path`.
    fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.links.remove(path);
        let file = self.root.join(path);
        match file.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => {
                self.implied.retain(|inner| !inner.starts_with(path));
                self.links.retain(|inner, _| !inner.starts_with(path));
                self.times.retain(|inner, _| !inner.starts_with(path));
                fs::remove_dir_all(file)
            }
            Ok(_) => fs::remove_file(file),
            Err(_) => Ok(()),
        }
    }

    /// Hides `name` in the lower layers. A whiteout never removes an entry of its own layer.
    fn add_whiteout(&self, parent: &Path, name: &OsStr) -> io::Result<()> {
        if name.is_empty() || name == "." || name == ".." {
            return Err(invalid_data("invalid whiteout name"));
        }
        let file = self.root.join(parent).join(name);
        match file.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => xattr::set(&file, opaque_xattr(), b"y"),
            Ok(_) => Ok(()),
            Err(_) => Ok(mknod(&file, SFlag::S_IFCHR, Mode::empty(), 0)?),
        }
    }

    fn add_hard_link(&mut self, path: PathBuf, target: &Path) -> io::Result<()> {
        let (Some(parent), Some(name)) = (target.parent(), target.file_name()) else {
            return Err(invalid_data("the link's target is the root directory"));
        };
        let target = tree::resolve(&self.root, parent)?.join(name);
        if target == path {
            return Ok(());
        }
        self.remove(&path)?;
        let source = self.root.join(&target);
        if source.symlink_metadata().is_ok_and(|metadata| !tree::is_whiteout(&metadata)) {
            return fs::hard_link(source, self.root.join(path));
        }
        let target = self.links.get(&target).cloned().unwrap_or(target);
        self.links.insert(path, target);
        Ok(())
    }

    fn finish(self) -> io::Result<LayerMetadata> {
        for (path, time) in &self.times {
            tree::set_modified(&self.root.join(path), *time).map_err(with_path(path))?;
        }
        Ok(LayerMetadata {
            size: self.size,
            implied_directories: self.implied.into_iter().collect(),
            links: self.links.into_iter().collect(),
        })
    }
}

/// Reads an entry's owner, mode, xattrs and mtime. Blank numeric fields count as zero, as in Go.
fn read_attributes(header: &tar::Header, records: &Records) -> io::Result<Attributes> {
    let id = |key: &str, field: io::Result<u64>| {
        let id = records.number(key).or(field.ok()).unwrap_or(0);
        u32::try_from(id).map_err(|_| invalid_data(format!("{key} {id} is out of range")))
    };
    let seconds = header.mtime().ok().and_then(|seconds| i64::try_from(seconds).ok()).unwrap_or(0);
    Ok(Attributes {
        owner: (id("uid", header.uid())?, id("gid", header.gid())?),
        mode: (!header.entry_type().is_symlink()).then(|| header.mode().unwrap_or(0) & 0o7777),
        xattrs: records.xattrs(),
        modified: records.modified().unwrap_or(Timespec { tv_sec: seconds, tv_nsec: 0 }),
    })
}

/// Joins `path` to `target`. Fails if any component is `..` or a symbolic link.
pub fn join_within(target: &Path, path: &Path) -> io::Result<PathBuf> {
    let mut joined = target.to_owned();
    for name in path.iter().filter(|name| *name != "/" && *name != ".") {
        joined.push(name);
        if name == ".." || joined.is_symlink() {
            return Err(invalid_data(format!("{} is outside of the layer", path.display())));
        }
    }
    Ok(joined)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::{super::testing::Tar, *};

    fn layer(entries: &[(&str, Option<&str>)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (path, contents) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_mode(if contents.is_some() { 0o644 } else { 0o755 });
            header.set_entry_type(if contents.is_some() {
                tar::EntryType::Regular
            } else {
                tar::EntryType::Directory
            });
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(0);
            header.set_size(contents.map_or(0, |contents| contents.len() as u64));
            // Write the name directly, as a malicious archive would: the builder rejects unsafe
            // paths.
            let name = path.as_bytes();
            header.as_mut_bytes()[..name.len()].copy_from_slice(name);
            header.set_cksum();
            builder.append(&header, contents.unwrap_or_default().as_bytes()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    #[ignore = "needs root"]
    fn files_and_directories_are_unpacked() {
        let directory = tempfile::tempdir().unwrap();
        let entries = [
            ("./etc/", None),
            ("etc/passwd", Some("root")),
            ("usr/bin/tool", Some("")),
            ("usr/bin/other", Some("")),
        ];
        let unpacked = unpack(&layer(&entries)[..], directory.path()).unwrap();
        assert_eq!(
            unpacked,
            LayerMetadata {
                size: 4,
                implied_directories: vec!["usr".into(), "usr/bin".into()],
                links: Vec::new()
            }
        );
        let path_in_layer = directory.path().join("etc");
        unpacked.write(&LayerMetadata::path(&path_in_layer)).unwrap();
        assert_eq!(LayerMetadata::read(&path_in_layer), Some(unpacked));
        assert_eq!(fs::read_to_string(directory.path().join("etc/passwd")).unwrap(), "root");
    }

    #[test]
    #[ignore = "needs root"]
    fn whiteouts_are_converted_to_overlayfs_format() {
        use std::os::unix::fs::FileTypeExt;
        let directory = tempfile::tempdir().unwrap();
        unpack(
            &layer(&[("a/.wh.gone", Some("")), ("b/.wh..wh..opq", Some(""))])[..],
            directory.path(),
        )
        .unwrap();
        assert!(
            directory
                .path()
                .join("a/gone")
                .symlink_metadata()
                .unwrap()
                .file_type()
                .is_char_device()
        );
        let opaque = xattr::get(directory.path().join("b"), "trusted.overlay.opaque");
        // Not every file system keeps trusted attributes.
        assert_eq!(opaque.unwrap_or(Some(b"y".to_vec())), Some(b"y".to_vec()));
    }

    #[test]
    #[ignore = "needs root"]
    fn hard_links_resolve_within_the_layer() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("layer");
        fs::write(directory.path().join("x"), "outside").unwrap();
        let linked = |to: &str| {
            let mut archive =
                tar::Builder::new(layer(&[("usr/a", Some("a")), ("usr/b", Some("old"))]));
            // Strip the two end-of-archive blocks.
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
        let unpacked = unpack(&linked("/../x")[..], &target).unwrap();
        assert_eq!(
            unpacked.links,
            [("bin/c".into(), "x".into()), ("usr/b".into(), "x".into())],
            "the links are recorded for resolution in the lower layers"
        );
        assert!(!target.join("bin/c").exists() && !target.join("usr/b").exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn entry_header_size_is_limited() {
        let directory = tempfile::tempdir().unwrap();
        let mut long = tar::Header::new_gnu();
        long.set_entry_type(tar::EntryType::GNULongName);
        long.set_size(1 << 40);
        long.set_cksum();
        let error = unpack(long.as_bytes().chain(io::repeat(b'a')), directory.path())
            .unwrap_err()
            .to_string();
        assert!(error.contains("exceed"), "{error}");
        let big = "x".repeat(3 << 20);
        let unpacked =
            unpack(&layer(&[("big", Some(&big)), ("small", Some(""))])[..], directory.path())
                .unwrap();
        assert_eq!(unpacked.size, 3 << 20, "the limit does not apply to file contents");
    }

    #[test]
    #[ignore = "needs root"]
    fn paths_and_symlinks_cannot_escape_the_layer_root() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("layer");
        let layer = Tar::new()
            .file("../above", b"x")
            .symlink("lib", "/usr/lib")
            .file("lib/a", b"a")
            .symlink("up", "../..");
        let unpacked = unpack(&layer.file("up/b", b"b").finish()[..], &target).unwrap();
        assert!(["above", "usr/lib/a", "b"].iter().all(|path| target.join(path).is_file()));
        assert_eq!(unpacked.implied_directories, ["usr", "usr/lib"].map(PathBuf::from));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        assert!(unpack(&Tar::new().file("a/.wh...", b"").finish()[..], &target).is_err());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_later_entry_replaces_an_earlier_one_of_any_type() {
        let directory = tempfile::tempdir().unwrap();
        let layer = Tar::new()
            .file("a/inner", b"")
            .file("a", b"file")
            .file("b", b"")
            .directory("b", 0o700, 0);
        let mut layer = layer.symlink("c", "a").file("c", b"own").finish();
        // Some builders omit the padding of the last file and the end-of-archive blocks.
        layer.truncate(layer.len() - 1024 - 509);
        unpack(&layer[..], directory.path()).unwrap();
        let read = |name: &str| fs::read_to_string(directory.path().join(name)).unwrap();
        assert_eq!([read("a"), read("c")], ["file", "own"]);
        assert!(directory.path().join("b").is_dir());
    }

    #[test]
    #[ignore = "needs root"]
    fn special_files_and_metadata_are_preserved() {
        use std::os::unix::fs::{FileTypeExt, MetadataExt};
        let directory = tempfile::tempdir().unwrap();
        let stat = |name: &str| directory.path().join(name).symlink_metadata().unwrap();
        let xattr = |path: &str, name: &str| xattr::get(directory.path().join(path), name).unwrap();
        // The bit mask of CAP_DAC_OVERRIDE and CAP_FOWNER is 0x0a, so this PAX value contains a
        // newline.
        let capability = [&[1, 0, 0, 2, b'\n'][..], &[0; 15]].concat();
        let sparse = [&b"1\n4\n2\n"[..], &[0; 506], b"hi"].concat();
        let layer = Tar::new()
            .directory("./", 0o700, 5)
            .pax(&[
                ("SCHILY.xattr.user.note", b"x"),
                ("SCHILY.xattr.trusted.overlay.opaque", b"y"),
                ("mtime", b"7.5"),
            ])
            .directory("home", 0o2750, 1000)
            .pax(&[
                ("SCHILY.xattr.security.capability", &capability),
                ("SCHILY.xattr.com.apple.x", b"1"),
                ("uid", b"3000000"),
            ])
            .file("home/tool", b"")
            .special("pipe", tar::EntryType::Fifo)
            .special("null", tar::EntryType::Char)
            .pax(&[("GNU.sparse.name", b"sparse"), ("GNU.sparse.realsize", b"8")])
            .file("GNUSparseFile.0/sparse", &sparse)
            .file(".wh.first", b"")
            .file("first/new", b"")
            .file("second/new", b"")
            .file(".wh.second", b"");
        unpack(&layer.finish()[..], directory.path()).unwrap();
        assert_eq!((stat("").mode() & 0o7777, stat("").uid()), (0o755, 0));
        let home = stat("home");
        assert_eq!(
            (home.mode() & 0o7777, home.uid(), home.mtime(), home.mtime_nsec()),
            (0o2750, 1000, 7, 500_000_000)
        );
        assert_eq!(
            (xattr("home", "user.note"), xattr("home", opaque_xattr())),
            (Some(b"x".to_vec()), None)
        );
        assert_eq!(xattr("home/tool", "security.capability"), Some(capability));
        assert_eq!((stat("home/tool").uid(), stat("home/tool").mtime()), (3_000_000, 0));
        assert!(stat("pipe").file_type().is_fifo() && stat("null").file_type().is_char_device());
        assert_eq!(stat("null").rdev(), makedev(1, 3));
        assert_eq!(fs::read(directory.path().join("sparse")).unwrap(), b"\0\0\0\0hi\0\0");
        for name in ["first", "second"] {
            assert!(
                xattr(name, opaque_xattr()).is_some() && stat(&format!("{name}/new")).is_file(),
                "{name}"
            );
        }
    }
}
