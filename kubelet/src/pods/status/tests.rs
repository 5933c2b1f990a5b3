//! Tests of the status reported in each state of a pod.
#![allow(clippy::unwrap_used)]
use super::*;
use crate::runtime::{Sandbox, SandboxState};

fn pod(policy: &str) -> Pod {
    let spec = json!({
        "restartPolicy": policy,
        "containers": [{"name": "a", "image": "nginx", "readinessProbe": {}}],
    });
    serde_json::from_value(
        json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": spec}),
    )
    .unwrap()
}

fn observed(state: ContainerState, exit_code: i32) -> Observed {
    let sandbox = Sandbox {
        id: "s".into(),
        pod_uid: "u".into(),
        pod_name: "p".into(),
        pod_namespace: "n".into(),
        attempt: 0,
        state: SandboxState::Ready,
        ips: vec!["10.244.1.2".into()],
        created_at: 0,
    };
    let container = Container {
        id: "c".into(),
        sandbox_id: "s".into(),
        name: "a".into(),
        attempt: 0,
        image: "sha256:x".into(),
        image_ref: "docker.io/library/nginx@sha256:y".into(),
        state,
        created_at: 0,
        started_at: 1,
        finished_at: 2,
        exit_code,
        reason: if exit_code == 0 { "Completed" } else { "Error" }.into(),
        message: String::new(),
        pid: 1,
        log_path: "/l".into(),
        labels: BTreeMap::new(),
        user: None,
    };
    Observed { sandboxes: vec![sandbox], containers: vec![container] }
}

fn build(
    pod: &Pod,
    observed: &Observed,
    worker_state: &WorkerState,
    waiting: &BTreeMap<String, Waiting>,
) -> Value {
    let node_ips = ["10.0.0.1", "fd00::1"].map(|address| address.parse().unwrap());
    let node_ips = &node_ips;
    let now = Timestamp::UNIX_EPOCH;
    Input {
        pod,
        observed,
        state: worker_state,
        waiting,
        node_ips,
        runtime_name: "kontiki",
        has_recursive_read_only_mounts: true,
        now,
    }
    .build()
}

#[test]
fn running_container_is_ready_once_readiness_probe_succeeds() {
    let pod = pod("Always");
    let observed = observed(ContainerState::Running, 0);
    let mut worker_state = WorkerState::default();
    let status = build(&pod, &observed, &worker_state, &BTreeMap::new());
    assert_eq!(
        (status["phase"].as_str(), status["conditions"][2]["status"].as_str()),
        (Some("Running"), Some("False"))
    );
    assert_eq!(status["conditions"][3]["message"], "containers with unready status: [a]");
    worker_state.probe_results.insert(
        "c".into(),
        crate::probes::ProbeResults { ready: Some(true), ..Default::default() },
    );
    let status = build(&pod, &observed, &worker_state, &BTreeMap::new());
    assert_eq!(status["conditions"][2]["status"], "True");
    assert_eq!(status["containerStatuses"][0]["image"], "docker.io/library/nginx:latest");
    assert_eq!(status["podIP"], "10.244.1.2");
}

#[test]
fn pod_readiness_requires_ready_sidecars() {
    let mut pod = pod("Always");
    let sidecar = json!({"name": "s", "restartPolicy": "Always", "readinessProbe": {}});
    pod.spec.as_mut().unwrap().init_containers = serde_json::from_value(json!([sidecar])).unwrap();
    let mut observed = observed(ContainerState::Running, 0);
    observed.containers.push(Container {
        id: "d".into(),
        name: "s".into(),
        ..observed.containers[0].clone()
    });
    let mut worker_state = WorkerState::default();
    worker_state.probe_results.insert(
        "c".into(),
        crate::probes::ProbeResults { ready: Some(true), ..Default::default() },
    );
    let status = build(&pod, &observed, &worker_state, &BTreeMap::new());
    assert_eq!(status["conditions"][2]["message"], "containers with unready status: [s]");
    worker_state.probe_results.insert(
        "d".into(),
        crate::probes::ProbeResults { ready: Some(true), ..Default::default() },
    );
    assert_eq!(
        build(&pod, &observed, &worker_state, &BTreeMap::new())["conditions"][2]["status"],
        "True"
    );
}

