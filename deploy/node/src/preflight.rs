//! Checks that the host can run a node or a local cluster, and loads the kernel modules that it needs.

use std::{
    ffi::OsString,
    fs,
    net::{IpAddr, UdpSocket},
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Result, bail};
use kontiki_kubelet::cgroups::Hierarchies;

/// Programs that a node runs, with the Debian and the RHEL package of each.
const PROGRAMS: [(&str, &str, &str); 2] = [("nft", "nftables", "nftables"), ("ip", "iproute2", "iproute")];
/// The modules that [`check`] loads. The kernel loads others, such as those of nftables expressions, on first use.
pub const MODULES: [&str; 5] = ["overlay", "bridge", "veth", "nf_tables", "nf_conntrack"];
/// Searched after `PATH`, which has no `sbin` directories after a plain `su`.
const SYSTEM_PATH: [&str; 4] = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// A requirement that the host does not meet.
pub struct Missing {
    /// A noun phrase, such as "the program nft".
    pub what: String,
    /// Instructions for meeting the requirement.
    pub remedy: String,
}

/// Fails unless the process runs as root.
pub fn require_root() -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!("local clusters need root, for namespaces, cgroups and nftables: run this command with sudo");
    }
    Ok(())
}

/// Prepares and checks the host. The error lists everything that is missing and how to get it.
pub fn check() -> Result<()> {
    require_root()?;
    let modprobe_output = load_modules();
    let mut missing = missing_programs();
    let file_systems = fs::read_to_string("/proc/filesystems").unwrap_or_default();
    if !file_systems.lines().any(|line| line.ends_with("\toverlay")) {
        missing.push(Missing { what: "the kernel's overlay file system".to_owned(), remedy: modprobe_output });
    }
    missing.extend(missing_cgroups());
    let lines: Vec<String> = missing.iter().map(|Missing { what, remedy }| format!("{what} ({remedy})")).collect();
    if lines.is_empty() { Ok(()) } else { bail!("this machine lacks:\n  - {}", lines.join("\n  - ")) }
}

/// The programs that a node runs and that are not in [`search_path`].
#[must_use]
pub fn missing_programs() -> Vec<Missing> {
    PROGRAMS
        .into_iter()
        .filter(|(program, ..)| !search_directories().any(|directory| directory.join(program).is_file()))
        .map(|(program, debian, rhel)| Missing {
            what: format!("the program {program}"),
            remedy: format!("Debian and Ubuntu: apt-get install {debian}; RHEL: dnf install {rhel}"),
        })
        .collect()
}

/// The unavailable cgroup controllers among those that enforce pod limits.
#[must_use]
pub fn missing_cgroups() -> Vec<Missing> {
    let Ok(hierarchies) = Hierarchies::detect("/") else {
        let remedy = "mount -t cgroup2 cgroup2 /sys/fs/cgroup".to_owned();
        return vec![Missing { what: "a mounted cgroup hierarchy".to_owned(), remedy }];
    };
    let controllers = hierarchies.missing_controllers().into_iter();
    controllers
        .map(|missing| Missing { what: format!("the {} cgroup controller", missing.name), remedy: missing.remedy })
        .collect()
}

/// The `PATH` of a cluster's processes.
#[must_use]
pub fn search_path() -> OsString {
    // Joining cannot fail: each directory is a constant or was split from `PATH`, so none contains the separator.
    std::env::join_paths(search_directories()).unwrap_or_default()
}

fn search_directories() -> impl Iterator<Item = PathBuf> {
    let inherited: Vec<PathBuf> = std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).collect();
    inherited.into_iter().filter(|directory| directory.is_absolute()).chain(SYSTEM_PATH.map(PathBuf::from))
}

/// Loads the modules that are not in `/sys/module`, and returns modprobe's error output. A modprobe failure is not fatal, because
/// a built-in module may be absent from `/sys/module` and the host may not have modprobe.
fn load_modules() -> String {
    let unlisted: Vec<&str> = MODULES.into_iter().filter(|module| !Path::new("/sys/module").join(module).exists()).collect();
    if unlisted.is_empty() {
        return String::new();
    }
    match kontiki_host::environment::command("modprobe")
        .arg("-a")
        .args(unlisted)
        .env("PATH", search_path())
        .stdin(Stdio::null())
        .output()
    {
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; "),
        Err(error) => format!("run modprobe: {error}"),
    }
}

/// Whether the machine has `address`. Cheaper than listing the interfaces on a node with many pods. Returns `true` if the check is
/// inconclusive.
pub fn has_address(address: IpAddr) -> bool {
    !UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}
