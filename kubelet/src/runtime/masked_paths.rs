//! The paths below `/proc` and `/sys` that are hidden or read-only in a container, unless it is
//! privileged or has `procMount: Unmasked`.

use std::{fs, sync::OnceLock};

pub const MASKED: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
pub const READ_ONLY: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The CPUs' `thermal_throttle` directories, which are hidden too: they are a side channel.
pub fn thermal() -> &'static [String] {
    static DIRECTORIES: OnceLock<Vec<String>> = OnceLock::new();
    DIRECTORIES.get_or_init(|| {
        let cpus = fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten();
        let directories = cpus.map(|cpu| cpu.path().join("thermal_throttle"));
        directories
            .filter(|directory| directory.is_dir())
            .map(|directory| directory.display().to_string())
            .collect()
    })
}
