//! Runs gangs and single pods against a model of the API, with a simulated clock. A node has 4
//! CPUs.
#![allow(clippy::unwrap_used)]

use crate::model::{condition::ConditionStatus, pod::PodPhase};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

use super::*;
use crate::{
    cycle::{
        Decision,
        tests::{cluster, node, pod},
    },
    driver::event_handlers::apply_pod_change,
    model::{Node, ZONE, pod_group::PodGroup},
};

struct World {
    nodes: Vec<Arc<Node>>,
    pods: BTreeMap<String, Arc<Pod>>,
    groups: BTreeMap<String, PodGroup>,
    cluster: Cluster,
    queue: Queue,
    gangs: Gangs,
    now: Instant,
    /// The leader stops after this many bindings of the next gang.
    crash_after: Option<usize>,
    evicted: Vec<String>,
}

fn schedulers() -> [String; 1] {
    ["default-scheduler".to_owned()]
}

impl World {
    /// The first node has a zone to itself.
    fn new(nodes: usize) -> Self {
        let zoned = |index: usize| {
            node(
                &format!("n{index}"),
                json!({"cpu": "4"}),
                json!({"labels": {ZONE: index.min(1).to_string()}}),
            )
        };
        let nodes: Vec<_> = (0..nodes).map(zoned).collect();

        Self {
            cluster: cluster(nodes.clone()),
            nodes,
            pods: BTreeMap::new(),
            groups: BTreeMap::new(),
            queue: Queue::default(),
            gangs: Gangs::default(),
            now: Instant::now(),
            crash_after: None,
            evicted: Vec::new(),
        }
    }

    fn set(&mut self, name: &str, pod: Option<Arc<Pod>>) {
        let before = self.pods.remove(name);
        let mut events = Vec::new();
        self.pods.extend(pod.clone().map(|pod| (name.to_owned(), pod)));
        apply_pod_change(
            before,
            pod,
            &mut self.cluster,
            &mut self.queue,
            &schedulers(),
            self.now,
            &mut events,
        );
        events.iter().for_each(|event| self.queue.on_event(event, self.now));
        self.cluster.groups.may_fit = true;
    }

    fn edit(&mut self, name: &str, edit: impl FnOnce(&mut Pod)) {
        let mut pod = Pod::clone(&self.pods[name]);
        edit(&mut pod);
        self.set(name, Some(Arc::new(pod)));
    }

    fn edit_group(&mut self, name: &str, edit: impl FnOnce(&mut PodGroup)) {
        let group = self.groups.entry(name.to_owned()).or_default();
        edit(group);
        self.cluster.groups.set(("n".to_owned(), name.to_owned()), Some(Arc::new(group.clone())));
    }

    fn add(&mut self, name: &str, cpu: usize, extra: Value) {
        self.set(name, Some(pod(name, json!({"cpu": cpu.to_string()}), extra)));
    }

    fn add_gang(&mut self, name: &str, cpus: &[usize], mut extra: Value) {
        self.edit_group(name, |group| group.min_count = cpus.len());
        extra["schedulingGroup"] = json!({"podGroupName": name});
        cpus.iter()
            .enumerate()
            .for_each(|(index, cpu)| self.add(&format!("{name}-{index}"), *cpu, extra.clone()));
    }

    /// The bound pods that are named `prefix-*`.
    fn bound(&self, prefix: &str) -> Vec<String> {
        let matching = self.pods.iter().filter(|(name, pod)| {
            name.split('-').next() == Some(prefix) && !pod.spec.node_name.is_empty()
        });
        matching.map(|(name, _)| name.clone()).collect()
    }

    fn change_leader(&mut self) {
        self.cluster = cluster(self.nodes.clone());
        self.queue = Queue::default();
        self.gangs = Gangs::default();
        take(&mut self.pods).into_iter().for_each(|(name, pod)| self.set(&name, Some(pod)));
        take(&mut self.groups)
            .into_iter()
            .for_each(|(name, stored)| self.edit_group(&name, |group| *group = stored));
    }

