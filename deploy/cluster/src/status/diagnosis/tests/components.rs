//! The scheduler, the controllers, the agents, and the objects that wait for them.

use kontiki_controllers::ingress::SERVE_ROUTE;
use kontiki_host::lasting_failures::Failure;

use super::*;
use crate::status::{
    leases::{Component, Leadership},
    load_balancers::PendingService,
};

const LONG_AGO: &str = "2026-12-31T23:00:00Z";

fn statuses(observed: &mut Observation) -> impl Iterator<Item = &mut ServerStatus> {
    observed.members.iter_mut().filter_map(|member| member.status.as_mut())
}

fn active(component: Component, failures: Vec<Failure>) -> Vec<(Component, Leadership)> {
    vec![(component, Leadership::Active { holder: "s1".to_owned(), failures })]
}

fn unscheduled_pod(created: &str) -> Object {
    let metadata = json!({"namespace": "n", "name": "p", "creationTimestamp": created});
    let pod = json!({"metadata": metadata, "spec": {"schedulerName": "default-scheduler"}});
    serde_json::from_value(pod).unwrap()
}

#[test]
fn missing_scheduler_is_reported_instead_of_its_pods() {
    for (is_built_in, expected) in [
        (true, "(last active on host): server s1 should hold the Lease kube-scheduler"),
        (false, "run `kontiki scheduler --kubeconfig FILE`"),
    ] {
        let stop = |observed: &mut Observation, objects: &mut Objects| {
            statuses(observed).for_each(|status| status.has_scheduler = Some(is_built_in));
            let expired = Leadership::Expired { holder: "host".to_owned() };
            objects.components = vec![(Component::Scheduler, expired)];
            objects.pods = Some(vec![unscheduled_pod(LONG_AGO)]);
        };
        check(stop, &[expected]);
    }
}

#[test]
fn pods_that_the_scheduler_or_the_kubelet_leave_behind_are_stuck() {
    let terminating = |deleted: &str| {
        let mut pod = object(true, "", json!({"phase": "Running"}));
        pod.metadata.deletion_timestamp = Some(deleted.to_owned());
        pod
    };
    for (pod, expected) in [
        (unscheduled_pod(LONG_AGO), Some("pod n/p has been neither scheduled nor rejected")),
        (unscheduled_pod("2026-12-31T23:59:00Z"), None),
        (terminating(LONG_AGO), Some("pod n/p is still terminating")),
        (terminating("2026-12-31T23:59:00Z"), None),
    ] {
        let add = |_: &mut Observation, objects: &mut Objects| {
            objects.components = active(Component::Scheduler, Vec::new());
            objects.pods = Some(vec![pod]);
        };
        check(add, expected.as_slice());
    }
}

#[test]
fn unserved_route_is_reported_with_its_commands() {
    let failure = Failure {
        action: SERVE_ROUTE.action.to_owned(),
        subject: "Ingress n/web".to_owned(),
        omitted: 2,
        error: "why".to_owned(),
        remedy: "correct it".to_owned(),
    };
    check(
        |_, objects| objects.components = active(Component::Controllers, vec![failure]),
        &[
            "Ingress n/web is not served as written: why; correct it, with `kontiki edit ingress \
             web -n n`",
            "and 2 more",
        ],
    );
}

#[test]
fn agent_failure_is_reported_once_and_not_as_a_symptom() {
    let lines = "cannot save: No space left on device; free space\ncannot reload: why; correct it";
    let fail = |observed: &mut Observation, objects: &mut Objects| {
        objects.nodes =
            ["s1", "s2", "s3"].map(|name| node_with(name, "AgentFailing", lines)).into();
        let mut statuses = statuses(observed);
        statuses.next().unwrap().disk_warning = Some("full".to_owned());
        statuses.next().unwrap().problems.push("cannot reload: why; correct it".to_owned());
    };
    check(
        fail,
        &[
            "server s2: cannot reload: why; correct it",
            "s1: full",
            "s1, s3: cannot reload: why; correct it",
            "s2, s3: cannot save: No space left on device; free space",
        ],
    );
}

#[test]
fn load_balancer_is_pending_after_a_grace_period_unless_the_feature_is_off() {
    let now = "2027-01-01T00:00:00Z";
    for (is_enabled, created, warning, expected) in [
        (true, now, Some("why"), None),
        (true, LONG_AGO, Some("why"), Some("LoadBalancer Service n/web has no address: why")),
        (true, LONG_AGO, None, Some("LoadBalancer Service n/web has no address")),
        (false, LONG_AGO, None, None),
        (false, LONG_AGO, Some("why"), Some("has no address: why")),
    ] {
        let add = |observed: &mut Observation, objects: &mut Objects| {
            statuses(observed).for_each(|status| status.has_load_balancer = Some(is_enabled));
            objects.pending_services.push(PendingService {
                namespace: "n".to_owned(),
                name: "web".to_owned(),
                created: created.parse().ok(),
                warning: warning.map(str::to_owned),
            });
        };
        check(add, expected.as_slice());
    }
}

#[test]
fn pods_on_a_silent_or_deleted_node_are_not_counted_as_running() {
    let with_readiness = |status: &str| {
        let conditions = json!([{"type": "Ready", "status": status}]);
        let node = json!({"metadata": {"name": "s3"}, "status": {"conditions": conditions}});
        serde_json::from_value(node).unwrap()
    };
    for (node, expected) in [
        (with_readiness("True"), 1),
        (with_readiness("False"), 1),
        (with_readiness("Unknown"), 0),
        (node("s3", &["Ready", "Unreachable"]), 0),
        (node("other", &["Ready"]), 0),
    ] {
        let pods = Some(vec![object(true, "", json!({"phase": "Running"}))]);
        let objects = Some(Objects { nodes: vec![node], pods, ..Objects::default() });
        let report = diagnose(&Observation { objects, ..healthy() }, Timestamp::UNIX_EPOCH);
        assert_eq!(report.pods.unwrap().running, expected);
    }
}
