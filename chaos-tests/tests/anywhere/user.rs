//! An ordinary user of a test's host. Only the test's mount namespace knows the account.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt, chown},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result};
use kontiki_chaos_tests::{
    cluster::{binary, checked_stdout},
    host::Host,
};
use nix::mount::{MsFlags, mount};

pub const UID: u32 = 1500;
/// The build directory may be closed to the user.
pub const PROGRAM: &str = "/mnt/kontiki";

pub struct User<'a> {
    host: &'a Host,
    /// The cgroup that belongs to the user, in each hierarchy.
    cgroups: Vec<PathBuf>,
    /// The clusters to remove on drop.
    pub clusters: Vec<String>,
}

impl<'a> User<'a> {
    /// A user without subordinate IDs and without a cgroup.
    pub fn new(host: &'a Host) -> Result<Self> {
        let user = Self { host, cgroups: Vec::new(), clusters: vec![host.name.clone()] };
        fs::set_permissions(host.directory(), Permissions::from_mode(0o755))?;
        fs::create_dir(user.home())?;
        chown(user.home(), Some(UID), Some(UID))?;
        host.replace_file(
            "/etc/passwd",
            &format!("root:x:0:0::/root:/bin/sh\ndev:x:{UID}:{UID}::/:/bin/sh\n"),
        )?;
        user.set_subordinate_ids("")?;
        // These hide a real user's systemd, and root's real clusters.
        for directory in ["/mnt", "/run", "/var/lib"] {
            mount(Some("tmpfs"), directory, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
        }
        fs::write(PROGRAM, "")?;
        mount(
            Some(&binary().context("no binary")?),
            PROGRAM,
            None::<&str>,
            MsFlags::MS_BIND,
            None::<&str>,
        )?;
        Ok(user)
    }

    pub fn set_subordinate_ids(&self, line: &str) -> Result<()> {
        ["/etc/subuid", "/etc/subgid"]
            .into_iter()
            .try_for_each(|file| self.host.replace_file(file, line).map(drop))
    }

    /// Gives the user a cgroup in every hierarchy, in which their commands then run.
    pub fn delegate_cgroups(&mut self) -> Result<()> {
        for line in fs::read_to_string("/proc/thread-self/mounts")?.lines() {
            let [_, root, "cgroup" | "cgroup2", ..] = line.split(' ').collect::<Vec<_>>()[..]
            else {
                continue;
            };
            let cgroup = Path::new(root).join(format!("{}-user", self.host.name));
            fs::create_dir(&cgroup)?;
            self.cgroups.push(cgroup.clone());
            for file in ["cpuset.cpus", "cpuset.mems"] {
                if let Ok(inherited) = fs::read(Path::new(root).join(file)) {
                    fs::write(cgroup.join(file), inherited)?;
                }
            }
            // The weight of root's clusters, which would otherwise starve this one.
            if cgroup.join("cpu.shares").exists() {
                fs::write(cgroup.join("cpu.shares"), "16384")?;
            }
            checked_stdout(
                &Command::new("chown")
                    .args(["-R", &format!("{UID}:{UID}")])
                    .arg(&cgroup)
                    .output()?,
            )?;
        }
        Ok(())
    }

    pub fn home(&self) -> PathBuf {
        self.host.directory().join("home")
    }

    /// A shell script as the user, in the host's directory, with `kontiki` on its `PATH`.
    pub fn command(&self, script: &str) -> Command {
        // Under cgroup v2, the cluster moves the user's processes into the child `init`.
        let enter = r#"for cgroup; do [ ! -d "$cgroup/init" ] || cgroup=$cgroup/init; [ ! -d "$cgroup" ] || echo $$ >"$cgroup/cgroup.procs"; done"#;
        let become_user =
            format!(r#"exec setpriv --reuid {UID} --regid {UID} --clear-groups sh -ec "$0""#);
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("{enter}; {become_user}"), script]).args(&self.cgroups);
        command
            .env_clear()
            .env("PATH", "/mnt:/usr/bin:/bin")
            .env("HOME", self.home())
            .env("KONTIKI_NAME", &self.host.name);
        command.current_dir(self.host.directory()).stdin(Stdio::null());
        command
    }

    /// Runs a script, and returns its output and its errors together.
    pub fn shell(&self, script: &str) -> Result<String> {
        checked_stdout(&self.command(&format!("exec 2>&1; {script}")).output()?)
            .with_context(|| script.to_owned())
    }

    /// The output of a script that must fail.
    pub fn expect_failure(&self, script: &str) -> Result<String> {
        Ok(format!(
            "{:#}",
            self.shell(script).err().with_context(|| format!("{script} succeeded"))?.root_cause()
        ))
    }
}

impl Drop for User<'_> {
    fn drop(&mut self) {
        for cluster in &self.clusters {
            if let Err(error) = self.shell(&format!("kontiki down --name {cluster}")) {
                eprintln!("cluster {cluster} was not removed: {error:#}");
            }
        }
        // Removal is best effort, because the test's result matters more.
        drop(
            Command::new("find")
                .args(&self.cgroups)
                .arg("/dev/null")
                .args(["-depth", "-type", "d", "-delete"])
                .output(),
        );
    }
}
