//! Translates the kubelet's sandbox and container configurations into CRI messages. Pure.

use std::{collections::HashMap, path::Path};

use kontiki_shim::protocol::IDS_PER_POD;

use super::{
    api::{self, NamespaceMode, security_profile::ProfileType},
    pod_cache::POD_UID,
};
use crate::{
    cgroups::huge_pages,
    network::{host_ports::HostPort, resolv_conf::ResolvConf},
    pods::config::IMAGE_LABEL,
    runtime::{
        ContainerConfig, Device, ImageMount, Mount, PidMode, Propagation, Resources, SandboxConfig,
        Seccomp, masked_paths,
    },
};

/// The standard signals in the order of CRI's enum, which starts at 1. The real-time signals follow
/// them.
const SIGNALS: [&str; 34] = [
    "ABRT", "ALRM", "BUS", "CHLD", "CLD", "CONT", "FPE", "HUP", "ILL", "INT", "IO", "IOT", "KILL",
    "PIPE", "POLL", "PROF", "PWR", "QUIT", "SEGV", "STKFLT", "STOP", "SYS", "TERM", "TRAP", "TSTP",
    "TTIN", "TTOU", "URG", "USR1", "USR2", "VTALRM", "WINCH", "XCPU", "XFSZ",
];
/// `SIGRTMIN` and `SIGRTMAX` in CRI's enum.
const CRI_SIGRTMIN: i32 = 35;
const CRI_SIGRTMAX: i32 = 65;

/// Optional cgroup features available on the node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CgroupFeatures {
    pub is_v2: bool,
    pub has_swap: bool,
}

/// Builds the CRI sandbox configuration. `first_host_id` is the first host ID of the pod's user
/// namespace.
pub(super) fn sandbox(
    config: &SandboxConfig,
    cgroup_parent: &Path,
    first_host_id: Option<u32>,
) -> api::PodSandboxConfig {
    let mut labels: HashMap<_, _> = config.labels.clone().into_iter().collect();
    let identity = [
        ("io.kubernetes.pod.name", &config.pod_name),
        ("io.kubernetes.pod.namespace", &config.pod_namespace),
        (POD_UID, &config.pod_uid),
    ];
    labels.extend(identity.map(|(key, value)| (key.to_owned(), value.clone())));
    let ResolvConf { servers, searches, options } = ResolvConf::parse(&config.resolv_conf);
    let processes = match (config.host_pid, config.share_processes) {
        (true, _) => PidMode::Node,
        (false, true) => PidMode::Pod,
        (false, false) => PidMode::Container,
    };
    let security_context = api::LinuxSandboxSecurityContext {
        namespace_options: Some(namespaces(config, &processes, first_host_id)),
        privileged: config.privileged,
        seccomp: Some(profile(ProfileType::RuntimeDefault, "")),
    };
    api::PodSandboxConfig {
        metadata: Some(api::PodSandboxMetadata {
            name: config.pod_name.clone(),
            uid: config.pod_uid.clone(),
            namespace: config.pod_namespace.clone(),
            attempt: config.attempt,
        }),
        // A `hostNetwork` pod shares the node's UTS namespace, in which the runtime refuses to set
        // a hostname.
        hostname: if config.host_network { String::new() } else { config.hostname.clone() },
        log_directory: path_string(&config.log_directory),
        dns_config: Some(api::DnsConfig { servers, searches, options }),
        port_mappings: config.host_ports.iter().map(port_mapping).collect(),
        labels,
        annotations: config.annotations.clone().into_iter().collect(),
        linux: Some(api::LinuxPodSandboxConfig {
            cgroup_parent: path_string(cgroup_parent),
            security_context: Some(security_context),
            sysctls: config.sysctls.clone().into_iter().collect(),
            resources: Some(limits(&config.resources)),
        }),
    }
}

