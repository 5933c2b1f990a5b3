//! Tests of the OCI configuration.

use super::*;
use crate::runtime::{Mount, Seccomp};

fn strings(list: &[&str]) -> Vec<String> {
    list.iter().map(|word| (*word).to_owned()).collect()
}

#[test]
fn command_and_args_override_image_as_in_kubernetes() {
    // https://kubernetes.io/docs/tasks/inject-data-application/define-command-argument-container/
    let image = ImageConfig {
        entrypoint: strings(&["/ep"]),
        cmd: strings(&["foo", "bar"]),
        ..ImageConfig::default()
    };
    let cases: [(&[&str], &[&str], &[&str]); 4] = [
        (&[], &[], &["/ep", "foo", "bar"]),
        (&["/ep-2"], &[], &["/ep-2"]),
        (&[], &["zoo"], &["/ep", "zoo"]),
        (&["/ep-2"], &["zoo"], &["/ep-2", "zoo"]),
    ];
    for (own_command, args, mode) in cases {
        let config = ContainerConfig {
            command: strings(own_command),
            args: strings(args),
            ..ContainerConfig::default()
        };
        assert_eq!(command(&image, &config), mode);
    }
    let reset = ImageConfig { entrypoint: strings(&[""]), ..image };
    assert_eq!(command(&reset, &ContainerConfig::default()), ["foo", "bar"]);
}

#[test]
fn pod_environment_overrides_image_environment() {
    let image = ImageConfig { env: strings(&["A=image", "PATH=/own"]), ..ImageConfig::default() };
    let config =
        ContainerConfig { env: vec![("A".into(), "pod".into())], ..ContainerConfig::default() };
    let found = environment(&image, &config, "web-0", "/root");
    assert_eq!(found, ["PATH=/own", "HOSTNAME=web-0", "A=pod", "HOME=/root"]);
    let image = ImageConfig {
        env: strings(&["HOSTNAME", "UNSET", "", "HOME=", "B=1", "B=x=y"]),
        ..ImageConfig::default()
    };
    assert_eq!(
        environment(&image, &ContainerConfig::default(), "web-0", "/root"),
        [PATH, "B=x=y", "HOME=/root"]
    );
}

fn host_context(processes: PidNamespace) -> HostContext<'static> {
    let path = Path::new;
    let root = path("/r");
    let shared_memory = path("/shm");
    let cgroup = path("/g");
    HostContext {
        root,
        shared_memory,
        cgroup,
        hostname: "h",
        user_namespace: None,
        pid_namespace: processes,
        has_cgroup_namespace: false,
        v1_cgroups: Vec::new(),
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
        let spec = spec(
            &ImageConfig::default(),
            &config,
            &User::default(),
            &host_context(PidNamespace::New),
        );
        let last =
            spec["mounts"].as_array().and_then(|mounts| mounts.last()).cloned().unwrap_or_default();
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
    let mounts = vec![mount("/a", Propagation::Bidirectional), mount("/b", Propagation::Private)];
    let config = ContainerConfig { mounts, ..ContainerConfig::default() };
    let hooks = hooks(&config, "/", &host_context(PidNamespace::New)).unwrap_or_default();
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
    let hooks = super::hooks(&config, "/", &host_context(PidNamespace::New)).unwrap_or_default();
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
        spec(&ImageConfig::default(), &config, &User::default(), &host_context(PidNamespace::New));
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
        let config =
            ContainerConfig { working_dir: working_dir.to_owned(), ..ContainerConfig::default() };
        spec(image, &config, &User::default(), &host_context(PidNamespace::New))["hooks"]["createContainer"][0]["args"].clone()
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
        let host = HostContext { thermal_paths: &thermal_paths, ..host_context(PidNamespace::New) };
        let spec = spec(&ImageConfig::default(), &config, &User::default(), &host);
        spec["linux"]["maskedPaths"].as_array().cloned().unwrap_or_default()
    };
    assert!(
        masked(false).ends_with(&[json!("/sys/devices/virtual/powercap"), json!(thermal_paths[0])])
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
        let spec = spec(&ImageConfig::default(), &config, &user, &host_context(PidNamespace::New));
        let has = |set: &str| {
            let granted =
                spec["process"]["capabilities"][set].as_array().cloned().unwrap_or_default();
            granted.contains(&json!("CAP_SYS_ADMIN"))
        };
        (spec["linux"]["seccomp"].is_object(), has("effective"), has("permitted"), has("bounding"))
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
        let volume_mounts = User { uid: 1000, gid: 1000, groups: vec![50_000], ..User::default() };
        let spec = spec(
            &ImageConfig::default(),
            &config,
            &volume_mounts,
            &host_context(PidNamespace::New),
        );
        (user(&spec).groups, spec["process"]["user"]["additionalGids"].clone())
    };
    assert_eq!(with(true), (vec![1000, 50_000, 60_000], json!([1000, 50_000, 60_000])));
    assert_eq!(with(false), (vec![1000, 60_000], json!([1000, 60_000])));
}

#[test]
fn pid_namespace_is_created_joined_or_inherited() {
    let kinds = |processes| {
        let namespaces = namespaces(&host_context(processes));
        namespaces
            .iter()
            .map(|one| one["type"].as_str().unwrap_or_default().to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(kinds(PidNamespace::New), ["mount", "pid"]);
    assert_eq!(kinds(PidNamespace::Node), ["mount"]);
    assert_eq!(
        namespaces(&host_context(PidNamespace::Joined("/proc/7/ns/pid".into())))[1]["path"],
        "/proc/7/ns/pid"
    );
}

#[test]
fn inner_mounts_come_after_outer_ones() {
    let volume = |target: &str| Mount {
        host_path: "/h".into(),
        container_path: target.into(),
        read_only: true,
        ..Mount::default()
    };
    let config = ContainerConfig {
        mounts: vec![volume("/a/b"), volume("/a")],
        ..ContainerConfig::default()
    };
    let spec =
        spec(&ImageConfig::default(), &config, &User::default(), &host_context(PidNamespace::New));
    let target: Vec<_> = spec["mounts"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|mount| mount["destination"].clone())
        .collect();
    assert_eq!(target[target.len() - 2..], ["/a", "/a/b"]);
}
