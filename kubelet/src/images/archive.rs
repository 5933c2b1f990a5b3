//! Random access to the files of an image archive: a tar file or a directory.
//!
//! A tar file is read in place, so its entry names are never used as paths on disk.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use super::{
    pax::BLOCK,
    tree::{self, invalid_data, with_path},
};

/// Maximum number of entries in a tar file.
const ENTRIES_MAX: usize = 1_000_000;
/// Maximum size of an index, manifest or configuration, in bytes.
const DOCUMENT_BYTES_MAX: u64 = 32 << 20;

/// Whether `block` is a tar header with a correct checksum.
pub fn is_tar_header(block: &[u8]) -> bool {
    let Some(block) = block.get(..BLOCK) else { return false };
    let mut header = tar::Header::from_byte_slice(block).clone();
    let stored = header.cksum().ok();
    header.set_cksum();
    stored.is_some() && stored == header.cksum().ok()
}

/// A file of an archive, as a byte range of a file on disk.
#[derive(Clone)]
pub struct Member {
    file: PathBuf,
    offset: u64,
    /// Length in bytes.
    pub size: u64,
}

impl Member {
    /// Opens the contents.
    pub fn open(&self) -> io::Result<impl Read + use<>> {
        let mut file = File::open(&self.file).map_err(with_path(&self.file))?;
        file.seek(SeekFrom::Start(self.offset)).map_err(with_path(&self.file))?;
        Ok(file.take(self.size))
    }
}

/// An opened archive.
pub enum Archive {
    /// A directory, such as an OCI layout.
    Directory(PathBuf),
    /// An uncompressed tar file.
    Tar {
        /// Regular files by path.
        files: BTreeMap<PathBuf, Member>,
        /// Targets of symbolic and hard links by path. `docker save` and podman use links for
        /// repeated layers.
        links: BTreeMap<PathBuf, PathBuf>,
        /// The top-level directory if all files share one, as after `tar cf image.tar layout`;
        /// otherwise empty.
        prefix: PathBuf,
    },
}

impl Archive {
    /// Indexes an uncompressed tar file.
    pub fn open_tar(path: &Path) -> io::Result<Self> {
        let file = File::open(path).map_err(with_path(path))?;
        let length = file.metadata().map_err(with_path(path))?.len();
        // Replace the tar crate's error messages, which contain raw header bytes.
        let map_corrupt = |error: io::Error| match error.raw_os_error() {
            Some(_) => with_path(path)(error),
            None => invalid_data("the tar archive is truncated or corrupt"),
        };
        let mut files = BTreeMap::<PathBuf, Member>::new();
        let mut links = BTreeMap::new();
        for (index, entry) in
            tar::Archive::new(file).entries_with_seek().map_err(map_corrupt)?.enumerate()
        {
            if index >= ENTRIES_MAX {
                return Err(invalid_data(format!(
                    "not an image archive: it has more than {ENTRIES_MAX} entries"
                )));
            }
            let entry = entry.map_err(map_corrupt)?;
            let name = tree::clean(&entry.path()?);
            let kind = entry.header().entry_type();
            let target = entry.link_name()?.unwrap_or_default().into_owned();
            if kind.is_file() {
                let member = Member {
                    file: path.to_owned(),
                    offset: entry.raw_file_position(),
                    size: entry.size(),
                };
                if member.offset.saturating_add(member.size) > length {
                    return Err(invalid_data(format!(
                        "the tar archive is truncated in {}",
                        name.display()
                    )));
                }
                files.insert(name, member);
            } else if kind.is_symlink() {
                links.insert(name, target);
            } else if kind.is_hard_link() {
                links.insert(name, Path::new("/").join(target));
            }
        }
        let top_directory =
            files.keys().next().and_then(|name| name.parent()?.iter().next()).map(PathBuf::from);
        let prefix = top_directory
            .filter(|top_directory| files.keys().all(|name| name.starts_with(top_directory)))
            .unwrap_or_default();
        Ok(Self::Tar { files, links, prefix })
    }

    /// Finds a file by name. In a tar file, links resolve within the archive; in a directory, they
    /// may point outside it.
    pub fn member(&self, name: &str) -> Option<Member> {
        match self {
            Self::Directory(root) => {
                // Symlinks in a user-supplied directory are trusted: Bazel and Nix link to blobs
                // outside the layout.
                let file = root.join(tree::clean(Path::new(name)));
                let size = file.metadata().ok().filter(std::fs::Metadata::is_file)?.len();
                Some(Member { file, offset: 0, size })
            }
            Self::Tar { files, links, prefix } => {
                let name = prefix.join(tree::clean(Path::new(name)));
                files
                    .get(&tree::resolve_with(&name, |path| links.get(path).cloned()).ok()?)
                    .cloned()
            }
        }
    }

    /// Reads a small file.
    pub fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let member = self.member(name).ok_or_else(|| missing_file_error(name))?;
        if member.size > DOCUMENT_BYTES_MAX {
            return Err(invalid_data(format!("{name} is too large: {} bytes", member.size)));
        }
        let mut bytes = Vec::new();
        member.open()?.read_to_end(&mut bytes).map_err(with_path(Path::new(name)))?;
        Ok(bytes)
    }

    /// Whether the archive appears to be an exported container file system instead of an image.
    pub fn is_root_file_system(&self) -> bool {
        let Self::Tar { files, .. } = self else { return false };
        files
            .keys()
            .any(|name| [".dockerenv", "bin", "etc", "usr"].iter().any(|top| name.starts_with(top)))
    }
}

/// The error for a file that an archive lacks.
pub fn missing_file_error(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{name} is missing from the archive"))
}
