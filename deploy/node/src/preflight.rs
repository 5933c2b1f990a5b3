//! Checks that the host can run a node or a local cluster, and loads the kernel modules that it
//! needs.

use std::{
    fs,
    net::{IpAddr, UdpSocket},
    path::Path,
    process::Stdio,
};

use anyhow::{Result, bail};
use kontiki_host::environment::{self, search_path};
use kontiki_kubelet::{cgroups::Hierarchies, user_namespace};
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, statfs};

/// A program that a node runs.
struct Program {
    name: &'static str,
    debian_package: &'static str,
    rhel_package: &'static str,
}

const PROGRAMS: [Program; 2] = [
    Program { name: "nft", debian_package: "nftables", rhel_package: "nftables" },
    Program { name: "ip", debian_package: "iproute2", rhel_package: "iproute" },
];
/// The modules that [`check`] loads. The kernel loads others, such as those of nftables
/// expressions, on first use.
pub const MODULES: [&str; 5] = ["overlay", "bridge", "veth", "nf_tables", "nf_conntrack"];
/// The capabilities for nftables and interfaces, and for namespaces and mounts, with their bits.
const CAPABILITIES: [(&str, u32); 2] = [("CAP_NET_ADMIN", 12), ("CAP_SYS_ADMIN", 21)];

/// A requirement that the host does not meet.
pub struct MissingRequirement {
    /// A noun phrase, such as "the program nft".
    pub description: String,
    /// Instructions for meeting the requirement.
    pub remedy: String,
}

/// Prepares and checks the host. The error lists everything that is missing and how to get it.
pub fn check() -> Result<()> {
    ensure_none_missing(&missing_capabilities())?;
    let modprobe_output = load_modules();
    let mut missing = missing_programs();
    let file_systems = fs::read_to_string("/proc/filesystems").unwrap_or_default();
    // In a user namespace modprobe fails, and the kernel loads the module at the first mount.
    if !file_systems.lines().any(|line| line.ends_with("\toverlay")) && !user_namespace::is_inside()
    {
        missing.push(MissingRequirement {
            description: "the kernel's overlay file system".to_owned(),
            remedy: modprobe_output,
        });
    }
    missing.extend(missing_cgroups().into_iter().filter(|_| !tolerates_missing_controllers()));
    ensure_none_missing(&missing)?;
    crate::container_cgroup::enable_nesting(Path::new(""))
}

/// Whether a node runs without some cgroup controllers. In a user namespace it has only those that
/// an administrator delegates.
#[must_use]
pub fn tolerates_missing_controllers() -> bool {
    user_namespace::is_inside() && Hierarchies::detect("/").is_ok()
}

/// The capabilities that a node needs and this process lacks, as root does in a container that is
/// not privileged.
#[must_use]
pub fn missing_capabilities() -> Vec<MissingRequirement> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status
        .lines()
        .find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    let absent =
        CAPABILITIES.into_iter().filter(|(_, bit)| mask.is_some_and(|mask| mask & (1 << bit) == 0));
    let remedy =
        "start the container with --privileged, or do not restrict the service's capabilities";
    absent
        .map(|(name, _)| MissingRequirement {
            description: format!("the capability {name}"),
            remedy: remedy.to_owned(),
        })
        .collect()
}

/// A file system for `directory` that can hold containers' writable layers, unless it has one. The
/// directory need not exist.
#[must_use]
pub fn missing_file_system(directory: &Path) -> Option<MissingRequirement> {
    let file_system = directory.ancestors().find_map(|ancestor| statfs(ancestor).ok())?;
    (file_system.filesystem_type() == OVERLAYFS_SUPER_MAGIC).then(|| MissingRequirement {
        description: format!(
            "a file system other than overlayfs for the containers' files in {}",
            directory.display()
        ),
        remedy: "mount a volume or a disk there, as with `docker run --volume`".to_owned(),
    })
}

/// Fails unless `missing` is empty.
pub fn ensure_none_missing(missing: &[MissingRequirement]) -> Result<()> {
    let lines: Vec<String> = missing
        .iter()
        .map(|MissingRequirement { description, remedy }| format!("{description} ({remedy})"))
        .collect();
    if lines.is_empty() {
        Ok(())
    } else {
        bail!("this machine lacks:\n  - {}", lines.join("\n  - "))
    }
}

/// The programs that a node runs and that are not in [`search_path`].
#[must_use]
pub fn missing_programs() -> Vec<MissingRequirement> {
    PROGRAMS
        .into_iter()
        .filter(|program| !environment::has_program(program.name))
        .map(|Program { name, debian_package, rhel_package }| MissingRequirement {
            description: format!("the program {name}"),
            remedy: format!(
                "Debian and Ubuntu: apt-get install {debian_package}; RHEL: dnf install \
                 {rhel_package}"
            ),
        })
        .collect()
}

/// The unavailable cgroup controllers among those that enforce pod limits.
#[must_use]
pub fn missing_cgroups() -> Vec<MissingRequirement> {
    let Ok(hierarchies) = Hierarchies::detect("/") else {
        let remedy = "mount -t cgroup2 cgroup2 /sys/fs/cgroup".to_owned();
        return vec![MissingRequirement {
            description: "a mounted cgroup hierarchy".to_owned(),
            remedy,
        }];
    };
    let controllers = hierarchies.missing_controllers().into_iter();
    controllers
        .map(|missing| MissingRequirement {
            description: format!("the {} cgroup controller", missing.name),
            remedy: missing.remedy,
        })
        .collect()
}

/// Loads the modules that are not in `/sys/module`, and returns modprobe's error output. A modprobe
/// failure is not fatal, because a built-in module may be absent from `/sys/module` and the host
/// may not have modprobe.
fn load_modules() -> String {
    let unlisted: Vec<&str> = MODULES
        .into_iter()
        .filter(|module| !Path::new("/sys/module").join(module).exists())
        .collect();
    if unlisted.is_empty() {
        return String::new();
    }
    match environment::command("modprobe")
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

/// Whether the machine has `address`. Cheaper than listing the interfaces on a node with many pods.
/// Returns `true` if the check is inconclusive.
pub fn has_address(address: IpAddr) -> bool {
    !UdpSocket::bind((address, 0))
        .is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}
