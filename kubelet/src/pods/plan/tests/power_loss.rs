//! Plans for a pod whose containers the runtime has lost.

use super::*;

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
    let mut worker_state = WorkerState::default();
    worker_state.restore_attempts(&pod);
    assert_eq!(decide(&pod, &in_ready_sandbox(vec![]), &worker_state).actions, [start("a", 5)]);
    worker_state.advance_attempts(&in_ready_sandbox(vec![container(
        "a",
        5,
        ContainerState::Running,
        0,
    )]));
    assert_eq!(
        decide(&pod, &in_ready_sandbox(vec![]), &worker_state).actions,
        [start("a", 6)],
        "the restart count survives the removal of the containers"
    );
}

/// A pod that had run, on a node that has lost its containers.
fn after_power_loss(policy: &str, statuses: serde_json::Value) -> (Pod, Observed) {
    let names = ["a", "b"].map(|name| json!({"name": name}));
    let status = json!({"phase": "Running", "containerStatuses": statuses});
    let pod =
        pod(json!({"spec": {"restartPolicy": policy, "containers": names}, "status": status}));
    let observed = Observed::default().with_lost_containers(&pod);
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
    let worker_state = WorkerState::default();
    for (policy, statuses, expected) in [
        ("Always", json!([done("a"), running("b")]), &sandbox[..]),
        ("OnFailure", json!([done("a"), running("b")]), &sandbox),
        ("OnFailure", json!([done("a"), done("b")]), &[]),
        ("Never", json!([done("a"), running("b")]), &[]),
        ("Never", json!([running("a")]), &[]),
        ("Never", json!([]), &sandbox),
    ] {
        let (pod, observed) = after_power_loss(policy, statuses.clone());
        assert_eq!(decide(&pod, &observed, &worker_state).actions, expected, "{policy} {statuses}");
    }
    // Only containers that had not completed start in the new sandbox.
    let (pod, mut observed) = after_power_loss("OnFailure", json!([done("a"), running("b")]));
    observed.sandboxes = in_ready_sandbox(vec![]).sandboxes;
    assert_eq!(decide(&pod, &observed, &worker_state).actions, [start("b", 1)]);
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
        let observed = Observed::default().with_lost_containers(&pod);
        let worker_state = WorkerState::default();
        assert_eq!(is_finished(&pod, &observed, &worker_state, at(5)), is_done, "{policy}");
        assert_eq!(decide(&pod, &observed, &worker_state).actions.is_empty(), is_done, "{policy}");
    }
}
