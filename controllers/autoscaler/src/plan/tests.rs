//! Tests of whole passes on small clusters. A node has 2 CPUs, and tests advance the clock
//! explicitly.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use jiff::Timestamp;
use kontiki_api::taint::Taint;
use kontiki_scheduler::{
    cluster::Cluster,
    model::{HOSTNAME, Node, Pod, ZONE},
};
use serde_json::{Value, json};

use super::{Action, CallResult, DaemonSet, Input, Planner, TO_BE_DELETED};
use crate::{Settings, provider::Group, state::State};

const PREFIX: &str = "cluster-autoscaler.kubernetes.io";

struct World {
    planner: Planner,
    state: State,
    groups: Vec<Group>,
    nodes: Vec<Node>,
    pods: Vec<Arc<Pod>>,
    budgets: Vec<Value>,
    volume: Option<Value>,
    /// The minimum of the PodGroup `g`.
    min_count: usize,
    daemon_sets: Vec<Arc<DaemonSet>>,
    results: Vec<CallResult>,
    running: BTreeSet<String>,
    now: Timestamp,
    events: Vec<String>,
}

fn node(name: &str, cpu: &str) -> Node {
    let status = json!({
        "allocatable": { "cpu": cpu, "memory": "4Gi", "pods": "110" },
        "conditions": [{ "type": "Ready", "status": "True" }],
    });
    serde_json::from_value(json!({
        "metadata": { "name": name, "uid": name, "labels": { HOSTNAME: name } },
        "status": status,
    }))
    .unwrap()
}

fn group(name: &str, cpu: &str, max_size: usize) -> Group {
    Group {
        new_names: (1..=9).map(|index| format!("{name}{index}")).collect(),
        template: Some(node("", cpu)),
        ..Group::new(name, 0, max_size, Settings::default().group)
    }
}

/// A ReplicaSet's pod; unschedulable if `node` is empty. `overrides` overrides fields of its
/// metadata and spec.
fn pod(name: &str, node: &str, cpu: &str, overrides: Value) -> Arc<Pod> {
    let mut pod = json!({
        "metadata": {
            "name": name,
            "namespace": "n",
            "uid": name,
            "labels": { "app": "a" },
            "ownerReferences": [{ "kind": "ReplicaSet", "controller": true }],
        },
        "spec": {
            "nodeName": node,
            "containers": [{ "resources": { "requests": { "cpu": cpu } } }],
        },
        "status": { "conditions": [{ "type": "PodScheduled", "reason": "Unschedulable" }] },
    });
    for part in ["metadata", "spec"] {
        overrides[part]
            .as_object()
            .into_iter()
            .flatten()
            .for_each(|(key, value)| pod[part][key] = value.clone());
    }
    Arc::new(serde_json::from_value(pod).unwrap())
}

impl World {
    fn new(groups: Vec<Group>) -> Self {
        Self {
            planner: Planner::new(Settings::default()),
            state: State::default(),
            groups,
            nodes: Vec::new(),
            pods: Vec::new(),
            budgets: Vec::new(),
            volume: None,
            min_count: 0,
            daemon_sets: Vec::new(),
            results: Vec::new(),
            running: BTreeSet::new(),
            now: Timestamp::UNIX_EPOCH,
            events: Vec::new(),
        }
    }

    fn join(&mut self, name: &str) {
        self.nodes.push(node(name, "2"));
        self.groups[0].nodes.insert(name.to_owned());
    }

    fn pending(&mut self, count: usize, cpu: &str, overrides: &Value) {
        let first = self.pods.len();
        self.pods.extend(
            (first..first + count)
                .map(|index| pod(&format!("p{index}"), "", cpu, overrides.clone())),
        );
    }

    fn finish(&mut self, id: &str, is_creation: bool, error: Option<&str>) {
        let group = self.groups[0].name.clone();
        let machines = vec![id.to_owned()];
        self.running.remove(id);
        self.results.push(CallResult {
            group,
            machines,
            is_creation,
            error: error.map(str::to_owned),
        });
    }

    /// Simulates a leader change, which keeps only the persisted state.
    fn change_leader(&mut self) {
        self.state = serde_json::from_str(&serde_json::to_string(&self.state).unwrap()).unwrap();
        self.planner = Planner::new(Settings::default());
        self.running = BTreeSet::new();
    }

