//! Creates, limits, measures, empties and removes cgroups.
//!
//! Paths are relative to the node's root cgroup, such as `kubepods/burstable/pod<uid>`, and map to
//! directories in the mounted hierarchies. Removing a cgroup kills its processes.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::table::{Setting, Version};
use crate::{
    metrics,
    mount_table::{self, MountInfo},
    user_namespace,
};

/// Timeout for a cgroup to become empty after its processes are killed.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry interval for removing a cgroup.
const REMOVE_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// One mounted hierarchy.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Hierarchy {
    controllers: Vec<String>,
    mount_point: PathBuf,
}

/// The mounted cgroup hierarchies, and the node's root cgroup in them.
#[derive(Clone, Debug)]
pub struct Hierarchies {
    version: Version,
    mounted: Vec<Hierarchy>,
    root: PathBuf,
}

impl Hierarchies {
    /// Detects the mounted hierarchies; `root` is the node's cgroup in each.
    pub fn detect(root: &str) -> io::Result<Hierarchies> {
        let (version, mounted) = find_hierarchies(mount_table::read()?);
        if mounted.is_empty() {
            return Err(io::Error::new(io::ErrorKind::NotFound, "no cgroup hierarchy is mounted"));
        }
        Ok(Hierarchies { version, mounted, root: PathBuf::from(root.trim_matches('/')) })
    }

    /// The same hierarchies, rooted at this process's cgroup; `None` if that is the root cgroup.
    pub fn rooted_at_current_cgroup(&self) -> Option<Hierarchies> {
        let root =
            parse_process_cgroup(&fs::read_to_string("/proc/self/cgroup").ok()?, self.version)?;
        Some(Hierarchies { root, ..self.clone() })
    }

    /// A cgroup's creation time, approximated by its mtime, in nanoseconds since the epoch.
    pub fn created_at(&self, path: &str) -> i64 {
        let times = self
            .directories(path)
            .into_iter()
            .filter_map(|(_, directory)| fs::metadata(directory).ok());
        times.map(|directory| directory.mtime().saturating_mul(1_000_000_000)).min().unwrap_or(0)
    }

    pub fn version(&self) -> Version {
        self.version
    }

    /// A cgroup's absolute path within the hierarchies, as required for OCI's `cgroupsPath`.
    pub fn absolute_path(&self, path: &str) -> PathBuf {
        Path::new("/").join(&self.root).join(path.trim_matches('/'))
    }

    /// A cgroup's directory in the hierarchy of `controller`.
    pub fn directory(&self, controller: &str, path: &str) -> Option<PathBuf> {
        let mount_point = self.mount_point(controller)?;
        Some(mount_point.join(&self.root).join(path.trim_matches('/')))
    }

    /// Where the hierarchy of `controller` is mounted.
    pub fn mount_point(&self, controller: &str) -> Option<&Path> {
        let hierarchy = self.mounted.iter().find(|hierarchy| {
            self.version == Version::V2
                || hierarchy.controllers.iter().any(|mounted| mounted == controller)
        })?;
        Some(&hierarchy.mount_point)
    }

    /// Each hierarchy's mount point and the cgroup's directory in it.
    pub fn directories(&self, path: &str) -> Vec<(PathBuf, PathBuf)> {
        self.mounted
            .iter()
            .map(|hierarchy| (hierarchy.mount_point.clone(), self.directory_in(hierarchy, path)))
            .collect()
    }

    /// The cgroup's directory by hierarchy name. Co-mounted controllers, such as `cpu,cpuacct`, are
    /// also listed individually.
    pub fn directories_by_name(&self, path: &str) -> Vec<(String, PathBuf)> {
        let mut named = Vec::new();
        for hierarchy in &self.mounted {
            let directory = self.directory_in(hierarchy, path);
            let name = hierarchy
                .mount_point
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            if name.contains(',') {
                named.extend(name.split(',').map(|part| (part.to_owned(), directory.clone())));
            }
            named.push((name, directory));
        }
        named
    }

    /// Creates a cgroup and its ancestors, and writes its settings.
    pub fn create(&self, path: &str, settings: &[Setting]) -> io::Result<()> {
        let _timer = metrics::time_cgroup_operation("create");
        for hierarchy in &self.mounted {
            let mut directory = hierarchy.mount_point.clone();
            for part in self.root.join(path.trim_matches('/')).iter() {
                if self.version == Version::V2 {
                    enable_controllers(&directory);
                }
                directory.push(part);
                create_cgroup(&directory, hierarchy)?;
            }
        }
        self.write_settings(path, settings)
    }

    /// Writes settings to an existing cgroup.
    pub fn apply(&self, path: &str, settings: &[Setting]) -> io::Result<()> {
        let _timer = metrics::time_cgroup_operation("update");
        self.write_settings(path, settings)
    }

