//! Table-driven tests of the planned actions.
#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::*;
use crate::{pods::model::Failure, probes::Verdicts};

fn pod(extra: serde_json::Value) -> Pod {
    let mut pod = json!({
        "metadata": {"name": "p", "namespace": "n", "uid": "u"},
        "spec": {"containers": [{"name": "a"}], "restartPolicy": "Always"},
    });
    merge(&mut pod, extra);
    serde_json::from_value(pod).unwrap()
}

fn merge(into: &mut serde_json::Value, from: serde_json::Value) {
    match from {
        serde_json::Value::Object(fields) if into.is_object() => {
            for (key, value) in fields {
                merge(&mut into[key], value);
            }
        }
        other => *into = other,
    }
}

fn sandbox(state: SandboxState) -> Sandbox {
    Sandbox {
        id: "s".into(),
        pod_uid: "u".into(),
        pod_name: "p".into(),
        pod_namespace: "n".into(),
        attempt: 0,
        state,
        ips: vec![],
        created_at: 0,
    }
}

fn container(name: &str, attempt: u32, state: ContainerState, exit_code: i32) -> Container {
    Container {
        id: format!("{name}{attempt}"),
        sandbox_id: "s".into(),
        name: name.into(),
        attempt,
        image: String::new(),
        image_ref: String::new(),
        state,
        created_at: 0,
        started_at: 1,
        finished_at: i64::from(has_end(state)) * 1_000_000_000,
        exit_code,
        reason: String::new(),
        message: String::new(),
        pid: 0,
        log_path: "/l".into(),
        labels: BTreeMap::new(),
        user: None,
    }
}

fn has_end(state: ContainerState) -> bool {
    matches!(state, ContainerState::Exited | ContainerState::Unknown)
}

fn with(containers: Vec<Container>) -> Observed {
    Observed { sandboxes: vec![sandbox(SandboxState::Ready)], containers }
}

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

fn start(container: &str, attempt: u32) -> Action {
    Action::Start { sandbox: "s".into(), container: container.into(), attempt }
}

fn stop(name: &str, seconds: u64) -> Stop {
    Stop {
        id: format!("{name}0"),
        container: name.into(),
        grace: Duration::from_secs(seconds),
        ..Stop::default()
    }
}

fn decide(pod: &Pod, observed: &Observed, memory: &WorkerState) -> Plan {
    plan(pod, false, observed, memory, at(5))
}

#[test]
fn sandbox_is_created_before_containers() {
    let memory = WorkerState::default();
    let pod = pod(json!({}));
    assert_eq!(
        decide(&pod, &Observed::default(), &memory).actions,
        [Action::RunSandbox { attempt: 0 }]
    );
    assert_eq!(decide(&pod, &with(vec![]), &memory).actions, [start("a", 0)]);
    assert_eq!(
        decide(&pod, &with(vec![container("a", 0, ContainerState::Running, 0)]), &memory).actions,
        []
    );
}

#[test]
fn a_dead_sandbox_is_replaced_only_after_its_teardown() {
    let mut observed = with(vec![container("a", 0, ContainerState::Unknown, 0)]);
    observed.sandboxes[0].state = SandboxState::NotReady;
    let pod = pod(json!({}));
    let mut memory = WorkerState::default();
    assert_eq!(decide(&pod, &observed, &memory).actions, [Action::StopSandbox { id: "s".into() }]);
    memory.teardown.record_success("s");
    assert_eq!(decide(&pod, &observed, &memory).actions, [Action::RunSandbox { attempt: 1 }]);
}

#[test]
fn a_failed_teardown_is_retried_with_backoff_in_every_phase() {
    let old = Sandbox { id: "old".into(), ..sandbox(SandboxState::NotReady) };
    let dead = Observed { sandboxes: vec![old.clone()], containers: vec![] };
    let mut replaced = with(vec![container("a", 0, ContainerState::Running, 0)]);
    replaced.sandboxes = vec![old, Sandbox { attempt: 1, ..sandbox(SandboxState::Ready) }];
    let retry = Action::StopSandbox { id: "old".into() };
    for (phase, observed) in
        [("Pending", &dead), ("Running", &replaced), ("Succeeded", &dead), ("Failed", &dead)]
    {
        let pod = pod(json!({"status": {"phase": phase}}));
        let mut memory = WorkerState::default();
        memory.teardown.record_failure(at(5), 1.0);
        let waiting = decide(&pod, observed, &memory);
        assert!(waiting.actions.is_empty() && waiting.wake.is_some(), "{phase}: {waiting:?}");
        assert_eq!(
            plan(&pod, false, observed, &memory, at(6)).actions,
            std::slice::from_ref(&retry),
            "{phase}"
        );
        memory.teardown.record_success("old");
        assert!(!plan(&pod, false, observed, &memory, at(6)).actions.contains(&retry), "{phase}");
    }
}

