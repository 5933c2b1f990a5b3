//! Fits layers to those below them, where a file's folder is not in the layer itself.
//!
//! Most builders write down each folder on the way to a file. Some don't, and mean the folder that is there: on Debian `bin/tool` is
//! a file in `usr/bin`, and `tmp/file` leaves `/tmp` open to everybody. Each layer is unpacked by itself, and overlayfs would show
//! the folder that was made for the file. Such a layer gets a second place, with the same files where they belong.
//! Invariant: whoever makes an image says where its links lead, and the kubelet is root. None is followed on the node.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::{FileTypeExt, MetadataExt, chown},
    path::{Component, Path, PathBuf},
};

use sha2::{Digest, Sha256};

use super::{
    ImageStore,
    layer::{Unpacked, inside},
};

/// Stands between a layer's digest and the name of what was changed of it.
const CHANGED: char = '+';
/// Links that are followed on one way, as many as the kernel follows.
const LINKS_MAX: usize = 40;

/// The layer of which this is a place.
pub fn origin(place: &str) -> &str {
    place.split_once(CHANGED).map_or(place, |(digest, _)| digest)
}

/// Names of the places at which layers, lowest first, fit on one another: their digests, for nearly all. For who is alone in the
/// store.
pub fn places(store: &ImageStore, digests: &[String]) -> io::Result<Vec<String>> {
    let (mut names, mut below) = (Vec::new(), Vec::new());
    for digest in digests {
        let layer = store.find_layer(digest);
        let changes = changes(&below, &Unpacked::of(&layer).unwrap_or_default().implied)?;
        let name = if changes.is_empty() { digest.clone() } else { format!("{digest}{CHANGED}{}", changes.name()) };
        let place = store.find_layer(&name);
        if !place.is_dir() {
            let unfinished = store.workshop().place();
            changes.make(&layer, &unfinished)?;
            fs::rename(&*unfinished, &place)?;
        }
        below.push(place);
        names.push(name);
    }
    Ok(names)
}

/// A folder that a layer does not have itself, as the layers below have it.
#[derive(Debug, PartialEq, Eq)]
struct Found {
    /// Where it is, below the root, links followed.
    path: PathBuf,
    /// Where it lies on the node; none where no layer has it.
    folder: Option<PathBuf>,
}

/// What there is at a path, in the highest layer that has it; a deletion hides those below.
fn look(below: &[PathBuf], path: &Path) -> Option<(PathBuf, fs::Metadata)> {
    let found = below.iter().rev().find_map(|layer| {
        inside(layer, path.parent().unwrap_or(path)).ok()?;
        let whole = layer.join(path);
        let metadata = whole.symlink_metadata().ok()?;
        Some((whole, metadata))
    });
    found.filter(|(_, metadata)| !metadata.file_type().is_char_device())
}

/// Follows a path through layers, lowest first, without leaving their root.
fn find(below: &[PathBuf], path: &Path) -> io::Result<Found> {
    let mut left: Vec<PathBuf> = parts(path).rev().collect();
    let (mut whole, mut links) = (PathBuf::new(), 0);
    while let Some(part) = left.pop() {
        if part == Path::new("..") {
            whole.pop();
            continue;
        }
        let next = whole.join(part);
        match look(below, &next) {
            Some((at, metadata)) if metadata.is_symlink() => {
                links += 1;
                if links > LINKS_MAX {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{} is a circle of links", path.display())));
                }
                let to = fs::read_link(at)?;
                if to.is_absolute() {
                    whole = PathBuf::new();
                }
                left.extend(parts(&to).rev());
            }
            _ => whole = next,
        }
    }
    let folder = look(below, &whole).filter(|(_, metadata)| metadata.is_dir()).map(|(folder, _)| folder);
    Ok(Found { path: whole, folder })
}

fn parts(path: &Path) -> impl DoubleEndedIterator<Item = PathBuf> {
    let is_step = |part: &Component<'_>| matches!(part, Component::Normal(_) | Component::ParentDir);
    path.components().filter(is_step).map(|part| PathBuf::from(part.as_os_str()))
}

