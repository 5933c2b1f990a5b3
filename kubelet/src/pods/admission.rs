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
    resize::{self, Amount, NodeResources},
    selection::tolerations,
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
pub struct Entered(HashSet<String>);

impl Entered {
    /// Records that `pod` has entered admission. Returns the other non-terminated pods in `all`
    /// that have entered or started.
    pub fn enter(&mut self, pod: &Pod, mut all: Vec<Arc<Pod>>) -> Vec<Arc<Pod>> {
        self.0.retain(|uid| all.iter().any(|there| model::uid(there) == uid));
        self.0.insert(model::uid(pod).to_owned());
        let has_place =
            |other: &Pod| self.0.contains(model::uid(other)) || model::start_time(other).is_some();
        all.retain(|other| {
            model::uid(other) != model::uid(pod) && has_place(other) && !model::is_over(other)
        });
        all
    }

    /// Stops counting a rejected pod, even before its status reaches the API.
    pub fn leave(&mut self, pod: &Pod) {
        self.0.remove(model::uid(pod));
    }
}

fn refusal(reason: &str, message: impl Into<String>) -> Option<Termination> {
    Some(Termination {
        reason: reason.to_owned(),
        message: message.into(),
        refused: true,
        ..Termination::default()
    })
}

/// The rejection for a pod whose devices, CPUs or memory cannot be allocated.
pub fn lacking(lack: AdmissionError) -> Termination {
    Termination {
        reason: lack.reason.to_owned(),
        message: lack.message,
        refused: true,
        ..Termination::default()
    }
}

/// The rejection for a critical pod if preemption cannot free enough of the `missing` resources.
pub fn without_victims(missing: &str) -> Termination {
    let why = format!(
        "error finding a set of pods to preempt: no set of running pods found to reclaim \
         resources: {missing}"
    );
    let message = format!(
        "Unexpected error while attempting to recover from admission failure: preemption: {why}"
    );
    Termination {
        reason: "UnexpectedAdmissionError".to_owned(),
        message,
        refused: true,
        ..Termination::default()
    }
}

/// The rejection for a pod whose volumes exceed their driver's attach limit.
pub fn beyond_attachments(volumes: &[&str]) -> Termination {
    let all = volumes.join(" ");
    let lists = format!(
        "unmounted volumes=[{all}], unattached volumes=[{all}], failed to process volumes=[]"
    );
    let message = format!(
        "Node has reached its volume attachment limit, rejecting pod. {lists}: context deadline \
         exceeded"
    );
    Termination {
        reason: "VolumeAttachmentLimitExceeded".to_owned(),
        message,
        refused: true,
        ..Termination::default()
    }
}

/// The pod's ports that set `hostPort`.
fn host_ports(pod: &Pod) -> impl Iterator<Item = &ContainerPort> {
    model::ports(pod).filter(|port| port.host_port.is_some_and(|number| number > 0))
}

/// Whether two host ports conflict.
fn collide(one: &ContainerPort, other: &ContainerPort) -> bool {
    let protocol = |port: &ContainerPort| port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
    let every =
        |address: &Option<String>| matches!(address.as_deref(), None | Some("" | "0.0.0.0"));
    one.host_port == other.host_port
        && protocol(one) == protocol(other)
        && (every(&one.host_ip) || every(&other.host_ip) || one.host_ip == other.host_ip)
}

