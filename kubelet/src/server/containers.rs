//! Resolves a container name to one of the pod's containers in the runtime. Pure.

use std::path::Path;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use crate::{
    pods::{
        config,
        lost_containers::{container_from_status, runtime_id},
        model,
    },
    runtime::{Container, ContainerState},
};

/// Returns the newest started container with this name or, if `previous` is set, the container in
/// the status's `lastState`. During restart backoff both are the same container.
pub fn select(
    pod: &Pod,
    name: &str,
    previous: bool,
    containers: Vec<Container>,
) -> Option<Container> {
    let is_match = |container: &Container| {
        container.name == name
            && container
                .labels
                .get("io.kubernetes.pod.uid")
                .is_some_and(|uid| uid == model::uid(pod))
    };
    let mut candidates = containers
        .into_iter()
        .filter(is_match)
        .filter(|container| container.state != ContainerState::Created);
    if previous {
        let last = last_terminated_id(pod, name)?;
        return candidates.find(|container| container.id == last);
    }
    candidates.max_by_key(|container| container.attempt)
}

/// Like `select`, but reconstructs the container and its log path from the pod's status. A power
/// loss removes containers from the runtime, but their logs remain.
pub fn reconstruct_from_status(
    pod: &Pod,
    name: &str,
    previous: bool,
    logs: &Path,
) -> Option<Container> {
    let newest = container_from_status(status(pod, name)?)?;
    let is_newest = !previous || last_terminated_id(pod, name)? == newest.id;
    let attempt = if is_newest { newest.attempt } else { newest.attempt.checked_sub(1)? };
    Some(Container { attempt, log_path: logs.join(config::log_path(name, attempt)), ..newest })
}

/// The ID of the container in `lastState.terminated`.
fn last_terminated_id<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    let terminated = status(pod, name)?.last_state.as_ref()?.terminated.as_ref()?;
    runtime_id(terminated.container_id.as_deref()?)
}

fn status<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    let status = pod.status.as_ref()?;
    let lists = [
        &status.container_statuses,
        &status.init_container_statuses,
        &status.ephemeral_container_statuses,
    ];
    lists.into_iter().flatten().flatten().find(|status| status.name == name)
}