#[test]
fn no_actions_are_planned_during_sandbox_backoff() {
    let observed =
        Observed { sandboxes: vec![sandbox(SandboxState::NotReady)], containers: vec![] };
    let failure = Failure {
        image: String::new(),
        reason: WaitingReason::FailedCreatePodSandBox,
        message: String::new(),
        retry_at: at(7),
        times: 1,
        waiting: Default::default(),
    };
    let memory = WorkerState {
        failures: BTreeMap::from([(String::new(), failure)]),
        ..WorkerState::default()
    };
    let pod = pod(json!({}));
    let waiting = decide(&pod, &observed, &memory);
    assert_eq!((waiting.actions, waiting.wake), (vec![], Some(at(7))));
    let actions = plan(&pod, false, &observed, &memory, at(7)).actions;
    assert_eq!(actions, [Action::StopSandbox { id: "s".into() }]);
}

#[test]
fn terminal_pod_has_no_active_deadline() {
    let memory = WorkerState { start_time: Some(at(1)), ..WorkerState::default() };
    for (phase, wanted) in
        [("Pending", Some(at(4))), ("Running", Some(at(4))), ("Succeeded", None), ("Failed", None)]
    {
        let pod = pod(json!({"spec": {"activeDeadlineSeconds": 3}, "status": {"phase": phase}}));
        assert_eq!(deadline(&pod, &memory), wanted, "{phase}");
    }
}

#[test]
fn exited_container_restarts_according_to_the_restart_policy() {
    for (policy, exit_code, again) in [
        ("Always", 0, true),
        ("Always", 1, true),
        ("OnFailure", 0, false),
        ("OnFailure", 1, true),
        ("Never", 1, false),
    ] {
        let pod = pod(json!({"spec": {"restartPolicy": policy}}));
        let observed = with(vec![container("a", 0, ContainerState::Exited, exit_code)]);
        let actions = decide(&pod, &observed, &WorkerState::default()).actions;
        let wanted = if again { start("a", 1) } else { Action::StopSandbox { id: "s".into() } };
        assert_eq!(actions, [wanted], "{policy} {exit_code}");
    }
}

#[test]
fn repeated_failures_cause_crash_loop_backoff() {
    let pod = pod(json!({}));
    let observed = with(vec![container("a", 2, ContainerState::Exited, 1)]);
    let memory =
        WorkerState { restarts: BTreeMap::from([("a".into(), 2)]), ..WorkerState::default() };
    let plan = decide(&pod, &observed, &memory);
    assert_eq!(plan.actions, []);
    assert_eq!(plan.wake, Some(at(21)), "exit at second 1 plus a 20 s backoff");
    let message = "back-off 20s restarting failed container=a pod=p_n(u)".to_owned();
    assert_eq!(plan.waiting["a"], Waiting::new(WaitingReason::CrashLoopBackOff, message));
}

#[test]
fn init_containers_run_one_after_the_other() {
    let pod = pod(json!({"spec": {"initContainers": [{"name": "i"}, {"name": "j"}]}}));
    let memory = WorkerState::default();
    assert_eq!(decide(&pod, &with(vec![]), &memory).actions, [start("i", 0)]);
    let running = with(vec![container("i", 0, ContainerState::Running, 0)]);
    assert_eq!(decide(&pod, &running, &memory).actions, []);
    let mut containers = vec![container("i", 0, ContainerState::Exited, 0)];
    assert_eq!(decide(&pod, &with(containers.clone()), &memory).actions, [start("j", 0)]);
    containers.push(container("j", 0, ContainerState::Exited, 1));
    assert_eq!(decide(&pod, &with(containers.clone()), &memory).actions, [start("j", 1)]);
    containers.push(container("j", 1, ContainerState::Exited, 0));
    assert_eq!(decide(&pod, &with(containers), &memory).actions, [start("a", 0)]);
}

