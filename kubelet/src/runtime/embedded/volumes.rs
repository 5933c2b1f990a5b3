//! Anonymous volumes for the paths that an image declares with `VOLUME`.
//!
//! As under containerd, each is a directory of one container, initialised from the image and
//! deleted with its writable layer.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::chown,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use nix::mount::{MsFlags, mount};

use crate::{
    anonymous_volumes::directory_name,
    images::tree::{self, FileStrategy},
    runtime::Mount,
};

/// Returns the declared `VOLUME` paths that have no pod mount, relative to the root. Excludes `/`
/// and `/dev`, which the runtime mounts.
pub fn unmounted_paths(declared: &[String], mounts: &[Mount]) -> BTreeSet<PathBuf> {
    let mut paths: BTreeSet<PathBuf> =
        declared.iter().map(|path| tree::clean(Path::new(path))).collect();
    for mounted in mounts
        .iter()
        .map(|mount| mount.container_path.as_path())
        .chain(["/", "/dev"].map(Path::new))
    {
        paths.remove(&tree::clean(mounted));
    }
    paths
}

/// Creates volumes in `directory` by copying from the image mounted at `root`. A path that is
/// missing from the image becomes an empty directory owned by `owner`. A volume that exists, in a
/// retained layer, is left as it is.
pub fn create(
    paths: &BTreeSet<PathBuf>,
    root: &Path,
    directory: &Path,
    owner: u32,
) -> Result<Vec<Mount>> {
    let create = |path: &Path| -> Result<Mount> {
        fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
        let source = root.join(tree::resolve(root, path)?);
        let volume = directory.join(directory_name(path));
        match source.symlink_metadata() {
            _ if volume.exists() => {}
            Ok(metadata) if metadata.is_dir() => {
                tree::duplicate(&source, &volume, FileStrategy::Copy)?;
            }
            Ok(_) => bail!("it is not a directory in the image"),
            Err(_) => {
                tree::create_directory(&volume)?;
                chown(&volume, Some(owner), Some(owner)).map_err(tree::with_path(&volume))?;
            }
        }
        Ok(Mount {
            host_path: volume,
            container_path: Path::new("/").join(path),
            ..Mount::default()
        })
    };
    paths
        .iter()
        .map(|path| {
            create(path).with_context(|| format!("create the image's volume /{}", path.display()))
        })
        .collect()
}

/// Bind-mounts volumes below `directory`, because the root user of a user namespace may be unable
/// to traverse the node's data directory.
pub fn expose(volumes: &mut [Mount], directory: &Path) -> Result<()> {
    for (index, volume) in volumes.iter_mut().enumerate() {
        let target = directory.join(index.to_string());
        fs::create_dir_all(&target).with_context(|| format!("create {}", target.display()))?;
        mount(Some(&volume.host_path), &target, None::<&str>, MsFlags::MS_BIND, None::<&str>)
            .with_context(|| {
                format!("mount {} at {}", volume.host_path.display(), target.display())
            })?;
        volume.host_path = target;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    use super::*;

    #[test]
    fn pod_mount_replaces_only_the_image_volume_at_the_same_path() {
        let declared = ["/data/", "cache", "/cache", "/data/inner", "/"].map(str::to_owned);
        let mounts = [Mount { container_path: "/data".into(), ..Mount::default() }];
        assert_eq!(
            unmounted_paths(&declared, &mounts),
            ["cache", "data/inner"].map(PathBuf::from).into()
        );
    }

    #[test]
    #[ignore = "needs root"]
    fn anonymous_volume_is_copied_from_image_directory() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("root");
        let volumes = directory.path().join("volumes");
        fs::create_dir_all(root.join("real")).unwrap();
        fs::write(root.join("real/seed"), "seed").unwrap();
        fs::hard_link(root.join("real/seed"), root.join("real/same")).unwrap();
        symlink("/missing", root.join("real/link")).unwrap();
        symlink("/real", root.join("data")).unwrap();
        chown(root.join("real"), Some(999), Some(998)).unwrap();
        fs::set_permissions(root.join("real"), PermissionsExt::from_mode(0o2770)).unwrap();
        let mounts =
            create(&["absent", "data"].map(PathBuf::from).into(), &root, &volumes, 0).unwrap();
        let stat = |path: &Path| {
            path.metadata().map(|found| (found.uid(), found.gid(), found.mode() & 0o7777)).unwrap()
        };
        let data = &mounts[1].host_path;
        assert_eq!([stat(&mounts[0].host_path), stat(data)], [(0, 0, 0o755), (999, 998, 0o2770)]);
        fs::write(data.join("seed"), "changed").unwrap();
        assert_eq!(
            [data.join("same"), root.join("real/seed")]
                .map(|file| fs::read_to_string(file).unwrap()),
            ["changed", "seed"]
        );
        assert!(data.join("link").is_symlink());
    }
}
