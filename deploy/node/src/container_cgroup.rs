//! Makes a container's cgroup usable as the root of the pods' cgroups, under cgroup v2.
//!
//! Only the host's root cgroup can both contain processes and pass controllers on to its children.
//! <https://docs.kernel.org/admin-guide/cgroup-v2.html#no-internal-process-constraint>

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::LazyLock,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use kontiki_host::files::create_directory;

const MOUNT_POINT: &str = "/sys/fs/cgroup";
/// The child cgroup that receives the processes.
const LEAF: &str = "init";
/// The files by which Docker and Podman mark a container.
const CONTAINER_MARKERS: [&str; 2] = ["/.dockerenv", "/run/.containerenv"];
/// How long new processes may keep a cgroup from becoming empty.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The cgroup of the container that this process runs in, relative to the mount point. It is empty
/// unless the container is in the host's cgroup namespace. The first call decides, so it must
/// precede any change of that namespace.
pub fn path() -> &'static Path {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| {
        let is_container = CONTAINER_MARKERS.iter().any(|marker| Path::new(marker).exists());
        let init_cgroup = fs::read_to_string("/proc/1/cgroup")
            .ok()
            .filter(|_| is_container)
            .and_then(|text| parse(&text));
        init_cgroup
            .filter(|path| Path::new(MOUNT_POINT).join(path).join("cgroup.controllers").exists())
            .unwrap_or_default()
    });
    &PATH
}

/// The v2 cgroup in `/proc/PID/cgroup`, as it was before [`enable_nesting`].
fn parse(text: &str) -> Option<PathBuf> {
    let path = Path::new(text.lines().find_map(|line| line.strip_prefix("0::/"))?);
    let path = if path.ends_with(LEAF) { path.parent()? } else { path };
    (!path.starts_with("..")).then(|| path.to_owned())
}

/// Moves the processes of a cgroup into a child, and enables its controllers. Does nothing in a
/// cgroup without processes, in the host's root cgroup and under cgroup v1.
pub fn enable_nesting(cgroup: &Path) -> Result<()> {
    let directory = Path::new(MOUNT_POINT).join(cgroup);
    if !directory.join("cgroup.type").exists() || processes(&directory).is_empty() {
        return Ok(());
    }
    create_directory(&directory.join(LEAF))?;
    let available = fs::read_to_string(directory.join("cgroup.controllers")).unwrap_or_default();
    let request: Vec<String> =
        available.split_whitespace().map(|controller| format!("+{controller}")).collect();
    // Until the controllers are enabled, a fork or a `docker exec` can add a process. Afterwards
    // the kernel refuses that.
    let deadline = Instant::now() + MOVE_TIMEOUT;
    loop {
        move_to_leaf(&directory)?;
        match fs::write(directory.join("cgroup.subtree_control"), request.join(" ")) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy && Instant::now() < deadline => {
                thread::sleep(RETRY_INTERVAL);
            }
            enabled => {
                return enabled.with_context(|| {
                    format!("enable the controllers of the cgroup {}", directory.display())
                });
            }
        }
    }
}

fn processes(directory: &Path) -> Vec<String> {
    let procs = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    // A process of another PID namespace is listed as 0.
    procs.lines().filter(|pid| *pid != "0").map(str::to_owned).collect()
}

fn move_to_leaf(directory: &Path) -> Result<()> {
    for pid in processes(directory) {
        match fs::write(directory.join(LEAF).join("cgroup.procs"), &pid) {
            Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => {}
            moved => moved.with_context(|| {
                format!("move process {pid} out of the cgroup {}", directory.display())
            })?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_cgroup_is_the_same_after_its_processes_have_moved() {
        for text in ["0::/system.slice/docker-1.scope\n", "0::/system.slice/docker-1.scope/init\n"]
        {
            assert_eq!(parse(text), Some("system.slice/docker-1.scope".into()));
        }
        assert_eq!(parse("0::/init\n"), Some(PathBuf::new()));
        assert_eq!(parse("0::/../init\n"), None);
    }
}