#[test]
fn sidecar_starts_first_and_does_not_block_regular_containers() {
    let pod = pod(json!({"spec": {"initContainers": [{"name": "i", "restartPolicy": "Always"}]}}));
    let memory = WorkerState::default();
    assert_eq!(decide(&pod, &with(vec![]), &memory).actions, [start("i", 0)]);
    let running = with(vec![container("i", 0, ContainerState::Running, 0)]);
    assert_eq!(decide(&pod, &running, &memory).actions, [start("a", 0)]);
}

#[test]
fn sidecar_backoff_does_not_block_init_once_a_later_container_has_started() {
    let pod = pod(json!({
        "spec": {"initContainers": [{"name": "s", "restartPolicy": "Always"}, {"name": "i"}]},
    }));
    let memory =
        WorkerState { restarts: BTreeMap::from([("s".into(), 3)]), ..WorkerState::default() };
    let tired = container("s", 3, ContainerState::Exited, 1);
    assert_eq!(
        decide(&pod, &with(vec![tired.clone()]), &memory).actions,
        [],
        "no later container has started"
    );
    let done = container("i", 0, ContainerState::Exited, 0);
    assert_eq!(decide(&pod, &with(vec![tired.clone(), done]), &memory).actions, [start("a", 0)]);
    let failed = container("i", 0, ContainerState::Exited, 1);
    assert_eq!(decide(&pod, &with(vec![tired, failed]), &memory).actions, [start("i", 1)]);
}

#[test]
fn a_failed_liveness_probe_stops_the_container() {
    let pod = pod(json!({"spec": {"terminationGracePeriodSeconds": 7}}));
    let verdicts = Verdicts { live: Some(false), ..Verdicts::default() };
    let memory = WorkerState {
        verdicts: BTreeMap::from([("a0".into(), verdicts)]),
        ..WorkerState::default()
    };
    let plan = decide(&pod, &with(vec![container("a", 0, ContainerState::Running, 0)]), &memory);
    let message = "Container a failed liveness probe, will be restarted".to_owned();
    assert_eq!(plan.actions, [Action::Stop(Stop { message, restarts: true, ..stop("a", 7) })]);
    let sidecar = json!([{"name": "a", "restartPolicy": "Always"}]);
    let pod =
        self::pod(json!({"spec": {"initContainers": sidecar, "containers": [{"name": "b"}]}}));
    let actions =
        decide(&pod, &with(vec![container("a", 0, ContainerState::Running, 0)]), &memory).actions;
    assert!(
        matches!(
            &actions[0],
            Action::Stop(stop) if stop.message == "Init container a failed liveness probe",
        ),
        "{actions:?}"
    );
}

#[test]
fn container_stopped_for_restart_is_restarted_regardless_of_exit_code() {
    let verdicts = Verdicts { live: Some(false), ..Verdicts::default() };
    let mut memory = WorkerState {
        verdicts: BTreeMap::from([("a0".into(), verdicts)]),
        ..WorkerState::default()
    };
    for (policy, will_restart) in [("OnFailure", true), ("Never", false)] {
        let pod = pod(json!({"spec": {"restartPolicy": policy}}));
        let found =
            decide(&pod, &with(vec![container("a", 0, ContainerState::Running, 0)]), &memory)
                .actions;
        assert!(
            matches!(&found[..], [Action::Stop(stop)] if stop.restarts == will_restart),
            "{policy}: {found:?}"
        );
    }
    let pod = pod(json!({"spec": {"restartPolicy": "OnFailure"}}));
    let ended = with(vec![container("a", 0, ContainerState::Exited, 0)]);
    assert_eq!(
        decide(&pod, &ended, &memory).actions,
        [Action::StopSandbox { id: "s".into() }],
        "a container that exited successfully on its own is not restarted"
    );
    memory.replaced.insert("a0".into());
    assert_eq!(decide(&pod, &ended, &memory).actions, [start("a", 1)]);
    memory.forget_gone(&with(vec![]));
    assert!(memory.replaced.is_empty() && memory.verdicts.is_empty());
    // After a kubelet restart, the pending container restart is recovered from the pod's status.
    let reported = json!({
        "name": "a",
        "restartCount": 0,
        "containerID": "kontiki://a0",
        "image": "",
        "imageID": "",
        "ready": false,
        "state": {"waiting": {"reason": "CrashLoopBackOff"}},
        "lastState": {"terminated": {"exitCode": 0, "containerID": "kontiki://a0"}},
    });
    let pod = self::pod(json!({
        "spec": {"restartPolicy": "OnFailure"},
        "status": {"containerStatuses": [reported]},
    }));
    let mut memory = WorkerState::default();
    memory.restore_pending_restarts(&pod);
    assert_eq!(decide(&pod, &ended, &memory).actions, [start("a", 1)]);
}