/// What has to change about a layer. Empty for nearly all.
#[derive(Debug, Default, PartialEq, Eq)]
struct Changes {
    /// Folders whose contents belong elsewhere, the deepest first.
    moved: Vec<(PathBuf, PathBuf)>,
    /// Folders that are to be like others, which lie on the node: owner, group and mode.
    alike: Vec<(PathBuf, (u32, u32, u32))>,
}

/// Looks for what has to change about a layer that lacks the folders `implied`, so that it fits on layers, lowest first.
fn changes(below: &[PathBuf], implied: &[PathBuf]) -> io::Result<Changes> {
    let mut changes = Changes::default();
    let mut folders = BTreeSet::new();
    for folder in implied {
        let found = find(below, folder)?;
        folders.extend(found.path.ancestors().map(Path::to_owned));
        if found.path != *folder {
            changes.moved.push((folder.clone(), found.path));
        }
    }
    changes.moved.sort_by_key(|(from, _)| std::cmp::Reverse(from.components().count()));
    for folder in folders.into_iter().filter(|folder| !folder.as_os_str().is_empty()) {
        let Some(there) = find(below, &folder)?.folder else { continue };
        let metadata = fs::metadata(there)?;
        let like = (metadata.uid(), metadata.gid(), metadata.mode() & 0o7777);
        if like != (0, 0, 0o755) {
            changes.alike.push((folder, like));
        }
    }
    Ok(changes)
}

impl Changes {
    /// Whether the layer is right as it is.
    fn is_empty(&self) -> bool {
        self.moved.is_empty() && self.alike.is_empty()
    }

    /// Letters that say which changes these are.
    fn name(&self) -> String {
        hex::encode(&Sha256::digest(format!("{self:?}"))[..8])
    }

    /// Makes the changed layer at `target`, which shares the files of the one at `layer`.
    fn make(&self, layer: &Path, target: &Path) -> io::Result<()> {
        share(layer, target)?;
        // Looked at each time anew: links are among what is moved.
        let own = |folder: &Path| inside(target, folder).ok().filter(|folder| folder.is_dir());
        for (from, to) in &self.moved {
            let Some(from) = own(from) else { continue };
            let to = inside(target, to)?;
            fs::create_dir_all(&to)?;
            merge(&from, &to)?;
        }
        for (folder, (owner, group, mode)) in &self.alike {
            let Some(folder) = own(folder) else { continue };
            chown(&folder, Some(*owner), Some(*group))?;
            fs::set_permissions(&folder, std::os::unix::fs::PermissionsExt::from_mode(*mode))?;
        }
        Ok(())
    }
}

/// The same folders with the same files.
fn share(from: &Path, to: &Path) -> io::Result<()> {
    let metadata = fs::metadata(from)?;
    fs::create_dir(to)?;
    chown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    for name in xattr::list(from)? {
        if let Some(value) = xattr::get(from, &name)? {
            xattr::set(to, &name, &value)?;
        }
    }
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let there = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            share(&entry.path(), &there)?;
        } else {
            fs::hard_link(entry.path(), there)?;
        }
    }
    fs::set_permissions(to, metadata.permissions())
}

