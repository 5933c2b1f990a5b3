//! Builds a container's OCI configuration (`config.json`) from the image configuration, the
//! kubelet's container configuration and the host paths. Performs no I/O.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{
    capabilities::{capabilities, first_capabilities, may_gain},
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
    pub users: Option<&'a Path>,
    pub processes: PidNamespace,
    /// Whether the container gets its own cgroup namespace.
    pub own_cgroups: bool,
    /// The container's cgroup in each v1 hierarchy, by hierarchy name; empty with cgroup v2.
    pub groups: Vec<(String, PathBuf)>,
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
        match environment.iter_mut().find(|known| known.starts_with(&name)) {
            // A name without `=` unsets the variable.
            _ if !entry.contains('=') => environment.retain(|known| !known.starts_with(&name)),
            Some(known) => *known = entry,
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

fn mounts(config: &ContainerConfig, place: &HostContext<'_>) -> Vec<Value> {
    let mount = |at: &str, kind: &str, source: &str, options: &[&str]| {
        json!({
            "destination": at,
            "type": kind,
            "source": source,
            "options": options,
        })
    };
    let read = if config.privileged { "rw" } else { "ro" };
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
        mount("/dev/shm", "bind", &place.shared_memory.to_string_lossy(), &["rbind", "rw"]),
        mount("/sys", "sysfs", "sysfs", &["nosuid", "noexec", "nodev", read]),
    ];
    if place.groups.is_empty() {
        mounts.push(mount(
            "/sys/fs/cgroup",
            "cgroup",
            "cgroup",
            &["nosuid", "noexec", "nodev", "relatime", read],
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
    for (name, directory) in &place.groups {
        let options = ["rbind", "nosuid", "noexec", "nodev", read];
        mounts.push(mount(
            &format!("/sys/fs/cgroup/{name}"),
            "bind",
            &directory.to_string_lossy(),
            &options,
        ));
    }
    // Nested mounts must follow their parents.
    let mut own: Vec<_> = config.mounts.iter().filter(|mount| !is_devices(mount)).collect();
    own.sort_by_key(|mount| mount.container_path.components().count());
    for volume in own {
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
fn is_devices(mount: &Mount) -> bool {
    mount.container_path == Path::new("/dev")
}

/// Builds the OCI hooks, which run after all other mounts. They bind-mount the host's /dev, restore
/// private propagation on individual mounts when `rootfsPropagation` is not private, and create the
/// working directory if it is missing.
fn hooks(config: &ContainerConfig, working_dir: &str, place: &HostContext<'_>) -> Option<Value> {
    let hook = |args: &[&str]| {
        let args: Vec<&str> = std::iter::once("kontiki-shim").chain(args.iter().copied()).collect();
        json!({"path": place.shim, "args": args})
    };
    let mut hooks = Vec::new();
    // Mounting the host's /dev shadows the mounts below /dev.
    let is_hidden = |mount: &Mount| {
        config.mounts.iter().any(is_devices) && mount.container_path.starts_with("/dev")
    };
    for mount in &config.mounts {
        let path = mount.container_path.to_string_lossy();
        let propagation = propagation(mount);
        if is_devices(mount) {
            let target = place.root.join("dev");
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
            hooks.push(hook(&["--propagate", &place.root.to_string_lossy(), &path, propagation]));
        }
    }
    if working_dir != "/" {
        hooks.push(hook(&["--make-folder", &place.root.to_string_lossy(), working_dir]));
    }
    (!hooks.is_empty()).then(|| json!({"createContainer": hooks}))
}

/// The `rootfsPropagation` that the mounts require. libcontainer accepts only the non-recursive
/// names, applies them recursively, and ignores per-mount propagation options.
fn root_propagation(mounts: &[Mount]) -> &'static str {
    let any = |wanted| mounts.iter().any(|mount| mount.propagation == wanted);
    match (any(Propagation::Bidirectional), any(Propagation::HostToContainer)) {
        (true, _) => "shared",
        (false, true) => "slave",
        (false, false) => "private",
    }
}

/// Unlisted namespaces are inherited from the shim and shared by the pod's containers.
fn namespaces(place: &HostContext<'_>) -> Vec<Value> {
    let mut namespaces = vec![json!({"type": "mount"})];
    namespaces.extend(place.users.map(|path| json!({"type": "user", "path": path})));
    match &place.processes {
        PidNamespace::New => namespaces.push(json!({"type": "pid"})),
        PidNamespace::Joined(path) => namespaces.push(json!({"type": "pid", "path": path})),
        PidNamespace::Node => {}
    }
    if place.own_cgroups {
        namespaces.push(json!({"type": "cgroup"}));
    }
    namespaces
}

/// Builds the OCI runtime spec.
pub fn spec(
    image: &ImageConfig,
    config: &ContainerConfig,
    user: &User,
    place: &HostContext<'_>,
) -> Value {
    let held = capabilities(config, place.capabilities);
    let root = user.uid == 0;
    // A non-root process gets only a bounding set. As in other runtimes, there are no ambient
    // capabilities.
    let effective: &[String] = if root { &held } else { &[] };
    let filter = seccomp::profile(config, &held, place.seccomp.as_ref());
    let effective = first_capabilities(config, effective, filter.is_some(), place.capabilities);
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
    let open = config.privileged || config.unmasked_proc;
    let masked = MASKED.into_iter().chain(place.thermal_paths.iter().map(String::as_str));
    let masked: Vec<_> = masked.filter(|_| !open).collect();
    let read_only: &[&str] = if open { &[] } else { &READ_ONLY };
    let mut spec = json!({
        "ociVersion": "1.0.2",
        "process": {
            "terminal": config.tty,
            "user": {"uid": user.uid, "gid": user.gid, "additionalGids": groups},
            "args": command(image, config),
            "env": environment(image, config, place.hostname, &user.home),
            "cwd": working_dir,
            "capabilities": {"bounding": held, "effective": effective, "permitted": effective},
            "noNewPrivileges": !may_gain(config),
            "oomScoreAdj": config.resources.oom_score_adj.unwrap_or(0),
        },
        "root": {"path": place.root, "readonly": config.read_only_root_filesystem},
        "mounts": mounts(config, place),
        "linux": {
            "cgroupsPath": place.cgroup,
            "devices": place.devices,
            "namespaces": namespaces(place),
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
    if let Some(hooks) = hooks(config, working_dir, place) {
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
mod tests {
    use super::*;
    use crate::runtime::{Mount, Seccomp};

    fn words(list: &[&str]) -> Vec<String> {
        list.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn command_and_args_override_image_as_in_kubernetes() {
        // https://kubernetes.io/docs/tasks/inject-data-application/define-command-argument-container/
        let image = ImageConfig {
            entrypoint: words(&["/ep"]),
            cmd: words(&["foo", "bar"]),
            ..ImageConfig::default()
        };
        let cases: [(&[&str], &[&str], &[&str]); 4] = [
            (&[], &[], &["/ep", "foo", "bar"]),
            (&["/ep-2"], &[], &["/ep-2"]),
            (&[], &["zoo"], &["/ep", "zoo"]),
            (&["/ep-2"], &["zoo"], &["/ep-2", "zoo"]),
        ];
        for (own_command, args, wanted) in cases {
            let config = ContainerConfig {
                command: words(own_command),
                args: words(args),
                ..ContainerConfig::default()
            };
            assert_eq!(command(&image, &config), wanted);
        }
        let reset = ImageConfig { entrypoint: words(&[""]), ..image };
        assert_eq!(command(&reset, &ContainerConfig::default()), ["foo", "bar"]);
    }

    #[test]
    fn pod_environment_overrides_image_environment() {
        let image = ImageConfig { env: words(&["A=image", "PATH=/own"]), ..ImageConfig::default() };
        let config =
            ContainerConfig { env: vec![("A".into(), "pod".into())], ..ContainerConfig::default() };
        let found = environment(&image, &config, "web-0", "/root");
        assert_eq!(found, ["PATH=/own", "HOSTNAME=web-0", "A=pod", "HOME=/root"]);
        let image = ImageConfig {
            env: words(&["HOSTNAME", "UNSET", "", "HOME=", "B=1", "B=x=y"]),
            ..ImageConfig::default()
        };
        assert_eq!(
            environment(&image, &ContainerConfig::default(), "web-0", "/root"),
            [PATH, "B=x=y", "HOME=/root"]
        );
    }

    fn place(processes: PidNamespace) -> HostContext<'static> {
        let path = Path::new;
        let root = path("/r");
        let shared_memory = path("/shm");
        let cgroup = path("/g");
        HostContext {
            root,
            shared_memory,
            cgroup,
            hostname: "h",
            users: None,
            processes,
            own_cgroups: false,
            groups: Vec::new(),
            capabilities: u64::MAX,
            seccomp: None,
            devices: Vec::new(),
            shim: path("/shim"),
            thermal_paths: &[],
        }
    }

    #[test]
    fn mount_propagation_sets_options_root_propagation_and_hooks() {
        let with = |propagation| {
            let mount = Mount {
                host_path: "/h".into(),
                container_path: "/a".into(),
                propagation,
                ..Mount::default()
            };
            let config = ContainerConfig { mounts: vec![mount], ..ContainerConfig::default() };
            let spec =
                spec(&ImageConfig::default(), &config, &User::default(), &place(PidNamespace::New));
            let last = spec["mounts"]
                .as_array()
                .and_then(|mounts| mounts.last())
                .cloned()
                .unwrap_or_default();
            (last["options"][1].clone(), spec["linux"]["rootfsPropagation"].clone())
        };
        assert_eq!(with(Propagation::Private), (json!("rprivate"), json!("private")));
        assert_eq!(with(Propagation::HostToContainer), (json!("rslave"), json!("slave")));
        assert_eq!(with(Propagation::Bidirectional), (json!("rshared"), json!("shared")));
        let mount = |path: &str, propagation| Mount {
            container_path: path.into(),
            propagation,
            ..Mount::default()
        };
        let mounts =
            vec![mount("/a", Propagation::Bidirectional), mount("/b", Propagation::Private)];
        let config = ContainerConfig { mounts, ..ContainerConfig::default() };
        let hooks = hooks(&config, "/", &place(PidNamespace::New)).unwrap_or_default();
        assert_eq!(
            hooks["createContainer"][0]["args"],
            json!(["kontiki-shim", "--propagate", "/r", "/b", "rprivate"])
        );
        let below = [
            ("/dev/log", Propagation::Private),
            ("/dev", Propagation::Private),
            ("/a", Propagation::Bidirectional),
        ];
        let mounts = below.map(|(path, propagation)| mount(path, propagation)).into();
        let config = ContainerConfig { mounts, ..ContainerConfig::default() };
        let hooks = super::hooks(&config, "/", &place(PidNamespace::New)).unwrap_or_default();
        assert_eq!(
            hooks["createContainer"].as_array().map(Vec::len),
            Some(1),
            "only /dev is bound: {hooks}"
        );
    }

    #[test]
    fn host_dev_is_bind_mounted_by_a_hook() {
        let mount =
            Mount { host_path: "/dev".into(), container_path: "/dev".into(), ..Mount::default() };
        let config = ContainerConfig { mounts: vec![mount], ..ContainerConfig::default() };
        let spec =
            spec(&ImageConfig::default(), &config, &User::default(), &place(PidNamespace::New));
        let mounts = spec["mounts"].as_array().cloned().unwrap_or_default();
        assert!(
            mounts.iter().all(|mount| mount["source"] != "/dev"),
            "libcontainer would create files in the host's /dev"
        );
        let hook = &spec["hooks"]["createContainer"][0];
        assert_eq!(
            (&hook["path"], &hook["args"][3], &hook["args"][4]),
            (&json!("/shim"), &json!("/r/dev"), &json!("rprivate"))
        );
    }

    #[test]
    fn working_directory_is_created_by_a_hook() {
        let image = ImageConfig { working_dir: "/app".to_owned(), ..ImageConfig::default() };
        let hooks = |working_dir: &str, image: &ImageConfig| {
            let config = ContainerConfig {
                working_dir: working_dir.to_owned(),
                ..ContainerConfig::default()
            };
            spec(image, &config, &User::default(), &place(PidNamespace::New))["hooks"]["createContainer"][0]["args"].clone()
        };
        assert_eq!(
            hooks("/work/new", &image),
            json!(["kontiki-shim", "--make-folder", "/r", "/work/new"])
        );
        assert_eq!(hooks("", &image)[3], "/app");
        assert!(hooks("", &ImageConfig::default()).is_null());
    }

    #[test]
    fn cpu_side_channel_paths_are_masked_unless_privileged() {
        let thermal_paths = ["/sys/devices/system/cpu/cpu0/thermal_throttle".to_owned()];
        let masked = |privileged| {
            let config = ContainerConfig { privileged, ..ContainerConfig::default() };
            let place = HostContext { thermal_paths: &thermal_paths, ..place(PidNamespace::New) };
            let spec = spec(&ImageConfig::default(), &config, &User::default(), &place);
            spec["linux"]["maskedPaths"].as_array().cloned().unwrap_or_default()
        };
        assert!(
            masked(false)
                .ends_with(&[json!("/sys/devices/virtual/powercap"), json!(thermal_paths[0])])
        );
        assert!(masked(true).is_empty());
    }

    #[test]
    fn sys_admin_is_granted_only_to_install_seccomp_filter() {
        let with = |seccomp, allow_privilege_escalation, privileged, uid| {
            let config = ContainerConfig {
                seccomp,
                allow_privilege_escalation,
                privileged,
                ..ContainerConfig::default()
            };
            let user = User { uid, ..User::default() };
            let spec = spec(&ImageConfig::default(), &config, &user, &place(PidNamespace::New));
            let has = |set: &str| {
                let held =
                    spec["process"]["capabilities"][set].as_array().cloned().unwrap_or_default();
                held.contains(&json!("CAP_SYS_ADMIN"))
            };
            (
                spec["linux"]["seccomp"].is_object(),
                has("effective"),
                has("permitted"),
                has("bounding"),
            )
        };
        assert_eq!(with(Seccomp::RuntimeDefault, true, false, 0), (true, true, true, false));
        assert_eq!(with(Seccomp::RuntimeDefault, true, false, 1000), (true, true, true, false));
        assert_eq!(with(Seccomp::RuntimeDefault, false, false, 0), (true, false, false, false));
        assert_eq!(with(Seccomp::Unconfined, true, false, 0), (false, false, false, false));
        assert_eq!(with(Seccomp::RuntimeDefault, true, true, 0), (false, true, true, true));
    }

    #[test]
    fn image_groups_are_merged_unless_policy_is_strict() {
        let with = |merge_image_groups| {
            let config = ContainerConfig {
                supplemental_groups: vec![60_000],
                merge_image_groups,
                ..ContainerConfig::default()
            };
            let own = User { uid: 1000, gid: 1000, groups: vec![50_000], ..User::default() };
            let spec = spec(&ImageConfig::default(), &config, &own, &place(PidNamespace::New));
            (user(&spec).groups, spec["process"]["user"]["additionalGids"].clone())
        };
        assert_eq!(with(true), (vec![1000, 50_000, 60_000], json!([1000, 50_000, 60_000])));
        assert_eq!(with(false), (vec![1000, 60_000], json!([1000, 60_000])));
    }

    #[test]
    fn pid_namespace_is_created_joined_or_inherited() {
        let kinds = |processes| {
            let namespaces = namespaces(&place(processes));
            namespaces
                .iter()
                .map(|one| one["type"].as_str().unwrap_or_default().to_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(kinds(PidNamespace::New), ["mount", "pid"]);
        assert_eq!(kinds(PidNamespace::Node), ["mount"]);
        assert_eq!(
            namespaces(&place(PidNamespace::Joined("/proc/7/ns/pid".into())))[1]["path"],
            "/proc/7/ns/pid"
        );
    }

    #[test]
    fn inner_mounts_come_after_outer_ones() {
        let volume = |at: &str| Mount {
            host_path: "/h".into(),
            container_path: at.into(),
            read_only: true,
            ..Mount::default()
        };
        let config = ContainerConfig {
            mounts: vec![volume("/a/b"), volume("/a")],
            ..ContainerConfig::default()
        };
        let spec =
            spec(&ImageConfig::default(), &config, &User::default(), &place(PidNamespace::New));
        let at: Vec<_> = spec["mounts"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|mount| mount["destination"].clone())
            .collect();
        assert_eq!(at[at.len() - 2..], ["/a", "/a/b"]);
    }
}