    /// Runs a pass some seconds later, and describes its actions.
    fn run_after(&mut self, seconds: u64) -> String {
        self.now += Duration::from_secs(seconds);
        let mut cluster = Cluster::default();
        self.nodes.iter().for_each(|node| cluster.set_node(Arc::new(node.clone())));
        for pod in self.pods.iter().filter(|pod| !pod.spec.node_name.is_empty()) {
            cluster.place(Arc::clone(pod), &pod.spec.node_name);
        }
        for budget in &self.budgets {
            cluster.budgets.insert(
                ("n".into(), "b".into()),
                Arc::new(serde_json::from_value(budget.clone()).unwrap()),
            );
        }
        cluster
            .volumes
            .extend(self.volume.clone().map(|volume| ("v".to_owned(), Arc::new(volume.into()))));
        self.pods.iter().for_each(|pod| cluster.groups.set_pod(None, Some(pod)));
        let gang = json!({
            "metadata": { "name": "g" },
            "spec": { "schedulingPolicy": { "gang": { "minCount": self.min_count } } },
        });
        cluster.groups.set(("n".into(), "g".into()), Some(Arc::new(gang.into())));
        cluster.reorder();
        let contents = |cluster: &Cluster| -> Vec<_> {
            let pods = |pods: &[Arc<Pod>]| {
                pods.iter()
                    .map(|pod| format!("{} {}", pod.metadata.uid, pod.spec.node_name))
                    .collect()
            };
            cluster
                .nodes()
                .map(|(_, info)| (info.name().to_owned(), pods(&info.pods)))
                .collect::<Vec<(_, BTreeSet<_>)>>()
        };
        let before = contents(&cluster);
        let results = std::mem::take(&mut self.results);
        let input = Input {
            groups: Ok(&self.groups),
            are_groups_outdated: !results.is_empty(),
            pods: &self.pods,
            daemon_sets: &self.daemon_sets,
            results: &results,
            running: &self.running,
            now: self.now,
            jitter: 1.0,
        };
        let plan = self.planner.plan(&input, &mut cluster, &mut self.state);
        assert_eq!(contents(&cluster), before);
        let mut described = Vec::new();
        for action in plan.actions {
            match action {
                Action::Create { machines, .. } => {
                    described.push(format!("create {}", machines.join("+")));
                }
                Action::Delete { removal, .. } => {
                    described.push(format!(
                        "delete {}",
                        removal.node.as_deref().unwrap_or("unregistered")
                    ));
                    self.running.insert(removal.id);
                }
                Action::Label { node, .. } => described.push(format!("label {node}")),
                Action::Cordon { node } => described.push(format!("cordon {node}")),
                Action::Restore { node, .. } => described.push(format!("restore {node}")),
                Action::Evict(pod) => described.push(format!("evict {}", pod.metadata.name)),
                Action::Event { reason, message, .. } => {
                    self.events.push(format!("{reason}: {message}"));
                }
                Action::Count(_) => {}
            }
        }
        described.join(", ")
    }

    #[track_caller]
    fn assert_event(&self, expected: &str) {
        assert!(
            self.events.iter().any(|event| event.contains(expected)),
            "{expected:?} is not in {:#?}",
            self.events
        );
    }
}

#[test]
fn pods_are_bin_packed_and_nodes_requested_once_across_leader_change() {
    let mut world = World::new(vec![group("a", "2", 9)]);
    world.pending(5, "900m", &Value::Null);
    assert_eq!(world.run_after(0), "create a1, create a2, create a3");
    world.assert_event("TriggeredScaleUp: pod triggered scale-up: [{a 0->3 (max: 9)}]");
    assert_eq!(world.run_after(1), "");
    world.change_leader();
    assert_eq!(world.run_after(1), "");
    world.join("a2");
    assert_eq!(world.run_after(1), "");
    assert_eq!(world.state.summary(world.now).groups, ["a: 1 Ready, 2 starting (min 0, max 9)"]);
}

#[test]
fn group_grows_to_min_size_and_stops_at_max_size() {
    let mut world = World::new(vec![Group { min_size: 1, ..group("a", "2", 2) }]);
    assert_eq!(world.run_after(0), "create a1");
    world.pending(4, "2", &Value::Null);
    assert_eq!(world.run_after(1), "create a2");
    world.assert_event("pod didn't trigger scale-up: a: max node group size reached");
}

