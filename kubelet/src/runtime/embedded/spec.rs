//! Builds a container's OCI configuration (`config.json`) from the image configuration, the
//! kubelet's container configuration and the host paths. Performs no I/O.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{
    capabilities::{capabilities, may_gain_privileges, pre_exec_capabilities},
    devices::Device,
    rootfs::User,
    seccomp,
};
use crate::{
    images::ImageConfig,
    runtime::{
        ContainerConfig, ContainerUser, Mount, Propagation,
        masked_paths::{MASKED, READ_ONLY},
    },
};

/// The host paths, namespaces and devices that a container's configuration refers to.
pub struct HostContext<'a> {
    /// The mounted root file system.
    pub root: &'a Path,
    /// The source of the pod's /dev/shm.
    pub shared_memory: &'a Path,
    /// The cgroup's path, relative to the hierarchies' roots.
    pub cgroup: &'a Path,
    /// Host name inside the pod.
    pub hostname: &'a str,
    /// The pod's user namespace; `None` if it uses the host's.
    pub user_namespace: Option<&'a Path>,
    pub pid_namespace: PidNamespace,
    /// Whether the container gets its own cgroup namespace.
    pub has_cgroup_namespace: bool,
    /// The container's cgroup in each v1 hierarchy, by hierarchy name; empty with cgroup v2.
    pub v1_cgroups: Vec<(String, PathBuf)>,
    /// Bitmask of the capabilities that the node can grant.
    pub capabilities: u64,
    /// The loaded Localhost seccomp profile, if any.
    pub seccomp: Option<Value>,
    /// Host devices exposed in the container.
    pub devices: Vec<Device>,
    /// The shim executable, run as an OCI hook for steps that libcontainer lacks.
    pub shim: &'a Path,
    /// The CPUs' `thermal_throttle` directories, masked because they are a side channel.
    pub thermal_paths: &'a [String],
}

/// The PID namespace of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum PidNamespace {
    #[default]
    New,
    /// Joins the existing namespace at this path.
    Joined(PathBuf),
    /// Uses the host's namespace.
    Node,
}

const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The container's command line. The pod's `command` and `args` override the image's, and setting
/// only `command` also discards the image's arguments.
pub fn command(image: &ImageConfig, config: &ContainerConfig) -> Vec<String> {
    // `ENTRYPOINT [""]` resets the entrypoint of a base image.
    let entrypoint = if image.entrypoint == [""] { &[] } else { &image.entrypoint[..] };
    let entry = if config.command.is_empty() { entrypoint } else { &config.command[..] };
    let arguments = match (config.command.is_empty(), config.args.is_empty()) {
        (_, false) => &config.args,
        (true, true) => &image.cmd,
        (false, true) => return entry.to_vec(),
    };
    entry.iter().chain(arguments).cloned().collect()
}

fn environment(
    image: &ImageConfig,
    config: &ContainerConfig,
    hostname: &str,
    home: &str,
) -> Vec<String> {
    let mut environment: Vec<String> = Vec::new();
    let mut set = |entry: String| {
        let name = entry.split('=').next().unwrap_or_default().to_owned() + "=";
        match environment.iter_mut().find(|existing| existing.starts_with(&name)) {
            // A name without `=` unsets the variable.
            _ if !entry.contains('=') => {
                environment.retain(|existing| !existing.starts_with(&name));
            }
            Some(existing) => *existing = entry,
            None => environment.push(entry),
        }
    };
    set(PATH.to_owned());
    set(format!("HOSTNAME={hostname}"));
    if config.tty {
        set("TERM=xterm".to_owned());
    }
    image.env.iter().cloned().for_each(&mut set);
    config.env.iter().for_each(|(name, value)| set(format!("{name}={value}")));
    // runc treats an empty HOME as unset.
    environment.retain(|entry| entry != "HOME=");
    if !environment.iter().any(|entry| entry.starts_with("HOME=")) {
        environment.push(format!("HOME={home}"));
    }
    environment
}

