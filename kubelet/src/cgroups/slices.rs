//! Transient systemd slices for the cgroups of pods, named as Kubernetes names them and managed
//! through `busctl`.

use std::{path::Path, process::Stdio};

use anyhow::{Context, Result, ensure};

use super::table::{self, CPU_PERIOD, Version};
use crate::runtime::Resources;

/// systemd stores a CPU quota in whole percent, so it is rounded up to this many microseconds per
/// second.
const QUOTA_STEP: u64 = 10_000;
/// systemd's value for "no limit".
const INFINITY: u64 = u64::MAX;

pub(super) fn is_booted() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// The slice name of a cgroup: `kubepods/burstable` becomes `kubepods-burstable.slice`. systemd
/// uses dashes to separate levels, so dashes in a pod UID become underscores.
fn unit(name: &str) -> String {
    format!("{}.slice", name.replace('-', "_").replace('/', "-"))
}

/// The path of a cgroup's slice: `kubepods.slice/kubepods-burstable.slice`.
pub(super) fn path(name: &str) -> String {
    let ancestors = name.match_indices('/').map(|(index, _)| &name[..index]);
    ancestors.chain([name]).map(unit).collect::<Vec<_>>().join("/")
}

/// Starts a slice, or updates one that exists.
pub(super) fn start(name: &str, version: Version, resources: &Resources) -> Result<()> {
    let arguments = [
        vec![unit(name), "replace".to_owned()],
        properties(version, resources),
        vec!["0".to_owned()],
    ]
    .concat();
    call("StartTransientUnit", "ssa(sv)a(sa(sv))", &arguments).or_else(|error| {
        // The slice may already be loaded, even implicitly as another unit's parent. Update and
        // start the existing unit instead.
        set_limits(name, version, resources).with_context(|| format!("{error:#}"))?;
        call("StartUnit", "ss", &[unit(name), "replace".to_owned()])
    })
}

/// Applies the limits that are set in `resources` as runtime properties, which last until the next
/// boot.
pub(super) fn set_limits(name: &str, version: Version, resources: &Resources) -> Result<()> {
    call(
        "SetUnitProperties",
        "sba(sv)",
        &[vec![unit(name), "true".to_owned()], properties(version, resources)].concat(),
    )
}

pub(super) fn stop(name: &str) -> Result<()> {
    call("StopUnit", "ss", &[unit(name), "replace".to_owned()])
}

/// The array of unit properties, as `busctl` takes it: its length, then the name, type and value of
/// each.
fn properties(version: Version, resources: &Resources) -> Vec<String> {
    let is_v2 = version == Version::V2;
    let limit = |value: i64| u64::try_from(value).ok().filter(|value| *value > 0);
    let period = resources.cpu_period.unwrap_or(CPU_PERIOD).max(1);
    let per_second =
        |quota: u64| (quota.saturating_mul(1_000_000) / period).next_multiple_of(QUOTA_STEP);
    let limits = [
        resources.cpu_shares.map(|shares| {
            if is_v2 {
                ("CPUWeight", table::shares_to_weight(shares))
            } else {
                ("CPUShares", shares)
            }
        }),
        resources
            .cpu_quota
            .map(|quota| ("CPUQuotaPerSecUSec", limit(quota).map_or(INFINITY, per_second))),
        resources.memory_limit.map(|bytes| {
            (if is_v2 { "MemoryMax" } else { "MemoryLimit" }, limit(bytes).unwrap_or(INFINITY))
        }),
        resources.pids_limit.map(|pids| ("TasksMax", limit(pids).unwrap_or(INFINITY))),
    ];
    let accounting = [
        "CPUAccounting",
        "MemoryAccounting",
        "TasksAccounting",
        if is_v2 { "IOAccounting" } else { "BlockIOAccounting" },
    ];
    let limits = limits
        .into_iter()
        .flatten()
        .map(|(name, value)| [name.to_owned(), "t".to_owned(), value.to_string()]);
    let entries: Vec<[String; 3]> = accounting
        .map(|name| [name, "b", "true"].map(str::to_owned))
        .into_iter()
        .chain(limits)
        .collect();
    std::iter::once(entries.len().to_string()).chain(entries.into_iter().flatten()).collect()
}

fn call(method: &str, signature: &str, arguments: &[String]) -> Result<()> {
    let output = kontiki_host::environment::command("busctl")
        .args([
            "--timeout=30",
            "call",
            "org.freedesktop.systemd1",
            "/org/freedesktop/systemd1",
            "org.freedesktop.systemd1.Manager",
        ])
        .args([method, signature])
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .context("run busctl")?;
    ensure!(
        output.status.success(),
        "systemd's {method}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_have_kubernetes_names() {
        assert_eq!(path("kubepods"), "kubepods.slice");
        assert_eq!(
            path("kubepods/burstable/pod1-2"),
            "kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod1_2.slice"
        );
    }

    #[test]
    fn resource_limits_map_to_systemd_unit_properties() {
        let resources = Resources {
            cpu_shares: Some(1024),
            cpu_quota: Some(2500),
            memory_limit: Some(-1),
            ..Resources::default()
        };
        let text = properties(Version::V2, &resources).join(" ");
        assert!(text.starts_with("7 CPUAccounting b true "), "{text}");
        assert!(
            text.ends_with(&format!(
                "CPUWeight t 39 CPUQuotaPerSecUSec t 30000 MemoryMax t {INFINITY}"
            )),
            "{text}"
        );
    }
}
