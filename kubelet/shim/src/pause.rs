//! The pause process: PID 1 of a pod with a shared process namespace. It reaps orphaned processes.
//!
//! It starts in the requested new namespaces and lives as long as the shim.
//! Invariant: a container that may trace other processes gains neither files nor privileges of the node through it.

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
    unistd::{Gid, Pid, Uid, chdir, dup2_stderr, dup2_stdout, pivot_root, setgroups, setresgid, setresuid},
};

use crate::processes;

/// What the process needs of a stack.
const STACK_BYTES: usize = 256 * 1024;
/// User and group that own nothing, and are among those of every pod.
const NOBODY: u32 = 65_535;

/// Starts it; the number is as this process sees it. With `users` it has users of its own, and becomes their root once a
/// byte says that they are known.
#[allow(unsafe_code)]
pub fn start(namespaces: CloneFlags, mut users: Option<File>) -> Result<Pid, Errno> {
    let mut stack = vec![0; STACK_BYTES];
    // SAFETY: without CLONE_VM the child has a copy of this process's memory and of the stack, so neither outlives
    // its owner; this process has one thread, so no lock is held that nobody could release; the callback never
    // returns into code of the parent. Nothing safe makes a process in a new PID namespace without a second fork.
    unsafe { clone(Box::new(|| wait(users.as_mut())), &mut stack, namespaces, Some(Signal::SIGCHLD as i32)) }
}

/// Reaps for ever; ends with its parent.
fn wait(users: Option<&mut File>) -> isize {
    if prctl::set_pdeathsig(Signal::SIGKILL).is_err() {
        return 1;
    }
    // Until it is the pod's root it is the node's, which no process of the pod may get hold of.
    if users.is_some_and(|users| become_root(users).is_err()) {
        return 1;
    }
    // The kubelet waits for a word of the shim on this pipe, not of this process.
    if let Ok(null) = File::options().write(true).open("/dev/null") {
        let _ = dup2_stdout(&null).and_then(|()| dup2_stderr(&null));
    }
    if strip().is_err() {
        return 1;
    }
    let mut children = SigSet::empty();
    children.add(Signal::SIGCHLD);
    if sigprocmask(SigmaskHow::SIG_BLOCK, Some(&children), None).is_err() {
        return 1;
    }
    loop {
        // One signal may stand for many; what counts is who has ended.
        if children.wait().is_err() {
            return 1;
        }
        while processes::reap().is_some() {}
    }
}

/// Leaves the node's files, and gives up its rights.
fn strip() -> Result<(), Errno> {
    let nothing = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(nothing, "/", nothing, MsFlags::MS_REC | MsFlags::MS_PRIVATE, nothing)?;
    // It takes some folder to be another one for this process.
    mount(Some("tmpfs"), "/proc", Some("tmpfs"), MsFlags::MS_RDONLY, nothing)?;
    chdir("/proc")?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    chdir("/")?;
    if become_nobody().is_err() {
        // Some nested containers have no user but root. It has no rights then either.
        caps::clear(None, CapSet::Permitted).map_err(|_| Errno::EPERM)?;
    }
    // Another user's process does not end with its parent unless it says so again.
    prctl::set_pdeathsig(Signal::SIGKILL)
}

fn become_nobody() -> Result<(), Errno> {
    let (user, group) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
    setgroups(&[])?;
    setresgid(group, group, group)?;
    setresuid(user, user, user)
}

/// Becomes root of its user namespace.
fn become_root(users: &mut File) -> std::io::Result<()> {
    users.read_exact(&mut [0])?;
    let (user, group) = (Uid::from_raw(0), Gid::from_raw(0));
    setgroups(&[])?;
    setresgid(group, group, group)?;
    setresuid(user, user, user)?;
    // As above.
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
    fn nothing_of_the_node_is_found_in_it() {
        const ALONE: &str = "KONTIKI_TEST_ALONE";
        if std::env::var_os(ALONE).is_none() {
            // As the shim it may have no thread that holds a lock while it makes the process.
            let name = "pause::tests::nothing_of_the_node_is_found_in_it";
            let mut alone = Command::new(std::env::current_exe().unwrap());
            return assert!(alone.args(["--ignored", "--exact", name]).env(ALONE, "1").status().unwrap().success());
        }
        let process = start(CloneFlags::CLONE_NEWPID, None).unwrap();
        let folder = std::path::Path::new("/proc").join(process.to_string());
        let status = || fs::read_to_string(folder.join("status")).unwrap();
        let began = Instant::now();
        while !status().contains("Uid:\t65535") {
            assert!(began.elapsed() < Duration::from_secs(30), "{}", status());
            std::thread::yield_now();
        }
        assert!(status().contains("CapPrm:\t0000000000000000"));
        assert_eq!(fs::read_dir(folder.join("root")).unwrap().count(), 0);
        kill(process, Signal::SIGKILL).unwrap();
        waitpid(process, None).unwrap();
    }
}
