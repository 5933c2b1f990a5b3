//! The namespaces in which an ordinary user's cluster runs: a user namespace in which the user is
//! root, a mount namespace that pins the link and, unless systemd delegates a scope, a cgroup
//! namespace.
//!
//! Every command enters them before it starts a thread. While the cluster runs, a holder process
//! keeps them, so that they outlive a crash or an upgrade of the supervisor. For a stopped cluster
//! a command creates its own, with the same IDs.

mod delegation;
mod ids;

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Read},
    os::unix::fs::MetadataExt,
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, bail};
use kontiki_host::output;
use kontiki_node::preflight::MissingRequirement;
use nix::{
    sched::{CloneFlags, setns, unshare},
    unistd::{User, pause, setsid},
};

use crate::{
    cgroup::Cgroup, launch::this_program, paths::Paths, pid_file, supervisor, systemd::Manager,
};

/// The line that [`create_for_parent`] prints on success.
const CREATED: &str = "created";

/// What this machine lacks for a rootless cluster.
pub fn missing_requirements(paths: &Paths) -> Vec<MissingRequirement> {
    let mut missing = ids::missing_requirements();
    if let Err(error) = NewNamespace::start() {
        missing.push(MissingRequirement {
            description: format!("permission to create a user namespace: {error:#}"),
            remedy: namespace_remedy(),
        });
    }
    if Manager::for_cluster(paths).is_none() && holder_pid(paths).is_none() {
        missing.extend(delegation::missing_requirement());
    }
    missing
}

fn namespace_remedy() -> String {
    let sysctl_equals = |setting: &str, value: &str| {
        fs::read_to_string(format!("/proc/sys/{setting}")).is_ok_and(|text| text.trim() == value)
    };
    if sysctl_equals("kernel/apparmor_restrict_unprivileged_userns", "1") {
        let program = this_program();
        format!(
            "AppArmor restricts them, as on Ubuntu 24.04. Install Kontiki's package, which has a \
             profile for /usr/bin/kontiki, or load the profile of docs/local-clusters.md for {}",
            program.display()
        )
    } else if sysctl_equals("kernel/unprivileged_userns_clone", "0") {
        "sudo sysctl kernel.unprivileged_userns_clone=1".to_owned()
    } else if sysctl_equals("user/max_user_namespaces", "0") {
        "sudo sysctl user.max_user_namespaces=15000".to_owned()
    } else {
        "in a container, start it with --privileged".to_owned()
    }
}

/// Whether systemd kills the cluster when the user's last session ends.
#[must_use]
pub fn ends_at_logout(paths: &Paths) -> bool {
    let Some(Manager::User(user)) = Manager::for_cluster(paths) else { return false };
    User::from_uid(user.into())
        .ok()
        .flatten()
        .is_some_and(|user| !Path::new("/var/lib/systemd/linger").join(user.name).exists())
}

/// A process in the namespaces of the running cluster.
fn holder_pid(paths: &Paths) -> Option<i32> {
    pid_file::owner_pid(&paths.holder_lock())
        .ok()
        .flatten()
        .or_else(|| supervisor::running_pid(paths).ok().flatten())
}

/// Moves this process, which must have one thread, into the cluster's namespaces.
pub(crate) fn enter(paths: &Paths) -> Result<()> {
    let Some(pid) = holder_pid(paths) else {
        let namespace = NewNamespace::start()
            .context("create a user namespace; `kontiki doctor` shows what is missing")?;
        ids::write_id_maps(namespace.0.id())?;
        join(&namespace.0.id().to_string(), &[("user", CloneFlags::CLONE_NEWUSER)])?;
        unshare(CloneFlags::CLONE_NEWNS).context("create a mount namespace")?;
        return match (Manager::for_cluster(paths), delegation::missing_requirement()) {
            (Some(_), _) => Ok(()),
            (None, None) => delegation::enter(),
            // The files of a stopped cluster can be removed without a cgroup.
            (None, Some(_)) => delegation::mask_host_cgroups(),
        };
    };
    let directory = std::env::current_dir();
    let kinds = [
        ("user", CloneFlags::CLONE_NEWUSER),
        ("mnt", CloneFlags::CLONE_NEWNS),
        ("cgroup", CloneFlags::CLONE_NEWCGROUP),
    ];
    join(&pid.to_string(), &kinds)?;
    // Entering a mount namespace resets the working directory. A deleted one is of no use anyway.
    directory.map_or(Ok(()), |directory| {
        std::env::set_current_dir(directory).context("return to the working directory")
    })
}

/// Enters those of a process's namespaces that this process is not in.
fn join(pid: &str, kinds: &[(&str, CloneFlags)]) -> Result<()> {
    let open = |process: &str, kind: &str| {
        let path = format!("/proc/{process}/ns/{kind}");
        File::open(&path).with_context(|| format!("open {path}"))
    };
    let namespaces = kinds.iter().map(|(kind, _)| open(pid, kind)).collect::<Result<Vec<_>>>()?;
    for ((kind, flag), namespace) in kinds.iter().zip(namespaces) {
        if namespace.metadata()?.ino() != open("self", kind)?.metadata()?.ino() {
            setns(&namespace, *flag)
                .with_context(|| format!("enter the cluster's {kind} namespace"))?;
        }
    }
    Ok(())
}

/// A child process in a new user namespace. Only a process outside a namespace can map its
/// subordinate IDs.
struct NewNamespace(Child);

impl NewNamespace {
    fn start() -> Result<Self> {
        let mut command = Command::new(this_program());
        command.arg("user-namespace").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut namespace = Self(command.spawn().context("start a process")?);
        let mut line = String::new();
        BufReader::new(namespace.0.stdout.take().context("standard output is not piped")?)
            .read_line(&mut line)?;
        if line.trim() != CREATED {
            bail!("{}", line.trim());
        }
        Ok(namespace)
    }
}

impl Drop for NewNamespace {
    fn drop(&mut self) {
        // `wait` closes the child's standard input, which ends it.
        drop(self.0.wait());
    }
}

/// `kontiki user-namespace`: creates a user namespace, reports the result, and keeps it until
/// standard input closes.
pub fn create_for_parent() -> Result<()> {
    // Under AppArmor's restriction the first call succeeds, but gives no capabilities.
    let created =
        unshare(CloneFlags::CLONE_NEWUSER).and_then(|()| unshare(CloneFlags::CLONE_NEWNS));
    output::line(created.map_or_else(|error| error.desc(), |()| CREATED))?;
    std::io::stdin().read_to_end(&mut Vec::new())?;
    Ok(())
}

/// Starts the holder of this process's namespaces, unless it runs.
pub(crate) fn start_holder(paths: &Paths) -> Result<()> {
    if pid_file::owner_pid(&paths.holder_lock())?.is_none() {
        let mut command = tokio::process::Command::new(this_program());
        command
            .args(["hold-namespaces", "--cluster", paths.name()])
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        command.spawn().context("start the holder of the cluster's namespaces")?;
    }
    Ok(())
}

/// `kontiki hold-namespaces`: waits until `kontiki down` kills the cluster's cgroup.
pub fn hold_namespaces(cluster: &str) -> Result<()> {
    let paths = Paths::new(cluster)?;
    setsid().context("leave the supervisor's session")?;
    Cgroup::cluster(&paths).child("namespaces").enter()?;
    let Some(_lock) = pid_file::acquire(&paths.holder_lock())? else { return Ok(()) };
    loop {
        pause();
    }
}