/// Rejects all pods during node shutdown, and non-critical pods under node pressure.
pub fn refuse_for_health(pod: &Pod, health: &Health) -> Option<Termination> {
    if health.shutting_down {
        return refusal("NodeShutdown", "Pod was rejected as the node is shutting down.");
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
    refusal("Evicted", format!("The node had condition: [{}]. ", conditions.join(" ")))
}

/// Rejects a pod that sets sysctls in a host namespace, or unsafe ones that are not in `allowed`. A
/// trailing `*`, as in `net.*`, matches by prefix.
pub fn refuse_for_sysctls(pod: &Pod, allowed: &[String]) -> Option<Termination> {
    let spec = pod.spec.as_ref()?;
    for sysctl in spec.security_context.as_ref()?.sysctls.iter().flatten() {
        let name = sysctl.name.replace('/', ".");
        let fits = |pattern: &String| match pattern.strip_suffix('*') {
            Some(start) => name.starts_with(start),
            None => name == *pattern,
        };
        let shared = (name.starts_with("net.") && model::host_network(pod))
            || (name.starts_with("kernel.") && spec.host_ipc == Some(true));
        if shared || !(SAFE_SYSCTLS.contains(&name.as_str()) || allowed.iter().any(fits)) {
            return refusal(
                "SysctlForbidden",
                format!("forbidden sysctl: {:?} not allowlisted", sysctl.name),
            );
        }
    }
    None
}

/// Rejects a pod that requires an AppArmor profile if AppArmor is disabled on the node.
pub fn refuse_for_apparmor(pod: &Pod, is_enabled: impl FnOnce() -> bool) -> Option<Termination> {
    let mut all = model::init_containers(pod).iter().chain(model::containers(pod));
    let is_wanted = all.any(|spec| config::apparmor(pod, spec).is_some());
    let message = "Cannot enforce AppArmor: AppArmor is not enabled on the host";
    if is_wanted && !is_enabled() { refusal("AppArmor", message) } else { None }
}

/// Checks a pod's OS, the pod limit, resource requests and host ports. `others` are the node's
/// other active pods.
pub fn refuse(
    pod: &Pod,
    room: &NodeResources,
    others: &[Arc<Pod>],
    pods_max: u64,
) -> Option<Termination> {
    let pods_here = u64::try_from(others.len()).unwrap_or(u64::MAX);
    let spec = pod.spec.as_ref()?;
    if spec.os.as_ref().is_some_and(|system| system.name != "linux") {
        return refusal(
            "PodOSNotSupported",
            "Failed to admit pod as the OS field doesn't match node OS",
        );
    }
    let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/os"));
    if label.is_some_and(|system| system != "linux") {
        let message =
            "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return refusal("PodOSSelectorNodeLabelDoesNotMatch", message);
    }
    if pods_here >= pods_max {
        let message = format!(
            "Node didn't have enough resource: pods, requested: 1, used: {pods_here}, capacity: \
             {pods_max}"
        );
        return refusal(&format!("{INSUFFICIENT_RESOURCE_PREFIX}pods"), message);
    }
    let Amount { cpu, memory } = resize::requested(pod);
    let list = [
        ("cpu", cpu, room.used.cpu, room.allocatable.cpu),
        ("memory", memory, room.used.memory, room.allocatable.memory),
    ];
    let scarce = list
        .into_iter()
        .find(|(_, wanted, used, all)| *wanted > 0 && used.saturating_add(*wanted) > *all);
    let Some((name, wanted, used, all)) = scarce else { return refuse_for_ports(pod, others) };
    let message = format!(
        "Node didn't have enough resource: {name}, requested: {wanted}, used: {used}, capacity: \
         {all}"
    );
    refusal(&format!("{INSUFFICIENT_RESOURCE_PREFIX}{name}"), message)
}

/// Rejects a pod whose host port conflicts with another pod's.
pub fn refuse_for_ports(pod: &Pod, others: &[Arc<Pod>]) -> Option<Termination> {
    let taken: Vec<&ContainerPort> = others.iter().flat_map(|other| host_ports(other)).collect();
    let collides = host_ports(pod).any(|port| taken.iter().any(|other| collide(port, other)));
    let why =
        "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
    if collides { refusal("NodePorts", why) } else { None }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_is_rejected_for_wrong_os_or_insufficient_resources() {
        let room = NodeResources {
            allocatable: Amount { cpu: 1000, memory: 1 << 30 },
            used: Amount { cpu: 600, memory: 0 },
            ..NodeResources::default()
        };
        let with = |sysctl: &str, cpu: &str, system: &str, host_network: bool| {
            let spec = json!({
                "os": {"name": system}, "hostNetwork": host_network,
                "securityContext": {"sysctls": [{"name": sysctl, "value": "1"}]},
                "containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}],
            });
            serde_json::from_value::<Pod>(json!({"spec": spec})).unwrap()
        };
        let safe = "kernel.shm_rmid_forced";
        let cases = [
            (with(safe, "400m", "linux", false), 5, None),
            (with("kernel/shm_rmid_forced", "400m", "linux", false), 5, None),
            (with(safe, "401m", "linux", false), 5, Some("OutOfcpu")),
            (with(safe, "9223372036854775807m", "linux", false), 5, Some("OutOfcpu")),
            (with(safe, "1m", "windows", false), 5, Some("PodOSNotSupported")),
            (with(safe, "1m", "linux", false), 110, Some("OutOfpods")),
        ];
        for (pod, here, wanted) in cases {
            let others: Vec<_> = (0..here).map(|_| Arc::new(Pod::default())).collect();
            assert_eq!(
                refuse(&pod, &room, &others, 110).map(|ended| ended.reason).as_deref(),
                wanted,
                "{:?}",
                pod.spec
            );
        }
    }

    #[test]
    fn apparmor_profile_requires_apparmor_on_the_node() {
        let refused = |of_pod: &str, own: &str, is_enabled: bool| {
            let profile = |kind: &str| {
                if kind.is_empty() { json!({}) } else { json!({"appArmorProfile": {"type": kind}}) }
            };
            let containers = json!([{"name": "a", "securityContext": profile(own)}]);
            let pod =
                json!({"spec": {"securityContext": profile(of_pod), "containers": containers}});
            refuse_for_apparmor(&serde_json::from_value(pod).unwrap(), || is_enabled)
                .map(|ended| ended.reason)
        };
        for (of_pod, own, is_refused) in [
            ("", "", false),
            ("", "Unconfined", false),
            ("RuntimeDefault", "", true),
            ("RuntimeDefault", "Unconfined", false),
            ("", "Localhost", true),
        ] {
            assert_eq!(
                refused(of_pod, own, false),
                is_refused.then(|| "AppArmor".to_owned()),
                "{of_pod} {own}"
            );
            assert_eq!(refused(of_pod, own, true), None);
        }
    }

    #[test]
    fn only_safe_and_allowlisted_sysctls_are_admitted() {
        let refused = |sysctl: &str, host_network: bool, allowed: &[String]| {
            let security = json!({"sysctls": [{"name": sysctl, "value": "1"}]});
            let spec =
                json!({"hostNetwork": host_network, "securityContext": security, "containers": []});
            refuse_for_sysctls(&serde_json::from_value(json!({"spec": spec})).unwrap(), allowed)
                .is_some()
        };
        assert!(
            !refused("kernel/shm_rmid_forced", false, &[])
                && !refused("net.ipv4.tcp_syncookies", false, &[])
        );
        assert!(
            refused("net.ipv4.tcp_syncookies", true, &[]) && refused("kernel.msgmax", false, &[])
        );
        let allowed = ["kernel.msg*".to_owned(), "net.core.somaxconn".to_owned()];
        assert!(
            !refused("kernel.msgmax", false, &allowed)
                && !refused("net.core.somaxconn", false, &allowed)
        );
        assert!(
            refused("kernel.sem", false, &allowed) && refused("net.core.somaxconn", true, &allowed)
        );
    }

    #[test]
    fn node_pressure_restricts_admission_and_shutdown_rejects_all_pods() {
        let pod =
            |spec: serde_json::Value| serde_json::from_value::<Pod>(json!({"spec": spec})).unwrap();
        let plain = pod(json!({"containers": [{"name": "a"}]}));
        let asking = pod(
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
            refuse_for_health(pod, &health).map(|ended| ended.reason)
        };
        let evicted = Some("Evicted".to_owned());
        for (pod, memory, disk) in [
            (&plain, &evicted, &evicted),
            (&asking, &None, &evicted),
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
        let error_text = refuse_for_health(&asking, &both).map(|ended| ended.message);
        assert_eq!(
            error_text.as_deref(),
            Some("The node had condition: [MemoryPressure DiskPressure]. ")
        );
    }

    #[test]
    fn conflicting_host_port_is_rejected() {
        let with = |port: serde_json::Value| {
            let spec = json!({"containers": [{"name": "a", "ports": [port]}]});
            serde_json::from_value::<Pod>(json!({"spec": spec})).unwrap()
        };
        let room = NodeResources {
            allocatable: Amount { cpu: 1000, memory: 1 << 30 },
            ..NodeResources::default()
        };
        let others =
            [Arc::new(with(json!({"containerPort": 80, "hostPort": 8080, "hostIP": "10.0.0.1"})))];
        for (port, refused) in [
            (json!({"containerPort": 1, "hostPort": 8080}), true),
            (json!({"containerPort": 1, "hostPort": 8080, "hostIP": "10.0.0.2"}), false),
            (json!({"containerPort": 1, "hostPort": 8080, "protocol": "UDP"}), false),
            (json!({"containerPort": 8080}), false),
        ] {
            let reason = refuse(&with(port.clone()), &room, &others, 110).map(|ended| ended.reason);
            assert_eq!(reason.as_deref(), refused.then_some("NodePorts"), "{port}");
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
            let asking = pod(json!({"initContainers": init, "containers": [{"name": "a"}]}));
            assert_eq!(refuse_for_ports(&asking, &others).is_some(), is_refused, "{policy:?}");
        }
    }

    #[test]
    fn concurrent_pods_are_admitted_in_order_while_they_fit() {
        let pod = |uid: &str, status: serde_json::Value| {
            let pod =
                json!({"metadata": {"uid": uid}, "spec": {"containers": []}, "status": status});
            Arc::new(serde_json::from_value::<Pod>(pod).unwrap())
        };
        let begun = |phase: &str| json!({"phase": phase, "startTime": "2026-01-01T00:00:00Z"});
        let [a, b, c] = ["a", "b", "c"].map(|uid| pod(uid, json!({"phase": "Pending"})));
        let mut all = vec![pod("runs", begun("Running")), pod("over", begun("Failed"))];
        all.extend([&a, &b, &c].map(Arc::clone));
        let reason = |others: &[Arc<Pod>]| {
            refuse(&a, &NodeResources::default(), others, 2).map(|ended| ended.reason)
        };
        let mut entered = Entered::default();
        assert_eq!(reason(&entered.enter(&a, all.clone())), None);
        assert_eq!(reason(&entered.enter(&b, all.clone())).as_deref(), Some("OutOfpods"));
        entered.leave(&b);
        let others = entered.enter(&c, all);
        assert_eq!(others.iter().map(|other| model::uid(other)).collect::<Vec<_>>(), ["runs", "a"]);
    }
}
