//! Maps resource limits to cgroup files and values, with one table for cgroup v1 and one for v2.
//! Pure.
//!
//! Settings are returned in the order in which they must be written.

use crate::runtime::Resources;

/// The cgroup version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// A hierarchy for each controller.
    V1,
    /// The unified hierarchy.
    V2,
}

/// A value to write to a cgroup interface file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The controller that provides the file.
    pub controller: &'static str,
    /// File name, such as `cpu.max`.
    pub file: &'static str,
    pub value: String,
    /// Whether to skip the setting on a kernel that lacks the file.
    pub is_optional: bool,
}

impl Setting {
    fn new(controller: &'static str, file: &'static str, value: impl Into<String>) -> Self {
        Self { controller, file, value: value.into(), is_optional: false }
    }
}

/// Default period of the CPU quota, in microseconds.
pub(super) const CPU_PERIOD: u64 = 100_000;

/// Default device rules, in the syntax of the v1 device controller: `mknod` of any device, but
/// access only to null, zero, full, random, urandom, tty, console, ptmx and pts.
const DEVICES: [&str; 11] = [
    "c *:* m",
    "b *:* m",
    "c 1:3 rwm",
    "c 1:5 rwm",
    "c 1:7 rwm",
    "c 1:8 rwm",
    "c 1:9 rwm",
    "c 5:0 rwm",
    "c 5:1 rwm",
    "c 5:2 rwm",
    "c 136:* rwm",
];

/// The settings that enforce the limits in `resources`.
pub fn limits(version: Version, resources: &Resources) -> Vec<Setting> {
    let mut settings = Vec::new();
    let mut set =
        |controller, file, value: String| settings.push(Setting::new(controller, file, value));
    match version {
        Version::V1 => {
            if let Some(shares) = resources.cpu_shares {
                set("cpu", "cpu.shares", shares.max(2).to_string());
            }
            if let Some(quota) = resources.cpu_quota {
                set(
                    "cpu",
                    "cpu.cfs_period_us",
                    resources.cpu_period.unwrap_or(CPU_PERIOD).to_string(),
                );
                set("cpu", "cpu.cfs_quota_us", quota.to_string());
            }
            if let Some(limit) = resources.memory_limit {
                set("memory", "memory.limit_in_bytes", limit.to_string());
            }
            if let Some(limit) = resources.pids_limit {
                set("pids", "pids.max", format_limit(limit));
            }
        }
        Version::V2 => {
            if let Some(shares) = resources.cpu_shares {
                set("cpu", "cpu.weight", shares_to_weight(shares).to_string());
            }
            if let Some(quota) = resources.cpu_quota {
                let period = resources.cpu_period.unwrap_or(CPU_PERIOD);
                set("cpu", "cpu.max", format!("{} {period}", format_limit(quota)));
            }
            if let Some(limit) = resources.memory_limit {
                set("memory", "memory.max", format_limit(limit));
            }
            if let Some(limit) = resources.pids_limit {
                set("pids", "pids.max", format_limit(limit));
            }
        }
    }
    settings.extend(resources.cpus.clone().map(cpuset));
    settings.extend(
        resources.memory_nodes.clone().map(|nodes| Setting::new("cpuset", "cpuset.mems", nodes)),
    );
    settings
}

/// The setting that pins a cgroup to `cpus`; the same in both versions.
pub fn cpuset(cpus: String) -> Setting {
    Setting::new("cpuset", "cpuset.cpus", cpus)
}

/// The settings that update an existing cgroup. Absent CPU and memory limits are explicitly reset
/// to unlimited.
pub fn update_settings(version: Version, resources: &Resources) -> Vec<Setting> {
    limits(version, &with_explicit_limits(resources))
}

/// Prepares `resources` for an update: absent CPU and memory limits become -1 (unlimited), and the
/// PID limit is omitted.
pub(super) fn with_explicit_limits(resources: &Resources) -> Resources {
    Resources {
        cpu_quota: Some(resources.cpu_quota.unwrap_or(-1)),
        memory_limit: Some(resources.memory_limit.unwrap_or(-1)),
        pids_limit: None,
        ..resources.clone()
    }
}

/// Container-only settings. Under v1: the device rules, including `extra_rules` ones such as
/// `b 8:0 rwm`. Under v2: group OOM kill and the swap limit.
pub fn container_settings(
    version: Version,
    allows_all_devices: bool,
    extra_rules: &[String],
    resources: &Resources,
) -> Vec<Setting> {
    match version {
        Version::V1 if allows_all_devices => Vec::new(),
        Version::V1 => {
            let allow = |value: &str| Setting::new("devices", "devices.allow", value);
            std::iter::once(Setting::new("devices", "devices.deny", "a"))
                .chain(device_rules(extra_rules).map(allow))
                .collect()
        }
        Version::V2 => {
            let swap = Setting::new("memory", "memory.swap.max", resources.swap_limit.to_string());
            let oom_group = if resources.single_process_oom_kill { "0" } else { "1" };
            vec![
                Setting::new("memory", "memory.oom.group", oom_group),
                Setting { is_optional: true, ..swap },
            ]
        }
    }
}