#[test]
fn phase_after_exit_depends_on_restart_policy_and_exit_code() {
    for (policy, exit_code, phase) in [
        ("Never", 0, "Succeeded"),
        ("Never", 1, "Failed"),
        ("OnFailure", 0, "Succeeded"),
        ("OnFailure", 1, "Running"),
        ("Always", 0, "Running"),
    ] {
        let actual = build(
            &pod(policy),
            &observed(ContainerState::Exited, exit_code),
            &WorkerState::default(),
            &BTreeMap::new(),
        );
        assert_eq!(actual["phase"], phase, "{policy} {exit_code}");
    }
    let mut deleted = pod("Always");
    deleted.metadata.deletion_timestamp =
        serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
    for (exit_code, phase) in [(0, "Succeeded"), (143, "Failed")] {
        let actual = build(
            &deleted,
            &observed(ContainerState::Exited, exit_code),
            &WorkerState::default(),
            &BTreeMap::new(),
        );
        assert_eq!(actual["phase"], phase, "containers of a deleted pod do not restart");
    }
}

#[test]
fn waiting_container_reports_reason_and_last_state() {
    let waiting = BTreeMap::from([(
        "a".to_owned(),
        Waiting::new(WaitingReason::CrashLoopBackOff, "back-off"),
    )]);
    let status = build(
        &pod("Always"),
        &observed(ContainerState::Exited, 1),
        &WorkerState::default(),
        &waiting,
    );
    let container = &status["containerStatuses"][0];
    assert_eq!(container["state"]["waiting"]["reason"], "CrashLoopBackOff");
    assert_eq!(container["lastState"]["terminated"]["reason"], "Error");
}

#[test]
fn rejected_pod_has_no_container_statuses() {
    let termination = model::Termination {
        reason: "OutOfcpu".into(),
        message: "Pod was rejected: no".into(),
        is_rejected: true,
        ..model::Termination::default()
    };
    let worker_state = WorkerState { termination: Some(termination), ..WorkerState::default() };
    let status = build(&pod("Always"), &Observed::default(), &worker_state, &BTreeMap::new());
    assert_eq!(
        (status["phase"].as_str(), status["reason"].as_str()),
        (Some("Failed"), Some("OutOfcpu"))
    );
    assert!(status.get("containerStatuses").is_none());
}

/// The status of a pod terminated by the kubelet: phase, reason, message, and the type and reason
/// of its last condition.
fn status_summary(
    termination: &model::Termination,
    state: ContainerState,
    exit_code: i32,
) -> [String; 5] {
    let worker_state =
        WorkerState { termination: Some(termination.clone()), ..WorkerState::default() };
    let status =
        build(&pod("Always"), &observed(state, exit_code), &worker_state, &BTreeMap::new());
    let last = status["conditions"].as_array().unwrap().last().unwrap().clone();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    [&status["phase"], &status["reason"], &status["message"], &last["type"], &last["reason"]]
        .map(text)
}

fn shut_down() -> model::Termination {
    let grace = Some(std::time::Duration::from_secs(1));
    model::Termination {
        reason: "Terminated".into(),
        message: "down".into(),
        grace,
        is_disruption: true,
        is_rejected: false,
    }
}

#[test]
fn pod_terminated_by_kubelet_fails_once_its_containers_exit() {
    assert_eq!(
        status_summary(&shut_down(), ContainerState::Running, 0),
        ["Running", "", "", "PodScheduled", ""],
        "the pod stays Running until its containers exit"
    );
    let expected = ["Failed", "Terminated", "down", "DisruptionTarget", "TerminationByKubelet"];
    assert_eq!(status_summary(&shut_down(), ContainerState::Exited, 143), expected);
}

#[test]
fn pod_that_exits_cleanly_on_graceful_termination_succeeds() {
    let expected = ["Succeeded", "", "", "DisruptionTarget", "TerminationByKubelet"];
    assert_eq!(status_summary(&shut_down(), ContainerState::Exited, 0), expected);
    let too_long =
        model::Termination { reason: "DeadlineExceeded".into(), ..model::Termination::default() };
    assert_eq!(
        status_summary(&too_long, ContainerState::Exited, 0)[..2],
        ["Failed", "DeadlineExceeded"],
        "a pod past its deadline fails even with exit code 0"
    );
}

