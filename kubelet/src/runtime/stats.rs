//! Resource usage of containers, pods and the node, as reported by a runtime.

/// What a group of processes uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Nanoseconds of CPU time used since the start.
    pub cpu_nanoseconds: u64,
    /// Those that it spent in its own code, and in the kernel.
    pub cpu_parts: (u64, u64),
    /// Nanoseconds of CPU time that it uses in a second, once it was looked at twice.
    pub cpu_rate: Option<u64>,
    /// Bytes of memory that cannot simply be dropped.
    pub memory_working_set: u64,
    /// Bytes of memory, caches included.
    pub memory_usage: u64,
    /// The most that these have been, where the kernel knows.
    pub memory_peak: Option<u64>,
    /// Bytes of memory that it may use, if there is an end.
    pub memory_limit: Option<u64>,
    /// Bytes of swap space that it may use, if there is an end.
    pub swap_limit: Option<u64>,
    /// How often it came up to its limit of memory.
    pub limit_hits: u64,
    /// Bytes of memory that no file stands for.
    pub memory_rss: u64,
    /// Bytes of memory that stand for files.
    pub memory_cache: u64,
    /// Bytes of files that are mapped.
    pub memory_mapped: u64,
    /// Bytes of memory that lie in the swap space.
    pub memory_swap: u64,
    /// Processes that the kernel has killed for want of memory.
    pub oom_kills: u64,
    /// How its limit of processors held it back.
    pub throttling: Throttling,
    /// What it has read from disks.
    pub read: Transfer,
    /// What it has written to them.
    pub written: Transfer,
    /// Page faults, all of them and those that waited for a disk.
    pub page_faults: (u64, u64),
    /// Processes and threads.
    pub processes: u64,
    /// How many it may have, if there is an end.
    pub processes_max: Option<u64>,
    /// How long its tasks waited.
    pub pressures: Pressures,
}

/// Times that a limit of processors was looked at, and held its group back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Throttling {
    /// Periods in which the group wanted to run.
    pub periods: u64,
    /// Those in which it used up its share.
    pub throttled: u64,
    /// Nanoseconds that it had to wait then.
    pub nanoseconds: u64,
}

/// What went between a group and the disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transfer {
    /// Bytes.
    pub bytes: u64,
    /// Operations.
    pub operations: u64,
}

/// How long tasks waited for each resource; `None` where the kernel does not say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressures {
    /// Processors.
    pub cpu: Option<Pressure>,
    /// Memory.
    pub memory: Option<Pressure>,
    /// Disks.
    pub io: Option<Pressure>,
}

/// How long tasks waited for a resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// At least one did.
    pub some: Stall,
    /// All did.
    pub full: Stall,
}

/// Time in which tasks waited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stall {
    /// Since the start.
    pub microseconds: u64,
    /// Part of the last 10, 60 and 300 seconds, in hundredths of a percent.
    pub averages: [u32; 3],
}

/// Figures of one container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ContainerStats {
    /// CPU time and memory.
    pub usage: Usage,
    /// Bytes that it has written over its image.
    pub written_bytes: u64,
    /// Files and folders that it has written.
    pub written_inodes: u64,
}

/// What is told of a running container beside its sums: finding it out costs a look at each of its processes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerDetails {
    /// Processes, without further threads.
    pub processes: u64,
    /// Files that they have open, sockets included.
    pub open_files: u64,
    /// Sockets among these.
    pub sockets: u64,
    /// Files that its first process may have open, if there is an end.
    pub open_files_max: Option<u64>,
    /// What went between it and each disk.
    pub disks: Vec<DiskUsage>,
}

/// What a container has read from a disk and written to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Path of its device, where it is known.
    pub device: String,
    /// Numbers of its device.
    pub number: (u32, u32),
    /// Bytes read.
    pub read: u64,
    /// Bytes written.
    pub written: u64,
}

/// Figures of one pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SandboxStats {
    /// CPU time and memory of all its containers.
    pub usage: Usage,
    /// Bytes that the pod has received and sent.
    pub network: Option<Network>,
}

/// What went through an interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Network {
    /// Received.
    pub received: Traffic,
    /// Sent.
    pub sent: Traffic,
}

/// What went one way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Bytes.
    pub bytes: u64,
    /// Packets.
    pub packets: u64,
    /// Packets with errors.
    pub errors: u64,
    /// Packets that were dropped.
    pub dropped: u64,
}

/// A file system's room.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileSystem {
    /// Bytes that it holds and bytes that are free to use.
    pub capacity_bytes: u64,
    /// Bytes that are free to use.
    pub available_bytes: u64,
    /// Inodes that it has.
    pub inodes: u64,
    /// Inodes that are free.
    pub inodes_free: u64,
}

/// Figures of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeStats {
    /// CPU time and memory of all pods.
    pub pods: Usage,
    /// Since when pods have a group; nanoseconds since the epoch.
    pub pods_since: i64,
    /// The same of the group that kubelet and runtime run in, where they have one.
    pub system: Option<(Usage, i64)>,
    /// CPU time and memory of everything on the node.
    pub node: Usage,
    /// File system of images and containers.
    pub file_system: FileSystem,
    /// Bytes of all images.
    pub image_bytes: u64,
    /// Bytes of memory that are left, where it can be known.
    pub memory_available: Option<u64>,
}
