//! The transient, delegated scope unit in which a local cluster runs on a host with systemd.
//!
//! systemd owns the cgroup tree and may modify any part of it that is not delegated, for example on
//! `daemon-reload`. The scope is not part of a login session, so the cluster keeps running after
//! the user logs out. <https://systemd.io/CGROUP_DELEGATION/>

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail};

use crate::{
    cgroup::Hierarchies,
    mode::{self, Mode},
    paths::Paths,
};

/// Exit code of `systemctl stop` for a unit that is not loaded.
const NO_SUCH_UNIT: i32 = 5;

/// A systemd instance that can delegate a cgroup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Manager {
    System,
    /// The instance of the user with this ID. It can delegate only under cgroup v2.
    User(u32),
}

impl Manager {
    /// The instance that a cluster runs under, if any.
    pub fn for_cluster(paths: &Paths) -> Option<Self> {
        match paths.mode() {
            // As `sd_booted(3)` determines it.
            Mode::Root => Path::new("/run/systemd/system").is_dir().then_some(Self::System),
            Mode::Rootless => {
                let user = mode::rootless_uid()
                    .filter(|user| runtime_directory(*user).join("systemd/private").exists())?;
                Hierarchies::from_mount_table().ok()?.unified().map(|_| Self::User(user))
            }
            Mode::Simulated => None,
        }
    }

    const fn slice(self) -> &'static str {
        match self {
            Self::System => "system.slice",
            Self::User(_) => "app.slice",
        }
    }

    /// The cgroup that the instance manages, relative to a hierarchy's root.
    pub fn cgroup(self) -> PathBuf {
        match self {
            Self::System => PathBuf::new(),
            Self::User(user) => format!("user.slice/user-{user}.slice/user@{user}.service").into(),
        }
    }

    /// The cgroup of a cluster's scope, relative to a hierarchy's root.
    pub fn scope_cgroup(self, cluster: &str) -> PathBuf {
        self.cgroup().join(self.slice()).join(scope(cluster))
    }

    fn command(self, program: &str) -> Command {
        let mut command = Command::new(program);
        if let Self::User(user) = self {
            command.arg("--user").env("XDG_RUNTIME_DIR", runtime_directory(user));
        }
        command
    }

    /// A command that creates a cluster's scope and then executes `program` in it, with the same
    /// PID and environment.
    pub fn run_in_scope(self, cluster: &str, program: &Path) -> Command {
        let mut command = self.command("systemd-run");
        command
            .args([
                "--scope",
                "--quiet",
                "--collect",
                "--slice",
                self.slice(),
                "--unit",
                &scope(cluster),
            ])
            .args(["--description", &format!("Kontiki cluster {cluster}")])
            .args(["--property", "Delegate=yes", "--property", "TasksMax=infinity", "--"])
            .arg(program);
        command
    }

    /// A command that executes `program` where it may move itself into an existing scope. A user
    /// can move a process only between cgroups of their own instance, and a login session is
    /// outside it.
    pub fn run_outside_scope(self, program: &Path) -> Command {
        if self == Self::System {
            return Command::new(program);
        }
        let mut command = self.command("systemd-run");
        command.args(["--scope", "--quiet", "--collect", "--"]).arg(program);
        command
    }

    /// Stops a cluster's scope if it exists. systemd garbage-collects an empty scope, but not
    /// necessarily before the next `up` needs its name.
    pub fn stop_scope(self, cluster: &str) -> Result<()> {
        let scope = scope(cluster);
        let output = self
            .command("systemctl")
            .args(["stop", &scope])
            .stdin(Stdio::null())
            .output()
            .context("run systemctl")?;
        if !output.status.success() && output.status.code() != Some(NO_SUCH_UNIT) {
            bail!("systemctl stop {scope}: {}", String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(())
    }
}

fn scope(cluster: &str) -> String {
    format!("kontiki-{cluster}.scope")
}

/// `XDG_RUNTIME_DIR` as systemd-logind sets it. The variable itself is missing after `su` or
/// `sudo -u`.
fn runtime_directory(user: u32) -> PathBuf {
    format!("/run/user/{user}").into()
}