fn mounts(config: &ContainerConfig, host: &HostContext<'_>) -> Vec<Value> {
    let mount = |target: &str, kind: &str, source: &str, options: &[&str]| {
        json!({
            "destination": target,
            "type": kind,
            "source": source,
            "options": options,
        })
    };
    let access = if config.privileged { "rw" } else { "ro" };
    let mut mounts = vec![
        mount("/proc", "proc", "proc", &["nosuid", "noexec", "nodev"]),
        mount("/dev", "tmpfs", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        mount(
            "/dev/pts",
            "devpts",
            "devpts",
            &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"],
        ),
        mount("/dev/mqueue", "mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
        mount("/dev/shm", "bind", &host.shared_memory.to_string_lossy(), &["rbind", "rw"]),
        mount("/sys", "sysfs", "sysfs", &["nosuid", "noexec", "nodev", access]),
    ];
    if host.v1_cgroups.is_empty() {
        mounts.push(mount(
            "/sys/fs/cgroup",
            "cgroup",
            "cgroup",
            &["nosuid", "noexec", "nodev", "relatime", access],
        ));
    } else {
        // Mount the cgroups explicitly. libcontainer looks them up by its parent's PID, which may
        // refer to a different process.
        mounts.push(mount(
            "/sys/fs/cgroup",
            "tmpfs",
            "tmpfs",
            &["nosuid", "noexec", "nodev", "mode=755"],
        ));
    }
    for (name, directory) in &host.v1_cgroups {
        let options = ["rbind", "nosuid", "noexec", "nodev", access];
        mounts.push(mount(
            &format!("/sys/fs/cgroup/{name}"),
            "bind",
            &directory.to_string_lossy(),
            &options,
        ));
    }
    // Nested mounts must follow their parents.
    let mut volume_mounts: Vec<_> =
        config.mounts.iter().filter(|mount| !is_dev_mount(mount)).collect();
    volume_mounts.sort_by_key(|mount| mount.container_path.components().count());
    for volume in volume_mounts {
        let mode = match (volume.read_only, volume.recursive_read_only) {
            (false, _) => "rw",
            (true, false) => "ro",
            (true, true) => "rro",
        };
        let propagation = propagation(volume);
        mounts.push(mount(
            &volume.container_path.to_string_lossy(),
            "bind",
            &volume.host_path.to_string_lossy(),
            &["rbind", propagation, mode],
        ));
    }
    mounts
}

/// The propagation mode as a mount(8) option.
fn propagation(mount: &Mount) -> &'static str {
    match mount.propagation {
        Propagation::Private => "rprivate",
        Propagation::HostToContainer => "rslave",
        Propagation::Bidirectional => "rshared",
    }
}

/// Whether a mount replaces /dev, in which libcontainer would create its own files.
fn is_dev_mount(mount: &Mount) -> bool {
    mount.container_path == Path::new("/dev")
}

/// Builds the OCI hooks, which run after all other mounts. They bind-mount the host's /dev, restore
/// private propagation on individual mounts when `rootfsPropagation` is not private, and create the
/// working directory if it is missing.
fn hooks(config: &ContainerConfig, working_dir: &str, host: &HostContext<'_>) -> Option<Value> {
    let hook = |args: &[&str]| {
        let args: Vec<&str> = std::iter::once("kontiki-shim").chain(args.iter().copied()).collect();
        json!({"path": host.shim, "args": args})
    };
    let mut hooks = Vec::new();
    // Mounting the host's /dev shadows the mounts below /dev.
    let is_hidden = |mount: &Mount| {
        config.mounts.iter().any(is_dev_mount) && mount.container_path.starts_with("/dev")
    };
    for mount in &config.mounts {
        let path = mount.container_path.to_string_lossy();
        let propagation = propagation(mount);
        if is_dev_mount(mount) {
            let target = host.root.join("dev");
            hooks.push(hook(&[
                "--bind",
                &mount.host_path.to_string_lossy(),
                &target.to_string_lossy(),
                propagation,
            ]));
        } else if mount.propagation == Propagation::Private
            && root_propagation(&config.mounts) != "private"
            && !is_hidden(mount)
        {
            hooks.push(hook(&["--propagate", &host.root.to_string_lossy(), &path, propagation]));
        }
    }
    if working_dir != "/" {
        hooks.push(hook(&["--make-folder", &host.root.to_string_lossy(), working_dir]));
    }
    (!hooks.is_empty()).then(|| json!({"createContainer": hooks}))
}

/// The `rootfsPropagation` that the mounts require. libcontainer accepts only the non-recursive
/// names, applies them recursively, and ignores per-mount propagation options.
fn root_propagation(mounts: &[Mount]) -> &'static str {
    let any = |mode| mounts.iter().any(|mount| mount.propagation == mode);
    match (any(Propagation::Bidirectional), any(Propagation::HostToContainer)) {
        (true, _) => "shared",
        (false, true) => "slave",
        (false, false) => "private",
    }
}

