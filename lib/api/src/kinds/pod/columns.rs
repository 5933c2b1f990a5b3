//! The table row of a pod, as `kubectl get pods` shows it.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::{
    duration,
    kinds::common::{AGE, NAME, age, column, items, name},
    object::{Pointer, text},
    strategy::Column,
};

pub const COLUMNS: &[Column] = &[
    NAME,
    column("Ready", "string", 0, "Number of ready containers out of the total."),
    column("Status", "string", 0, "Summary of the pod's status."),
    column("Restarts", "string", 0, "Number of container restarts."),
    AGE,
    column("IP", "string", 1, "Address of the pod."),
    column("Node", "string", 1, "Node that it runs on."),
    column("Nominated Node", "string", 1, "Node on which pods are being preempted for this pod."),
    column("Readiness Gates", "string", 1, "Number of satisfied readiness gates out of the total."),
];

/// Every field that this module reads. Only these need to be decoded to build a row.
pub const TABLE_PATHS: &[&str] = &[
    "metadata.name",
    "metadata.creationTimestamp",
    "metadata.deletionTimestamp",
    "spec.containers.name",
    "spec.initContainers.name",
    "spec.initContainers.restartPolicy",
    "spec.nodeName",
    "spec.readinessGates",
    "status.phase",
    "status.reason",
    "status.podIP",
    "status.nominatedNodeName",
    "status.conditions.type",
    "status.conditions.status",
    "status.conditions.reason",
    "status.initContainerStatuses",
    "status.containerStatuses.ready",
    "status.containerStatuses.restartCount",
    "status.containerStatuses.state",
    "status.containerStatuses.lastState.terminated.finishedAt",
];

pub fn cells(pod: &Value, now: Timestamp) -> Vec<Value> {
    let or_none = |value: &str| json!(if value.is_empty() { "<none>" } else { value });
    let sidecar_count = items(pod, "/spec/initContainers")
        .filter(|container| container["restartPolicy"] == "Always")
        .count();
    let summary = Summary::from_pod(pod);
    vec![
        name(pod),
        json!(format!(
            "{}/{}",
            summary.ready,
            items(pod, "/spec/containers").count() + sidecar_count
        )),
        json!(summary.status),
        json!(summary.restarts.format(now)),
        age(pod, now),
        or_none(text(pod, "/status/podIP")),
        or_none(text(pod, "/spec/nodeName")),
        or_none(text(pod, "/status/nominatedNodeName")),
        json!(format_readiness_gates(pod)),
    ]
}

/// The `Completed` row condition for a pod in a terminal phase.
pub fn row_conditions(pod: &Value) -> Option<Value> {
    let (reason, message) = match text(pod, "/status/phase") {
        "Succeeded" => ("Succeeded", "The pod has completed successfully."),
        "Failed" => ("Failed", "The pod failed."),
        _ => return None,
    };
    Some(json!([{ "type": "Completed", "status": "True", "reason": reason, "message": message }]))
}

/// Formats the readiness gates as `satisfied/total`.
fn format_readiness_gates(pod: &Value) -> String {
    let gates: Vec<_> =
        items(pod, "/spec/readinessGates").map(|gate| &gate["conditionType"]).collect();
    if gates.is_empty() {
        return "<none>".into();
    }
    let is_satisfied = |gate: &&&Value| {
        items(pod, "/status/conditions")
            .any(|condition| condition["type"] == ***gate && condition["status"] == "True")
    };
    format!("{}/{}", gates.iter().filter(is_satisfied).count(), gates.len())
}

/// The total restart count and the time of the latest restart.
#[derive(Clone, Copy, Default)]
struct Restarts<'a> {
    count: i64,
    last: &'a str,
}

impl<'a> Restarts<'a> {
    fn add(&mut self, status: &'a Value) {
        self.count += status["restartCount"].as_i64().unwrap_or(0);
        self.last = self.last.max(text(status, "/lastState/terminated/finishedAt"));
    }

    fn format(self, now: Timestamp) -> String {
        if self.count == 0 || self.last.is_empty() {
            return self.count.to_string();
        }
        format!("{} ({} ago)", self.count, duration::since(self.last, now))
    }
}

/// What the init container statuses contribute to the summary of the regular containers.
struct InitProgress<'a> {
    is_initializing: bool,
    sidecar_restarts: Restarts<'a>,
}

/// Aggregated container statuses. Covers the init containers during initialization, and the regular
/// containers and sidecars afterwards.
struct Summary<'a> {
    ready: usize,
    status: String,
    restarts: Restarts<'a>,
}