    fn write_settings(&self, path: &str, settings: &[Setting]) -> io::Result<()> {
        for setting in settings {
            let Some(directory) = self.directory(setting.controller, path) else {
                tracing::debug!(
                    controller = setting.controller,
                    "controller is not mounted; its limit is not enforced"
                );
                continue;
            };
            let file = directory.join(setting.file);
            // A user may have been delegated only some controllers. `kontiki up` and `status`
            // report the others.
            let is_optional = setting.is_optional
                || user_namespace::is_inside() && !self.has_controller(setting.controller);
            if is_optional && !file.exists() {
                continue;
            }
            fs::write(&file, &setting.value).map_err(|error| {
                let message =
                    format!("cannot write {:?} to {}: {error}", setting.value, file.display());
                io::Error::new(error.kind(), message)
            })?;
        }
        Ok(())
    }

    /// Whether a cgroup or one of its descendants contains a process.
    pub fn is_populated(&self, path: &str) -> bool {
        self.directories(path).iter().any(|(_, directory)| has_process(directory))
    }

    /// Kills all processes in a cgroup and its descendants.
    pub fn kill(&self, path: &str) {
        for (_, directory) in self.directories(path) {
            kill_tree(&directory);
        }
    }

    /// Removes a cgroup and its descendants, killing their processes. Succeeds if it does not
    /// exist.
    pub fn remove(&self, path: &str) -> io::Result<()> {
        let _timer = metrics::time_cgroup_operation("destroy");
        let deadline = Instant::now() + REMOVE_TIMEOUT;
        for (_, directory) in self.directories(path) {
            while let Err(error) = remove_tree(&directory) {
                if Instant::now() > deadline {
                    return Err(error);
                }
                kill_tree(&directory);
                thread::sleep(REMOVE_RETRY_INTERVAL);
            }
        }
        Ok(())
    }

    fn directory_in(&self, hierarchy: &Hierarchy, path: &str) -> PathBuf {
        hierarchy.mount_point.join(&self.root).join(path.trim_matches('/'))
    }
}

/// Creates one cgroup directory. A new cpuset is empty and accepts no process, so it gets its
/// parent's CPUs and memory nodes.
fn create_cgroup(directory: &Path, hierarchy: &Hierarchy) -> io::Result<()> {
    match fs::create_dir(directory) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
        Err(error) => {
            return Err(io::Error::new(
                error.kind(),
                format!("cannot create {}: {error}", directory.display()),
            ));
        }
    }
    if hierarchy.controllers.iter().any(|controller| controller == "cpuset") {
        for file in ["cpuset.cpus", "cpuset.mems"] {
            if let Some(parent) = directory.parent() {
                let value = fs::read_to_string(parent.join(file))?;
                if !value.trim().is_empty() {
                    fs::write(directory.join(file), value.trim())?;
                }
            }
        }
    }
    Ok(())
}

/// Enables controllers for a v2 cgroup's children, one per write, so that a missing controller does
/// not fail the others.
fn enable_controllers(directory: &Path) {
    for controller in ["cpu", "cpuset", "memory", "pids", "io", "hugetlb"] {
        // Fails if the cgroup has processes of its own; writing the limit then reports the error.
        let _ = fs::write(directory.join("cgroup.subtree_control"), format!("+{controller}"));
    }
}

fn has_process(directory: &Path) -> bool {
    fs::read(directory.join("cgroup.procs")).is_ok_and(|processes| !processes.is_empty())
        || children(directory).iter().any(|child| has_process(child))
}

fn kill_tree(directory: &Path) {
    // Needs cgroup v2 and Linux 5.14; the signals below are the fallback.
    let _ = fs::write(directory.join("cgroup.kill"), "1");
    for child in children(directory) {
        kill_tree(&child);
    }
    let processes = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    for pid in processes.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 1) {
        // The process may have exited already.
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
}