/// Unlisted namespaces are inherited from the shim and shared by the pod's containers.
fn namespaces(host: &HostContext<'_>) -> Vec<Value> {
    let mut namespaces = vec![json!({"type": "mount"})];
    namespaces.extend(host.user_namespace.map(|path| json!({"type": "user", "path": path})));
    match &host.pid_namespace {
        PidNamespace::New => namespaces.push(json!({"type": "pid"})),
        PidNamespace::Joined(path) => namespaces.push(json!({"type": "pid", "path": path})),
        PidNamespace::Node => {}
    }
    if host.has_cgroup_namespace {
        namespaces.push(json!({"type": "cgroup"}));
    }
    namespaces
}

/// Builds the OCI runtime spec.
pub fn spec(
    image: &ImageConfig,
    config: &ContainerConfig,
    user: &User,
    host: &HostContext<'_>,
) -> Value {
    let granted = capabilities(config, host.capabilities);
    let root = user.uid == 0;
    // A non-root process gets only a bounding set. As in other runtimes, there are no ambient
    // capabilities.
    let effective: &[String] = if root { &granted } else { &[] };
    let filter = seccomp::profile(config, &granted, host.seccomp.as_ref());
    let effective = pre_exec_capabilities(config, effective, filter.is_some(), host.capabilities);
    let working_dir = [config.working_dir.as_str(), image.working_dir.as_str(), "/"];
    let working_dir = working_dir.into_iter().find(|dir| !dir.is_empty()).unwrap_or("/");
    let working_dir = &*Path::new("/").join(working_dir).to_string_lossy().into_owned();
    let mut groups = if config.merge_image_groups { user.groups.clone() } else { Vec::new() };
    groups.extend(config.supplemental_groups.iter().filter_map(|group| u32::try_from(*group).ok()));
    // Also add the primary group, or a setgid program could drop it and bypass file permissions
    // that deny that group.
    groups.push(user.gid);
    groups.sort_unstable();
    groups.dedup();
    let is_unmasked = config.privileged || config.unmasked_proc;
    let masked = MASKED.into_iter().chain(host.thermal_paths.iter().map(String::as_str));
    let masked: Vec<_> = masked.filter(|_| !is_unmasked).collect();
    let read_only: &[&str] = if is_unmasked { &[] } else { &READ_ONLY };
    let mut spec = json!({
        "ociVersion": "1.0.2",
        "process": {
            "terminal": config.tty,
            "user": {"uid": user.uid, "gid": user.gid, "additionalGids": groups},
            "args": command(image, config),
            "env": environment(image, config, host.hostname, &user.home),
            "cwd": working_dir,
            "capabilities": {"bounding": granted, "effective": effective, "permitted": effective},
            "noNewPrivileges": !may_gain_privileges(config),
            "oomScoreAdj": config.resources.oom_score_adj.unwrap_or(0),
        },
        "root": {"path": host.root, "readonly": config.read_only_root_filesystem},
        "mounts": mounts(config, host),
        "linux": {
            "cgroupsPath": host.cgroup,
            "devices": host.devices,
            "namespaces": namespaces(host),
            "maskedPaths": masked,
            "readonlyPaths": read_only,
            "rootfsPropagation": root_propagation(&config.mounts),
        },
    });
    if let Some(filter) = filter {
        spec["linux"]["seccomp"] = filter;
    }
    if !config.apparmor.is_empty() {
        spec["process"]["apparmorProfile"] = json!(config.apparmor);
    }
    if let Some(hooks) = hooks(config, working_dir, host) {
        spec["hooks"] = hooks;
    }
    spec
}

/// Extracts the process's user from an OCI spec.
pub fn user(spec: &Value) -> ContainerUser {
    let id =
        |value: &Value| value.as_u64().and_then(|id| u32::try_from(id).ok()).unwrap_or_default();
    let user = &spec["process"]["user"];
    let gid = id(&user["gid"]);
    let others = user["additionalGids"]
        .as_array()
        .into_iter()
        .flatten()
        .map(id)
        .filter(|group| *group != gid);
    ContainerUser {
        uid: id(&user["uid"]),
        gid,
        groups: std::iter::once(gid).chain(others).collect(),
    }
}

#[cfg(test)]
mod tests;