impl<'a> Summary<'a> {
    fn from_pod(pod: &'a Value) -> Self {
        let condition = |type_: &str| {
            items(pod, "/status/conditions").find(|condition| condition["type"] == type_)
        };
        let is_gated = condition("PodScheduled")
            .is_some_and(|condition| condition["reason"] == "SchedulingGated");
        let candidates = [
            if is_gated { "SchedulingGated" } else { "" },
            text(pod, "/status/reason"),
            text(pod, "/status/phase"),
        ];
        let status =
            candidates.into_iter().find(|text| !text.is_empty()).unwrap_or_default().to_owned();
        let mut summary = Self { ready: 0, status, restarts: Restarts::default() };
        let InitProgress { is_initializing, sidecar_restarts } = summary.add_init_containers(pod);
        if !is_initializing
            || condition("Initialized").is_some_and(|condition| condition["status"] == "True")
        {
            let is_ready =
                condition("Ready").is_some_and(|condition| condition["status"] == "True");
            summary.restarts = sidecar_restarts;
            summary.add_containers(pod, is_ready);
        }
        match text(pod, "/status/reason") {
            _ if pod.at("/metadata/deletionTimestamp").is_none() => {}
            "NodeLost" => summary.status = "Unknown".into(),
            _ if matches!(text(pod, "/status/phase"), "Succeeded" | "Failed") => {}
            _ => summary.status = "Terminating".into(),
        }
        summary
    }

