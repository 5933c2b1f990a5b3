//! Turns this process into the pod's sandbox.
//!
//! Following the settings file, it creates a session and namespaces, sets the host name, and
//! becomes the subreaper for orphans.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
};

use anyhow::Context;
use kontiki_shim::protocol::{PID_NAMESPACE, READY, SETTINGS, Settings};
use nix::{
    libc,
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
    unistd::{Pid, dup2_stdout, setgroups, sethostname, setsid},
};

use crate::{pause, users};

/// The shim's `oom_score_adj`, so that the OOM killer picks containers first.
const OOM_SCORE: &str = "-998";

/// Sysctls that allow unprivileged low ports and ping in a pod's network namespace, as in other
/// runtimes. In a user namespace the kernel rejects a range with unmapped groups, so the smaller
/// one stays.
const UNPRIVILEGED_SYSCTLS: [(&str, &str); 3] = [
    ("net.ipv4.ip_unprivileged_port_start", "0"),
    ("net.ipv4.ping_group_range", "0 65535"),
    ("net.ipv4.ping_group_range", "0 2147483647"),
];

/// Leaves the kubelet's session and enters the pod's namespaces. Returns the pause process if the
/// containers share a PID namespace.
pub fn enter() -> anyhow::Result<Option<Pid>> {
    let text = fs::read(SETTINGS).context("cannot read the settings")?;
    let settings: Settings = serde_json::from_slice(&text).context("cannot parse the settings")?;
    // Fails only if this process is already a process group leader.
    let _ = setsid();
    nix::sys::prctl::set_child_subreaper(true).context("cannot become subreaper")?;
    let mut namespaces =
        if settings.host_ipc { CloneFlags::empty() } else { CloneFlags::CLONE_NEWIPC };
    if !settings.host_network {
        namespaces |= CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS;
    }
    // Containers must not inherit the kubelet's supplementary groups. Not permitted in some nested
    // containers.
    let _ = setgroups(&[]);
    reset_oom_score();
    reset_scheduling_policy();
    let pause = match settings.first_host_id {
        Some(first_host_id) => users::enter(first_host_id, namespaces, settings.share_processes)
            .context("cannot create the pod's user namespace")?,
        None => {
            unshare(namespaces).context("cannot create the pod's namespaces")?;
            let start = || pause::start(CloneFlags::CLONE_NEWPID, None);
            settings
                .share_processes
                .then(start)
                .transpose()
                .context("cannot create the pod's PID namespace")?
        }
    };
    if !settings.host_network {
        sethostname(&settings.hostname).context("cannot set the host name")?;
        allow_unprivileged_networking();
    }
    for (name, value) in &settings.sysctls {
        set_sysctl(name, value)?;
    }
    if let Some(pause) = pause {
        pin_namespace(&Path::new("/proc").join(pause.to_string()).join("ns/pid"), PID_NAMESPACE)?;
    }
    Ok(pause)
}

/// Bind-mounts a namespace to a file in the sandbox directory. Containers join it through that
/// file, because they cannot access the `/proc` entry of its process.
pub fn pin_namespace(namespace: &Path, file: &str) -> anyhow::Result<()> {
    fs::File::create(file)?;
    let none = None::<&str>;
    mount(Some(namespace), file, none, MsFlags::MS_BIND, none)
        .with_context(|| format!("cannot bind-mount the namespace {file}"))
}

/// Allows unprivileged users to bind low ports and to ping in this network namespace.
fn allow_unprivileged_networking() {
    for (name, value) in UNPRIVILEGED_SYSCTLS {
        // Not permitted in some nested containers; these operations then require root.
        let _ = set_sysctl(name, value);
    }
}

fn set_sysctl(name: &str, value: &str) -> anyhow::Result<()> {
    let path = sysctl_path(name).with_context(|| format!("invalid sysctl name {name}"))?;
    fs::write(&path, value).with_context(|| format!("cannot set sysctl {name}"))
}

/// The path of a sysctl; `None` if it would escape /proc/sys. If the first separator is a dot, a
/// slash stands for a dot (sysctl.d(5)).
fn sysctl_path(name: &str) -> Option<PathBuf> {
    let has_slashes = name.matches(['.', '/']).next() == Some("/");
    let swapped =
        || name.split('.').map(|part| part.replace('/', ".")).collect::<Vec<_>>().join("/");
    let relative = if has_slashes { name.to_owned() } else { swapped() };
    let is_valid = relative.split('/').all(|part| !part.is_empty() && part != "." && part != "..");
    is_valid.then(|| Path::new("/proc/sys").join(relative))
}

/// Restores the shim's OOM score. libcontainer sets a container's score on this process for the
/// child to inherit.
pub fn reset_oom_score() {
    // Not permitted in some nested containers; the shim then has no OOM protection.
    let _ = fs::write("/proc/self/oom_score_adj", OOM_SCORE);
}

/// Resets `SCHED_BATCH`, which containers would inherit. A kubelet in a server's process may start
/// shims from threads with that policy.
#[allow(unsafe_code)]
fn reset_scheduling_policy() {
    // SAFETY: both calls take integers, and an all-zero `sched_param` is valid.
    unsafe {
        if libc::sched_getscheduler(0) == libc::SCHED_BATCH {
            libc::sched_setscheduler(0, libc::SCHED_OTHER, &std::mem::zeroed());
        }
    }
}

/// Reports readiness to the kubelet and closes the pipe that it waits on.
pub fn report_ready() -> anyhow::Result<()> {
    let mut output = std::io::stdout();
    writeln!(output, "{READY}")?;
    output.flush()?;
    let null = fs::File::options().write(true).open("/dev/null")?;
    dup2_stdout(&null)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn pod_network_allows_unprivileged_low_ports_and_ping() {
        // The network namespace applies only to this thread, and is destroyed with it.
        let found = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            allow_unprivileged_networking();
            ["ip_unprivileged_port_start", "ping_group_range"]
                .map(|name| fs::read_to_string(format!("/proc/sys/net/ipv4/{name}")).unwrap())
        });
        let found = found
            .join()
            .unwrap()
            .map(|value| value.split_whitespace().collect::<Vec<_>>().join(" "));
        assert_eq!(found, ["0", "0 2147483647"]);
    }

    #[test]
    fn sysctl_names_stay_below_proc_sys() {
        let cases = [
            ("net.ipv4.ip_forward", Some("/proc/sys/net/ipv4/ip_forward")),
            ("net/ipv4/conf/eth0.1/forwarding", Some("/proc/sys/net/ipv4/conf/eth0.1/forwarding")),
            ("net.ipv4.conf.eth0/1.forwarding", Some("/proc/sys/net/ipv4/conf/eth0.1/forwarding")),
            ("net.//.kernel", None),
            ("../../etc/passwd", None),
            ("/kernel", None),
            ("", None),
        ];
        for (name, expected) in cases {
            assert_eq!(sysctl_path(name), expected.map(PathBuf::from), "{name}");
        }
    }
}
