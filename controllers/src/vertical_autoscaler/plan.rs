//! Decides which running pods the updater resizes or evicts, and in which order. No I/O.

use std::time::Duration;

use jiff::Timestamp;
use kontiki_vpa::{
    amounts::Resource,
    api::{Autoscaler, ChangeRequirement, EvictionRequirement, UpdateMode},
    sizing::{self, PodSpec, Requirements, Size},
};
use serde::Deserialize;
use serde_json::Value;

use super::Settings;
use crate::model::{Condition, ConditionStatus, Meta, PodPhase, condition_type};

/// How long a resize may wait for capacity on its node before the pod is evicted.
const DEFERRED_TIMEOUT: Duration = Duration::from_mins(5);
/// How long the kubelet may take to apply a resize before the pod is evicted.
const IN_PROGRESS_TIMEOUT: Duration = Duration::from_hours(1);

/// The fields of a pod that the updater reads. This is a separate type because the shared pod
/// informer omits resource limits to save memory.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Pod {
    pub metadata: Meta,
    /// The current resources.
    pub spec: PodSpec,
    status: Status,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    phase: PodPhase,
    start_time: Option<Timestamp>,
    conditions: Vec<Condition>,
    container_statuses: Vec<ContainerStatus>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatus {
    name: String,
    resources: Requirements,
    state: State,
    last_state: State,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct State {
    terminated: Option<Terminated>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Terminated {
    reason: String,
    started_at: Option<Timestamp>,
    finished_at: Option<Timestamp>,
}

/// How a pod gets its new resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateMethod {
    /// Resize in place, without disruption.
    Resize,
    /// Resize in place, with a container restart that the container's resize policy requires.
    ResizeWithRestart,
    /// Evict the pod. Admission then sets the resources of its replacement.
    Evict,
}

/// A pod that is due for an update.
#[derive(Debug)]
pub struct Update<'a> {
    pub pod: &'a Pod,
    /// The pod's new resources.
    pub sizes: Vec<Size>,
    /// How to apply the new resources.
    pub method: UpdateMethod,
}

/// Returns the updates that are due. Updates that increase a request come first, and within each
/// group the largest relative change comes first.
pub fn updates<'a>(
    autoscaler: &Autoscaler,
    pods: &'a [Pod],
    limit_ranges: &[Value],
    settings: &Settings,
    now: Timestamp,
) -> Vec<Update<'a>> {
    let policy = &autoscaler.spec.update_policy;
    let oom_threshold =
        policy.evict_after_oom_seconds.map(|seconds| Duration::from_secs(seconds.into()));
    let oom_threshold = oom_threshold.unwrap_or(settings.evict_after_oom_threshold);
    let update =
        |pod: &'a Pod| {
            let sizes = sizing::sizes(autoscaler, &pod.spec, limit_ranges);
            let is_old = pod
                .status
                .start_time
                .is_some_and(|start| elapsed(start, now) >= settings.pod_lifetime_threshold);
            let recreates = matches!(policy.update_mode, UpdateMode::Recreate);
            let needs_update = |size: &Size| {
                let lacks_memory = size.resource == Resource::Memory
                    && increases_request(size)
                    && pod.had_early_oom_kill(size, oom_threshold);
                let has_drifted = is_old
                    && relative_change(std::slice::from_ref(size)) >= settings.pod_update_threshold
                    && (!recreates || size.applies_to_new_pod());
                size.is_change() && (size.is_outside_bounds() || lacks_memory || has_drifted)
            };
            let is_due = sizes.iter().any(needs_update);
            let is_applied = |size: &Size| {
                if is_due && !recreates { needs_update(size) } else { size.applies_to_new_pod() }
            };
            let is_controlled = !sizes.is_empty();
            let sizes = sizing::select(&pod.spec, &sizes, limit_ranges, is_applied);
            let method = match policy.update_mode {
                UpdateMode::Recreate if is_due => UpdateMethod::Evict,
                UpdateMode::InPlace | UpdateMode::InPlaceOrRecreate if is_due => {
                    if sizes.iter().any(|size| pod.restarts_for(size)) {
                        UpdateMethod::ResizeWithRestart
                    } else {
                        UpdateMethod::Resize
                    }
                }
                UpdateMode::InPlaceOrRecreate if is_controlled && pod.has_failed_resize(now) => {
                    UpdateMethod::Evict
                }
                _ => return None,
            };
            pod.meets_eviction_requirements(&policy.eviction_requirements, &sizes)
                .then_some(Update { pod, sizes, method })
        };
    let mut updates: Vec<_> = pods.iter().filter_map(update).collect();
    updates.sort_by(|left, right| {
        let by_growth = right.increases_request().cmp(&left.increases_request());
        by_growth
            .then_with(|| relative_change(&right.sizes).total_cmp(&relative_change(&left.sizes)))
    });
    updates
}

impl Update<'_> {
    /// Whether any request increases.
    pub fn increases_request(&self) -> bool {
        self.sizes.iter().any(increases_request)
    }
}