fn remove_tree(directory: &Path) -> io::Result<()> {
    for child in children(directory) {
        remove_tree(&child)?;
    }
    match fs::remove_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn children(directory: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(directory) else { return Vec::new() };
    entries
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|entry_type| entry_type.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

/// Parses a process's unified (v2) or memory (v1) cgroup from `/proc/PID/cgroup`; `None` for the
/// root cgroup.
fn parse_process_cgroup(text: &str, version: Version) -> Option<PathBuf> {
    let is_relevant = |controllers: &str| match version {
        Version::V1 => controllers.split(',').any(|controller| controller == "memory"),
        Version::V2 => controllers.is_empty(),
    };
    let mut cgroups = text.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, cgroup) = cgroups.find(|(controllers, _)| is_relevant(controllers))?;
    let cgroup = cgroup.trim_matches('/');
    (!cgroup.is_empty()).then(|| PathBuf::from(cgroup))
}

/// Selects the hierarchies among `mounts`. In hybrid mode the v2 hierarchy has no controllers and
/// is ignored.
fn find_hierarchies(mounts: Vec<MountInfo>) -> (Version, Vec<Hierarchy>) {
    let mut v1: Vec<Hierarchy> = Vec::new();
    let mut v2: Vec<Hierarchy> = Vec::new();
    for MountInfo { mount_point, fs_type: entry_type, super_options, .. } in mounts {
        let controllers: Vec<String> = super_options
            .split(',')
            .filter(|option| CONTROLLERS.contains(option))
            .map(str::to_owned)
            .collect();
        let seen = |hierarchies: &[Hierarchy]| {
            hierarchies.iter().any(|seen| seen.controllers == controllers)
        };
        if entry_type == "cgroup" && !controllers.is_empty() && !seen(&v1) {
            v1.push(Hierarchy { controllers, mount_point });
        } else if entry_type == "cgroup2" && v2.is_empty() {
            v2.push(Hierarchy { controllers: Vec::new(), mount_point });
        }
    }
    if v1.is_empty() { (Version::V2, v2) } else { (Version::V1, v1) }
}

/// v1 controllers that a container joins.
const CONTROLLERS: [&str; 12] = [
    "cpu",
    "cpuacct",
    "cpuset",
    "memory",
    "devices",
    "freezer",
    "blkio",
    "pids",
    "hugetlb",
    "net_cls",
    "net_prio",
    "perf_event",
];

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "24 1 0:20 / /sys/fs/cgroup rw - tmpfs tmpfs rw,mode=755
30 24 0:26 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct
31 24 0:27 / /sys/fs/cgroup/memory rw shared:9 - cgroup cgroup rw,memory
32 24 0:28 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd
33 24 0:29 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw
34 24 0:27 / /mnt/again/memory rw - cgroup cgroup rw,memory
";

    fn parse_mounts(mountinfo: &str) -> (Version, Vec<Hierarchy>) {
        find_hierarchies(mount_table::parse(mountinfo.as_bytes()))
    }

    #[test]
    fn mounted_hierarchies_are_found_once() {
        let (version, mounted) = parse_mounts(V1);
        assert_eq!(version, Version::V1);
        let points: Vec<_> = mounted
            .iter()
            .map(|hierarchy| hierarchy.mount_point.to_string_lossy().into_owned())
            .collect();
        assert_eq!(points, ["/sys/fs/cgroup/cpu,cpuacct", "/sys/fs/cgroup/memory"]);
        let (version, mounted) =
            parse_mounts("30 24 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw,nsdelegate\n");
        assert_eq!((version, mounted.len()), (Version::V2, 1));
    }

    #[test]
    fn missing_controllers_are_detected_in_cgroup_v1_and_v2() {
        let missing = |mountinfo: &str| -> Vec<&'static str> {
            let (version, mounted) = parse_mounts(mountinfo);
            let hierarchies = Hierarchies { version, mounted, root: "node".into() };
            hierarchies.missing_controllers().iter().map(|controller| controller.name).collect()
        };
        assert_eq!(missing(V1), ["pids"]);
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("cgroup.controllers"), "cpuset io pids\n").unwrap();
        assert_eq!(
            missing(&format!("30 24 0:26 / {} rw - cgroup2 cgroup2 rw", root.path().display())),
            ["cpu", "memory"]
        );
    }

    #[test]
    fn own_cgroup_is_parsed_and_is_none_for_the_root() {
        let first = "9:name=systemd:/user\n4:cpu,memory:/system.slice/kontiki.service\n0::/\n";
        let cgroup = |text, version| {
            parse_process_cgroup(text, version).map(|cgroup| cgroup.to_string_lossy().into_owned())
        };
        assert_eq!(cgroup(first, Version::V1).as_deref(), Some("system.slice/kontiki.service"));
        assert_eq!(cgroup("0::/a/b:c\n", Version::V2).as_deref(), Some("a/b:c"));
        assert_eq!(cgroup("0::/\n", Version::V2), None);
    }

    #[test]
    fn cgroup_directories_are_below_the_node_root() {
        let (version, mounted) = parse_mounts(V1);
        let hierarchies = Hierarchies { version, mounted, root: "kontiki/dev/server-1".into() };
        let directory = hierarchies
            .directory("cpuacct", "kubepods/pod1")
            .map(|path| path.to_string_lossy().into_owned());
        assert_eq!(
            directory.as_deref(),
            Some("/sys/fs/cgroup/cpu,cpuacct/kontiki/dev/server-1/kubepods/pod1")
        );
        let named: Vec<_> =
            hierarchies.directories_by_name("kubepods").into_iter().map(|(name, _)| name).collect();
        assert_eq!(named, ["cpu", "cpuacct", "cpu,cpuacct", "memory"]);
        assert_eq!(hierarchies.directory("pids", "kubepods"), None);
        assert_eq!(
            hierarchies.absolute_path("/kubepods/"),
            PathBuf::from("/kontiki/dev/server-1/kubepods")
        );
    }
}