#[test]
fn image_change_restarts_the_container_without_backoff() {
    let pod = pod(
        json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "a", "image": "b:2"}]}}),
    );
    let made_of = |image: &str, state| {
        let labels = BTreeMap::from([(config::IMAGE.to_owned(), image.to_owned())]);
        Container { labels, ..container("a", 2, state, 1) }
    };
    let mut memory =
        WorkerState { restarts: BTreeMap::from([("a".into(), 5)]), ..WorkerState::default() };
    let running = |image| with(vec![made_of(image, ContainerState::Running)]);
    let message = "Container a definition changed, will be restarted".to_owned();
    let wanted = Stop { id: "a2".into(), message, restarts: true, ..stop("a", 30) };
    assert_eq!(decide(&pod, &running("b:1"), &memory).actions, [Action::Stop(wanted)]);
    assert_eq!(decide(&pod, &running("b:2"), &memory).actions, []);
    memory.replaced.insert("a2".into());
    let ended = with(vec![made_of("b:1", ContainerState::Exited)]);
    assert_eq!(
        decide(&pod, &ended, &memory).actions,
        [start("a", 3)],
        "restarts immediately despite restartPolicy Never"
    );
    let failure = Failure {
        image: "b:1".into(),
        reason: WaitingReason::ErrImagePull,
        message: String::new(),
        retry_at: at(60),
        times: 1,
        waiting: Default::default(),
    };
    memory.failures.insert("a".into(), failure.clone());
    assert_eq!(
        decide(&pod, &ended, &memory).actions,
        [start("a", 3)],
        "the pull backoff of the old image does not apply"
    );
    memory.failures.insert("a".into(), Failure { image: "b:2".into(), ..failure });
    assert_eq!(decide(&pod, &ended, &memory).actions, []);
}

#[test]
fn created_container_is_removed_before_the_next_attempt() {
    let made = with(vec![container("a", 0, ContainerState::Created, 0)]);
    assert_eq!(
        decide(&pod(json!({})), &made, &WorkerState::default()).actions,
        [Action::Remove { id: "a0".into() }]
    );
}

#[test]
fn deletion_stops_containers_then_stops_and_removes_the_sandbox() {
    let pod = pod(json!({
        "metadata": {
            "deletionTimestamp": "2026-01-01T00:00:00Z",
            "deletionGracePeriodSeconds": 3,
        },
    }));
    let memory = WorkerState::default();
    let mut observed = with(vec![container("a", 0, ContainerState::Running, 0)]);
    assert_eq!(decide(&pod, &observed, &memory).actions, [Action::Stop(stop("a", 3))]);
    observed.containers[0].state = ContainerState::Exited;
    assert_eq!(decide(&pod, &observed, &memory).actions, [Action::StopSandbox { id: "s".into() }]);
    observed.sandboxes[0].state = SandboxState::NotReady;
    assert_eq!(
        decide(&pod, &observed, &memory).actions,
        [Action::RemoveSandbox { id: "s".into() }]
    );
    assert!(decide(&pod, &Observed::default(), &memory).gone);
}

#[test]
fn zero_grace_period_is_raised_to_one_second() {
    let pod = pod(json!({
        "metadata": {
            "deletionTimestamp": "2026-01-01T00:00:00Z",
            "deletionGracePeriodSeconds": 0,
        },
    }));
    let observed = with(vec![container("a", 0, ContainerState::Running, 0)]);
    assert_eq!(
        decide(&pod, &observed, &WorkerState::default()).actions,
        [Action::Stop(stop("a", 1))]
    );
}