fn increases_request(size: &Size) -> bool {
    size.request > size.current.unwrap_or(0)
}

/// The relative change of the pod's total request, summed over the resources.
fn relative_change(sizes: &[Size]) -> f64 {
    let resource_change = |resource: Resource| {
        let matching = sizes.iter().filter(|size| size.resource == resource);
        let (current, new) = matching.fold((0.0, 0.0), |(current, new), size| {
            (current + size.current.unwrap_or(0) as f64, new + size.request as f64)
        });
        f64::abs(new - current) / f64::max(current, 1.0)
    };
    Resource::ALL.into_iter().map(resource_change).sum()
}

fn elapsed(from: Timestamp, to: Timestamp) -> Duration {
    to.duration_since(from).try_into().unwrap_or_default()
}

impl Pod {
    /// Whether the pod counts as a replica.
    pub fn is_active(&self) -> bool {
        !self.metadata.is_terminating()
            && !matches!(self.status.phase, PodPhase::Succeeded | PodPhase::Failed)
    }

    /// Whether the pod is in the `Running` phase.
    pub fn is_running(&self) -> bool {
        self.status.phase == PodPhase::Running
    }

    /// Whether the pod's Ready condition is true.
    pub fn is_ready(&self) -> bool {
        Condition::is_true(&self.status.conditions, condition_type::READY)
    }

    fn status_of(&self, size: &Size) -> Option<&ContainerStatus> {
        let name = &self.spec.containers[size.container_index].name;
        self.status.container_statuses.iter().find(|status| status.name == *name)
    }

    fn had_early_oom_kill(&self, size: &Size, threshold: Duration) -> bool {
        let states =
            self.status_of(size).into_iter().flat_map(|status| [&status.state, &status.last_state]);
        let kills = states
            .filter_map(|state| state.terminated.as_ref())
            .filter(|terminated| terminated.reason == "OOMKilled");
        kills
            .filter_map(|terminated| terminated.started_at.zip(terminated.finished_at))
            .any(|(start, end)| elapsed(start, end) < threshold)
    }

    fn restarts_for(&self, size: &Size) -> bool {
        let policies = &self.spec.containers[size.container_index].resize_policy;

        size.current != Some(size.request)
            && policies.iter().any(|policy| {
                policy.resource_name == size.resource.name()
                    && policy.restart_policy == sizing::ResizeRestartPolicy::RestartContainer
            })
    }

    fn has_failed_resize(&self, now: Timestamp) -> bool {
        self.status
            .conditions
            .iter()
            .filter(|condition| condition.status == ConditionStatus::True)
            .any(|condition| {
                let age = condition
                    .last_transition_time
                    .map_or(Duration::ZERO, |since| elapsed(since, now));
                match (condition.r#type.as_str(), condition.reason.as_str()) {
                    ("PodResizePending", "Infeasible") | ("PodResizeInProgress", "Error") => true,
                    ("PodResizePending", _) => age > DEFERRED_TIMEOUT,
                    ("PodResizeInProgress", _) => age > IN_PROGRESS_TIMEOUT,
                    _ => false,
                }
            })
    }

