//! Measures the node's available resources and a pod's usage.

use std::{fs, path::PathBuf, sync::Arc};

use k8s_openapi::api::core::v1::{Pod, Volume};

use super::{
    rank::{ContainerUsage, PodUsage},
    thresholds::{Observation, Observations, Signal, Thresholds},
};
use crate::{
    Options,
    allocatable::allocatable,
    blocking, dir_size,
    disk::{self, DiskUsage},
    pods::{config, model},
    runtime::SandboxState,
    volumes,
};

pub async fn observe_node(options: &Options) -> Observations {
    let Ok(stats) = options.cgroups.node_stats().await else { return Observations::new() };
    let root = options.root.clone();
    let capacity = options.capacity.memory_bytes;
    let node_fs = blocking::query(move || disk::file_system(&root)).await.unwrap_or_default();
    let processes = observe_pids();
    let mut observations = Observations::new();
    let mut add = |signal, available, capacity| {
        observations.insert(signal, Observation { available, capacity })
    };
    if let Some(available) = stats.memory_available {
        add(Signal::Memory, available, capacity);
    }
    // Matches the memory limit of the parent cgroup of all pods.
    let pod_memory =
        allocatable(&options.capacity, &options.configuration.reserved, &Thresholds::new())
            .memory_bytes;
    add(
        Signal::AllocatableMemory,
        pod_memory.saturating_sub(stats.pods.memory_working_set),
        pod_memory,
    );

    let file_systems = [
        (Signal::NodeFs, Signal::NodeFsInodes, &node_fs),
        (Signal::ImageFs, Signal::ImageFsInodes, &stats.file_system),
    ];
    for (bytes_signal, inodes_signal, file_system) in file_systems {
        add(bytes_signal, file_system.available_bytes, file_system.capacity_bytes);
        add(inodes_signal, file_system.inodes_free, file_system.inodes);
    }
    if let Some(Observation { available, capacity }) = processes {
        add(Signal::Pid, available, capacity);
    }
    observations
}

/// The node's total and available PIDs.
pub fn observe_pids() -> Option<Observation> {
    let read_number = |file: &str| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok();
    let capacity =
        read_number("/proc/sys/kernel/pid_max")?.min(read_number("/proc/sys/kernel/threads-max")?);
    let used = parse_thread_count(&fs::read_to_string("/proc/loadavg").ok()?)?;
    Some(Observation { available: capacity.saturating_sub(used), capacity })
}

/// Parses the total thread count from /proc/loadavg: 345 in `0.1 0.2 0.3 2/345 6789`.
fn parse_thread_count(loadavg: &str) -> Option<u64> {
    loadavg.split_whitespace().nth(3)?.split_once('/')?.1.parse().ok()
}

/// Measures a pod's usage. Returns `None` if it has no ready sandbox or stats are unavailable.
pub async fn pod_usage(options: &Options, pod: Arc<Pod>) -> Option<PodUsage> {
    let runtime = &options.runtime;
    let sandboxes = runtime.list_sandboxes().await.ok()?;
    let mut ready = sandboxes.into_iter().filter(|sandbox| sandbox.state == SandboxState::Ready);
    let sandbox = ready.find(|sandbox| sandbox.pod_uid == model::uid(&pod))?;
    let stats = options.cgroups.sandbox_stats(&sandbox.id).await.ok()?;
    let mut usage = PodUsage {
        memory: stats.usage.memory_working_set,
        processes: stats.usage.processes,
        ..PodUsage::default()
    };
    for container in runtime
        .list_containers()
        .await
        .ok()?
        .into_iter()
        .filter(|container| container.sandbox_id == sandbox.id)
    {
        let Ok(stats) = options.cgroups.container_stats(&container.id).await else { continue };
        let memory = stats.usage.memory_working_set;
        usage.disk +=
            DiskUsage { bytes: stats.writable_layer_bytes, inodes: stats.writable_layer_inodes };
        match usage.containers.iter_mut().find(|existing| existing.name == container.name) {
            // Another instance of the same container, whose writable layer still uses disk.
            Some(existing) => {
                existing.memory = existing.memory.max(memory);
                existing.disk += stats.writable_layer_bytes;
            }
            None => usage.containers.push(ContainerUsage {
                name: container.name,
                memory,
                disk: stats.writable_layer_bytes,
            }),
        }
    }
    for container in &mut usage.containers {
        // Includes the logs of previous instances.
        let logs =
            dir_size::cached_usage(config::log_directory(options, &pod).join(&container.name))
                .await;
        container.disk += logs.bytes;
        usage.disk += logs;
    }
    for EmptyDir { name, directory, is_in_memory } in empty_dirs(options, &pod) {
        let size = dir_size::cached_usage(directory).await;
        usage.empty_dirs.push((name, size.bytes));
        if !is_in_memory {
            usage.disk += size;
        }
    }
    usage.pod = pod;
    Some(usage)
}

/// An `emptyDir` volume.
struct EmptyDir {
    name: String,
    directory: PathBuf,
    is_in_memory: bool,
}

fn empty_dirs(options: &Options, pod: &Pod) -> Vec<EmptyDir> {
    let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    let to_empty_dir = |volume: &Volume| {
        let is_in_memory = volume.empty_dir.as_ref()?.medium.as_deref() == Some("Memory");
        let directory = volumes::managed_directory(&options.root, pod, volume)?;
        Some(EmptyDir { name: volume.name.clone(), directory, is_in_memory })
    };
    volumes.iter().filter_map(to_empty_dir).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_count_is_parsed_from_loadavg() {
        assert_eq!(parse_thread_count("0.00 0.01 0.05 2/345 6789\n"), Some(345));
        assert_eq!(parse_thread_count(""), None);
    }
}
