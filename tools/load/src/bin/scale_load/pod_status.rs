//! The stages of a simulated pod, and the status patch that Kontiki's kubelet sends for each (`kubelet/src/pods/reporter.rs`).

use serde_json::{Value, json};

use crate::manifests::{IMAGE, requests};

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

/// What distinguishes the statuses of replicas.
pub struct Facts<'a> {
    pub uid: &'a str,
    pub host_ip: &'a str,
    pub pod_ip: &'a str,
    pub start_time: &'a str,
    pub token_volume: &'a str,
}

pub fn patch(pod: &Facts<'_>, stage: Stage, now: &str) -> Value {
    let (phase, reason, message) = match stage {
        Stage::Bound | Stage::Creating => ("Pending", Some("ContainersNotReady"), Some("containers with unready status: [main]")),
        Stage::Running => ("Running", None, None),
        Stage::Stopped | Stage::Deleted => ("Succeeded", Some("PodCompleted"), None),
    };
    let names = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"];
    let reported = names.map(|name| {
        let (is_constant, is_explained) = (matches!(name, "Initialized" | "PodScheduled"), name.ends_with("Ready"));
        json!({
            "type": name, "status": if is_constant || stage == Stage::Running { "True" } else { "False" },
            "lastProbeTime": null, "lastTransitionTime": if is_constant { pod.start_time } else { now }, "observedGeneration": 1,
            "reason": reason.filter(|_| is_explained), "message": message.filter(|_| is_explained),
        })
    });
    let removed = ["PodResizePending", "PodResizeInProgress", "AllContainersRestarting"];
    let conditions: Value = reported.into_iter().chain(removed.map(|name| json!({"type": name, "$patch": "delete"}))).collect();
    let mut status = json!({
        "phase": phase, "qosClass": "Burstable", "startTime": pod.start_time, "observedGeneration": 1,
        "conditions": conditions, "$setElementOrder/conditions": names.map(|name| json!({"type": name})),
        "hostIP": pod.host_ip, "hostIPs": [{"ip": pod.host_ip}, {"$patch": "replace"}],
        "allocatedResources": requests(), "resources": {"requests": requests()},
        "containerStatuses": [container(pod, stage, now)],
    });
    if stage != Stage::Creating {
        status["podIP"] = pod.pod_ip.into();
        status["podIPs"] = json!([{"ip": pod.pod_ip}, {"$patch": "replace"}]);
    }
    json!({"metadata": {"uid": pod.uid}, "status": status})
}

fn container(pod: &Facts<'_>, stage: Stage, now: &str) -> Value {
    let (is_running, id) = (stage == Stage::Running, format!("simulated://{}", pod.uid));
    let mut status = json!({
        "name": "main", "image": IMAGE, "imageID": "", "ready": is_running, "started": is_running, "restartCount": 0,
        "state": {"waiting": {"reason": "ContainerCreating"}}, "lastState": {},
        "volumeMounts": [{
            "name": pod.token_volume, "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount",
            "readOnly": true, "recursiveReadOnly": "Disabled",
        }],
    });
    status["state"] = match stage {
        Stage::Bound | Stage::Creating => return status,
        Stage::Running => json!({"running": {"startedAt": now}}),
        Stage::Stopped | Stage::Deleted => json!({
            "terminated": {"exitCode": 0, "reason": "Completed", "startedAt": pod.start_time, "finishedAt": now, "containerID": id},
        }),
    };
    status["containerID"] = id.into();
    status["imageID"] = format!("sha256:{:064x}", 1).into();
    status["user"] = json!({"linux": {"uid": 0, "gid": 0, "supplementalGroups": [0]}});
    status["allocatedResources"] = requests();
    status["resources"] = json!({"requests": requests()});
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_reported_as_stopped_before_it_is_deleted() {
        let path = |from: Stage, is_terminating| {
            std::iter::successors(from.next(is_terminating), |stage| stage.next(is_terminating)).collect::<Vec<_>>()
        };
        assert_eq!(path(Stage::Bound, false), [Stage::Creating, Stage::Running]);
        for stage in [Stage::Bound, Stage::Creating, Stage::Running] {
            assert_eq!(path(stage, true), [Stage::Stopped, Stage::Deleted]);
        }
    }
}
