//! Pod admission: decides whether the node accepts a pod that is bound to it. Pure.
//!
//! A pod is checked once, before its first sandbox. A rejected pod is Failed.

use std::{collections::HashSet, sync::Arc};

use k8s_openapi::api::core::v1::{ContainerPort, Pod};
use kontiki_api::taint::{NO_SCHEDULE, Taint};

use super::{
    config,
    enums::QosClass,
    model::{self, Termination},
    predicates::tolerations,
    resize::{self, NodeResources, ResourceAmounts},
};
use crate::{
    eviction::rank::is_critical,
    health::{Health, Pressure},
    topology_manager::AdmissionError,
};

/// Sysctls that are namespaced and cannot affect other pods.
/// <https://kubernetes.io/docs/tasks/administer-cluster/sysctl-cluster/#safe-and-unsafe-sysctls>
const SAFE_SYSCTLS: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.ping_group_range",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_wmem",
];

/// The prefix of rejection reasons for insufficient resources, as in `OutOfcpu`.
pub const INSUFFICIENT_RESOURCE_PREFIX: &str = "OutOf";

/// UIDs of pods that have entered admission and were not rejected. Each pod is checked only against
/// pods that entered before it. Otherwise, a batch of pods that together exceed the node's capacity
/// would all be rejected.
#[derive(Default)]
pub struct AdmittedPods(HashSet<String>);

impl AdmittedPods {
    /// Records that `pod` has entered admission. Returns the other non-terminated pods in `pods`
    /// that have entered or started.
    pub fn begin_admission(&mut self, pod: &Pod, mut pods: Vec<Arc<Pod>>) -> Vec<Arc<Pod>> {
        self.0.retain(|uid| pods.iter().any(|other| model::uid(other) == uid));
        self.0.insert(model::uid(pod).to_owned());
        let is_admitted =
            |other: &Pod| self.0.contains(model::uid(other)) || model::start_time(other).is_some();
        pods.retain(|other| {
            model::uid(other) != model::uid(pod) && is_admitted(other) && !model::is_terminal(other)
        });
        pods
    }

    /// Stops counting a rejected pod, even before its status reaches the API.
    pub fn record_rejection(&mut self, pod: &Pod) {
        self.0.remove(model::uid(pod));
    }
}

fn reject(reason: &str, message: impl Into<String>) -> Option<Termination> {
    Some(Termination {
        reason: reason.to_owned(),
        message: message.into(),
        is_rejected: true,
        ..Termination::default()
    })
}

/// The rejection for a pod whose devices, CPUs or memory cannot be allocated.
pub fn allocation_rejection(error: AdmissionError) -> Termination {
    Termination {
        reason: error.reason.to_owned(),
        message: error.message,
        is_rejected: true,
        ..Termination::default()
    }
}

/// The rejection for a critical pod if preemption cannot free enough of the `missing` resources.
pub fn preemption_rejection(missing: &str) -> Termination {
    let cause = format!(
        "error finding a set of pods to preempt: no set of running pods found to reclaim \
         resources: {missing}"
    );
    let message = format!(
        "Unexpected error while attempting to recover from admission failure: preemption: {cause}"
    );
    Termination {
        reason: "UnexpectedAdmissionError".to_owned(),
        message,
        is_rejected: true,
        ..Termination::default()
    }
}

/// The rejection for a pod whose volumes exceed their driver's attach limit.
pub fn attach_limit_rejection(volumes: &[&str]) -> Termination {
    let names = volumes.join(" ");
    let lists = format!(
        "unmounted volumes=[{names}], unattached volumes=[{names}], failed to process volumes=[]"
    );
    let message = format!(
        "Node has reached its volume attachment limit, rejecting pod. {lists}: context deadline \
         exceeded"
    );
    Termination {
        reason: "VolumeAttachmentLimitExceeded".to_owned(),
        message,
        is_rejected: true,
        ..Termination::default()
    }
}

/// The pod's ports that set `hostPort`.
fn host_ports(pod: &Pod) -> impl Iterator<Item = &ContainerPort> {
    model::ports(pod).filter(|port| port.host_port.is_some_and(|host_port| host_port > 0))
}

/// Whether two host ports conflict.
fn ports_conflict(left: &ContainerPort, right: &ContainerPort) -> bool {
    let protocol = |port: &ContainerPort| port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
    let is_wildcard =
        |address: &Option<String>| matches!(address.as_deref(), None | Some("" | "0.0.0.0"));
    left.host_port == right.host_port
        && protocol(left) == protocol(right)
        && (is_wildcard(&left.host_ip)
            || is_wildcard(&right.host_ip)
            || left.host_ip == right.host_ip)
}

