//! Adapts a layer whose contents depend on the layers below it.
//!
//! Each layer is unpacked independently. A parent directory without a tar entry refers to the same
//! path in the lower layers: on Debian, `bin/tool` must go to `usr/bin`, and `tmp/file` must leave
//! `/tmp` world-writable. A hard link may also target a lower layer's file. Such a layer gets a
//! variant: a second directory that hard-links the same files at their resolved paths. Invariant:
//! an image's symbolic links are never resolved against the node's file system.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::{MetadataExt, chown},
    path::{Path, PathBuf},
};

use sha2::{Digest, Sha256};

use super::{
    layer::{LayerMetadata, join_within},
    pool::Pool,
    tree::{self, FileStrategy, invalid_data, with_path},
};

/// Separates a layer's digest from the identifier of its variant.
const VARIANT_SEPARATOR: char = '+';

/// The layer that `name` is a variant of, or `name` itself.
pub fn base_layer(name: &str) -> &str {
    name.split_once(VARIANT_SEPARATOR).map_or(name, |(digest, _)| digest)
}

/// Returns the names of the directories to stack for an image's layers, lowest first, creating
/// layer variants where needed. The caller must hold a lease on the layers.
pub fn resolve_layers(pool: &Pool, digests: &[String]) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    let mut lower_layers = Vec::new();
    for digest in digests {
        let layer = pool.layer(digest);
        let missing = || {
            io::Error::new(io::ErrorKind::NotFound, format!("layer {} is missing", layer.display()))
        };
        let unpacked = LayerMetadata::read(&layer).ok_or_else(missing)?;
        let changes = Changes {
            links: link_sources(&lower_layers, &unpacked.links)?,
            ..compute_changes(&lower_layers, &unpacked.implied_directories)?
        };
        let name = if changes.is_empty() {
            digest.clone()
        } else {
            format!("{digest}{VARIANT_SEPARATOR}{}", changes.short_hash())
        };
        if !pool.layer(&name).is_dir() {
            let staged = pool.staging().new_path();
            changes.create_variant(&layer, &staged).map_err(with_path(&layer))?;
            pool.publish(&name, &staged)?;
        }
        lower_layers.push(pool.layer(&name));
        names.push(name);
    }
    Ok(names)
}

/// Resolves the target of each hard link to the host path of the file in a lower layer.
fn link_sources(
    lower_layers: &[PathBuf],
    links: &[(PathBuf, PathBuf)],
) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    let source = |(path, target): &(PathBuf, PathBuf)| {
        let parent = resolve_directory(lower_layers, target.parent().unwrap_or(target))?.path;
        match lookup(lower_layers, &parent.join(target.file_name().unwrap_or_default())) {
            Some((file, metadata)) if !metadata.is_dir() => Ok((path.clone(), file)),
            _ => Err(invalid_data(format!(
                "{} is a hard link to {}, which no layer contains",
                path.display(),
                target.display()
            ))),
        }
    };
    links.iter().map(source).collect()
}

/// An implied directory, resolved in the lower layers.
#[derive(Debug, PartialEq, Eq)]
struct ResolvedDirectory {
    /// The path relative to the image root, with symlinks resolved.
    path: PathBuf,
    /// The directory on the node, or `None` if no layer contains it.
    directory: Option<PathBuf>,
}

/// The file that overlayfs would show at `path`. The parent components of `path` must not be
/// symbolic links.
fn lookup(lower_layers: &[PathBuf], path: &Path) -> Option<(PathBuf, fs::Metadata)> {
    for layer in lower_layers.iter().rev() {
        let mut file = layer.clone();
        let mut is_opaque = false;
        let mut names = path.iter().peekable();
        while let Some(name) = names.next() {
            file.push(name);
            let Ok(metadata) = file.symlink_metadata() else { break };
            if names.peek().is_none() {
                return (!tree::is_whiteout(&metadata)).then_some((file, metadata));
            }
            if !metadata.is_dir() {
                return None;
            }
            is_opaque |= xattr::get(&file, tree::opaque_xattr()).is_ok_and(|value| value.is_some());
        }
        if is_opaque {
            return None;
        }
    }
    None
}

/// Resolves a path in a stack of layers, lowest first.
fn resolve_directory(lower_layers: &[PathBuf], path: &Path) -> io::Result<ResolvedDirectory> {
    let path =
        tree::resolve_with(path, |prefix| fs::read_link(lookup(lower_layers, prefix)?.0).ok())?;
    let directory = lookup(lower_layers, &path)
        .filter(|(_, metadata)| metadata.is_dir())
        .map(|(directory, _)| directory);
    Ok(ResolvedDirectory { path, directory })
}