/// Builds the CRI container configuration. `image_user` is the image's default user, which CRI
/// expects the kubelet to apply.
pub(super) fn container(
    config: ContainerConfig,
    sandbox: &SandboxConfig,
    first_host_id: Option<u32>,
    image_user: &str,
    cgroups: CgroupFeatures,
) -> api::ContainerConfig {
    let linux = api::LinuxContainerConfig {
        resources: Some(resources(&config.resources, cgroups)),
        security_context: Some(security_context(
            &config,
            namespaces(sandbox, &config.pid_mode, first_host_id),
            image_user,
        )),
    };
    // The kubelet represents a block volume as a device without a container path, plus a mount that
    // supplies the path. CRI expects only a device.
    let is_block = |mount: &&Mount| {
        config
            .devices
            .iter()
            .any(|device| device.container_path.is_none() && device.host_path == mount.host_path)
    };
    let mounts = config
        .mounts
        .iter()
        .filter(|entry| !is_block(entry))
        .map(|entry| mount(entry, first_host_id));
    let mounts = mounts.chain(config.image_mounts.iter().map(image_mount)).collect();
    let mounted = |entry: &Device| {
        let paths = config
            .mounts
            .iter()
            .filter(|mount| mount.host_path == entry.host_path)
            .map(|mount| &mount.container_path);
        paths.map(|path| device(entry, path)).collect::<Vec<_>>()
    };
    let devices = |entry: &Device| {
        entry
            .container_path
            .as_ref()
            .map_or_else(|| mounted(entry), |path| vec![device(entry, path)])
    };
    let devices = config.devices.iter().flat_map(devices).collect();
    let user_specified_image = config.labels.get(IMAGE_LABEL).cloned().unwrap_or_default();
    api::ContainerConfig {
        metadata: Some(api::ContainerMetadata { name: config.name, attempt: config.attempt }),
        image: Some(api::ImageSpec {
            image: config.image,
            user_specified_image,
            ..api::ImageSpec::default()
        }),
        command: config.command,
        args: config.args,
        working_dir: config.working_dir,
        envs: config
            .env
            .into_iter()
            .map(|(key, value)| api::KeyValue { key, value: value.into_bytes() })
            .collect(),
        mounts,
        devices,
        labels: config.labels.into_iter().collect(),
        annotations: HashMap::from([(
            "io.kubernetes.container.restartCount".to_owned(),
            config.attempt.to_string(),
        )]),
        log_path: path_string(&config.log_path),
        stdin: config.stdin,
        stdin_once: config.stdin_once,
        tty: config.tty,
        linux: Some(linux),
        cdi_devices: config.cdi_devices.into_iter().map(|name| api::CdiDevice { name }).collect(),
        stop_signal: parse_signal(&config.stop_signal).unwrap_or_default(),
    }
}

fn security_context(
    config: &ContainerConfig,
    namespaces: api::NamespaceOption,
    image_user: &str,
) -> api::LinuxContainerSecurityContext {
    let uid = config
        .run_as_user
        .or_else(|| if image_user.is_empty() { Some(0) } else { image_user.parse().ok() });
    let is_masked = !config.privileged && !config.unmasked_proc;
    let paths = |paths: &mut dyn Iterator<Item = &str>| {
        paths.filter(|_| is_masked).map(str::to_owned).collect()
    };
    let thermal = masked_paths::thermal().iter().map(String::as_str);
    let policy = if config.merge_image_groups {
        api::SupplementalGroupsPolicy::Merge
    } else {
        api::SupplementalGroupsPolicy::Strict
    };
    api::LinuxContainerSecurityContext {
        capabilities: Some(api::Capability {
            add_capabilities: config.capabilities_add.clone(),
            drop_capabilities: config.capabilities_drop.clone(),
        }),
        privileged: config.privileged,
        namespace_options: Some(namespaces),
        run_as_user: uid.map(|value| api::Int64Value { value }),
        run_as_username: if uid.is_some() { String::new() } else { image_user.to_owned() },
        run_as_group: config.run_as_group.map(|value| api::Int64Value { value }),
        readonly_rootfs: config.read_only_root_filesystem,
        supplemental_groups: config.supplemental_groups.clone(),
        supplemental_groups_policy: policy.into(),
        no_new_privs: !config.allow_privilege_escalation,
        masked_paths: paths(&mut masked_paths::MASKED.into_iter().chain(thermal)),
        readonly_paths: paths(&mut masked_paths::READ_ONLY.into_iter()),
        seccomp: Some(match &config.seccomp {
            Seccomp::Unconfined => profile(ProfileType::Unconfined, ""),
            Seccomp::RuntimeDefault => profile(ProfileType::RuntimeDefault, ""),
            Seccomp::Localhost(path) => profile(ProfileType::Localhost, &path_string(path)),
        }),
        // Without a profile the runtime applies its default, if the node has AppArmor.
        apparmor: match config.apparmor.as_str() {
            "" => config.apparmor_unconfined.then(|| profile(ProfileType::Unconfined, "")),
            name => Some(profile(ProfileType::Localhost, name)),
        },
    }
}

fn profile(kind: ProfileType, reference: &str) -> api::SecurityProfile {
    api::SecurityProfile { profile_type: kind.into(), localhost_ref: reference.to_owned() }
}

