//! Plans for a pod with a `RestartAllContainers` rule.

use super::*;

#[test]
fn matching_exit_code_restarts_all_containers() {
    let rules = json!([{
        "action": "RestartAllContainers",
        "exitCodes": {"operator": "In", "values": [42]},
    }]);
    let pod = pod(json!({
        "spec": {
            "restartPolicy": "Never",
            "initContainers": [{"name": "i"}],
            "containers": [
                {"name": "a", "restartPolicy": "Never", "restartPolicyRules": rules},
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
    let mut worker_state = WorkerState::default();
    let mut decide = |second, containers: &[Container]| {
        let observed = in_ready_sandbox(containers.to_vec());
        worker_state.record_restart_all_exits(&pod, &observed, at(second));
        plan(&pod, false, &observed, &worker_state, at(second)).actions
    };
    // All running containers are killed immediately, including those started after the triggering
    // exit.
    let init = exited("i", 0, 0);
    let trigger = exited("a", 0, 42);
    let late = since(2, running("b", 0));
    let stopped = decide(3, &[init.clone(), trigger.clone(), late]);
    assert!(
        matches!(
            &stopped[..],
            [Action::Stop(stop)] if stop.container == "b" && stop.grace.is_zero(),
        ),
        "{stopped:?}"
    );
    // Then all containers start again in order, including completed ones and those with the policy
    // `Never`.
    let mut actual = vec![init, trigger, since(2, exited("b", 0, 137))];
    assert_eq!(decide(4, &actual), [start("i", 1)]);
    actual.push(since(5, exited("i", 1, 0)));
    assert_eq!(decide(6, &actual), [start("a", 1), start("b", 1)]);
    let unstartable = Container { created_at: 7_000_000_000, started_at: 0, ..exited("b", 1, 128) };
    let with_unstartable = [&actual[..], &[since(7, running("a", 1)), unstartable]].concat();
    assert_eq!(
        decide(8, &with_unstartable),
        [],
        "a container that failed to start counts as already restarted"
    );
    // A container that repeatedly triggers `RestartAllContainers` backs off without delaying the
    // other containers.
    let backing_off = WorkerState {
        restarts: BTreeMap::from([("a".into(), 3)]),
        restart_all_at: [("a0".into(), 3_000_000_000)].into(),
        ..WorkerState::default()
    };
    assert_eq!(
        plan(&pod, false, &in_ready_sandbox(actual.clone()), &backing_off, at(6)).actions,
        [start("b", 1)]
    );
    actual.extend([since(7, running("a", 1)), since(7, running("b", 1))]);
    assert_eq!(decide(8, &actual), [], "once");
    // A restarted kubelet has no record of the exit, and must not trigger the restart again.
    worker_state = WorkerState::default();
    worker_state.record_restart_all_exits(&pod, &in_ready_sandbox(actual.clone()), at(9));
    assert_eq!(plan(&pod, false, &in_ready_sandbox(actual), &worker_state, at(9)).actions, []);
}

#[test]
fn non_matching_exit_code_restarts_no_containers() {
    let rules = json!([{
        "action": "RestartAllContainers",
        "exitCodes": {"operator": "In", "values": [42]},
    }]);
    let pod = pod(json!({
        "spec": {
            "restartPolicy": "Never",
            "containers": [
                {"name": "a", "restartPolicy": "Never", "restartPolicyRules": rules},
                {"name": "b"},
            ],
        },
    }));
    let observed = in_ready_sandbox(vec![
        container("a", 0, ContainerState::Exited, 1),
        container("b", 0, ContainerState::Running, 0),
    ]);
    let mut worker_state = WorkerState::default();
    worker_state.record_restart_all_exits(&pod, &observed, at(5));
    assert_eq!(decide(&pod, &observed, &worker_state).actions, []);
}