#[test]
fn sidecars_stop_after_regular_containers_in_reverse_order() {
    let sidecar = |name: &str| json!({"name": name, "restartPolicy": "Always"});
    let pod = pod(json!({
        "metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": 3},
        "spec": {"initContainers": [sidecar("s"), {"name": "i"}, sidecar("t")]},
    }));
    let running =
        ["s", "t", "a", "debugger"].map(|name| container(name, 0, ContainerState::Running, 0));
    let after = |name: &str, after: &[&str]| {
        let after = after.iter().map(|id| (*id).to_owned()).collect();
        Action::Stop(Stop { after, ..stop(name, 3) })
    };
    let wanted =
        [after("s", &["t0", "a0"]), after("t", &["a0"]), after("a", &[]), after("debugger", &[])];
    assert_eq!(decide(&pod, &with(running.into()), &WorkerState::default()).actions, wanted);
}

#[test]
fn restart_count_continues_after_power_loss() {
    let status = json!({
        "containerStatuses": [{
            "name": "a",
            "restartCount": 4,
            "containerID": "kontiki://x",
            "image": "",
            "imageID": "",
            "ready": true,
        }],
    });
    let pod = pod(json!({"status": status}));
    let mut memory = WorkerState::default();
    memory.count_known(&pod);
    assert_eq!(decide(&pod, &with(vec![]), &memory).actions, [start("a", 5)]);
    memory.count_runs(&with(vec![container("a", 5, ContainerState::Running, 0)]));
    assert_eq!(
        decide(&pod, &with(vec![]), &memory).actions,
        [start("a", 6)],
        "the restart count survives the removal of the containers"
    );
}

/// A pod that had run, on a node that has lost its containers.
fn after_a_power_cut(policy: &str, statuses: serde_json::Value) -> (Pod, Observed) {
    let names = ["a", "b"].map(|name| json!({"name": name}));
    let status = json!({"phase": "Running", "containerStatuses": statuses});
    let pod =
        pod(json!({"spec": {"restartPolicy": policy, "containers": names}, "status": status}));
    let observed = Observed::default().recall(&pod);
    (pod, observed)
}

#[test]
fn containers_restart_after_power_loss_according_to_the_restart_policy() {
    let status = |name: &str, state: serde_json::Value| {
        json!({
            "name": name,
            "restartCount": 0,
            "containerID": format!("kontiki://{name}"),
            "image": "",
            "imageID": "",
            "ready": true,
            "state": state,
        })
    };
    let running = |name| status(name, json!({"running": {"startedAt": "1970-01-01T00:00:01Z"}}));
    let done = |name: &str| {
        status(
            name,
            json!({
                "terminated": {
                    "exitCode": 0,
                    "reason": "Completed",
                    "containerID": format!("kontiki://{name}"),
                },
            }),
        )
    };
    let sandbox = [Action::RunSandbox { attempt: 0 }];
    let memory = WorkerState::default();
    for (policy, statuses, wanted) in [
        ("Always", json!([done("a"), running("b")]), &sandbox[..]),
        ("OnFailure", json!([done("a"), running("b")]), &sandbox),
        ("OnFailure", json!([done("a"), done("b")]), &[]),
        ("Never", json!([done("a"), running("b")]), &[]),
        ("Never", json!([running("a")]), &[]),
        ("Never", json!([]), &sandbox),
    ] {
        let (pod, observed) = after_a_power_cut(policy, statuses.clone());
        assert_eq!(decide(&pod, &observed, &memory).actions, wanted, "{policy} {statuses}");
    }
    // Only containers that had not completed start in the new sandbox.
    let (pod, mut observed) = after_a_power_cut("OnFailure", json!([done("a"), running("b")]));
    observed.sandboxes = with(vec![]).sandboxes;
    assert_eq!(decide(&pod, &observed, &memory).actions, [start("b", 1)]);
}

#[test]
fn sidecar_does_not_cause_a_rerun_under_restart_policy_never() {
    let running = |name: &str| {
        json!({
            "name": name,
            "restartCount": 0,
            "containerID": format!("kontiki://{name}"),
            "image": "",
            "imageID": "",
            "ready": true,
            "state": {"running": {"startedAt": "1970-01-01T00:00:01Z"}},
        })
    };
    let init = json!([{"name": "s", "restartPolicy": "Always"}, {"name": "i"}]);
    let status = json!({"phase": "Pending", "initContainerStatuses": [running("s"), running("i")]});
    for (policy, is_done) in [("Never", true), ("OnFailure", false)] {
        let pod = pod(
            json!({"spec": {"restartPolicy": policy, "initContainers": init}, "status": status}),
        );
        let observed = Observed::default().recall(&pod);
        let memory = WorkerState::default();
        assert_eq!(is_over(&pod, &observed, &memory, at(5)), is_done, "{policy}");
        assert_eq!(decide(&pod, &observed, &memory).actions.is_empty(), is_done, "{policy}");
    }
}

