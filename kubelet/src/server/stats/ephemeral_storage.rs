//! Ephemeral storage that pods use besides their writable layers: logs, and volumes that the
//! kubelet creates.

use std::{path::PathBuf, sync::Arc};

use futures::{
    future,
    stream::{self, StreamExt},
};
use k8s_openapi::api::core::v1::{Pod, Volume};

use super::{CONCURRENCY, PodStats};
use crate::{
    Options, blocking, dir_size,
    disk::{self, DiskUsage},
    runtime::FileSystem,
    volumes,
};

/// Log and volume usage of one pod.
#[derive(Default)]
pub struct EphemeralUsage {
    /// Bytes and inodes of each container's logs, in container order.
    pub logs: Vec<DiskUsage>,
    pub volumes: Vec<VolumeUsage>,
}

pub struct VolumeUsage {
    /// The volume's name in the pod spec.
    pub name: String,
    pub size: DiskUsage,
    /// Capacity and free space of the volume's file system.
    pub file_system: FileSystem,
    /// Whether the volume is stored on the node's disk and counts as ephemeral storage.
    pub is_on_disk: bool,
}

/// Measures each pod and stores the result in its `ephemeral_usage` field.
pub async fn measure(options: &Options, pods: &mut [PodStats]) {
    let measure_one = |pod_stats: &PodStats| {
        let logs = pod_stats.containers.iter().map(|(container, _)| {
            container.log_path.parent().map(PathBuf::from).unwrap_or_default()
        });
        measure_pod(options.root.clone(), Arc::clone(&pod_stats.pod), logs.collect())
    };
    let measurements: Vec<_> = pods.iter().map(measure_one).collect();
    let usages: Vec<_> = stream::iter(measurements).buffered(CONCURRENCY).collect().await;
    for (pod, ephemeral_usage) in pods.iter_mut().zip(usages) {
        pod.ephemeral_usage = ephemeral_usage;
    }
}

async fn measure_pod(root: PathBuf, pod: Arc<Pod>, logs: Vec<PathBuf>) -> EphemeralUsage {
    let spec_volumes =
        pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    let local_volumes = spec_volumes
        .iter()
        .filter_map(|volume| Some((volume, volumes::managed_directory(&root, &pod, volume)?)));
    let volumes = local_volumes.map(|(volume, directory)| measure_volume(volume, directory));
    let (logs, volumes) = future::join(
        future::join_all(logs.into_iter().map(dir_size::cached_usage)),
        future::join_all(volumes),
    )
    .await;
    EphemeralUsage { logs, volumes }
}

async fn measure_volume(volume: &Volume, directory: PathBuf) -> VolumeUsage {
    let path = directory.clone();
    let fs_stats = blocking::query(move || disk::file_system(&path)).await.unwrap_or_default();
    let on_disk = volume.empty_dir.as_ref().is_some_and(
        |empty| !matches!(empty.medium.as_deref(), Some(medium) if !medium.is_empty()),
    );
    VolumeUsage {
        name: volume.name.clone(),
        size: dir_size::cached_usage(directory).await,
        file_system: fs_stats,
        is_on_disk: on_disk || volume.config_map.is_some(),
    }
}