/// Rejects all pods during node shutdown, and non-critical pods under node pressure.
pub fn check_node_health(pod: &Pod, health: &Health) -> Option<Termination> {
    if health.shutting_down {
        return reject("NodeShutdown", "Pod was rejected as the node is shutting down.");
    }
    if health.pressures.is_empty() || is_critical(pod) {
        return None;
    }
    // Memory pressure alone rejects only BestEffort pods without a toleration, which would be
    // evicted first.
    let only_memory = health.pressures.iter().eq([&Pressure::Memory]);
    let taint = Taint::new("node.kubernetes.io/memory-pressure", NO_SCHEDULE);
    let tolerates = || tolerations(pod).iter().any(|toleration| toleration.tolerates(&taint));
    if only_memory && (config::qos_class(pod) != QosClass::BestEffort || tolerates()) {
        return None;
    }
    let conditions: Vec<_> = health.pressures.iter().map(|pressure| pressure.condition()).collect();
    reject("Evicted", format!("The node had condition: [{}]. ", conditions.join(" ")))
}

/// Rejects a pod that sets sysctls in a host namespace, or unsafe ones that are not in `allowed`. A
/// trailing `*`, as in `net.*`, matches by prefix.
pub fn check_sysctls(pod: &Pod, allowed: &[String]) -> Option<Termination> {
    let spec = pod.spec.as_ref()?;
    for sysctl in spec.security_context.as_ref()?.sysctls.iter().flatten() {
        let name = sysctl.name.replace('/', ".");
        let matches_pattern = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == *pattern,
        };
        let is_host_namespace = (name.starts_with("net.") && model::host_network(pod))
            || (name.starts_with("kernel.") && spec.host_ipc == Some(true));
        if is_host_namespace
            || !(SAFE_SYSCTLS.contains(&name.as_str()) || allowed.iter().any(matches_pattern))
        {
            return reject(
                "SysctlForbidden",
                format!("forbidden sysctl: {:?} not allowlisted", sysctl.name),
            );
        }
    }
    None
}

/// Rejects a pod that requires an AppArmor profile if AppArmor is disabled on the node.
pub fn check_apparmor(pod: &Pod, is_enabled: impl FnOnce() -> bool) -> Option<Termination> {
    let mut containers = model::init_containers(pod).iter().chain(model::containers(pod));
    let is_requested = containers.any(|spec| config::apparmor(pod, spec).is_some());
    let message = "Cannot enforce AppArmor: AppArmor is not enabled on the host";
    if is_requested && !is_enabled() { reject("AppArmor", message) } else { None }
}

/// Checks a pod's OS, the pod limit, resource requests and host ports. `others` are the node's
/// other active pods.
pub fn check_fit(
    pod: &Pod,
    node_resources: &NodeResources,
    others: &[Arc<Pod>],
    pods_max: u64,
) -> Option<Termination> {
    let pod_count = u64::try_from(others.len()).unwrap_or(u64::MAX);
    let spec = pod.spec.as_ref()?;
    if spec.os.as_ref().is_some_and(|os_name| os_name.name != "linux") {
        return reject(
            "PodOSNotSupported",
            "Failed to admit pod as the OS field doesn't match node OS",
        );
    }
    let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/os"));
    if label.is_some_and(|os_name| os_name != "linux") {
        let message =
            "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return reject("PodOSSelectorNodeLabelDoesNotMatch", message);
    }
    if pod_count >= pods_max {
        let message = format!(
            "Node didn't have enough resource: pods, requested: 1, used: {pod_count}, capacity: \
             {pods_max}"
        );
        return reject(&format!("{INSUFFICIENT_RESOURCE_PREFIX}pods"), message);
    }
    let ResourceAmounts { cpu, memory } = resize::total_requests(pod);
    let resources = [
        ("cpu", cpu, node_resources.used.cpu, node_resources.allocatable.cpu),
        ("memory", memory, node_resources.used.memory, node_resources.allocatable.memory),
    ];
    let insufficient = resources.into_iter().find(|(_, requested, used, capacity)| {
        *requested > 0 && used.saturating_add(*requested) > *capacity
    });
    let Some((name, requested, used, capacity)) = insufficient else {
        return check_host_ports(pod, others);
    };
    let message = format!(
        "Node didn't have enough resource: {name}, requested: {requested}, used: {used}, capacity: \
         {capacity}"
    );
    reject(&format!("{INSUFFICIENT_RESOURCE_PREFIX}{name}"), message)
}

