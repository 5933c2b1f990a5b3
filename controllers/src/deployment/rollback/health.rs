//! Derives a revision's health from its pods: how long a pod has been healthy, or why it has
//! failed. No I/O.

use std::collections::HashMap;

use jiff::Timestamp;
use serde::Deserialize;

use super::Settings;
use crate::model::{ConditionStatus, ContainerStatus, Pod, condition_type};

/// Number of container exits, or of failed creation attempts, at which a revision counts as failed.
const FAILURES_MAX: i64 = 3;
/// Minimum tolerated unready time in seconds, even if the stabilization time is shorter.
const UNREADY_SECONDS_MIN: i64 = 10;
/// Waiting reasons of a container that the kubelet has failed to create and will try again.
const RETRIED_REASONS: [&str; 5] = [
    "ErrImagePull",
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "CreateContainerConfigError",
    "CreateContainerError",
];
/// Termination reasons of a container that was lost with its node.
const NODE_LOSS_REASONS: [&str; 2] = ["ContainerStatusUnknown", "Unknown"];
const CRASH_LOOP_BACK_OFF: &str = "CrashLoopBackOff";
const INVALID_IMAGE_NAME: &str = "InvalidImageName";
const READINESS_GATES_NOT_READY: &str = "ReadinessGatesNotReady";

/// Failed attempts to create a container, by pod name.
pub type CreateAttempts = HashMap<String, i64>;

/// The fields of a pod's Event that [`count_attempts`] reads.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodEvent {
    involved_object: InvolvedObject,
    message: String,
    count: Option<i64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct InvolvedObject {
    /// Identifies the container.
    field_path: Option<String>,
}

/// Why a revision has failed.
#[derive(Debug)]
pub struct Failure {
    /// Used as the condition's reason and as the `reason` label of the rollback metric.
    pub reason: String,
    /// Human-readable description that names the failing container, pod or ReplicaSet.
    pub message: String,
}

fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status.init_container_statuses.iter().chain(&pod.status.container_statuses)
}

fn waiting_reason(container: &ContainerStatus) -> &str {
    container.state.waiting.as_ref().map_or("", |waiting| &waiting.reason)
}

fn last_start(pod: &Pod) -> Option<Timestamp> {
    containers(pod).filter_map(|container| container.state.running.as_ref()?.started_at).max()
}

/// Seconds for which the pod has been ready without a restart. A quick restart does not change the
/// Ready condition.
pub fn healthy_seconds(pod: &Pod, now: Timestamp) -> Option<i64> {
    let since = pod.ready_since()?.max(last_start(pod).unwrap_or_default());
    Some(now.as_second() - since.as_second())
}

/// Whether the node controller, and not the kubelet, has made the pod unready.
pub fn is_on_lost_node(pod: &Pod) -> bool {
    let is_overridden = pod.condition(condition_type::READY).is_some_and(|ready| {
        ready.status != ConditionStatus::True && ready.reason != READINESS_GATES_NOT_READY
    });
    is_overridden
        && pod
            .condition(condition_type::CONTAINERS_READY)
            .is_some_and(|ready| ready.status == ConditionStatus::True)
}

/// Whether a container is in `CrashLoopBackOff`, which starts at its second exit.
pub fn is_crashing(pod: &Pod) -> bool {
    containers(pod).any(|container| waiting_reason(container) == CRASH_LOOP_BACK_OFF)
}

/// Whether the pod has a container that the kubelet has failed to create.
pub fn is_retrying(pod: &Pod) -> bool {
    containers(pod).any(|container| RETRIED_REASONS.contains(&waiting_reason(container)))
}

