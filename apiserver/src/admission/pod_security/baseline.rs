//! Checks of the `baseline` level, which prevents known privilege escalations to the node.
//! <https://kubernetes.io/docs/concepts/security/pod-security-standards/#baseline>

use std::collections::BTreeSet;

use kontiki_api::object::{Pointer, text};
use serde_json::Value;

use super::pod::{Pod, Violation, describe_names, join_quoted, pluralize, sorted_set, violation};

const ALLOWED_CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// Allowed sysctls, each with the first Kubernetes minor version that allows it.
const ALLOWED_SYSCTLS: [(&str, u32); 12] = [
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_wmem", 32),
];
const ALLOWED_SELINUX_TYPES: [&str; 4] = ["", "container_t", "container_init_t", "container_kvm_t"];

fn strings_at<'a>(value: &'a Value, pointer: &str) -> impl Iterator<Item = &'a str> {
    value.at(pointer).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
}

pub fn app_armor(pod: &Pod<'_>) -> Option<Violation> {
    let allowed =
        |profile: &Value| matches!(text(profile, "/type"), "RuntimeDefault" | "Localhost");
    let is_allowed_annotation = |value: &str| {
        value.is_empty() || value == "runtime/default" || value.starts_with("localhost/")
    };
    let forbidden_annotations = pod.annotations.iter().filter(|(key, value)| {
        key.starts_with("container.apparmor.security.beta.kubernetes.io/")
            && !is_allowed_annotation(value)
    });
    let mut forbidden_annotations: Vec<String> =
        forbidden_annotations.map(|(key, value)| format!("{key}={value:?}")).collect();
    forbidden_annotations.sort();
    let mut setters: Vec<String> =
        pod.setters("appArmorProfile", |profile| !allowed(profile)).into_iter().collect();
    if !forbidden_annotations.is_empty() {
        setters.push(pluralize("annotation", forbidden_annotations.len()));
    }
    if setters.is_empty() {
        return None;
    }
    let types = pod
        .security_context_values("appArmorProfile")
        .filter(|profile| !allowed(profile))
        .map(|profile| text(profile, "/type"));
    let values: Vec<String> =
        sorted_set(types).into_iter().map(str::to_owned).chain(forbidden_annotations).collect();
    let detail = format!(
        "{} must not set AppArmor profile type to {}",
        setters.join(" and "),
        join_quoted(&values)
    );
    violation(&pluralize("forbidden AppArmor profile", values.len()), detail)
}

pub fn capabilities(pod: &Pod<'_>) -> Option<Violation> {
    let added = |container: &'_ Value| -> Vec<String> {
        let added = strings_at(container, "/securityContext/capabilities/add");
        added.filter(|name| !ALLOWED_CAPABILITIES.contains(name)).map(str::to_owned).collect()
    };
    let containers = pod.containers_where(|container| !added(container).is_empty());
    if containers.is_empty() {
        return None;
    }
    let names: BTreeSet<String> =
        pod.containers.iter().flat_map(|container| added(container)).collect();
    let detail = format!(
        "{} must not include {} in securityContext.capabilities.add",
        describe_names("container", &containers),
        join_quoted(&names)
    );
    violation("non-default capabilities", detail)
}

pub fn host_namespaces(pod: &Pod<'_>) -> Option<Violation> {
    let shared =
        ["hostNetwork", "hostPID", "hostIPC"].into_iter().filter(|field| pod.spec[*field] == true);
    let shared: Vec<String> = shared.map(|field| format!("{field}=true")).collect();
    if shared.is_empty() { None } else { violation("host namespaces", shared.join(", ")) }
}

pub fn host_paths(pod: &Pod<'_>) -> Option<Violation> {
    let volumes = pod.spec["volumes"].as_array().into_iter().flatten();
    let forbidden =
        volumes.filter(|volume| volume.get("hostPath").is_some_and(|path| !path.is_null()));
    let names: Vec<&str> = forbidden.map(|volume| text(volume, "/name")).collect();
    if names.is_empty() {
        None
    } else {
        violation("hostPath volumes", describe_names("volume", &names))
    }
}