    /// Advances the clock and schedules. Returns early if the leader changes.
    fn run_after(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        while let Some(key) = self.gangs.pop(&mut self.cluster, &self.queue, self.now) {
            let Some(action) =
                self.gangs.step(&key, &mut self.cluster, &mut self.queue, &schedulers(), self.now)
            else {
                continue;
            };
            match action {
                Action::Bind { pods, is_initial } => {
                    if is_initial {
                        self.edit_group(&key.1, |group| {
                            group.scheduled_condition.reason = ConditionReason::Binding;
                        });
                    }
                    for AssumedPod { pod, node, .. } in
                        pods.into_iter().take(self.crash_after.unwrap_or(usize::MAX))
                    {
                        self.edit(&pod.metadata.name, |pod| pod.spec.node_name = node);
                    }
                    if self.crash_after.take().is_some() {
                        return self.change_leader();
                    }
                }
                Action::Confirm => self.edit_group(&key.1, |group| {
                    group.scheduled_condition.status = ConditionStatus::True;
                    group.scheduled_condition.reason = ConditionReason::Other;
                }),
                Action::RollBack(pods) => {
                    pods.iter().for_each(|pod| self.set(&pod.metadata.name, None));
                }
                Action::Wait(report) => {
                    self.edit_group(&key.1, |group| {
                        group.scheduled_condition.message.clone_from(&report.message);
                    });
                    for (victim, _) in report.victims {
                        self.evicted.push(victim.metadata.name.clone());
                        self.edit(&victim.metadata.name, |pod| {
                            pod.metadata.deletion_timestamp = Some(jiff::Timestamp::MAX);
                        });
                    }
                }
            }
            self.gangs.finish(&key, Vec::new(), None, &mut self.cluster, self.now);
        }
        while let Some(next) = self.queue.pop(self.now) {
            match Scheduler::default().decide(&next.pod, &self.cluster, &mut |_, _| {}) {
                Decision::Node { name, .. } => {
                    self.edit(&next.pod.metadata.name, |pod| pod.spec.node_name = name);
                }
                Decision::Unschedulable(failure) => {
                    self.queue.mark_unschedulable(
                        &next.pod.metadata.uid,
                        failure.plugins,
                        self.now,
                    );
                }
            }
        }
        for (_, info) in self.cluster.nodes() {
            let bound = self
                .pods
                .values()
                .filter(|pod| pod.spec.node_name == info.name() && !pod.is_terminal());
            assert!(
                info.requested.milli_cpu <= 4000 && info.pods.len() == bound.count(),
                "{info:?}"
            );
        }
    }
}

/// Runs a property for 40 seeds, or for `KONTIKI_TEST_SEED`, on 2 to 4 nodes.
fn for_seeds(property: impl Fn(World, usize, &mut StdRng)) {
    let only: Option<u64> =
        std::env::var("KONTIKI_TEST_SEED").ok().map(|seed| seed.parse().unwrap());
    for seed in only.map_or(0..=39, |seed| seed..=seed) {
        eprintln!("KONTIKI_TEST_SEED={seed}");
        let mut random = StdRng::seed_from_u64(seed);
        let nodes = random.random_range(2..=4);
        property(World::new(nodes), nodes, &mut random);
    }
}

#[test]
fn competing_gangs_all_run_whole_despite_a_stream_of_small_pods() {
    for_seeds(|mut world, nodes, random| {
        (0..nodes * 4).for_each(|index| world.add(&format!("small-first{index}"), 1, json!({})));
        world.run_after(1);
        world.add_gang("huge", &vec![4; nodes + 1], json!({}));
        let mut waiting = BTreeMap::new();
        for name in ["a", "b", "c"] {
            let cpu: usize = random.random_range(1..=4);
            let count = random.random_range(2..=nodes * (4 / cpu));
            world.add_gang(name, &vec![cpu; count], json!({}));
            waiting.insert(name, count);
        }
        // One small pod finishes in each step, and another is always waiting for its place.
        for step in 0.. {
            assert!(step < 500, "{waiting:?} never ran");
            world.add(&format!("small-{step}"), 1, json!({}));
            world.run_after(1);
            assert!(world.bound("huge").is_empty() && world.evicted.is_empty());
            if waiting.is_empty() {
                break;
            }
            waiting.retain(|name, count| {
                let bound = world.bound(name);
                assert!(bound.is_empty() || bound.len() == *count, "{bound:?} of {count}");
                let finishes = !bound.is_empty() && random.random_bool(0.5);
                bound.iter().filter(|_| finishes).for_each(|name| world.set(name, None));
                !finishes
            });
            let small = world.bound("small");
            if !small.is_empty() {
                world.set(&small[random.random_range(0..small.len())], None);
            }
        }
        assert_eq!(
            world.bound("small").len(),
            nodes * 4,
            "a gang that can never fit reserves nothing"
        );
        assert!(world.groups["huge"].scheduled_condition.message.contains("Insufficient cpu"));
    });
}

