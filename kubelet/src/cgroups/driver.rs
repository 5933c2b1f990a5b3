//! The two cgroup drivers: `cgroupfs` creates directories, and `systemd` creates slices so that
//! systemd preserves their limits.
//!
//! A cgroup has the same name under both drivers, such as `kubepods/burstable/podUID`, but a
//! different path. All functions except `name` and [`CgroupDriver::path`] block.
//!
//! <https://kubernetes.io/docs/setup/production-environment/container-runtimes/#cgroup-drivers>

use std::{fs, path::Path};

use anyhow::{Result, ensure};

use super::{Hierarchies, available_memory, slices, table};
use crate::runtime::{NodeStats, Resources, SystemCgroupStats};

/// Controller-less hierarchies on cgroup v1 hosts, in which runc also creates a pod's cgroup.
const TRACKING_HIERARCHIES: [&str; 2] = ["/sys/fs/cgroup/systemd", "/sys/fs/cgroup/unified"];

/// How cgroups are created. The kubelet and the runtime must use the same driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CgroupDriver {
    /// Creates directories in the cgroup file system.
    #[default]
    Cgroupfs,
    /// Creates systemd slices.
    Systemd,
}

impl CgroupDriver {
    /// The value of `cgroupDriver`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Cgroupfs => "cgroupfs",
            Self::Systemd => "systemd",
        }
    }

    /// Fails if the node cannot use the driver.
    pub(crate) fn check(self, hierarchies: &Hierarchies) -> Result<()> {
        if self == Self::Systemd {
            ensure!(
                slices::is_booted(),
                "the cgroup driver is systemd, but this machine does not run systemd"
            );
            ensure!(
                hierarchies.absolute_path("") == Path::new("/"),
                "the cgroup driver systemd cannot be used with --cgroup-root"
            );
        }
        Ok(())
    }

    /// The path of a cgroup below the node's root cgroup.
    pub(crate) fn path(self, name: &str) -> String {
        match self {
            Self::Cgroupfs => name.to_owned(),
            Self::Systemd => slices::path(name),
        }
    }

    /// Creates a cgroup if it does not exist, and applies the limits that are set in `resources`.
    pub(crate) fn create(
        self,
        hierarchies: &Hierarchies,
        name: &str,
        resources: &Resources,
    ) -> Result<()> {
        if self == Self::Systemd {
            slices::start(name, hierarchies.version(), resources)?;
        }
        // Write the files directly under both drivers: systemd applies properties asynchronously,
        // reports no errors, and does not manage every controller.
        Ok(hierarchies
            .create(&self.path(name), &table::limits(hierarchies.version(), resources))?)
    }

    /// Replaces the CPU and memory limits of a cgroup.
    pub(crate) fn update(
        self,
        hierarchies: &Hierarchies,
        name: &str,
        resources: &Resources,
    ) -> Result<()> {
        hierarchies
            .apply(&self.path(name), &table::update_settings(hierarchies.version(), resources))?;
        if self == Self::Systemd {
            slices::set_limits(
                name,
                hierarchies.version(),
                &table::with_explicit_limits(resources),
            )?;
        }
        Ok(())
    }

    /// Like [`Self::create`], but fails after setting the other limits if more memory is in use
    /// than the new limit allows.
    pub(crate) fn limit_parent(
        self,
        hierarchies: &Hierarchies,
        name: &str,
        resources: Resources,
    ) -> Result<()> {
        // Skip a memory limit below current usage: cgroup v1 would reject it, and v2 would OOM-kill
        // pods until usage fits.
        let in_use = i64::try_from(hierarchies.usage(&self.path(name)).memory_working_set)
            .unwrap_or(i64::MAX);
        let memory_limit = resources.memory_limit.filter(|limit| *limit >= in_use);
        let is_complete = memory_limit == resources.memory_limit;
        self.create(hierarchies, name, &Resources { memory_limit, ..resources })?;
        ensure!(is_complete, "{in_use} bytes of memory are in use");
        Ok(())
    }

    /// Kills the processes of a cgroup and removes it.
    pub(crate) fn remove(self, hierarchies: &Hierarchies, name: &str) -> Result<()> {
        if self == Self::Systemd {
            slices::stop(name)?;
        }
        let path = self.path(name);
        hierarchies.remove(&path)?;
        for hierarchy in TRACKING_HIERARCHIES {
            // Ignore errors: most machines do not mount these hierarchies.
            let _ = fs::remove_dir(format!(
                "{hierarchy}{}",
                hierarchies.absolute_path(&path).display()
            ));
        }
        Ok(())
    }

    /// The node's stats, excluding image stats.
    pub(crate) fn node_stats(self, hierarchies: &Hierarchies) -> NodeStats {
        let pods = self.path("kubepods");
        NodeStats {
            pods: hierarchies.usage(&pods),
            pods_created_at: hierarchies.created_at(&pods),
            system: hierarchies.rooted_at_current_cgroup().map(|system| SystemCgroupStats {
                usage: system.usage(""),
                created_at: system.created_at(""),
            }),
            node: hierarchies.usage(""),
            memory_available: available_memory(hierarchies),
            ..NodeStats::default()
        }
    }
}