/// The differences between a layer and its variant. Empty for almost all layers.
#[derive(Debug, Default, PartialEq, Eq)]
struct Changes {
    /// Directories to move, as source and destination, deepest first.
    moved: Vec<(PathBuf, PathBuf)>,
    /// Directories with the owner, group and mode that they inherit from a lower layer.
    inherited: Vec<(PathBuf, (u32, u32, u32))>,
    /// Hard links to create, as the link's path and the host path of its target in a lower layer.
    links: Vec<(PathBuf, PathBuf)>,
}

/// Computes the changes needed to stack a layer with the `implied` directories on `lower_layers`
/// (lowest first).
fn compute_changes(lower_layers: &[PathBuf], implied: &[PathBuf]) -> io::Result<Changes> {
    let mut changes = Changes::default();
    let mut directories = BTreeSet::new();
    let is_implied: BTreeSet<&Path> = implied.iter().map(PathBuf::as_path).collect();
    let replaces_link = |parent: &Path| {
        !is_implied.contains(parent)
            && lookup(lower_layers, parent).is_some_and(|(_, metadata)| metadata.is_symlink())
    };
    // A directory with an entry of its own replaces a lower layer's symbolic link.
    for directory in implied.iter().filter(|directory| !directory.ancestors().any(replaces_link)) {
        let resolved = resolve_directory(lower_layers, directory)?;
        directories.extend(resolved.path.ancestors().map(Path::to_owned));
        if resolved.path != *directory {
            changes.moved.push((directory.clone(), resolved.path));
        }
    }
    changes.moved.sort_by_key(|(from, _)| std::cmp::Reverse(from.components().count()));
    for directory in directories.into_iter().filter(|directory| !directory.as_os_str().is_empty()) {
        let Some(existing) = resolve_directory(lower_layers, &directory)?.directory else {
            continue;
        };
        let metadata = fs::metadata(existing)?;
        let owner_and_mode = (metadata.uid(), metadata.gid(), metadata.mode() & 0o7777);
        if owner_and_mode != (0, 0, 0o755) {
            changes.inherited.push((directory, owner_and_mode));
        }
    }
    Ok(changes)
}

impl Changes {
    /// Whether the layer needs no variant.
    fn is_empty(&self) -> bool {
        self.moved.is_empty() && self.inherited.is_empty() && self.links.is_empty()
    }

    /// A short hash of the `Debug` output. It is part of directory names on disk, so the names of
    /// this type and its fields must not change.
    fn short_hash(&self) -> String {
        hex::encode(&Sha256::digest(format!("{self:?}"))[..8])
    }

    /// Creates the variant at `target`, with hard links to the files of `layer`.
    fn create_variant(&self, layer: &Path, target: &Path) -> io::Result<()> {
        tree::duplicate(layer, target, FileStrategy::Link)?;
        for (path, source) in &self.links {
            fs::hard_link(source, join_within(target, path)?).map_err(with_path(path))?;
        }
        // Revalidate on every use, because the moves can relocate symlinks.
        let existing_directory = |directory: &Path| {
            join_within(target, directory).ok().filter(|directory| directory.is_dir())
        };
        for (from, to) in &self.moved {
            let Some(from) = existing_directory(from) else { continue };
            let to = join_within(target, to)?;
            fs::create_dir_all(&to)?;
            merge(&from, &to)?;
        }
        for (directory, (owner, group, mode)) in &self.inherited {
            let Some(directory) = existing_directory(directory) else { continue };
            chown(&directory, Some(*owner), Some(*group))?;
            fs::set_permissions(&directory, std::os::unix::fs::PermissionsExt::from_mode(*mode))?;
        }
        Ok(())
    }
}