fn id_mappings(first_host_id: Option<u32>) -> Vec<api::IdMapping> {
    first_host_id
        .map(|host_id| api::IdMapping { host_id, container_id: 0, length: IDS_PER_POD })
        .into_iter()
        .collect()
}

fn namespaces(
    sandbox: &SandboxConfig,
    processes: &PidMode,
    first_host_id: Option<u32>,
) -> api::NamespaceOption {
    let mode =
        |is_host: bool| i32::from(if is_host { NamespaceMode::Node } else { NamespaceMode::Pod });
    let (pid, target) = match processes {
        PidMode::Container => (NamespaceMode::Container, ""),
        PidMode::Pod => (NamespaceMode::Pod, ""),
        PidMode::Node => (NamespaceMode::Node, ""),
        PidMode::Target(id) => (NamespaceMode::Target, id.as_str()),
    };
    let uids = id_mappings(first_host_id);
    let gids = id_mappings(first_host_id);
    api::NamespaceOption {
        network: mode(sandbox.host_network),
        ipc: mode(sandbox.host_ipc),
        pid: pid.into(),
        target_id: target.to_owned(),
        userns_options: Some(api::UserNamespace {
            mode: mode(first_host_id.is_none()),
            uids,
            gids,
        }),
    }
}

fn port_mapping(port: &HostPort) -> api::PortMapping {
    api::PortMapping {
        protocol: api::Protocol::from_str_name(&port.protocol.to_uppercase())
            .unwrap_or_default()
            .into(),
        container_port: port.pod_port.into(),
        host_port: port.host_port.into(),
        host_ip: port.address.map(|address| address.to_string()).unwrap_or_default(),
    }
}

fn mount(mount: &Mount, first_host_id: Option<u32>) -> api::Mount {
    let propagation = match mount.propagation {
        Propagation::Private => api::MountPropagation::PropagationPrivate,
        Propagation::HostToContainer => api::MountPropagation::PropagationHostToContainer,
        Propagation::Bidirectional => api::MountPropagation::PropagationBidirectional,
    };
    api::Mount {
        container_path: path_string(&mount.container_path),
        host_path: path_string(&mount.host_path),
        readonly: mount.read_only,
        recursive_read_only: mount.recursive_read_only,
        propagation: propagation.into(),
        uid_mappings: id_mappings(first_host_id),
        gid_mappings: id_mappings(first_host_id),
        ..api::Mount::default()
    }
}

fn image_mount(mount: &ImageMount) -> api::Mount {
    api::Mount {
        container_path: path_string(&mount.container_path),
        readonly: true,
        image: Some(api::ImageSpec { image: mount.image.clone(), ..api::ImageSpec::default() }),
        image_sub_path: mount.sub_path.clone(),
        ..api::Mount::default()
    }
}

fn device(device: &Device, container_path: &Path) -> api::Device {
    let permissions = if device.permissions.is_empty() { "rwm" } else { &device.permissions };
    api::Device {
        container_path: path_string(container_path),
        host_path: path_string(&device.host_path),
        permissions: permissions.to_owned(),
    }
}

/// The CPU and memory limits.
fn limits(resources: &Resources) -> api::LinuxContainerResources {
    let signed =
        |value: Option<u64>| value.and_then(|value| i64::try_from(value).ok()).unwrap_or(0);
    api::LinuxContainerResources {
        cpu_period: signed(resources.cpu_period),
        cpu_quota: resources.cpu_quota.unwrap_or(0),
        cpu_shares: signed(resources.cpu_shares),
        memory_limit_in_bytes: resources.memory_limit.unwrap_or(0),
        cpuset_cpus: resources.cpus.clone().unwrap_or_default(),
        cpuset_mems: resources.memory_nodes.clone().unwrap_or_default(),
        ..api::LinuxContainerResources::default()
    }
}

/// The resources of a new container.
fn resources(resources: &Resources, cgroups: CgroupFeatures) -> api::LinuxContainerResources {
    let pages = |size: &u64| api::HugepageLimit {
        page_size: huge_pages::hugetlb_page_size(*size),
        limit: resources.huge_pages.get(size).copied().unwrap_or(0),
    };
    let unified = [
        (cgroups.is_v2 && !resources.single_process_oom_kill)
            .then(|| ("memory.oom.group".to_owned(), "1".to_owned())),
        (cgroups.is_v2 && cgroups.has_swap)
            .then(|| ("memory.swap.max".to_owned(), resources.swap_limit.to_string())),
    ];
    api::LinuxContainerResources {
        oom_score_adj: resources.oom_score_adj.unwrap_or(0).into(),
        hugepage_limits: huge_pages::HUGE_PAGE_POOLS
            .iter()
            .filter(|(_, bytes)| **bytes > 0)
            .map(|(size, _)| pages(size))
            .collect(),
        unified: unified.into_iter().flatten().collect(),
        memory_swap_limit_in_bytes: resources
            .memory_limit
            .filter(|_| cgroups.has_swap)
            .unwrap_or(0),
        ..limits(resources)
    }
}

