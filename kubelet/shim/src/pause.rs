//! The pause process: PID 1 of a pod with a shared process namespace. It reaps orphaned processes.
//!
//! It starts in the requested new namespaces and lives as long as the shim. Invariant: a container
//! that can ptrace the pause process gains no access to the node's files or privileges.

use std::{fs::File, io::Read};

use caps::CapSet;
use nix::{
    errno::Errno,
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, clone, unshare},
    sys::{
        prctl,
        signal::{SigSet, SigmaskHow, Signal, sigprocmask},
    },
    unistd::{
        Gid, Pid, Uid, chdir, dup2_stderr, dup2_stdout, pivot_root, setgroups, setresgid, setresuid,
    },
};

use crate::processes;

/// Stack size of the pause process.
const STACK_BYTES: usize = 256 * 1024;
/// A UID and GID that owns no files and is mapped in every pod's user namespace.
const NOBODY: u32 = 65_535;

/// Starts the pause process and returns its PID in the shim's namespace. With a new user namespace,
/// the process waits for a byte on `id_maps_ready`, which signals that the ID maps are written, and
/// then becomes root of that namespace.
#[allow(unsafe_code)]
pub fn start(namespaces: CloneFlags, mut id_maps_ready: Option<File>) -> Result<Pid, Errno> {
    let mut stack = vec![0; STACK_BYTES];
    // SAFETY: without CLONE_VM the child has its own copy of this process's memory and of the
    // stack, so neither outlives its owner; this process is single-threaded, so the child inherits
    // no lock held by another thread; the callback never returns into the parent's code. No safe
    // API creates a process in a new PID namespace without a second fork.
    unsafe {
        clone(
            Box::new(|| reap_orphans(id_maps_ready.as_mut())),
            &mut stack,
            namespaces,
            Some(Signal::SIGCHLD as i32),
        )
    }
}

/// Reaps orphans until the parent exits.
fn reap_orphans(id_maps_ready: Option<&mut File>) -> isize {
    if prctl::set_pdeathsig(Signal::SIGKILL).is_err() {
        return 1;
    }
    // Until this switch the process has the host's root UID, which the pod's processes must not
    // gain access to.
    if id_maps_ready.is_some_and(|id_maps_ready| become_root(id_maps_ready).is_err()) {
        return 1;
    }
    // Release the inherited pipe on which the kubelet waits for the shim's readiness.
    if let Ok(null) = File::options().write(true).open("/dev/null") {
        let _ = dup2_stdout(&null).and_then(|()| dup2_stderr(&null));
    }
    if drop_privileges().is_err() {
        return 1;
    }
    let mut children = SigSet::empty();
    children.add(Signal::SIGCHLD);
    if sigprocmask(SigmaskHow::SIG_BLOCK, Some(&children), None).is_err() {
        return 1;
    }
    loop {
        // SIGCHLD signals coalesce, so reap all exited children after each.
        if children.wait().is_err() {
            return 1;
        }
        while processes::reap().is_some() {}
    }
}

/// Switches to an empty root file system and drops all privileges.
fn drop_privileges() -> Result<(), Errno> {
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    // Any existing directory can serve as the mount point of the new root.
    mount(Some("tmpfs"), "/proc", Some("tmpfs"), MsFlags::MS_RDONLY, none)?;
    chdir("/proc")?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    chdir("/")?;
    if become_nobody().is_err() {
        // Some nested containers map only root. Drop its capabilities instead.
        caps::clear(None, CapSet::Permitted).map_err(|_| Errno::EPERM)?;
    }
    // Changing credentials clears the parent-death signal, so set it again.
    prctl::set_pdeathsig(Signal::SIGKILL)
}

fn become_nobody() -> Result<(), Errno> {
    let user = Uid::from_raw(NOBODY);
    let group = Gid::from_raw(NOBODY);
    setgroups(&[])?;
    setresgid(group, group, group)?;
    setresuid(user, user, user)
}

/// Waits for the ID maps, then becomes root of the user namespace.
fn become_root(id_maps_ready: &mut File) -> std::io::Result<()> {
    id_maps_ready.read_exact(&mut [0])?;
    let user = Uid::from_raw(0);
    let group = Gid::from_raw(0);
    setgroups(&[])?;
    setresgid(group, group, group)?;
    setresuid(user, user, user)?;
    // Changing credentials clears the parent-death signal, so set it again.
    Ok(prctl::set_pdeathsig(Signal::SIGKILL)?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{
        fs,
        process::Command,
        time::{Duration, Instant},
    };

    use nix::sys::{signal::kill, wait::waitpid};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn pause_process_has_empty_root_and_no_capabilities() {
        const ISOLATED_TEST: &str = "KONTIKI_TEST_ALONE";
        if std::env::var_os(ISOLATED_TEST).is_none() {
            // Re-run this test in its own process: as in the shim, no other thread may hold a lock
            // during `clone`.
            let name = "pause::tests::pause_process_has_empty_root_and_no_capabilities";
            let mut isolated = Command::new(std::env::current_exe().unwrap());
            return assert!(
                isolated
                    .args(["--ignored", "--exact", name])
                    .env(ISOLATED_TEST, "1")
                    .status()
                    .unwrap()
                    .success()
            );
        }
        let process = start(CloneFlags::CLONE_NEWPID, None).unwrap();
        let directory = std::path::Path::new("/proc").join(process.to_string());
        let status = || fs::read_to_string(directory.join("status")).unwrap();
        let started_at = Instant::now();
        while !status().contains("Uid:\t65535") {
            assert!(started_at.elapsed() < Duration::from_secs(30), "{}", status());
            std::thread::yield_now();
        }
        assert!(status().contains("CapPrm:\t0000000000000000"));
        assert_eq!(fs::read_dir(directory.join("root")).unwrap().count(), 0);
        kill(process, Signal::SIGKILL).unwrap();
        waitpid(process, None).unwrap();
    }
}