/// Moves the contents of `from` into `to`, then removes `from`.
fn merge(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let existing = to.join(entry.file_name());
        if entry.file_type()?.is_dir()
            && existing.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
        {
            merge(&entry.path(), &existing)?;
        } else {
            fs::rename(entry.path(), existing)?;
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
    fn files_are_moved_to_the_targets_of_lower_layer_symlinks() {
        let directory = tempfile::tempdir().unwrap();
        let [base, layer, variant] =
            ["base", "layer", "fitted"].map(|name| directory.path().join(name));
        fs::create_dir_all(base.join("usr/bin")).unwrap();
        symlink("usr/bin", base.join("bin")).unwrap();
        symlink("/bin", base.join("sbin")).unwrap();
        fs::create_dir_all(layer.join("bin")).unwrap();
        fs::create_dir_all(layer.join("sbin/deep")).unwrap();
        fs::write(layer.join("bin/tool"), "tool").unwrap();
        fs::write(layer.join("sbin/deep/other"), "other").unwrap();
        let implied = ["bin", "sbin", "sbin/deep"].map(PathBuf::from);
        let resolved = compute_changes(&[base], &implied).unwrap();
        resolved.create_variant(&layer, &variant).unwrap();
        let read = |path: &str| fs::read_to_string(variant.join(path)).unwrap();
        assert_eq!([read("usr/bin/tool"), read("usr/bin/deep/other")], ["tool", "other"]);
        assert!(!variant.join("bin").exists() && !variant.join("sbin").exists());
        assert!(layer.join("bin/tool").exists(), "the original layer is unchanged");
    }

    #[test]
    fn implied_directories_inherit_the_lower_layer_mode() {
        let directory = tempfile::tempdir().unwrap();
        let [base, layer, variant] =
            ["base", "layer", "fitted"].map(|name| directory.path().join(name));
        for at in [&base, &layer] {
            fs::create_dir_all(at.join("tmp")).unwrap();
        }
        fs::set_permissions(base.join("tmp"), fs::Permissions::from_mode(0o1777)).unwrap();
        let resolved = compute_changes(&[base], &["tmp".into()]).unwrap();
        resolved.create_variant(&layer, &variant).unwrap();
        assert_eq!(fs::metadata(variant.join("tmp")).unwrap().mode() & 0o7777, 0o1777);
    }

    #[test]
    fn symlinks_resolve_within_the_image_root() {
        let directory = tempfile::tempdir().unwrap();
        let base = directory.path().join("base");
        fs::create_dir(&base).unwrap();
        symlink("../../../etc", base.join("out")).unwrap();
        symlink("circle", base.join("circle")).unwrap();
        let lower_layers = [base];
        assert_eq!(
            resolve_directory(&lower_layers, Path::new("out/x")).unwrap().path,
            Path::new("etc/x")
        );
        assert!(resolve_directory(&lower_layers, Path::new("circle")).is_err());
        assert!(compute_changes(&lower_layers, &["new/folder".into()]).unwrap().is_empty());
    }

    #[test]
    fn layer_symlinks_cannot_create_files_on_the_host() {
        for link in ["usr", "usr/bin", "usr/bin/deep"] {
            let directory = tempfile::tempdir().unwrap();
            let [base, layer, variant, node] =
                ["base", "layer", "fitted", "node"].map(|name| directory.path().join(name));
            for at in [&base, &node, &layer.join("bin/deep")] {
                fs::create_dir_all(at).unwrap();
            }
            symlink("usr/bin", base.join("bin")).unwrap();
            fs::write(layer.join("bin/deep/tool"), "").unwrap();
            fs::create_dir_all(layer.join(link).parent().unwrap()).unwrap();
            symlink(&node, layer.join(link)).unwrap();
            assert!(
                compute_changes(&[base], &["bin".into()])
                    .unwrap()
                    .create_variant(&layer, &variant)
                    .is_err(),
                "{link}"
            );
            assert_eq!(fs::read_dir(&node).unwrap().count(), 0, "{link}");
        }
    }

    #[test]
    fn layer_symlinks_cannot_move_modify_or_read_host_files() {
        let directory = tempfile::tempdir().unwrap();
        let [base, layer, variant, node] =
            ["base", "layer", "fitted", "node"].map(|name| directory.path().join(name));
        for at in [base.join("out/open"), layer.clone(), node.join("open"), node.join("data")] {
            fs::create_dir_all(at).unwrap();
        }
        fs::set_permissions(base.join("out/open"), fs::Permissions::from_mode(0o777)).unwrap();
        fs::set_permissions(node.join("open"), fs::Permissions::from_mode(0o700)).unwrap();
        fs::write(node.join("data/secret"), "").unwrap();
        symlink("/loot", base.join("out/data")).unwrap();
        symlink(&node, layer.join("out")).unwrap();
        let resolved = compute_changes(&[base], &["out/data".into(), "out/open".into()]).unwrap();
        resolved.create_variant(&layer, &variant).unwrap();
        assert!(node.join("data/secret").exists() && !variant.join("loot").exists());
        assert_eq!(fs::metadata(node.join("open")).unwrap().mode() & 0o7777, 0o700);
        assert!(lookup(&[layer], Path::new("out/data")).is_none());
    }
}