#[test]
fn preemption_evicts_only_if_the_whole_gang_then_fits() {
    for_seeds(|mut world, nodes, random| {
        let cpu: usize = random.random_range(1..=3);
        let count: usize = random.random_range(2..=5);
        let mut capacity: usize = 0;
        for node in 0..nodes {
            let low: usize = random.random_range(0..=4);
            capacity += low / cpu;
            for index in 0..4 {
                let (class, priority) = if index < low { ("low", index) } else { ("high", 10) };
                world.add(
                    &format!("{class}-{node}{index}"),
                    1,
                    json!({"nodeName": format!("n{node}"), "priority": priority}),
                );
            }
        }
        world.add_gang("g", &vec![cpu; count], json!({"priority": 10}));
        world.add("small-0", 1, json!({}));
        world.run_after(1);
        for victim in world.evicted.clone() {
            assert!(victim.starts_with("low") && world.bound("g").is_empty());
            world.set(&victim, None);
            if random.random_bool(0.3) {
                world.change_leader();
            }
            world.run_after(2);
        }
        let expected = if capacity >= count { count } else { 0 };
        assert_eq!((world.bound("g").len(), world.evicted.len()), (expected, expected * cpu));
    });
}

#[test]
fn leader_change_halfway_ends_with_all_or_none() {
    for_seeds(|mut world, nodes, random| {
        world.add_gang("g", &vec![2; nodes * 2], json!({}));
        world.crash_after = Some(random.random_range(1..nodes * 2));
        world.run_after(1);
        assert!(!world.bound("g").is_empty());
        world.add_gang("a", &[1, 1], json!({}));
        world.add("small-0", 1, json!({}));
        let free = world
            .cluster
            .nodes()
            .map(|(_, info)| info)
            .find(|info| info.pods.len() < 2)
            .unwrap()
            .name()
            .to_owned();
        let is_taken = random.random_bool(0.5);
        if is_taken {
            world.add("intruder", 1, json!({"nodeName": free}));
        }
        world.run_after(1);
        world.run_after(ROLLBACK_TIMEOUT.as_secs());
        assert_eq!(world.bound("g").len(), if is_taken { 0 } else { nodes * 2 });
    });
}

#[test]
fn gangs_that_have_lost_pods_keep_the_rest_unless_they_block_each_other() {
    let mut world = World::new(2);
    for (name, node) in [("a", "n0"), ("b", "n1")] {
        world.add_gang(name, &[4, 4], json!({}));
        world.edit(&format!("{name}-0"), |pod| pod.spec.node_name = node.to_owned());
    }
    (0..4).for_each(|_| world.run_after(60));
    assert!(world.evicted.is_empty() && world.pods.len() == 4);
    (0..4).for_each(|_| world.run_after(60));
    assert_eq!(world.evicted, ["b-0"]);
}

#[test]
fn gangs_fit_where_the_best_node_for_each_pod_would_not_do() {
    let term = json!({"labelSelector": {"matchLabels": {"app": "g"}}, "topologyKey": ZONE});
    let affinity =
        json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let mut world = World::new(3);
    world.add_gang("g", &[4, 4], json!({"labels": {"app": "g"}, "affinity": affinity}));
    world.run_after(1);
    assert_eq!(world.bound("g").len(), 2);
    let mut world = World::new(2);
    world.add_gang("g", &[2, 2, 1], json!({}));
    world.add(
        "g-2",
        1,
        json!({"schedulingGroup": {"podGroupName": "g"}, "nodeSelector": {ZONE: "0"}}),
    );
    world.add("other", 2, json!({"nodeName": "n0"}));
    world.run_after(1);
    assert_eq!(world.bound("g").len(), 3);
}

#[test]
fn pods_wait_for_their_group_and_those_beyond_the_minimum_are_scheduled_singly() {
    let mut world = World::new(1);
    (0..5).for_each(|index| {
        world.add(&format!("g-{index}"), 1, json!({"schedulingGroup": {"podGroupName": "g"}}));
    });
    world.run_after(0);
    assert!(world.bound("g").is_empty());
    world.edit_group("g", |group| group.min_count = 3);
    world.run_after(1);
    assert_eq!(world.bound("g").len(), 4);
    world
        .bound("g")
        .iter()
        .for_each(|name| world.edit(name, |pod| pod.status.phase = PodPhase::Succeeded));
    world.run_after(1);
    assert_eq!(world.bound("g").len(), 5);
}

#[test]
fn nothing_is_reserved_behind_pods_that_do_not_finish() {
    let mut world = World::new(1);
    world.add("web", 2, json!({"owner": "set", "nodeName": "n0"}));
    world.add_gang("g", &[2, 2], json!({}));
    world.add("small-0", 1, json!({}));
    world.run_after(1);
    assert_eq!(world.bound("small").len(), 1);
}