/// The error message for a missing container, matching Kubernetes.
pub fn not_found_message(pod: &Pod, name: &str) -> String {
    let container = format!("container \"{name}\" in pod \"{}\"", model::name(pod));
    let Some(status) = status(pod, name) else { return format!("{container} is not available") };
    if status.state.as_ref().is_some_and(|state| state.terminated.is_some()) {
        return format!("{container} is terminated");
    }
    let reason = status.state.as_ref().and_then(|state| state.waiting.as_ref()?.reason.as_deref());
    let reason = match reason {
        Some("ErrImagePull") => "image can't be pulled",
        Some("ImagePullBackOff") => "trying and failing to pull image",
        other => other.unwrap_or("ContainerCreating"),
    };
    format!("{container} is waiting to start: {reason}")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeMap;

    use serde_json::{Value, json};

    use super::*;

    fn container(id: &str, attempt: u32, state: ContainerState) -> Container {
        Container {
            id: id.into(),
            sandbox_id: "s".into(),
            name: "c".into(),
            attempt,
            image: String::new(),
            image_ref: String::new(),
            state,
            created_at: 0,
            started_at: 0,
            finished_at: 0,
            exit_code: 1,
            reason: "Error".into(),
            message: String::new(),
            pid: 0,
            log_path: "/log".into(),
            labels: BTreeMap::from([("io.kubernetes.pod.uid".into(), "u".into())]),
            user: None,
        }
    }

    #[test]
    fn log_path_of_lost_container_is_derived_from_status() {
        let log = |state: Value, last: Value, previous| {
            let status = json!({
                "name": "c",
                "image": "",
                "imageID": "",
                "ready": false,
                "restartCount": 3,
                "containerID": "kontiki://b",
                "state": state,
                "lastState": last,
            });
            let pod = json!({"metadata": {"name": "p"}, "status": {"containerStatuses": [status]}});
            reconstruct_from_status(
                &serde_json::from_value(pod).unwrap(),
                "c",
                previous,
                "/l".as_ref(),
            )
            .map(|container| container.log_path)
        };
        let terminated = |id: &str| {
            json!({
                "terminated": {"exitCode": 137, "containerID": format!("kontiki://{id}")},
            })
        };
        let path = |attempt: u32| Some(std::path::PathBuf::from(format!("/l/c/{attempt}.log")));
        assert_eq!(log(terminated("b"), json!({}), false), path(3));
        assert_eq!(log(terminated("b"), json!({}), true), None);
        assert_eq!(log(json!({"running": {}}), terminated("a"), true), path(2));
        assert_eq!(
            log(json!({"waiting": {}}), terminated("b"), true),
            path(3),
            "the container has not restarted yet"
        );
    }

    /// Asserts which containers are chosen for a status, without and with `previous`.
    fn check(status: Value, containers: &[Container], newest: &str, previous: Option<&str>) {
        let pod = json!({
            "metadata": {"name": "p", "namespace": "n", "uid": "u"},
            "status": {"containerStatuses": [status]},
        });
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let reconstruct = |previous| {
            select(&pod, "c", previous, containers.to_vec()).map(|container| container.id)
        };
        assert_eq!(
            (reconstruct(false).as_deref(), reconstruct(true).as_deref()),
            (Some(newest), previous),
            "{status}"
        );
    }

    #[test]
    fn missing_container_error_gives_the_reason() {
        let message = |status: Value| {
            let pod = json!({"metadata": {"name": "p"}, "status": {"containerStatuses": status}});
            not_found_message(&serde_json::from_value(pod).unwrap(), "c")
        };
        let in_state = |state: Value| {
            message(json!([{
                "name": "c",
                "image": "",
                "imageID": "",
                "ready": false,
                "restartCount": 0,
                "state": state,
            }]))
        };
        let container = "container \"c\" in pod \"p\" is";
        assert_eq!(
            message(json!([])),
            format!("{container} not available"),
            "pod rejected by kubelet admission"
        );
        assert_eq!(
            in_state(json!({"terminated": {"exitCode": 137}})),
            format!("{container} terminated"),
            "container terminated without running"
        );
        for (reason, expected) in [
            ("PodInitializing", "PodInitializing"),
            ("ErrImagePull", "image can't be pulled"),
            ("ImagePullBackOff", "trying and failing to pull image"),
        ] {
            assert_eq!(
                in_state(json!({"waiting": {"reason": reason}})),
                format!("{container} waiting to start: {expected}")
            );
        }
    }

    #[test]
    fn previous_container_is_taken_from_last_state() {
        let status = |state: Value, last: Value| {
            json!({
                "name": "c",
                "image": "",
                "imageID": "",
                "ready": false,
                "restartCount": 0,
                "state": state,
                "lastState": last,
            })
        };
        let terminated = |id: &str| {
            json!({
                "terminated": {"exitCode": 1, "containerID": format!("kontiki://{id}")},
            })
        };
        let crashed = || json!({"waiting": {"reason": "CrashLoopBackOff"}});
        let first = container("a", 0, ContainerState::Exited);
        let second = container("b", 1, ContainerState::Exited);
        let running = container("b", 1, ContainerState::Running);
        check(status(crashed(), terminated("a")), std::slice::from_ref(&first), "a", Some("a"));
        check(status(crashed(), terminated("b")), &[first.clone(), second], "b", Some("b"));
        check(
            status(json!({"running": {}}), terminated("a")),
            &[first, running.clone()],
            "b",
            Some("a"),
        );
        check(status(json!({"running": {}}), json!({})), &[running], "b", None);
    }
}