pub fn host_ports(pod: &Pod<'_>) -> Option<Violation> {
    let ports = |container: &Value| -> Vec<String> {
        let ports = container["ports"].as_array().into_iter().flatten();
        ports
            .filter_map(|port| port["hostPort"].as_u64())
            .filter(|port| *port != 0)
            .map(|port| port.to_string())
            .collect()
    };
    let containers = pod.containers_where(|container| !ports(container).is_empty());
    if containers.is_empty() {
        return None;
    }
    let used: BTreeSet<String> =
        pod.containers.iter().flat_map(|container| ports(container)).collect();
    let verb = if containers.len() == 1 { "uses" } else { "use" };
    let list = used.iter().cloned().collect::<Vec<_>>().join(", ");
    violation(
        "hostPort",
        format!(
            "{} {verb} {} {list}",
            describe_names("container", &containers),
            pluralize("hostPort", used.len())
        ),
    )
}

pub fn probe_hosts(pod: &Pod<'_>) -> Option<Violation> {
    const HANDLERS: [&str; 5] = [
        "/livenessProbe",
        "/readinessProbe",
        "/startupProbe",
        "/lifecycle/postStart",
        "/lifecycle/preStop",
    ];
    let hosts = |container: &Value| -> Vec<String> {
        let pointers = HANDLERS.iter().flat_map(|handler| {
            ["httpGet", "tcpSocket"].map(|kind| format!("{handler}/{kind}/host"))
        });
        pointers
            .map(|pointer| text(container, &pointer).to_owned())
            .filter(|host| !host.is_empty())
            .collect()
    };
    let mut containers = pod.containers_where(|container| !hosts(container).is_empty());
    if containers.is_empty() {
        return None;
    }
    containers.sort_unstable();
    containers.dedup();
    let all_hosts: BTreeSet<String> =
        pod.containers.iter().flat_map(|container| hosts(container)).collect();
    let verb = if containers.len() == 1 { "uses" } else { "use" };
    let noun = pluralize("probe or lifecycle host", all_hosts.len());
    violation(
        "probe or lifecycle host",
        format!(
            "{} {verb} {noun} {}",
            describe_names("container", &containers),
            join_quoted(&all_hosts)
        ),
    )
}

pub fn privileged(pod: &Pod<'_>) -> Option<Violation> {
    let containers =
        pod.containers_where(|container| container["securityContext"]["privileged"] == true);
    if containers.is_empty() {
        return None;
    }
    violation(
        "privileged",
        format!(
            "{} must not set securityContext.privileged=true",
            describe_names("container", &containers)
        ),
    )
}

pub fn proc_mount(pod: &Pod<'_>) -> Option<Violation> {
    let mount = |container: &Value| text(container, "/securityContext/procMount").to_owned();
    let forbidden = |mount: &str| !mount.is_empty() && mount != "Default";
    let containers = pod.containers_where(|container| forbidden(&mount(container)));
    if containers.is_empty() {
        return None;
    }
    let mounts: BTreeSet<String> = pod
        .containers
        .iter()
        .map(|container| mount(container))
        .filter(|mount| forbidden(mount))
        .collect();
    let detail = format!(
        "{} must not set securityContext.procMount to {}",
        describe_names("container", &containers),
        join_quoted(&mounts)
    );
    violation("procMount", detail)
}