#[test]
fn only_the_last_two_container_instances_are_kept() {
    let old = |attempt| container("a", attempt, ContainerState::Exited, 1);
    let observed = with(vec![old(0), old(1), container("a", 2, ContainerState::Running, 0)]);
    assert_eq!(
        decide(&pod(json!({})), &observed, &WorkerState::default()).actions,
        [Action::Remove { id: "a0".into() }]
    );
}

#[test]
fn matching_exit_code_restarts_all_containers() {
    let all = json!([{
        "action": "RestartAllContainers",
        "exitCodes": {"operator": "In", "values": [42]},
    }]);
    let pod = pod(json!({
        "spec": {
            "restartPolicy": "Never",
            "initContainers": [{"name": "i"}],
            "containers": [
                {"name": "a", "restartPolicy": "Never", "restartPolicyRules": all},
                {"name": "b"},
            ],
        },
    }));
    let exited = |name: &str, attempt, code| container(name, attempt, ContainerState::Exited, code);
    let since = |second: i64, container: Container| Container {
        started_at: second * 1_000_000_000,
        ..container
    };
    let running = |name: &str, attempt| container(name, attempt, ContainerState::Running, 0);
    let mut memory = WorkerState::default();
    let mut decide = |second, containers: &[Container]| {
        let observed = with(containers.to_vec());
        memory.record_restart_all_exits(&pod, &observed, at(second));
        plan(&pod, false, &observed, &memory, at(second)).actions
    };
    // All running containers are killed immediately, including those started after the triggering
    // exit.
    let init = exited("i", 0, 0);
    let end = exited("a", 0, 42);
    let late = since(2, running("b", 0));
    let stopped = decide(3, &[init.clone(), end.clone(), late]);
    assert!(
        matches!(
            &stopped[..],
            [Action::Stop(stop)] if stop.container == "b" && stop.grace.is_zero(),
        ),
        "{stopped:?}"
    );
    // Then all containers start again in order, including completed ones and those with the policy
    // `Never`.
    let mut found = vec![init, end, since(2, exited("b", 0, 137))];
    assert_eq!(decide(4, &found), [start("i", 1)]);
    found.push(since(5, exited("i", 1, 0)));
    assert_eq!(decide(6, &found), [start("a", 1), start("b", 1)]);
    let unstartable = Container { created_at: 7_000_000_000, started_at: 0, ..exited("b", 1, 128) };
    let also = [&found[..], &[since(7, running("a", 1)), unstartable]].concat();
    assert_eq!(
        decide(8, &also),
        [],
        "a container that failed to start counts as already restarted"
    );
    // A container that repeatedly triggers `RestartAllContainers` backs off without delaying the
    // other containers.
    let tired = WorkerState {
        restarts: BTreeMap::from([("a".into(), 3)]),
        restart_all_at: [("a0".into(), 3_000_000_000)].into(),
        ..WorkerState::default()
    };
    assert_eq!(plan(&pod, false, &with(found.clone()), &tired, at(6)).actions, [start("b", 1)]);
    found.extend([since(7, running("a", 1)), since(7, running("b", 1))]);
    assert_eq!(decide(8, &found), [], "once");
    // A restarted kubelet has no record of the exit, and must not trigger the restart again.
    memory = WorkerState::default();
    memory.record_restart_all_exits(&pod, &with(found.clone()), at(9));
    assert_eq!(plan(&pod, false, &with(found), &memory, at(9)).actions, []);
}

#[test]
fn non_matching_exit_code_restarts_no_containers() {
    let all = json!([{
        "action": "RestartAllContainers",
        "exitCodes": {"operator": "In", "values": [42]},
    }]);
    let pod = pod(json!({
        "spec": {
            "restartPolicy": "Never",
            "containers": [
                {"name": "a", "restartPolicy": "Never", "restartPolicyRules": all},
                {"name": "b"},
            ],
        },
    }));
    let observed = with(vec![
        container("a", 0, ContainerState::Exited, 1),
        container("b", 0, ContainerState::Running, 0),
    ]);
    let mut memory = WorkerState::default();
    memory.record_restart_all_exits(&pod, &observed, at(5));
    assert_eq!(decide(&pod, &observed, &memory).actions, []);
}
