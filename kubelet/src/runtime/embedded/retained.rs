//! Writable layers that outlive their container: the next container with the same
//! [`RETAINED_LAYER`] label continues with one.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result};

use super::{Embedded, Options, records::ContainerRecord, rootfs, volumes};
use crate::{
    anonymous_volumes::directory_name,
    disk,
    runtime::{ContainerState, Mount, PreviousContainer, RETAINED_LAYER, RetainedLayer},
};

/// How long a layer stays after the last pod that needed it. The pod that takes it over may reach
/// this node much later, if the command that creates it was interrupted.
const RETENTION: Duration = Duration::from_hours(7 * 24);

impl Options {
    pub(super) fn retained_layers(&self) -> PathBuf {
        self.data.join("retained-layers")
    }
}

impl Embedded {
    /// The directory of a new container's writable layer and image volumes.
    pub(super) fn prepare_writable(
        &self,
        record: &ContainerRecord,
        pod_uid: &str,
    ) -> Result<PathBuf> {
        let options = &self.shared.options;
        let Some(key) = record.labels.get(RETAINED_LAYER) else {
            return Ok(options.writable_dir(&record.id));
        };
        // A directory can be the upper layer of only one mount.
        let (_, containers) = self.shared.state.pod_state(pod_uid);
        for previous in containers
            .iter()
            .filter(|other| other.name == record.name && other.state != ContainerState::Running)
        {
            rootfs::unmount_below(
                &options.bundle_dir(&previous.sandbox_id, &previous.id).join("rootfs"),
            )?;
        }
        Ok(options.retained_layers().join(key))
    }

    /// Keeps `layers`, and returns the directories that nothing needs. Blocks.
    pub(super) fn retain(&self, layers: &[RetainedLayer]) -> Vec<PathBuf> {
        let options = &self.shared.options;
        let mut unused = std::mem::take(&mut *self.shared.orphaned_layers.lock());
        for layer in layers {
            let directory = options.retained_layers().join(&layer.key);
            if let Some(previous) = layer.previous.as_ref().filter(|_| !directory.exists())
                && let Err(error) = self.adopt_layer(previous, &directory)
            {
                tracing::warn!(
                    layer = layer.key,
                    error = format!("{error:#}"),
                    "cannot retain a writable layer"
                );
                unused.retain(|orphan| *orphan != options.writable_dir(&previous.id));
            }
            // The layer is missing until its pod has had a container here.
            let _ = File::open(&directory)
                .and_then(|directory| directory.set_modified(SystemTime::now()));
        }
        let has_expired = |entry: &fs::DirEntry| {
            let age = entry
                .metadata()
                .and_then(|metadata| metadata.modified())
                .ok()
                .and_then(|time| time.elapsed().ok());
            age.is_some_and(|age| age > RETENTION)
                && layers.iter().all(|layer| entry.file_name() != layer.key.as_str())
        };
        let retained = fs::read_dir(options.retained_layers()).into_iter().flatten().flatten();
        unused.extend(retained.filter(has_expired).map(|entry| entry.path()));
        unused
    }

    /// Moves the writable layer of a container of 0.3.0, which may be running: its mounts follow
    /// the directories.
    fn adopt_layer(&self, previous: &PreviousContainer, target: &Path) -> Result<()> {
        let options = &self.shared.options;
        let source = options.writable_dir(&previous.id);
        // The ID comes from the pod's status, and must not name another directory.
        if previous.id.len() != 64
            || !previous.id.bytes().all(|byte| byte.is_ascii_hexdigit())
            || !source.is_dir()
        {
            return Ok(());
        }
        let image =
            options.images.find(&previous.image).context("the container's image is missing")?;
        let mount = |path: &PathBuf| Mount { container_path: path.clone(), ..Mount::default() };
        let paths = volumes::unmounted_paths(
            &image.config.volumes,
            &previous.mount_points.iter().map(mount).collect::<Vec<_>>(),
        );
        // That release names the directories of an image's volumes by their position.
        for (index, path) in paths.iter().enumerate() {
            let numbered = source.join("volumes").join(index.to_string());
            if numbered.exists() {
                fs::rename(&numbered, numbered.with_file_name(directory_name(path)))?;
            }
        }
        fs::create_dir_all(options.retained_layers())?;
        fs::rename(&source, target)?;
        Ok(disk::sync_parent(target)?)
    }
}

/// Deletes in the background, because it may be slow.
pub(super) fn remove_in_background(directories: Vec<PathBuf>) {
    tokio::task::spawn_blocking(move || {
        for directory in directories {
            if let Err(error) = rootfs::remove_directory(&directory) {
                tracing::warn!(
                    directory = %directory.display(),
                    %error,
                    "cannot remove an orphaned writable layer",
                );
            }
        }
    });
}
