//! The stages of a simulated pod, and the status patch that Kontiki's kubelet sends for each
//! (`kubelet/src/pods/reporter.rs`).

use serde_json::{Value, json};

/// The last step of a pod's lifecycle that the API server has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Bound,
    Creating,
    Running,
    Stopped,
    Deleted,
}

impl Stage {
    #[must_use]
    pub fn next(self, is_terminating: bool) -> Option<Self> {
        match (self, is_terminating) {
            (Self::Bound, false) => Some(Self::Creating),
            (Self::Creating, false) => Some(Self::Running),
            (Self::Running, false) | (Self::Deleted, _) => None,
            (Self::Bound | Self::Creating | Self::Running, true) => Some(Self::Stopped),
            (Self::Stopped, _) => Some(Self::Deleted),
        }
    }
}

/// What distinguishes the statuses of pods.
pub struct PodDetails<'a> {
    pub uid: &'a str,
    pub host_ip: &'a str,
    pub pod_ip: &'a str,
    pub start_time: &'a str,
    pub generation: i64,
    pub qos_class: &'a str,
    /// The resource requests of the pod and of each container, or null.
    pub requests: &'a Value,
    /// The name of the volume with the ServiceAccount token, if the status is to list its mount.
    pub token_volume: Option<&'a str>,
    pub init_containers: &'a [Container<'a>],
    pub containers: &'a [Container<'a>],
}

pub struct Container<'a> {
    pub name: &'a str,
    pub image: &'a str,
    /// Whether it is an init container that keeps running.
    pub is_sidecar: bool,
}

/// The strategic merge patch of the status with which a pod reaches `stage`.
#[must_use]
pub fn patch(pod: &PodDetails<'_>, stage: Stage, now: &str) -> Value {
    let unready: Vec<&str> = pod.containers.iter().map(|container| container.name).collect();
    let unready = format!("containers with unready status: [{}]", unready.join(" "));
    let (phase, reason, message) = match stage {
        Stage::Bound | Stage::Creating => {
            ("Pending", Some("ContainersNotReady"), Some(unready.as_str()))
        }
        Stage::Running => ("Running", None, None),
        Stage::Stopped | Stage::Deleted => ("Succeeded", Some("PodCompleted"), None),
    };
    let names =
        ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"];
    let reported = names.map(|name| {
        let is_constant = matches!(name, "Initialized" | "PodScheduled");
        let has_reason = name.ends_with("Ready");
        json!({
            "type": name,
            "status": if is_constant || stage == Stage::Running { "True" } else { "False" },
            "lastProbeTime": null,
            "lastTransitionTime": if is_constant { pod.start_time } else { now },
            "observedGeneration": pod.generation,
            "reason": reason.filter(|_| has_reason),
            "message": message.filter(|_| has_reason),
        })
    });
    let removed = ["PodResizePending", "PodResizeInProgress", "AllContainersRestarting"];
    let conditions: Value = reported
        .into_iter()
        .chain(removed.map(|name| json!({"type": name, "$patch": "delete"})))
        .collect();
    let containers: Value =
        pod.containers.iter().map(|spec| container(pod, spec, stage, now)).collect();
    let mut status = json!({
        "phase": phase,
        "qosClass": pod.qos_class,
        "startTime": pod.start_time,
        "observedGeneration": pod.generation,
        "conditions": conditions,
        "$setElementOrder/conditions": names.map(|name| json!({"type": name})),
        "hostIP": pod.host_ip,
        "hostIPs": [{"ip": pod.host_ip}, {"$patch": "replace"}],
        "allocatedResources": pod.requests,
        "resources": {"requests": pod.requests},
        "containerStatuses": containers,
    });
    if !pod.init_containers.is_empty() {
        status["initContainerStatuses"] =
            pod.init_containers.iter().map(|spec| init_container(pod, spec, stage, now)).collect();
    }
    if stage != Stage::Creating {
        status["podIP"] = pod.pod_ip.into();
        status["podIPs"] = json!([{"ip": pod.pod_ip}, {"$patch": "replace"}]);
    }
    json!({"metadata": {"uid": pod.uid}, "status": status})
}

fn init_container(pod: &PodDetails<'_>, spec: &Container<'_>, stage: Stage, now: &str) -> Value {
    if stage != Stage::Running || spec.is_sidecar {
        return container(pod, spec, stage, now);
    }
    let mut status = container(pod, spec, Stage::Stopped, now);
    status["ready"] = true.into();
    status
}

fn container(pod: &PodDetails<'_>, spec: &Container<'_>, stage: Stage, now: &str) -> Value {
    let is_running = stage == Stage::Running;
    let id = format!("simulated://{}", pod.uid);
    let mut status = json!({
        "name": spec.name,
        "image": spec.image,
        "imageID": "",
        "ready": is_running,
        "started": is_running,
        "restartCount": 0,
        "state": {"waiting": {"reason": "ContainerCreating"}},
        "lastState": {},
    });
    if let Some(volume) = pod.token_volume {
        status["volumeMounts"] = json!([{
            "name": volume, "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount",
            "readOnly": true, "recursiveReadOnly": "Disabled",
        }]);
    }
    status["state"] = match stage {
        Stage::Bound | Stage::Creating => return status,
        Stage::Running => json!({"running": {"startedAt": now}}),
        Stage::Stopped | Stage::Deleted => json!({
            "terminated": {
                "exitCode": 0,
                "reason": "Completed",
                "startedAt": pod.start_time,
                "finishedAt": now,
                "containerID": id,
            },
        }),
    };
    status["containerID"] = id.into();
    status["imageID"] = format!("sha256:{:064x}", 1).into();
    status["user"] = json!({"linux": {"uid": 0, "gid": 0, "supplementalGroups": [0]}});
    status["allocatedResources"] = pod.requests.clone();
    status["resources"] = json!({"requests": pod.requests});
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_reported_as_stopped_before_it_is_deleted() {
        let path = |from: Stage, is_terminating| {
            std::iter::successors(from.next(is_terminating), |stage| stage.next(is_terminating))
                .collect::<Vec<_>>()
        };
        assert_eq!(path(Stage::Bound, false), [Stage::Creating, Stage::Running]);
        for stage in [Stage::Bound, Stage::Creating, Stage::Running] {
            assert_eq!(path(stage, true), [Stage::Stopped, Stage::Deleted]);
        }
    }
}
