//! The transient, delegated scope unit in which a local cluster runs on a host with systemd.
//!
//! systemd owns the cgroup tree and may modify any part of it that is not delegated, for example on `daemon-reload`. The scope is
//! not part of a login session, so the cluster keeps running after the user logs out.
//! <https://systemd.io/CGROUP_DELEGATION/>

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail};

const SLICE: &str = "system.slice";
/// Exit code of `systemctl stop` for a unit that is not loaded.
const NO_SUCH_UNIT: i32 = 5;

/// Whether systemd is the host's init system, as `sd_booted(3)` determines it.
pub(super) fn is_booted() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

fn scope(cluster: &str) -> String {
    format!("kontiki-{cluster}.scope")
}

/// The cgroup of a cluster's scope, relative to a hierarchy's root.
pub(super) fn scope_cgroup(cluster: &str) -> PathBuf {
    Path::new(SLICE).join(scope(cluster))
}

/// A command that creates a cluster's scope and then executes `program` in it, with the same PID and environment.
pub(super) fn run_in_scope(cluster: &str, program: &Path) -> Command {
    let mut command = Command::new("systemd-run");
    command
        .args(["--scope", "--quiet", "--collect", "--slice", SLICE, "--unit", &scope(cluster)])
        .args(["--description", &format!("Kontiki cluster {cluster}")])
        .args(["--property", "Delegate=yes", "--property", "TasksMax=infinity", "--"])
        .arg(program);
    command
}

/// Stops a cluster's scope if it exists. systemd garbage-collects an empty scope, but not necessarily before the next `up` needs
/// its name.
pub(super) fn stop_scope(cluster: &str) -> Result<()> {
    let scope = scope(cluster);
    let output = Command::new("systemctl").args(["stop", &scope]).stdin(Stdio::null()).output().context("run systemctl")?;
    if !output.status.success() && output.status.code() != Some(NO_SUCH_UNIT) {
        bail!("systemctl stop {scope}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}