    /// Adds the init container statuses, up to the first container that blocks initialization.
    fn add_init_containers(&mut self, pod: &'a Value) -> InitProgress<'a> {
        let mut sidecar_restarts = Restarts::default();
        for (index, status) in items(pod, "/status/initContainerStatuses").enumerate() {
            let mut containers = items(pod, "/spec/initContainers");
            let is_sidecar = containers.any(|container| {
                container["name"] == status["name"] && container["restartPolicy"] == "Always"
            });
            self.restarts.add(status);
            if is_sidecar {
                sidecar_restarts.add(status);
            }
            let terminated = status.at("/state/terminated");
            if terminated.is_some_and(|state| state["exitCode"] == 0) {
                continue;
            }
            if is_sidecar && status["started"] == true {
                self.ready += usize::from(status["ready"] == true);
                continue;
            }
            let waiting = text(status, "/state/waiting/reason");
            self.status = match terminated {
                Some(state) => format!("Init:{}", termination_reason(state)),
                None if !waiting.is_empty() && waiting != "PodInitializing" => {
                    format!("Init:{waiting}")
                }
                None => format!("Init:{index}/{}", items(pod, "/spec/initContainers").count()),
            };
            return InitProgress { is_initializing: true, sidecar_restarts };
        }
        InitProgress { is_initializing: false, sidecar_restarts }
    }

    fn add_containers(&mut self, pod: &'a Value, is_ready: bool) {
        let mut has_running = false;
        let mut error = None;
        for status in items(pod, "/status/containerStatuses").collect::<Vec<_>>().into_iter().rev()
        {
            self.restarts.add(status);
            let waiting = text(status, "/state/waiting/reason");
            if !waiting.is_empty() {
                self.status = waiting.to_owned();
            } else if let Some(state) = status.at("/state/terminated") {
                self.status = termination_reason(state);
                error = if state["exitCode"] == 0 { error } else { Some(self.status.clone()) };
            } else if status["ready"] == true && status.at("/state/running").is_some() {
                has_running = true;
                self.ready += 1;
            }
        }
        if self.status == "Completed" {
            self.status = match error {
                _ if has_running && is_ready => "Running".into(),
                Some(error) => error,
                None if has_running => "NotReady".into(),
                None => return,
            };
        }
    }
}

/// The termination reason, falling back to the signal or exit code.
fn termination_reason(state: &Value) -> String {
    let reason = text(state, "/reason");
    let signal = state["signal"].as_i64().unwrap_or(0);
    match signal {
        _ if !reason.is_empty() => reason.to_owned(),
        0 => format!("ExitCode:{}", state["exitCode"].as_i64().unwrap_or(0)),
        signal => format!("Signal:{signal}"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;
    use crate::object::Parts;

    const CREATED_AT: &str = "2026-01-01T00:00:00Z";

    /// Generates objects in which each field is either absent or has one of the listed values.
    fn with(fields: Value) -> impl Strategy<Value = Value> {
        let choice = |(name, values): (&String, &Value)| {
            (
                Just(name.clone()),
                proptest::option::weighted(
                    0.8,
                    select(values.as_array().cloned().unwrap_or_default()),
                ),
            )
        };
        let choices: Vec<_> = fields.as_object().into_iter().flatten().map(choice).collect();
        choices.prop_map(|chosen| {
            chosen.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
        })
    }

    fn pod() -> impl Strategy<Value = Value> {
        let terminated_state = |code: i64, reason: &str| {
            json!({
                "terminated": {"exitCode": code, "reason": reason, "finishedAt": CREATED_AT},
            })
        };
        let states = json!([
            {"running": {}},
            {"waiting": {"reason": "Why"}},
            terminated_state(0, "Completed"),
            terminated_state(1, ""),
        ]);
        let status = json!({
            "name": ["a", "b"],
            "ready": [true],
            "started": [true],
            "restartCount": [0, 2],
            "state": states,
            "lastState": states,
        });
        let container = json!({"name": ["a", "b"], "restartPolicy": ["Always"]});
        let condition = json!({
            "type": ["PodScheduled", "Initialized", "Ready", "Gate"],
            "status": ["True", "False"],
            "reason": ["SchedulingGated"],
        });
        let lists = [container.clone(), container, status.clone(), status, condition]
            .map(|item| vec(with(item), 0..3));
        let metadata = with(json!({
            "name": ["p"],
            "creationTimestamp": [CREATED_AT],
            "deletionTimestamp": [CREATED_AT],
        }));
        let spec =
            with(json!({"nodeName": ["n"], "readinessGates": [[{"conditionType": "Gate"}]]}));
        let status = with(json!({
            "phase": ["Running", "Failed"],
            "reason": ["", "NodeLost"],
            "podIP": ["10.0.0.1"],
            "nominatedNodeName": ["m"],
        }));
        (metadata, spec, status, lists).prop_map(
            |(metadata, mut spec, mut status, [init, main, of_init, of_main, conditions])| {
                (spec["initContainers"], spec["containers"], status["conditions"]) =
                    (init.into(), main.into(), conditions.into());
                (status["initContainerStatuses"], status["containerStatuses"]) =
                    (of_init.into(), of_main.into());
                json!({"metadata": metadata, "spec": spec, "status": status})
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1000))]
        #[test]
        fn partially_decoded_pod_gives_the_same_row_as_full_pod(pod in pod()) {
            let parts = Parts::Only(&[TABLE_PATHS]).decode(pod.to_string().as_bytes())?;
            let now = "2026-01-01T00:05:00Z".parse()?;
            prop_assert_eq!(
                (cells(&parts, now), row_conditions(&parts)),
                (cells(&pod, now), row_conditions(&pod)),
            );
        }
    }

    #[test]
    fn status_column_summarizes_phase_and_container_states() {
        let waiting = |reason: &str| {
            json!({
                "containerStatuses": [{"state": {"waiting": {"reason": reason}}}],
                "phase": "Pending",
            })
        };
        for (pod, expected) in [
            (json!({"status": {"phase": "Pending"}}), "Pending"),
            (json!({"status": waiting("ImagePullBackOff")}), "ImagePullBackOff"),
            (
                json!({
                    "status": waiting("CrashLoopBackOff"),
                    "metadata": {"deletionTimestamp": "x"},
                }),
                "Terminating",
            ),
            (
                json!({
                    "status": {
                        "phase": "Succeeded",
                        "containerStatuses": [{
                            "state": {"terminated": {"reason": "Completed", "exitCode": 0}},
                        }],
                    },
                }),
                "Completed",
            ),
            (
                json!({
                    "spec": {"initContainers": [{}, {}]},
                    "status": {
                        "phase": "Pending",
                        "initContainerStatuses": [
                            {"state": {"terminated": {"exitCode": 0}}},
                            {"state": {"running": {}}},
                        ],
                    },
                }),
                "Init:1/2",
            ),
            (
                json!({
                    "status": {
                        "phase": "Running",
                        "containerStatuses": [
                            {"ready": true, "state": {"running": {}}},
                            {"state": {"terminated": {"reason": "Error", "exitCode": 1}}},
                            {"state": {"terminated": {"reason": "Completed", "exitCode": 0}}},
                        ],
                    },
                }),
                "Error",
            ),
        ] {
            assert_eq!(Summary::from_pod(&pod).status, expected, "{pod}");
        }
    }

    #[test]
    fn sidecars_count_toward_ready_and_restarts() {
        let names = json!([{"name": "a"}, {"name": "b", "restartPolicy": "Always"}]);
        let init = json!([
            {"name": "a", "restartCount": 5, "state": {"terminated": {"exitCode": 0}}},
            {
                "name": "b",
                "restartCount": 1,
                "started": true,
                "ready": true,
                "state": {"running": {}},
            },
        ]);
        let main =
            json!([{"name": "c", "restartCount": 2, "ready": true, "state": {"running": {}}}]);
        let pod = json!({
            "spec": {"initContainers": names, "containers": [{"name": "c"}]},
            "status": {
                "phase": "Running",
                "initContainerStatuses": init,
                "containerStatuses": main,
            },
        });
        assert_eq!(
            cells(&pod, Timestamp::UNIX_EPOCH)[1..4],
            [json!("2/2"), json!("Running"), json!("3")]
        );
    }

    #[test]
    fn satisfied_readiness_gates_are_counted() {
        let gates = json!([{"conditionType": "a"}, {"conditionType": "b"}]);
        let conditions = json!([{"type": "a", "status": "True"}, {"type": "b", "status": "False"}]);
        assert_eq!(
            format_readiness_gates(
                &json!({"spec": {"readinessGates": gates}, "status": {"conditions": conditions}})
            ),
            "1/2"
        );
    }

    #[test]
    fn restarts_column_shows_time_since_last_restart() {
        let now = "2026-01-01T00:05:00Z".parse().unwrap_or_default();
        let pod = json!({
            "status": {
                "containerStatuses": [{
                    "restartCount": 2,
                    "lastState": {"terminated": {"finishedAt": "2026-01-01T00:00:00Z"}},
                }],
            },
        });
        assert_eq!(Summary::from_pod(&pod).restarts.format(now), "2 (5m ago)");
    }
}
