//! The status and the Lease of a simulated node.

use serde_json::{Value, json};

/// What distinguishes simulated nodes.
pub struct NodeDetails<'a> {
    pub name: &'a str,
    pub address: &'a str,
    /// 32 hexadecimal digits.
    pub id: &'a str,
    pub kubelet_port: u16,
    pub pods_max: u32,
}

/// The status of a healthy node.
#[must_use]
pub fn status(machine: &NodeDetails<'_>, now: &str) -> Value {
    let resources = json!({
        "cpu": "32",
        "memory": "128Gi",
        "ephemeral-storage": "500Gi",
        "pods": machine.pods_max.to_string(),
    });
    json!({
        "capacity": resources,
        "allocatable": resources,
        "conditions": conditions(now, now),
        "addresses": [
            {"type": "InternalIP", "address": machine.address},
            {"type": "Hostname", "address": machine.name},
        ],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": machine.kubelet_port}},
        "nodeInfo": {
            "machineID": machine.id,
            "systemUUID": machine.id,
            "bootID": machine.id,
            "kernelVersion": "6.1.0",
            "osImage": "simulated",
            "containerRuntimeVersion": "simulated://1",
            "kubeletVersion": "v1.36.0+simulated",
            "kubeProxyVersion": "",
            "operatingSystem": "linux",
            "architecture": "amd64",
        },
    })
}

/// The conditions of a node that has been healthy `since` that time.
#[must_use]
pub fn conditions(since: &str, now: &str) -> Value {
    let condition = |(name, status, reason, message): (&str, &str, &str, &str)| {
        json!({
            "type": name, "status": status, "reason": reason, "message": message,
            "lastHeartbeatTime": now, "lastTransitionTime": since,
        })
    };
    let healthy = [
        (
            "MemoryPressure",
            "False",
            "KubeletHasSufficientMemory",
            "kubelet has sufficient memory available",
        ),
        ("DiskPressure", "False", "KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
        ("PIDPressure", "False", "KubeletHasSufficientPID", "kubelet has sufficient PID available"),
        ("Ready", "True", "KubeletReady", "kubelet is posting ready status"),
    ];
    healthy.into_iter().map(condition).collect()
}

/// A new Lease of the Node with this name and UID. `renew_time` has microseconds.
#[must_use]
pub fn lease(name: &str, uid: &str, duration_seconds: u64, renew_time: &str) -> Value {
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {
            "name": name,
            "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid}],
        },
        "spec": {
            "holderIdentity": name,
            "leaseDurationSeconds": duration_seconds,
            "renewTime": renew_time,
        },
    })
}