/// Rejects a pod whose host port conflicts with another pod's.
pub fn check_host_ports(pod: &Pod, others: &[Arc<Pod>]) -> Option<Termination> {
    let used_ports: Vec<&ContainerPort> =
        others.iter().flat_map(|other| host_ports(other)).collect();
    let collides =
        host_ports(pod).any(|port| used_ports.iter().any(|other| ports_conflict(port, other)));
    let cause =
        "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
    if collides { reject("NodePorts", cause) } else { None }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_is_rejected_for_wrong_os_or_insufficient_resources() {
        let node_resources = NodeResources {
            allocatable: ResourceAmounts { cpu: 1000, memory: 1 << 30 },
            used: ResourceAmounts { cpu: 600, memory: 0 },
            ..NodeResources::default()
        };
        let pod_with = |sysctl: &str, cpu: &str, os_name: &str, host_network: bool| {
            let spec = json!({
                "os": {"name": os_name}, "hostNetwork": host_network,
                "securityContext": {"sysctls": [{"name": sysctl, "value": "1"}]},
                "containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}],
            });
            serde_json::from_value::<Pod>(json!({"spec": spec})).unwrap()
        };
        let safe = "kernel.shm_rmid_forced";
        let cases = [
            (pod_with(safe, "400m", "linux", false), 5, None),
            (pod_with("kernel/shm_rmid_forced", "400m", "linux", false), 5, None),
            (pod_with(safe, "401m", "linux", false), 5, Some("OutOfcpu")),
            (pod_with(safe, "9223372036854775807m", "linux", false), 5, Some("OutOfcpu")),
            (pod_with(safe, "1m", "windows", false), 5, Some("PodOSNotSupported")),
            (pod_with(safe, "1m", "linux", false), 110, Some("OutOfpods")),
        ];
        for (pod, pod_count, expected) in cases {
            let others: Vec<_> = (0..pod_count).map(|_| Arc::new(Pod::default())).collect();
            assert_eq!(
                check_fit(&pod, &node_resources, &others, 110)
                    .map(|termination| termination.reason)
                    .as_deref(),
                expected,
                "{:?}",
                pod.spec
            );
        }
    }

    #[test]
    fn apparmor_profile_requires_apparmor_on_the_node() {
        let rejection = |pod_profile: &str, container_profile: &str, is_enabled: bool| {
            let profile = |kind: &str| {
                if kind.is_empty() { json!({}) } else { json!({"appArmorProfile": {"type": kind}}) }
            };
            let containers = json!([{"name": "a", "securityContext": profile(container_profile)}]);
            let pod = json!({
                "spec": {"securityContext": profile(pod_profile), "containers": containers},
            });
            check_apparmor(&serde_json::from_value(pod).unwrap(), || is_enabled)
                .map(|termination| termination.reason)
        };
        for (pod_profile, container_profile, is_refused) in [
            ("", "", false),
            ("", "Unconfined", false),
            ("RuntimeDefault", "", true),
            ("RuntimeDefault", "Unconfined", false),
            ("", "Localhost", true),
        ] {
            assert_eq!(
                rejection(pod_profile, container_profile, false),
                is_refused.then(|| "AppArmor".to_owned()),
                "{pod_profile} {container_profile}"
            );
            assert_eq!(rejection(pod_profile, container_profile, true), None);
        }
    }

    #[test]
    fn only_safe_and_allowlisted_sysctls_are_admitted() {
        let rejection = |sysctl: &str, host_network: bool, allowed: &[String]| {
            let security = json!({"sysctls": [{"name": sysctl, "value": "1"}]});
            let spec =
                json!({"hostNetwork": host_network, "securityContext": security, "containers": []});
            check_sysctls(&serde_json::from_value(json!({"spec": spec})).unwrap(), allowed)
                .is_some()
        };
        assert!(
            !rejection("kernel/shm_rmid_forced", false, &[])
                && !rejection("net.ipv4.tcp_syncookies", false, &[])
        );
        assert!(
            rejection("net.ipv4.tcp_syncookies", true, &[])
                && rejection("kernel.msgmax", false, &[])
        );
        let allowed = ["kernel.msg*".to_owned(), "net.core.somaxconn".to_owned()];
        assert!(
            !rejection("kernel.msgmax", false, &allowed)
                && !rejection("net.core.somaxconn", false, &allowed)
        );
        assert!(
            rejection("kernel.sem", false, &allowed)
                && rejection("net.core.somaxconn", true, &allowed)
        );
    }

    #[test]
    fn node_pressure_restricts_admission_and_shutdown_rejects_all_pods() {
        let pod =
            |spec: serde_json::Value| serde_json::from_value::<Pod>(json!({"spec": spec})).unwrap();
        let plain = pod(json!({"containers": [{"name": "a"}]}));
        let requesting = pod(
            json!({"containers": [{"name": "a", "resources": {"requests": {"memory": "1Mi"}}}]}),
        );
        let critical = pod(json!({"priority": 2_000_000_000, "containers": [{"name": "a"}]}));
        let tolerations =
            json!([{"key": "node.kubernetes.io/memory-pressure", "operator": "Exists"}]);
        let tolerating = pod(json!({"containers": [{"name": "a"}], "tolerations": tolerations}));
        let reason = |pod: &Pod, pressures: &[Pressure], shutting_down| {
            let health = Health {
                shutting_down,
                pressures: pressures.iter().copied().collect(),
                ..Health::default()
            };
            check_node_health(pod, &health).map(|termination| termination.reason)
        };
        let evicted = Some("Evicted".to_owned());
        for (pod, memory, disk) in [
            (&plain, &evicted, &evicted),
            (&requesting, &None, &evicted),
            (&critical, &None, &None),
            (&tolerating, &None, &evicted),
        ] {
            assert_eq!(
                (&reason(pod, &[Pressure::Memory], false), &reason(pod, &[Pressure::Disk], false)),
                (memory, disk)
            );
            assert_eq!(reason(pod, &[], false), None);
            assert_eq!(reason(pod, &[], true).as_deref(), Some("NodeShutdown"));
        }
        let both =
            Health { pressures: [Pressure::Disk, Pressure::Memory].into(), ..Health::default() };
        let error_text =
            check_node_health(&requesting, &both).map(|termination| termination.message);
        assert_eq!(
            error_text.as_deref(),
            Some("The node had condition: [MemoryPressure DiskPressure]. ")
        );
    }

    #[test]
    fn conflicting_host_port_is_rejected() {
        let pod_with = |port: serde_json::Value| {
            let spec = json!({"containers": [{"name": "a", "ports": [port]}]});
            serde_json::from_value::<Pod>(json!({"spec": spec})).unwrap()
        };
        let node_resources = NodeResources {
            allocatable: ResourceAmounts { cpu: 1000, memory: 1 << 30 },
            ..NodeResources::default()
        };
        let others = [Arc::new(pod_with(
            json!({"containerPort": 80, "hostPort": 8080, "hostIP": "10.0.0.1"}),
        ))];
        for (port, rejection) in [
            (json!({"containerPort": 1, "hostPort": 8080}), true),
            (json!({"containerPort": 1, "hostPort": 8080, "hostIP": "10.0.0.2"}), false),
            (json!({"containerPort": 1, "hostPort": 8080, "protocol": "UDP"}), false),
            (json!({"containerPort": 8080}), false),
        ] {
            let reason = check_fit(&pod_with(port.clone()), &node_resources, &others, 110)
                .map(|termination| termination.reason);
            assert_eq!(reason.as_deref(), rejection.then_some("NodePorts"), "{port}");
        }
    }

    #[test]
    fn init_container_host_ports_conflict_only_for_sidecars() {
        let pod =
            |spec: serde_json::Value| serde_json::from_value::<Pod>(json!({"spec": spec})).unwrap();
        let ports = json!([{"containerPort": 80, "hostPort": 8080}]);
        let others = [Arc::new(pod(json!({"containers": [{"name": "a", "ports": ports}]})))];
        for (policy, is_refused) in [(None, false), (Some("Always"), true)] {
            let init = json!([{"name": "i", "restartPolicy": policy, "ports": ports}]);
            let requesting = pod(json!({"initContainers": init, "containers": [{"name": "a"}]}));
            assert_eq!(check_host_ports(&requesting, &others).is_some(), is_refused, "{policy:?}");
        }
    }

    #[test]
    fn concurrent_pods_are_admitted_in_order_while_they_fit() {
        let pod = |uid: &str, status: serde_json::Value| {
            let pod =
                json!({"metadata": {"uid": uid}, "spec": {"containers": []}, "status": status});
            Arc::new(serde_json::from_value::<Pod>(pod).unwrap())
        };
        let started = |phase: &str| json!({"phase": phase, "startTime": "2026-01-01T00:00:00Z"});
        let [a, b, c] = ["a", "b", "c"].map(|uid| pod(uid, json!({"phase": "Pending"})));
        let mut pods = vec![pod("runs", started("Running")), pod("over", started("Failed"))];
        pods.extend([&a, &b, &c].map(Arc::clone));
        let reason = |others: &[Arc<Pod>]| {
            check_fit(&a, &NodeResources::default(), others, 2)
                .map(|termination| termination.reason)
        };
        let mut admitted = AdmittedPods::default();
        assert_eq!(reason(&admitted.begin_admission(&a, pods.clone())), None);
        assert_eq!(
            reason(&admitted.begin_admission(&b, pods.clone())).as_deref(),
            Some("OutOfpods")
        );
        admitted.record_rejection(&b);
        let others = admitted.begin_admission(&c, pods);
        assert_eq!(others.iter().map(|other| model::uid(other)).collect::<Vec<_>>(), ["runs", "a"]);
    }
}