/// Checks `seLinuxOptions`. If `allow_engine_type` is set, the `container_engine_t` type is also
/// allowed.
pub fn selinux(pod: &Pod<'_>, allow_engine_type: bool) -> Option<Violation> {
    let has_forbidden_type = |options: &Value| {
        let selinux_type = text(options, "/type");
        !(ALLOWED_SELINUX_TYPES.contains(&selinux_type)
            || allow_engine_type && selinux_type == "container_engine_t")
    };
    let sets = |options: &Value, field: &str| !text(options, field).is_empty();
    let forbidden = |options: &Value| {
        has_forbidden_type(options) || sets(options, "/user") || sets(options, "/role")
    };
    let setters = pod.setters("seLinuxOptions", forbidden)?;
    let all_options = || pod.security_context_values("seLinuxOptions");
    let types = sorted_set(
        all_options()
            .filter(|options| has_forbidden_type(options))
            .map(|options| text(options, "/type")),
    );
    let mut details = Vec::new();
    if !types.is_empty() {
        details.push(format!("{} {}", pluralize("type", types.len()), join_quoted(&types)));
    }
    if all_options().any(|options| sets(options, "/user")) {
        details.push("user may not be set".to_owned());
    }
    if all_options().any(|options| sets(options, "/role")) {
        details.push("role may not be set".to_owned());
    }
    violation(
        "seLinuxOptions",
        format!("{setters} set forbidden securityContext.seLinuxOptions: {}", details.join("; ")),
    )
}

pub fn seccomp_annotations(pod: &Pod<'_>) -> Option<Violation> {
    let allowed = |value: &str| {
        matches!(value, "runtime/default" | "docker/default") || value.starts_with("localhost/")
    };
    let applies_to_pod = |key: &str| {
        let container = key.strip_prefix("container.seccomp.security.alpha.kubernetes.io/");
        key == "seccomp.security.alpha.kubernetes.io/pod"
            || pod.containers.iter().any(|candidate| Some(text(candidate, "/name")) == container)
    };
    let forbidden =
        pod.annotations.iter().filter(|(key, value)| applies_to_pod(key) && !allowed(value));
    let mut forbidden: Vec<String> =
        forbidden.map(|(key, value)| format!("{key}={value:?}")).collect();
    forbidden.sort();
    if forbidden.is_empty() {
        return None;
    }
    violation(
        "seccompProfile",
        format!("forbidden {} {}", pluralize("annotation", forbidden.len()), forbidden.join(", ")),
    )
}

/// Whether a seccomp profile's type is `RuntimeDefault` or `Localhost`.
pub fn is_allowed_seccomp_profile(profile: &Value) -> bool {
    matches!(text(profile, "/type"), "RuntimeDefault" | "Localhost")
}

pub fn seccomp(pod: &Pod<'_>) -> Option<Violation> {
    let setters = pod.setters("seccompProfile", |profile| !is_allowed_seccomp_profile(profile))?;
    let types = pod
        .security_context_values("seccompProfile")
        .filter(|profile| !is_allowed_seccomp_profile(profile))
        .map(|profile| text(profile, "/type"));
    let detail = format!(
        "{setters} must not set securityContext.seccompProfile.type to {}",
        join_quoted(sorted_set(types))
    );
    violation("seccompProfile", detail)
}

pub fn sysctls(pod: &Pod<'_>, is_at_least: impl Fn(u32) -> bool) -> Option<Violation> {
    let allowed = |name: &str| {
        ALLOWED_SYSCTLS
            .iter()
            .any(|(allowed_name, minor)| *allowed_name == name && is_at_least(*minor))
    };
    let requested =
        pod.spec.at("/securityContext/sysctls").and_then(Value::as_array).into_iter().flatten();
    let forbidden: Vec<&str> =
        requested.map(|sysctl| text(sysctl, "/name")).filter(|name| !allowed(name)).collect();
    if forbidden.is_empty() { None } else { violation("forbidden sysctls", forbidden.join(", ")) }
}

pub fn host_process(pod: &Pod<'_>) -> Option<Violation> {
    let setters = pod.setters("windowsOptions", |options| options["hostProcess"] == true)?;
    violation(
        "hostProcess",
        format!("{setters} must not set securityContext.windowsOptions.hostProcess=true"),
    )
}