#[test]
fn pod_deleted_before_starting_fails() {
    let mut deleted = pod("Always");
    deleted.metadata.deletion_timestamp =
        serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
    let mut observed = observed(ContainerState::Running, 0);
    let phase = |observed: &Observed| {
        build(&deleted, observed, &WorkerState::default(), &BTreeMap::new())["phase"].clone()
    };
    assert_eq!(phase(&observed), "Running", "the phase stays Running while a container runs");
    observed.containers.clear();
    assert_eq!(phase(&observed), "Failed");
    let status = build(&deleted, &Observed::default(), &WorkerState::default(), &BTreeMap::new());
    let lost = json!({
        "exitCode": 137, "reason": "ContainerStatusUnknown",
        "message": "The container could not be located when the pod was terminated",
    });
    assert_eq!(
        (&status["phase"], &status["containerStatuses"][0]["state"]["terminated"]),
        (&json!("Failed"), &lost)
    );
    deleted.spec.as_mut().unwrap().init_containers =
        serde_json::from_value(json!([{"name": "i"}, {"name": "j"}])).unwrap();
    let status = build(&deleted, &Observed::default(), &WorkerState::default(), &BTreeMap::new());
    let states = |list: &str, index: usize| {
        status[list][index]["state"].as_object().unwrap().keys().next().unwrap().clone()
    };
    let actual =
        [("initContainerStatuses", 0), ("initContainerStatuses", 1), ("containerStatuses", 0)];
    assert_eq!(
        actual.map(|(list, index)| states(list, index)),
        ["terminated", "waiting", "waiting"],
        "only the first init container was due to start"
    );
}

#[test]
fn pod_is_pending_while_init_containers_rerun() {
    let mut pod = pod("Always");
    pod.spec.as_mut().unwrap().init_containers =
        serde_json::from_value(json!([{"name": "i"}])).unwrap();
    let mut observed = observed(ContainerState::Exited, 255);
    let status = build(&pod, &Observed::default(), &WorkerState::default(), &BTreeMap::new());
    assert_eq!(status["containerStatuses"][0]["state"]["waiting"]["reason"], "PodInitializing");
    let init = Container {
        id: "i".into(),
        name: "i".into(),
        state: ContainerState::Running,
        ..observed.containers[0].clone()
    };
    observed.containers.push(init);
    assert_eq!(
        build(&pod, &observed, &WorkerState::default(), &BTreeMap::new())["phase"],
        "Pending"
    );
    observed.containers[1].state = ContainerState::Exited;
    assert_eq!(
        build(&pod, &observed, &WorkerState::default(), &BTreeMap::new())["phase"],
        "Running"
    );
}

#[test]
fn ready_to_start_containers_requires_mounted_volumes() {
    let mut observed = observed(ContainerState::Running, 0);
    let containers = std::mem::take(&mut observed.containers);
    let mut worker_state = WorkerState::default();
    let can_start = |observed: &Observed, worker_state: &WorkerState| {
        build(&pod("Always"), observed, worker_state, &BTreeMap::new())["conditions"][0]["status"]
            .clone()
    };
    assert_eq!(can_start(&observed, &worker_state), "True");
    let failure = model::StartFailure {
        image: String::new(),
        reason: WaitingReason::ContainerCreating,
        message: "MountVolume.SetUp failed".into(),
        retry_at: Timestamp::MAX,
        count: 1,
        waiting: Default::default(),
    };
    worker_state.failures.insert("a".into(), failure);
    assert_eq!(can_start(&observed, &worker_state), "False");
    observed.containers = containers;
    assert_eq!(
        can_start(&observed, &worker_state),
        "True",
        "an existing container shows that the volumes were mounted"
    );
}

#[test]
fn pod_without_sandbox_has_no_ip() {
    let status =
        build(&pod("Always"), &Observed::default(), &WorkerState::default(), &BTreeMap::new());
    assert_eq!(status["phase"], "Pending");
    assert!(status.get("podIP").is_none());
    assert_eq!(status["containerStatuses"][0]["state"]["waiting"]["reason"], "ContainerCreating");
}

