//! Resource usage of containers, pods and the node, as reported by a runtime.

/// Resource usage of a cgroup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Cumulative CPU time.
    pub cpu_nanoseconds: u64,
    pub cpu_user_nanoseconds: u64,
    pub cpu_system_nanoseconds: u64,
    /// CPU usage in nanocores; `None` until there are two samples.
    pub cpu_nanocores: Option<u64>,
    /// Bytes of memory that cannot easily be reclaimed.
    pub memory_working_set: u64,
    /// Bytes of memory, caches included.
    pub memory_usage: u64,
    /// Peak of `memory_usage`, if the kernel reports it.
    pub memory_peak: Option<u64>,
    /// In bytes; `None` if unlimited.
    pub memory_limit: Option<u64>,
    /// In bytes; `None` if unlimited.
    pub swap_limit: Option<u64>,
    /// Number of times that the memory limit was reached.
    pub memory_limit_hits: u64,
    /// Bytes of anonymous memory.
    pub memory_rss: u64,
    /// Bytes of page cache.
    pub memory_cache: u64,
    /// Bytes of memory-mapped files.
    pub memory_mapped: u64,
    /// Bytes of swap in use.
    pub memory_swap: u64,
    /// Number of processes killed by the OOM killer.
    pub oom_kills: u64,
    pub throttling: Throttling,
    /// Minor and major page faults.
    pub page_faults: u64,
    pub major_page_faults: u64,
    /// Number of processes and threads.
    pub processes: u64,
    /// The PID limit; `None` if unlimited.
    pub processes_max: Option<u64>,
    pub pressures: Pressures,
}

/// CFS throttling counters of a cgroup's CPU limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Throttling {
    /// Enforcement periods in which the cgroup was runnable.
    pub periods: u64,
    /// Periods in which the cgroup exhausted its quota.
    pub throttled: u64,
    /// Total throttled time.
    pub nanoseconds: u64,
}

/// Block I/O counters in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IoCounters {
    pub bytes: u64,
    pub operations: u64,
}

/// Pressure stall information (PSI) per resource; `None` if the kernel does not report it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressures {
    pub cpu: Option<Pressure>,
    pub memory: Option<Pressure>,
    pub io: Option<Pressure>,
}

/// PSI of one resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// Time in which at least one task was stalled.
    pub some: PsiData,
    /// Time in which all non-idle tasks were stalled.
    pub full: PsiData,
}

/// One line of a PSI file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PsiData {
    /// Cumulative stall time.
    pub microseconds: u64,
    /// Stalled share of the last 10, 60 and 300 seconds, in hundredths of a percent.
    pub averages: [u32; 3],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ContainerStats {
    /// CPU time and memory.
    pub usage: Usage,
    /// Size of the writable layer.
    pub writable_layer_bytes: u64,
    /// Inodes used by the writable layer.
    pub writable_layer_inodes: u64,
}

/// Additional stats of a cgroup, which require a scan of its processes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CgroupDetails {
    /// Relative to the node's root cgroup.
    pub path: String,
    pub usage: Usage,
    /// Nanoseconds since the epoch.
    pub started_at: i64,
    /// Microseconds of CPU time in each period; `None` if unlimited.
    pub cpu_quota: Option<u64>,
    /// In microseconds.
    pub cpu_period: Option<u64>,
    /// In the unit of cgroup v1.
    pub cpu_shares: Option<u64>,
    /// Number of processes, excluding threads.
    pub processes: u64,
    /// Open file descriptors, including sockets.
    pub open_files: u64,
    /// Open sockets.
    pub sockets: u64,
    /// The main process's open file limit; `None` without a process.
    pub open_files_max: Option<u64>,
    pub disks: Vec<DiskIo>,
}

/// A cgroup's I/O on one block device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskIo {
    /// The device's path, or `MAJOR:MINOR` if that is unknown.
    pub device: String,
    /// Major and minor device numbers.
    pub device_number: (u32, u32),
    pub read: IoCounters,
    pub written: IoCounters,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SandboxStats {
    /// CPU time and memory of all the pod's containers.
    pub usage: Usage,
    /// Counters of the pod's network interface.
    pub network: Option<NetworkStats>,
}

/// Counters of a network interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetworkStats {
    pub received: Traffic,
    pub sent: Traffic,
}

/// Network counters in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub bytes: u64,
    pub packets: u64,
    /// Packets with errors.
    pub errors: u64,
    /// Packets that were dropped.
    pub dropped: u64,
}

/// Stats of a cgroup that the Summary API lists among its `systemContainers`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SystemCgroupStats {
    pub usage: Usage,
    /// Nanoseconds since the epoch.
    pub created_at: i64,
}

/// Capacity and free space of a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileSystem {
    /// Total size, used and free.
    pub capacity_bytes: u64,
    pub available_bytes: u64,
    /// Total number of inodes.
    pub inodes: u64,
    pub inodes_free: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeStats {
    /// CPU time and memory of all pods.
    pub pods: Usage,
    /// Creation time of the pods' parent cgroup, in nanoseconds since the epoch.
    pub pods_created_at: i64,
    /// The cgroup that the kubelet and the runtime run in, if they have one.
    pub system: Option<SystemCgroupStats>,
    /// CPU time and memory of everything on the node.
    pub node: Usage,
    /// File system of images and containers.
    pub file_system: FileSystem,
    /// Major and minor device numbers of that file system.
    pub device: (u32, u32),
    /// Bytes of all images.
    pub image_bytes: u64,
    /// In bytes, if known.
    pub memory_available: Option<u64>,
}