    /// Whether at least one container meets all eviction requirements. Requests are read from the
    /// container status if present, because after a failed resize the spec does not show the
    /// requests in effect.
    fn meets_eviction_requirements(
        &self,
        requirements: &[EvictionRequirement],
        sizes: &[Size],
    ) -> bool {
        let is_satisfied = |requirement: &EvictionRequirement, size: &Size| {
            let actual = self
                .status_of(size)
                .and_then(|status| status.resources.requests[size.resource])
                .or(size.current);
            let has_direction = match requirement.change_requirement {
                ChangeRequirement::TargetHigherThanRequests => size.request > actual.unwrap_or(0),
                ChangeRequirement::TargetLowerThanRequests => {
                    actual.is_none_or(|actual| size.request < actual)
                }
            };
            has_direction && requirement.resources.iter().any(|name| name == size.resource.name())
        };
        (0..self.spec.containers.len()).any(|container| {
            requirements.iter().all(|requirement| {
                sizes.iter().any(|size| {
                    size.container_index == container && is_satisfied(requirement, size)
                })
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW: &str = "2027-01-02T00:00:00Z";

    /// The update method chosen for a pod that requests `memory`, given a recommendation of 200Mi
    /// with bounds of 100Mi and 400Mi.
    fn method(
        update_policy: &Value,
        memory: &str,
        restart: &str,
        status: &Value,
    ) -> Option<UpdateMethod> {
        let [lower, target, upper] =
            ["100Mi", "200Mi", "400Mi"].map(|memory| json!({"memory": memory}));
        let recommendation = json!({
            "containerName": "a",
            "lowerBound": lower,
            "target": target,
            "upperBound": upper,
        });
        let recommended = json!({"recommendation": {"containerRecommendations": [recommendation]}});
        let autoscaler = serde_json::from_value(
            json!({"spec": {"updatePolicy": update_policy}, "status": recommended}),
        )
        .unwrap();
        let policy = json!([{"resourceName": "memory", "restartPolicy": restart}]);
        let container = json!({
            "name": "a",
            "resources": {"requests": {"memory": memory}},
            "resizePolicy": policy,
        });
        let pods = [serde_json::from_value(
            json!({"spec": {"containers": [container]}, "status": status}),
        )
        .unwrap()];
        updates(&autoscaler, &pods, &[], &Settings::for_tests(), NOW.parse().unwrap())
            .first()
            .map(|update| update.method)
    }

    #[test]
    fn pod_is_updated_if_out_of_bounds_or_old_and_drifted_or_oom_killed_early() {
        let new = json!({"startTime": NOW});
        let old = json!({"startTime": "2027-01-01T00:00:00Z"});
        let killed = |start: &str| {
            let terminated = json!({"reason": "OOMKilled", "startedAt": start, "finishedAt": NOW});
            json!({"containerStatuses": [{"name": "a", "lastState": {"terminated": terminated}}]})
        };
        let early = killed("2027-01-01T23:55:00Z");
        let late = killed("2027-01-01T23:00:00Z");
        for (memory, status, is_due) in [
            ("50Mi", &new, true),
            ("500Mi", &new, true),
            ("150Mi", &new, false),
            ("150Mi", &old, true),
            ("190Mi", &old, false),
            ("190Mi", &early, true),
            ("190Mi", &late, false),
            ("210Mi", &early, false),
        ] {
            assert_eq!(
                method(&json!({}), memory, "", status),
                is_due.then_some(UpdateMethod::Evict),
                "{memory} {status}"
            );
        }
    }

    #[test]
    fn update_mode_and_eviction_requirements_select_resize_or_eviction() {
        let mode = |mode: &str| json!({"updateMode": mode});
        let pending = |reason: &str, since: &str| {
            let condition = json!({
                "type": "PodResizePending",
                "status": "True",
                "reason": reason,
                "lastTransitionTime": since,
            });
            json!({"conditions": [condition]})
        };
        let only_up = json!({
            "evictionRequirements": [{
                "resources": ["memory"],
                "changeRequirement": "TargetHigherThanRequests",
            }],
        });
        for (policy, memory, restart, status, expected) in [
            (mode("Off"), "50Mi", "", json!({}), None),
            (mode("Initial"), "50Mi", "", json!({}), None),
            (
                mode("InPlaceOrRecreate"),
                "50Mi",
                "NotRequired",
                json!({}),
                Some(UpdateMethod::Resize),
            ),
            (
                mode("InPlaceOrRecreate"),
                "50Mi",
                "RestartContainer",
                json!({}),
                Some(UpdateMethod::ResizeWithRestart),
            ),
            (
                mode("InPlaceOrRecreate"),
                "200Mi",
                "",
                pending("Infeasible", NOW),
                Some(UpdateMethod::Evict),
            ),
            (mode("InPlaceOrRecreate"), "200Mi", "", pending("Deferred", NOW), None),
            (
                mode("InPlaceOrRecreate"),
                "200Mi",
                "",
                pending("Deferred", "2027-01-01T23:50:00Z"),
                Some(UpdateMethod::Evict),
            ),
            (mode("InPlace"), "200Mi", "", pending("Infeasible", NOW), None),
            (only_up.clone(), "50Mi", "", json!({}), Some(UpdateMethod::Evict)),
            (only_up, "500Mi", "", json!({}), None),
        ] {
            assert_eq!(
                method(&policy, memory, restart, &status),
                expected,
                "{policy} {memory} {status}"
            );
        }
    }

    #[test]
    fn memory_update_does_not_lower_cpu_request_that_is_within_bounds() {
        let target = json!({"cpu": "25m", "memory": "250Mi"});
        let upper = json!({"cpu": "9", "memory": "9Gi"});
        let recommendation = json!({
            "containerName": "a",
            "lowerBound": target,
            "target": target,
            "upperBound": upper,
        });
        let status = json!({"recommendation": {"containerRecommendations": [recommendation]}});
        let container =
            json!({"name": "a", "resources": {"requests": {"cpu": "500m", "memory": "64Mi"}}});
        let pods = [serde_json::from_value(json!({"spec": {"containers": [container]}})).unwrap()];
        for mode in ["InPlaceOrRecreate", "Recreate"] {
            let autoscaler =
                json!({"spec": {"updatePolicy": {"updateMode": mode}}, "status": status});
            let autoscaler = serde_json::from_value(autoscaler).unwrap();
            let updates =
                updates(&autoscaler, &pods, &[], &Settings::for_tests(), NOW.parse().unwrap());
            assert_eq!(
                updates[0].sizes.iter().map(|size| size.resource).collect::<Vec<_>>(),
                [Resource::Memory],
                "{mode}"
            );
        }
    }
}