/// Counts failed creation attempts per container from a pod's `Failed` events, and returns the
/// highest count. The pod's status cannot be used: it has no such count, and keeps the waiting
/// reason even during a slow retry that succeeds.
pub fn count_attempts(events: &[PodEvent]) -> i64 {
    let mut by_container = HashMap::new();
    for event in events {
        let message = &event.message;
        if message.starts_with("Error: ") && message != "Error: ImagePullBackOff" {
            *by_container.entry(&event.involved_object.field_path).or_default() +=
                event.count.unwrap_or(1);
        }
    }
    by_container.into_values().max().unwrap_or(0)
}

/// Returns a failure if the pod's state shows that its revision has failed. `deadline` is the
/// Deployment's `progressDeadlineSeconds`.
pub fn find_failure(
    pod: &Pod,
    attempts: &CreateAttempts,
    settings: Settings,
    deadline: Option<i64>,
    now: Timestamp,
) -> Option<Failure> {
    let name = &pod.metadata.name;
    let attempts = attempts.get(name).copied().unwrap_or(0);
    let container_failure = |container: &ContainerStatus| {
        let (reason, problem) = match waiting_reason(container) {
            reason @ INVALID_IMAGE_NAME => (reason, "has an invalid image name".to_owned()),
            reason if RETRIED_REASONS.contains(&reason) && attempts >= FAILURES_MAX => {
                (reason, format!("could not be created in {attempts} attempts ({reason})"))
            }
            _ => (CRASH_LOOP_BACK_OFF, describe_crash_loop(container, settings, now)?),
        };
        Some(Failure {
            reason: reason.to_owned(),
            message: format!("container {:?} of pod {name:?} {problem}", container.name),
        })
    };
    containers(pod).find_map(container_failure).or_else(|| {
        let seconds = unready_seconds_over_limit(pod, settings, deadline, now)?;
        Some(Failure {
            reason: "PodNotReady".to_owned(),
            message: format!("pod {name:?} has not been ready for {seconds} seconds"),
        })
    })
}

/// Describes a container that keeps exiting, for whatever cause: an error, an OOM kill, a failed
/// liveness or startup probe.
fn describe_crash_loop(
    container: &ContainerStatus,
    settings: Settings,
    now: Timestamp,
) -> Option<String> {
    let last = container
        .last_state
        .terminated
        .as_ref()
        .filter(|last| !NODE_LOSS_REASONS.contains(&last.reason.as_str()))?;
    let is_backing_off = waiting_reason(container) == CRASH_LOOP_BACK_OFF;
    let is_recent = last
        .finished_at
        .is_some_and(|at| now.as_second() - at.as_second() <= settings.stabilization_seconds);
    let exits = container.restart_count + i64::from(is_backing_off);
    // An init container that eventually completed is neither running nor backing off.
    (exits >= FAILURES_MAX && (is_backing_off || (is_recent && container.state.running.is_some())))
        .then(|| {
            format!("exited {exits} times, last with code {} ({})", last.exit_code, last.reason)
        })
}

/// Returns the seconds for which a running pod has been unready, once they reach the limit. For a
/// pod that was ready before, the limit is the stabilization time (at least `UNREADY_SECONDS_MIN`).
/// Otherwise it is the progress deadline, which the Deployment's status does not track after a
/// completed rollout.
fn unready_seconds_over_limit(
    pod: &Pod,
    settings: Settings,
    deadline: Option<i64>,
    now: Timestamp,
) -> Option<i64> {
    let since = pod
        .condition(condition_type::CONTAINERS_READY)
        .filter(|ready| ready.status == ConditionStatus::False)?
        .last_transition_time?
        .as_second();
    let started = last_start(pod)
        .filter(|_| {
            pod.status.container_statuses.iter().all(|container| container.state.running.is_some())
        })?
        .as_second();
    // A transition after the containers started means that the pod was ready before. Allow one
    // second, because a pod's first status can be timestamped that late.
    let limit = if since > started + 1 {
        settings.stabilization_seconds.max(UNREADY_SECONDS_MIN)
    } else {
        deadline?
    };
    Some(now.as_second() - since.max(started)).filter(|seconds| *seconds >= limit)
}