#[test]
fn status_reports_image_of_running_container() {
    let pod = pod("Always");
    let mut observed = observed(ContainerState::Running, 0);
    observed.containers[0].labels =
        BTreeMap::from([(config::IMAGE_LABEL.to_owned(), "nginx:1.25".to_owned())]);
    let status = build(&pod, &observed, &WorkerState::default(), &BTreeMap::new());
    assert_eq!(
        status["containerStatuses"][0]["image"], "docker.io/library/nginx:1.25",
        "the old image is reported until the container restarts"
    );
}

#[test]
fn last_state_reports_container_lost_to_power_failure() {
    let last = |reported: Value| {
        let mut pod = pod("Always");
        let mut status =
            json!({"name": "a", "image": "", "imageID": "", "ready": true, "restartCount": 1});
        status.as_object_mut().unwrap().extend(reported.as_object().unwrap().clone());
        pod.status = serde_json::from_value(json!({"containerStatuses": [status]})).unwrap();
        let built = build(
            &pod,
            &observed(ContainerState::Running, 0),
            &WorkerState::default(),
            &BTreeMap::new(),
        );
        built["containerStatuses"][0]["lastState"]["terminated"].clone()
    };
    let running = json!({"running": {"startedAt": "2026-01-01T00:00:00Z"}});
    let lost = last(json!({"containerID": "kontiki://before", "state": running}));
    assert_eq!(
        (&lost["reason"], &lost["exitCode"]),
        (&json!("ContainerStatusUnknown"), &json!(137))
    );
    let terminated = json!({"terminated": {"exitCode": 3, "containerID": "kontiki://before"}});
    assert_eq!(
        last(json!({"containerID": "kontiki://before", "state": terminated}))["exitCode"],
        3
    );
    assert_eq!(
        last(json!({
            "containerID": "kontiki://c",
            "state": running,
            "lastState": terminated,
        }))["exitCode"],
        3,
        "the reported lastState is preserved"
    );
    assert!(
        last(json!({"containerID": "kontiki://c", "state": running, "lastState": {}})).is_null()
    );
    let own_termination = json!({"terminated": {"exitCode": 3, "containerID": "kontiki://c"}});
    let waited = json!({
        "containerID": "kontiki://c",
        "state": {"waiting": {}},
        "lastState": own_termination,
    });
    assert!(
        last(waited).is_null(),
        "a container's own termination is not reported as its lastState"
    );
}

#[test]
fn lost_container_finished_at_is_the_time_its_loss_was_detected() {
    let sync = |pod: &Pod, observed: &Observed, worker_state: &mut WorkerState, second: i64| {
        worker_state.record_losses(pod, observed, Timestamp::from_second(second).unwrap());
        build(pod, observed, worker_state, &BTreeMap::new())
    };
    let with_status = |status: Value| Pod {
        status: Some(serde_json::from_value(status).unwrap()),
        ..pod("Always")
    };
    let finished_at = |status: &Value, state: &str| {
        status["containerStatuses"][0][state]["terminated"]["finishedAt"].clone()
    };
    let running = with_status(sync(
        &pod("Always"),
        &observed(ContainerState::Running, 0),
        &mut WorkerState::default(),
        1,
    ));
    let mut replaced = observed(ContainerState::Running, 0);
    (replaced.containers[0].id, replaced.containers[0].attempt) = ("next".into(), 1);
    // The node lost power, or only the container's shim died.
    for lost in
        [Observed::default().with_lost_containers(&running), observed(ContainerState::Unknown, 0)]
    {
        let mut worker_state = WorkerState::default();
        let reported = sync(&running, &lost, &mut worker_state, 50);
        assert_eq!(finished_at(&reported, "state"), "1970-01-01T00:00:50Z");
        assert_eq!(
            finished_at(&sync(&running, &lost, &mut worker_state, 51), "state"),
            "1970-01-01T00:00:50Z"
        );
        assert_eq!(
            finished_at(&sync(&running, &replaced, &mut worker_state, 52), "lastState"),
            "1970-01-01T00:00:50Z"
        );
        let after_restart = sync(&with_status(reported), &lost, &mut WorkerState::default(), 53);
        assert_eq!(finished_at(&after_restart, "state"), "1970-01-01T00:00:50Z");
    }
}