/// The new resources of a running container. -1 removes a limit.
pub(super) fn updated_resources(
    resources: &Resources,
    cgroups: CgroupFeatures,
) -> api::LinuxContainerResources {
    api::LinuxContainerResources {
        cpu_quota: resources.cpu_quota.unwrap_or(-1),
        // In cgroup v1, the combined memory and swap limit must be updated together with the memory
        // limit.
        memory_swap_limit_in_bytes: resources
            .memory_limit
            .filter(|_| cgroups.has_swap)
            .unwrap_or(0),
        ..limits(resources)
    }
}

/// Converts a signal name from the Pod API to its value in CRI's enum.
fn parse_signal(name: &str) -> Option<i32> {
    let name = name.strip_prefix("SIG")?;
    let offset = |rest: &str| if rest.is_empty() { Some(0) } else { rest.parse::<i32>().ok() };

    match (name.strip_prefix("RTMIN"), name.strip_prefix("RTMAX")) {
        (Some(rest), _) => CRI_SIGRTMIN.checked_add(offset(rest)?),
        (_, Some(rest)) => CRI_SIGRTMAX.checked_add(offset(rest)?),
        _ => SIGNALS
            .iter()
            .zip(1..)
            .find(|(standard, _)| **standard == name)
            .map(|(_, number)| number),
    }
}

fn path_string(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translate(config: ContainerConfig, image_user: &str) -> api::ContainerConfig {
        container(config, &SandboxConfig::default(), None, image_user, CgroupFeatures::default())
    }

    #[test]
    fn signal_names_map_to_cri_enum_values() {
        let names = [
            "",
            "SIGABRT",
            "SIGTERM",
            "SIGXFSZ",
            "SIGRTMIN",
            "SIGRTMIN+15",
            "SIGRTMAX-14",
            "SIGRTMAX",
        ];
        assert_eq!(
            names.map(|name| parse_signal(name).unwrap_or(0)),
            [0, 1, 23, 34, 35, 50, 51, 65]
        );
    }

    #[test]
    fn run_as_user_overrides_image_user() {
        let user = |run_as_user, image_user: &str| {
            let config = translate(
                ContainerConfig { run_as_user, ..ContainerConfig::default() },
                image_user,
            );
            let security = config.linux.unwrap().security_context.unwrap();
            (security.run_as_user.map(|uid| uid.value), security.run_as_username)
        };
        assert_eq!(user(Some(5), "app"), (Some(5), String::new()));
        assert_eq!(user(None, "app"), (None, "app".to_owned()));
        assert_eq!(user(None, "7"), (Some(7), String::new()));
        assert_eq!(user(None, ""), (Some(0), String::new()));
    }

    #[test]
    fn block_volume_becomes_a_device_instead_of_a_mount() {
        let mount = |from: &str, to: &str| Mount {
            host_path: from.into(),
            container_path: to.into(),
            ..Mount::default()
        };
        let devices = vec![Device { host_path: "/block".into(), ..Device::default() }];
        let mounts = vec![mount("/block", "/dev/xvda"), mount("/volume", "/data")];
        let config =
            translate(ContainerConfig { devices, mounts, ..ContainerConfig::default() }, "");
        let expected = api::Device {
            container_path: "/dev/xvda".into(),
            host_path: "/block".into(),
            permissions: "rwm".into(),
        };
        assert_eq!(config.devices, [expected]);
        assert_eq!(
            config.mounts.iter().map(|mount| &mount.container_path).collect::<Vec<_>>(),
            ["/data"]
        );
    }

    #[test]
    fn a_user_namespace_maps_the_sandbox_and_its_mounts() {
        let config =
            ContainerConfig { mounts: vec![Mount::default()], ..ContainerConfig::default() };
        let config = container(
            config,
            &SandboxConfig::default(),
            Some(131_072),
            "",
            CgroupFeatures::default(),
        );
        let users = config
            .linux
            .unwrap()
            .security_context
            .unwrap()
            .namespace_options
            .unwrap()
            .userns_options
            .unwrap();
        assert_eq!(
            (users.mode(), users.uids[0].host_id, users.gids[0].length),
            (NamespaceMode::Pod, 131_072, 65_536)
        );
        assert_eq!(config.mounts[0].uid_mappings, users.uids);
    }
}