/// Moves what is in a folder into another one, and takes the first away.
fn merge(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let there = to.join(entry.file_name());
        if entry.file_type()?.is_dir() && there.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
            merge(&entry.path(), &there)?;
        } else {
            fs::rename(entry.path(), there)?;
        }
    }
    fs::remove_dir(from)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn files_lie_where_the_links_below_lead() {
        let folder = tempfile::tempdir().unwrap();
        let [base, layer, fitted] = ["base", "layer", "fitted"].map(|name| folder.path().join(name));
        fs::create_dir_all(base.join("usr/bin")).unwrap();
        symlink("usr/bin", base.join("bin")).unwrap();
        symlink("/bin", base.join("sbin")).unwrap();
        fs::create_dir_all(layer.join("bin")).unwrap();
        fs::create_dir_all(layer.join("sbin/deep")).unwrap();
        fs::write(layer.join("bin/tool"), "tool").unwrap();
        fs::write(layer.join("sbin/deep/other"), "other").unwrap();
        let implied = ["bin", "sbin", "sbin/deep"].map(PathBuf::from);
        let found = changes(&[base], &implied).unwrap();
        found.make(&layer, &fitted).unwrap();
        let read = |path: &str| fs::read_to_string(fitted.join(path)).unwrap();
        assert_eq!([read("usr/bin/tool"), read("usr/bin/deep/other")], ["tool", "other"]);
        assert!(!fitted.join("bin").exists() && !fitted.join("sbin").exists());
        assert!(layer.join("bin/tool").exists(), "other images have it as it is");
    }

    #[test]
    fn folders_stay_as_open_as_they_were() {
        let folder = tempfile::tempdir().unwrap();
        let [base, layer, fitted] = ["base", "layer", "fitted"].map(|name| folder.path().join(name));
        for at in [&base, &layer] {
            fs::create_dir_all(at.join("tmp")).unwrap();
        }
        fs::set_permissions(base.join("tmp"), fs::Permissions::from_mode(0o1777)).unwrap();
        let found = changes(&[base], &["tmp".into()]).unwrap();
        found.make(&layer, &fitted).unwrap();
        assert_eq!(fs::metadata(fitted.join("tmp")).unwrap().mode() & 0o7777, 0o1777);
    }

    #[test]
    fn links_lead_nowhere_else() {
        let folder = tempfile::tempdir().unwrap();
        let base = folder.path().join("base");
        fs::create_dir(&base).unwrap();
        symlink("../../../etc", base.join("out")).unwrap();
        symlink("circle", base.join("circle")).unwrap();
        let below = [base];
        assert_eq!(find(&below, Path::new("out/x")).unwrap().path, Path::new("etc/x"));
        assert!(find(&below, Path::new("circle")).is_err());
        assert!(changes(&below, &["new/folder".into()]).unwrap().is_empty());
    }

    #[test]
    fn nothing_is_put_on_the_node_by_a_link_of_the_layer() {
        for link in ["usr", "usr/bin", "usr/bin/deep"] {
            let folder = tempfile::tempdir().unwrap();
            let [base, layer, fitted, node] = ["base", "layer", "fitted", "node"].map(|name| folder.path().join(name));
            for at in [&base, &node, &layer.join("bin/deep")] {
                fs::create_dir_all(at).unwrap();
            }
            symlink("usr/bin", base.join("bin")).unwrap();
            fs::write(layer.join("bin/deep/tool"), "").unwrap();
            fs::create_dir_all(layer.join(link).parent().unwrap()).unwrap();
            symlink(&node, layer.join(link)).unwrap();
            assert!(changes(&[base], &["bin".into()]).unwrap().make(&layer, &fitted).is_err(), "{link}");
            assert_eq!(fs::read_dir(&node).unwrap().count(), 0, "{link}");
        }
    }

    #[test]
    fn nothing_of_the_node_is_taken_changed_or_looked_at_by_a_link() {
        let folder = tempfile::tempdir().unwrap();
        let [base, layer, fitted, node] = ["base", "layer", "fitted", "node"].map(|name| folder.path().join(name));
        for at in [base.join("out/open"), layer.clone(), node.join("open"), node.join("data")] {
            fs::create_dir_all(at).unwrap();
        }
        fs::set_permissions(base.join("out/open"), fs::Permissions::from_mode(0o777)).unwrap();
        fs::set_permissions(node.join("open"), fs::Permissions::from_mode(0o700)).unwrap();
        fs::write(node.join("data/secret"), "").unwrap();
        symlink("/loot", base.join("out/data")).unwrap();
        symlink(&node, layer.join("out")).unwrap();
        let found = changes(&[base], &["out/data".into(), "out/open".into()]).unwrap();
        found.make(&layer, &fitted).unwrap();
        assert!(node.join("data/secret").exists() && !fitted.join("loot").exists());
        assert_eq!(fs::metadata(node.join("open")).unwrap().mode() & 0o7777, 0o700);
        assert!(look(&[layer], Path::new("out/data")).is_none());
    }
}