#[test]
fn group_is_chosen_by_scheduler_filters_and_least_waste() {
    let mut tainted = group("gpu", "1", 9);
    tainted.template.as_mut().unwrap().spec.taints.push(Taint::new("gpu", "NoSchedule"));
    let mut world = World::new(vec![group("large", "16", 9), tainted, group("small", "2", 9)]);
    world.pending(1, "1", &Value::Null);
    world.pending(1, "32", &Value::Null);
    world.pending(1, "1", &json!({ "spec": { "priority": -11 } }));
    assert_eq!(world.run_after(0), "create small1");
    world.assert_event("large: Insufficient cpu; gpu: node(s) had untolerated taint");
}

#[test]
fn pods_that_spread_over_zones_grow_both_groups() {
    let zone = |name: &str| {
        let mut group = group(name, "2", 9);
        group.template.as_mut().unwrap().metadata.labels.insert(ZONE.to_owned(), name.to_owned());
        group
    };
    let mut world = World::new(vec![zone("a"), zone("b")]);
    let term = json!({ "topologyKey": ZONE, "labelSelector": { "matchLabels": { "app": "a" } } });
    let affinity =
        json!({ "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [term] } });
    world.pending(3, "100m", &json!({ "spec": { "affinity": affinity } }));
    assert_eq!(world.run_after(0), "create a1, create b1");
    assert_eq!(world.run_after(1), "");
}

#[test]
fn estimate_accounts_for_daemon_sets_and_actual_node_size() {
    let mut world = World::new(vec![group("a", "4", 9)]);
    let template =
        json!({ "spec": { "containers": [{ "resources": { "limits": { "cpu": "1" } } }] } });
    let daemon_set =
        json!({ "metadata": { "name": "d", "namespace": "n" }, "spec": { "template": template } });
    world.daemon_sets.push(Arc::new(serde_json::from_value(daemon_set).unwrap()));
    world.pending(1, "3500m", &Value::Null);
    assert_eq!(world.run_after(0), "");
    world.pending(1, "3", &Value::Null);
    assert_eq!(world.run_after(1), "create a1");
    // The real node is smaller than the template.
    world.join("a1");
    assert_eq!(world.run_after(1), "");
}

#[test]
fn node_missing_group_labels_or_devices_counts_as_starting() {
    let mut gpu = Group { labels: [("g".to_owned(), "a".to_owned())].into(), ..group("a", "2", 9) };
    gpu.template
        .as_mut()
        .unwrap()
        .status
        .allocatable
        .amounts
        .others
        .insert("x.io/gpu".to_owned(), 1);
    let mut world = World::new(vec![gpu]);
    world.pending(
        1,
        "1",
        &json!({
            "spec": { "containers": [{ "resources": { "requests": { "x.io/gpu": "1" } } }] },
        }),
    );
    assert_eq!(world.run_after(0), "create a1");
    world.join("a1");
    assert_eq!(world.run_after(1), "label a1");
    world.nodes[0].metadata.labels.insert("g".to_owned(), "a".to_owned());
    assert_eq!(world.run_after(1), "");
    assert_eq!(world.run_after(900), "");
    assert_eq!(world.run_after(1), "cordon a1");
}

#[test]
fn provider_failures_back_off_and_failed_machine_counts_towards_max_size() {
    let mut world = World::new(vec![group("a", "2", 1)]);
    world.pending(1, "1", &Value::Null);
    assert_eq!(world.run_after(0), "create a1");
    world.finish("a1", true, Some("no quota"));
    assert_eq!(world.run_after(1), "delete a1");
    world.assert_event("FailedToScaleUpGroup: scale-up of group a failed: no quota");
    world.finish("a1", false, Some("locked"));
    assert_eq!(world.run_after(1), "");
    assert_eq!(world.run_after(300), "delete a1");
    assert_eq!(world.run_after(3000), "");
    world.finish("a1", false, None);
    assert_eq!(world.run_after(1), "create a1");
    assert_eq!(world.run_after(900), "delete a1");
    world.assert_event("ScaleUpTimedOut");
    world.finish("a1", false, None);
    assert_eq!(world.run_after(599), "");
    assert_eq!(world.run_after(1), "create a1");
}

#[test]
fn a_target_size_is_raised_once_and_its_missing_machines_are_cleaned_up() {
    let mut world = World::new(vec![Group { target_size: Some(0), ..group("a", "2", 9) }]);
    world.pending(2, "2", &Value::Null);
    assert_eq!(world.run_after(0), "create a1+a2");
    world.change_leader();
    assert_eq!(world.run_after(1), "");
    // The provider reports one more machine than was requested, so a third pod needs no scale-up.
    world.groups[0].target_size = Some(3);
    world.pending(1, "2", &Value::Null);
    assert_eq!(world.run_after(1), "");
    world.join("vm-7");
    world.groups[0].instance_errors.push("out of stock".to_owned());
    assert_eq!(world.run_after(1), "delete unregistered");
    assert_eq!(world.run_after(1), "");
    assert_eq!(world.run_after(900), "delete unregistered");
    // Until the next poll, the target size still includes a machine that was deleted.
    world.finish("a2", false, None);
    assert_eq!(world.run_after(1), "");
    assert_eq!(
        world.state.summary(world.now).groups,
        ["a: 1 Ready, 1 being removed (min 0, max 9)"]
    );
}

fn two_underused_nodes(overrides: Value) -> World {
    let mut world = World::new(vec![group("a", "2", 9)]);
    world.join("a1");
    world.join("a2");
    world.pods = vec![
        pod("stays", "a1", "900m", json!({ "metadata": { "labels": {} } })),
        pod("p", "a2", "100m", overrides),
    ];
    world
}

#[test]
fn one_of_two_underused_nodes_is_drained_and_deleted() {
    let mut world = two_underused_nodes(Value::Null);
    world.pods.push(pod(
        "d",
        "a2",
        "0",
        json!({ "metadata": { "ownerReferences": [{ "kind": "DaemonSet", "controller": true }] } }),
    ));
    assert_eq!(world.run_after(0), "");
    assert_eq!(world.run_after(590), "");
    assert_eq!(world.run_after(10), "cordon a2");
    world.assert_event(
        "NoScaleDown: node is underused, but is kept: pod n/stays fits on no other node",
    );
    world.nodes[1].spec.taints.push(Taint::new(TO_BE_DELETED, "NoSchedule"));
    world.change_leader();
    assert_eq!(world.run_after(10), "evict p");
    world.pods.remove(1);
    assert_eq!(world.run_after(10), "delete a2");
}

#[test]
fn a_drain_that_does_not_finish_is_reverted() {
    let mut world = two_underused_nodes(Value::Null);
    world.run_after(0);
    assert_eq!(world.run_after(600), "cordon a2");
    world.nodes[1].spec.taints.push(Taint::new(TO_BE_DELETED, "NoSchedule"));
    assert_eq!(world.run_after(600), "");
    world.assert_event(
        "ScaleDownFailed: node is kept: the drain did not finish within 600s: pod n/p is still \
         there",
    );
    assert_eq!(world.run_after(1), "restore a2");
}

#[test]
fn scale_down_blockers_are_reported_in_events() {
    let annotated = |key: &str, value: &str| json!({ format!("{PREFIX}/{key}"): value });
    let scratch = json!({ "volumes": [{ "name": "v", "emptyDir": {} }] });
    for (overrides, expected) in [
        (
            json!({ "metadata": { "annotations": annotated("safe-to-evict", "false") } }),
            Some("safe-to-evict=false"),
        ),
        (json!({ "metadata": { "ownerReferences": [] } }), Some("has no controller")),
        (
            json!({
                "metadata": {
                    "ownerReferences": [],
                    "annotations": annotated("safe-to-evict", "true"),
                },
            }),
            None,
        ),
        (json!({ "spec": scratch }), Some("has local storage in the volume v")),
        (
            json!({
                "spec": scratch,
                "metadata": { "annotations": annotated("safe-to-evict-local-volumes", "u,v") },
            }),
            None,
        ),
        (json!({ "metadata": { "namespace": "kube-system" } }), Some("is a system pod")),
        (json!({ "spec": { "nodeSelector": { HOSTNAME: "a2" } } }), Some("fits on no other node")),
        (
            json!({ "metadata": { "labels": { "app": "b" } } }),
            Some("is protected by the PodDisruptionBudget b"),
        ),
    ] {
        let mut world = two_underused_nodes(overrides);
        let selector = json!({ "matchLabels": { "app": "b" } });
        world.budgets.push(json!({
            "metadata": { "name": "b", "namespace": "n" },
            "spec": { "selector": selector },
        }));
        world.nodes[0]
            .metadata
            .annotations
            .insert(format!("{PREFIX}/scale-down-disabled"), "true".to_owned());
        world.run_after(0);
        assert_eq!(
            world.run_after(600),
            if expected.is_some() { "" } else { "cordon a2" },
            "{expected:?}"
        );
        world.assert_event(expected.unwrap_or("scale-down-disabled"));
    }
}

#[test]
fn empty_nodes_are_removed_in_bulk_to_min_size_except_during_outage() {
    let mut world = World::new(vec![Group { min_size: 2, ..group("a", "2", 9) }]);
    ["a1", "a2", "a3", "a4"].into_iter().for_each(|name| world.join(name));
    world.nodes.iter_mut().for_each(|node| node.status.is_ready = false);
    world.run_after(0);
    assert_eq!(world.run_after(3600), "");
    world.assert_event("autoscaling is paused: 4 of 4 nodes are not Ready");
    world.nodes.iter_mut().for_each(|node| node.status.is_ready = true);
    world.run_after(10);
    assert_eq!(world.run_after(600), "cordon a1, cordon a2");
    world.assert_event("group a is at its minimum size");
}

#[test]
fn node_with_local_volume_is_kept_whether_ready_unready_or_draining() {
    let term =
        json!({ "matchExpressions": [{ "key": HOSTNAME, "operator": "In", "values": ["a1"] }] });
    let affinity = json!({ "required": { "nodeSelectorTerms": [term] } });
    let spec = json!({
        "local": {},
        "nodeAffinity": affinity,
        "claimRef": { "namespace": "n", "name": "data" },
    });
    for (is_ready, is_draining) in [(true, false), (false, false), (true, true)] {
        let mut world = World::new(vec![group("a", "2", 9)]);
        world.join("a1");
        world.nodes[0].status.is_ready = is_ready;
        world.run_after(0);
        if is_draining {
            assert_eq!(world.run_after(3600), "cordon a1");
        }
        world.volume = Some(json!({ "metadata": { "name": "v" }, "spec": spec }));
        assert_eq!([1, 3600, 3600].map(|seconds| world.run_after(seconds)), ["", "", ""]);
        world.assert_event("kept: it holds volume v of claim n/data");
    }
}

fn member() -> Value {
    json!({ "spec": { "schedulingGroup": { "podGroupName": "g" } } })
}

#[test]
fn nodes_are_added_for_a_whole_gang_or_not_at_all() {
    use rand::{Rng, SeedableRng, rngs::StdRng};
    for seed in 0..100 {
        let mut random = StdRng::seed_from_u64(seed);
        let [first, second, pods, min_count] =
            [3_usize, 2, 12, 12].map(|max| random.random_range(1..=max));
        let mut world = World {
            min_count,
            ..World::new(vec![group("a", "2", first), group("b", "2", second)])
        };
        world.nodes.push(node("fixed", "2"));
        world.pending(pods, "1", &member());
        let fitting = pods.min((1 + first + second) * 2);
        let expected = if fitting >= min_count { fitting.div_ceil(2) - 1 } else { 0 };
        assert_eq!(world.run_after(0).matches("create").count(), expected, "seed {seed}");
        assert_eq!(world.run_after(1), "", "seed {seed}");
        if (fitting + 1..=pods).contains(&min_count) {
            world.assert_event(&format!(
                "needs {min_count} pods placed together, but at most {fitting} would fit"
            ));
        }
    }
}

#[test]
fn nodes_are_kept_for_a_running_gang_but_not_for_one_that_cannot_fit() {
    let mut world = World { min_count: 9, ..World::new(vec![group("a", "2", 2)]) };
    world.join("a1");
    world.join("a2");
    world.pods.push(pod("running", "a1", "100m", member()));
    world.pending(8, "1", &member());
    world.run_after(0);
    world.run_after(60);
    assert!(world.run_after(3600).ends_with("cordon a2"));
    world.assert_event("belongs to the gang g");
}