/// A container's device rules: the defaults, followed by its own.
pub fn device_rules(extra_rules: &[String]) -> impl Iterator<Item = &str> {
    DEVICES.into_iter().chain(extra_rules.iter().map(String::as_str))
}

/// Converts cgroup v1 CPU shares (2 to 262144) to a v2 weight (1 to 10000).
pub(super) fn shares_to_weight(shares: u64) -> u64 {
    1 + (shares.clamp(2, 262_144) - 2) * 9999 / 262_142
}

/// Formats a limit; zero or a negative value becomes `max`.
fn format_limit(value: i64) -> String {
    if value <= 0 { "max".to_owned() } else { value.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(version: Version, resources: &Resources, expected: &[&str]) {
        let lines: Vec<String> = limits(version, resources)
            .into_iter()
            .map(|setting| format!("{}/{} = {}", setting.controller, setting.file, setting.value))
            .collect();
        assert_eq!(lines, expected);
    }

    #[test]
    fn pod_limits_map_to_v1_and_v2_files() {
        let resources = Resources {
            cpu_shares: Some(512),
            cpu_quota: Some(50_000),
            cpu_period: Some(100_000),
            memory_limit: Some(536_870_912),
            oom_score_adj: Some(100),
            pids_limit: Some(-1),
            cpus: Some("0,2-3".to_owned()),
            memory_nodes: Some("1".to_owned()),
            ..Resources::default()
        };
        check(
            Version::V1,
            &resources,
            &[
                "cpu/cpu.shares = 512",
                "cpu/cpu.cfs_period_us = 100000",
                "cpu/cpu.cfs_quota_us = 50000",
                "memory/memory.limit_in_bytes = 536870912",
                "pids/pids.max = max",
                "cpuset/cpuset.cpus = 0,2-3",
                "cpuset/cpuset.mems = 1",
            ],
        );
        check(
            Version::V2,
            &resources,
            &[
                "cpu/cpu.weight = 20",
                "cpu/cpu.max = 50000 100000",
                "memory/memory.max = 536870912",
                "pids/pids.max = max",
                "cpuset/cpuset.cpus = 0,2-3",
                "cpuset/cpuset.mems = 1",
            ],
        );
    }

    #[test]
    fn empty_resources_produce_no_settings() {
        check(Version::V1, &Resources::default(), &[]);
        check(Version::V2, &Resources::default(), &[]);
    }

    #[test]
    fn unlimited_cpu_quota_is_written_in_v1_and_v2_syntax() {
        let resources = Resources { cpu_quota: Some(-1), ..Resources::default() };
        check(
            Version::V1,
            &resources,
            &["cpu/cpu.cfs_period_us = 100000", "cpu/cpu.cfs_quota_us = -1"],
        );
        check(Version::V2, &resources, &["cpu/cpu.max = max 100000"]);
    }

    #[test]
    fn update_resets_absent_limits() {
        let lines = |version| {
            let settings = update_settings(
                version,
                &Resources { cpu_shares: Some(25), ..Resources::default() },
            );
            settings
                .into_iter()
                .map(|setting| format!("{} = {}", setting.file, setting.value))
                .collect::<Vec<_>>()
        };
        let v1 = [
            "cpu.shares = 25",
            "cpu.cfs_period_us = 100000",
            "cpu.cfs_quota_us = -1",
            "memory.limit_in_bytes = -1",
        ];
        assert_eq!(lines(Version::V1), v1);
        assert_eq!(
            lines(Version::V2),
            ["cpu.weight = 1", "cpu.max = max 100000", "memory.max = max"]
        );
    }

    #[test]
    fn cpu_shares_convert_to_v2_weights() {
        assert_eq!([2, 1024, 262_144].map(shares_to_weight), [1, 39, 10_000]);
    }

    #[test]
    fn container_settings_cover_devices_oom_group_and_swap() {
        let settings = container_settings(
            Version::V1,
            false,
            &["b 8:0 rwm".to_owned()],
            &Resources::default(),
        );
        assert_eq!(
            (settings[0].value.as_str(), settings[settings.len() - 1].value.as_str()),
            ("a", "b 8:0 rwm")
        );
        assert!(container_settings(Version::V1, true, &[], &Resources::default()).is_empty());
        let values = |resources: &Resources| {
            container_settings(Version::V2, false, &[], resources).into_iter().map(|one| one.value)
        };
        assert!(
            values(&Resources::default()).eq(["1", "0"]),
            "group OOM kill is on and swap is off by default"
        );
        let other =
            Resources { swap_limit: 4096, single_process_oom_kill: true, ..Resources::default() };
        assert!(values(&other).eq(["0", "4096"]));
    }
}
