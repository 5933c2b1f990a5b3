//! A seeded simulation of detectors on a network with loss, latency, pauses and one-way partitions.
//! Its clock is virtual.

mod addresses;
mod resets;
mod sequences;

use std::{
    collections::{BTreeSet, VecDeque},
    net::Ipv4Addr,
    time::Duration,
};

use rand::{Rng, SeedableRng, rngs::SmallRng};

use super::{
    ring::Ring,
    state_machine::{Detector, Packet},
};

/// Length of a simulation step in milliseconds. Delivering a packet takes one or two steps.
const STEP_MILLIS: u64 = 10;
const FIRST_ADDRESS: u32 = 0x0a00_0000;

fn address(node: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(FIRST_ADDRESS + 256 * node as u32)
}

fn index(address: Ipv4Addr) -> usize {
    (address.to_bits() - FIRST_ADDRESS) as usize / 256
}

struct Node {
    detector: Detector,
    is_running: bool,
    /// The time at which the paused agent resumes. During the pause, the node's kernel still
    /// responds to probes and queues packets.
    resumes_at: u64,
    /// When the agent started, which is zero on its detector's clock.
    started_at: u64,
    next_tick: u64,
    inbox: Vec<(usize, Packet)>,
    packets_sent: usize,
}

struct Cluster {
    nodes: Vec<Node>,
    /// The packets to deliver in each upcoming step, as (sender, receiver, packet).
    in_flight: VecDeque<Vec<(usize, usize, Packet)>>,
    now: u64,
    loss_probability: f64,
    /// The probability that an agent pauses after a tick, for up to three seconds.
    pause_probability: f64,
    should_drop: fn(usize, usize, Packet) -> bool,
    /// Every (observer, subject) pair in which the observer has declared the subject unreachable so
    /// far. `lost` holds every node that was reported as lost.
    verdicts: BTreeSet<(usize, usize)>,
    lost: BTreeSet<usize>,
    /// Every (observer, subject) pair in which the observer has been allowed to reset connections.
    resets: BTreeSet<(usize, usize)>,
    random: SmallRng,
}

impl Cluster {
    fn new(size: usize, seed: u64) -> Self {
        println!("{size} nodes, seed {seed}");
        let ring: Ring = (0..size).map(address).collect();
        let mut random = SmallRng::seed_from_u64(seed);
        let node = |node| Node {
            detector: Detector::new(address(node), ring.clone(), &BTreeSet::new(), random.random()),
            is_running: true,
            resumes_at: 0,
            started_at: 0,
            next_tick: random.random_range(0..200),
            inbox: Vec::new(),
            packets_sent: 0,
        };
        let nodes = (0..size).map(node).collect();
        let in_flight = vec![Vec::new(); 2].into();
        let verdicts = BTreeSet::new();
        let lost = BTreeSet::new();
        Self {
            nodes,
            in_flight,
            now: 0,
            loss_probability: 0.05,
            pause_probability: 0.0,
            should_drop: |_, _, _| false,
            verdicts,
            lost,
            resets: BTreeSet::new(),
            random,
        }
    }

    fn is_delivered(&mut self, from: usize, to: usize, packet: Packet) -> bool {
        from == to
            || (self.nodes[to].is_running
                && !(self.should_drop)(from, to, packet)
                && !self.random.random_bool(self.loss_probability))
    }

    fn run(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds / STEP_MILLIS {
            self.now += STEP_MILLIS;
            self.in_flight.push_back(Vec::new());
            for (from, to, packet) in self.in_flight.pop_front().unwrap() {
                self.nodes[to].inbox.push((from, packet));
            }
            (0..self.nodes.len()).for_each(|node| self.step(node));
        }
    }

    fn step(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        if self.now < node.started_at {
            node.inbox.clear();
        }
        if !node.is_running
            || self.now < node.resumes_at
            || (self.now < node.next_tick && node.inbox.is_empty())
        {
            return;
        }
        node.inbox
            .drain(..)
            .for_each(|(from, packet)| node.detector.receive(address(from), packet));
        if self.now >= node.next_tick {
            node.detector.tick(Duration::from_millis(self.now - node.started_at));
            node.next_tick = self.now + 100;
            let verdicts = node.detector.verdicts();
            self.verdicts
                .extend(verdicts.unreachable.into_iter().map(|peer| (node_index, index(peer))));
            self.resets.extend(verdicts.silent.iter().map(|peer| (node_index, index(*peer))));
            self.lost.extend(
                verdicts
                    .lost
                    .into_iter()
                    .filter_map(|(peer, unresponsive_for)| unresponsive_for.map(|_| index(peer))),
            );
            if self.random.random_bool(self.pause_probability) {
                node.resumes_at = self.now + self.random.random_range(0..3000);
            }
        }
        node.packets_sent += node.detector.outbox.len();
        for (to, packet) in std::mem::take(&mut node.detector.outbox) {
            let to = index(to);
            let is_echo = matches!(packet, Packet::Probe | Packet::FullSizeProbe);
            if self.is_delivered(node_index, to, packet)
                && (!is_echo || self.is_delivered(to, node_index, packet))
            {
                self.in_flight[self.random.random_range(0..2)].push(if is_echo {
                    (to, node_index, packet)
                } else {
                    (node_index, to, packet)
                });
            }
        }
    }

    /// Restarts a node's agent, which takes `downtime` milliseconds and keeps the saved state.
    fn restart_agent(&mut self, node_index: usize, ring: &Ring, downtime: u64) {
        let node = &mut self.nodes[node_index];
        let unreachable = node.detector.verdicts().unreachable;
        let known_down = node.detector.known_down();
        node.detector =
            Detector::new(address(node_index), ring.clone(), &unreachable, self.random.random());
        node.detector.restore_known_down(&known_down);
        node.started_at = self.now + downtime;
        node.resumes_at = node.started_at;
    }

    /// The number of running nodes that send no traffic to `subject`.
    fn count_avoiding(&self, subject: usize) -> usize {
        self.nodes
            .iter()
            .filter(|node| {
                node.is_running && node.detector.verdicts().unreachable.contains(&address(subject))
            })
            .count()
    }

    fn subjects(&self) -> BTreeSet<usize> {
        self.verdicts.iter().map(|(_, subject)| *subject).collect()
    }
}

/// Returns simulated clusters of each size up to `size_max`. Smaller sizes are run with more seeds.
fn clusters(size_max: usize) -> impl Iterator<Item = (usize, Cluster)> {
    let sizes = [(5, 40), (50, 6), (500, 1), (5000, 1)]
        .into_iter()
        .filter(move |(size, _)| *size <= size_max);
    sizes.flat_map(|(size, seeds)| (0..seeds).map(move |seed| (size, Cluster::new(size, seed))))
}

/// Like [`clusters`], but begins with the smallest sizes in which a node can suspect itself.
fn clusters_from_three(size_max: usize) -> impl Iterator<Item = (usize, Cluster)> {
    let seeded = |size| (0..20).map(move |seed| (size, Cluster::new(size, seed)));
    [3, 4].into_iter().flat_map(seeded).chain(clusters(size_max))
}

#[test]
fn dead_node_is_unreachable_within_two_seconds_and_reachable_after_recovery() {
    for (size, mut cluster) in clusters(5000) {
        cluster.run(500);
        cluster.nodes[1].is_running = false;
        cluster.run(2000);
        assert_eq!((cluster.count_avoiding(1), &cluster.lost), (size - 1, &[1].into()));
        cluster.nodes[1].is_running = true;
        cluster.run(4500);
        assert_eq!((cluster.count_avoiding(1), cluster.subjects()), (0, [1].into()));
    }
}

#[test]
fn packet_loss_and_pauses_cause_no_false_positives_and_bounded_traffic_per_node() {
    for (size, mut cluster) in clusters(5000) {
        let seconds = (2500 / size).clamp(4, 60);
        cluster.pause_probability = 0.02;
        cluster.run(1000 * seconds as u64);
        assert_eq!(cluster.verdicts, [].into());
        assert!(cluster.nodes.iter().all(|node| node.packets_sent < 55 * seconds));
    }
}

#[test]
fn a_one_way_partition_affects_only_the_nodes_on_that_path() {
    for (size, mut cluster) in clusters(5000) {
        cluster.should_drop = |from, to, _| to == 0 && from % 2 == 1;
        cluster.run(3000);
        assert!(cluster.verdicts.iter().all(
            |(observer, subject)| observer.min(subject) == &0 && observer.max(subject) % 2 == 1
        ));
        assert_eq!((cluster.count_avoiding(0), cluster.lost), (size / 2, [].into()));
    }
}

#[test]
fn sweep_detects_a_broken_path_to_an_unmonitored_peer() {
    for (_, mut cluster) in clusters(50) {
        cluster.should_drop = |from, to, _| (from, to) == (0, 1);
        cluster.run(27_000);
        assert_eq!((cluster.verdicts, cluster.lost), ([(0, 1), (1, 0)].into(), [].into()));
    }
}

#[test]
fn node_that_receives_no_packets_does_not_report_its_peers_as_lost() {
    for (size, mut cluster) in clusters(50) {
        cluster.should_drop = |_, to, _| to == 0;
        cluster.run(5000);
        assert!(cluster.verdicts.iter().all(|(observer, subject)| *observer == 0 || *subject == 0));
        assert_eq!((cluster.count_avoiding(0), cluster.lost), (size - 1, [0].into()));
    }
}

#[test]
fn nodes_that_die_together_with_their_monitors_are_detected() {
    for (size, mut cluster) in clusters(50) {
        let ring: Ring = (0..size).map(address).collect();
        let dead: BTreeSet<_> = ring.after(address(0)).take(10.min(size - 1)).map(index).collect();
        dead.iter().for_each(|node| cluster.nodes[*node].is_running = false);
        cluster.run(5000);
        assert!(dead.iter().all(|node| cluster.count_avoiding(*node) == size - dead.len()));
        assert_eq!(cluster.subjects(), dead);
    }
}

#[test]
fn false_reports_do_not_mark_a_node_with_a_stopped_agent_unreachable() {
    for (size, mut cluster) in clusters(50) {
        cluster.nodes[1].resumes_at = u64::MAX;
        for _ in 0..30 {
            cluster.nodes[0]
                .detector
                .outbox
                .extend((2..size).map(|to| (address(to), Packet::Report(address(1), u8::MAX))));
            cluster.run(100);
        }
        assert_eq!(cluster.verdicts, [].into());
    }
}

#[test]
fn peer_that_has_never_responded_is_not_marked_unreachable() {
    for (size, mut cluster) in clusters(50) {
        for node in &mut cluster.nodes {
            node.detector.set_members(Ring::default());
            node.detector.set_members((0..size).map(address).collect());
        }
        cluster.nodes[1].is_running = false;
        cluster.run(5000);
        cluster.nodes[2].is_running = false;
        cluster.run(3000);
        assert_eq!((cluster.subjects(), cluster.count_avoiding(2)), ([2].into(), size - 2));
    }
}

#[test]
fn node_whose_firewall_starts_dropping_icmp_is_not_marked_unreachable() {
    let mut cluster = Cluster::new(5, 0);
    cluster.loss_probability = 0.0;
    cluster.should_drop =
        |_, to, packet| to == 1 && matches!(packet, Packet::Probe | Packet::FullSizeProbe);
    cluster.run(20_000);
    assert_eq!(cluster.verdicts, [].into());
}

#[test]
fn flapping_node_has_an_increasing_hold_down_time() {
    let mut cluster = Cluster::new(5, 0);
    let mut flap = |uptime| {
        cluster.nodes[1].is_running = false;
        cluster.run(2000);
        cluster.nodes[1].is_running = true;
        cluster.run(uptime);
        cluster.count_avoiding(1)
    };
    assert_eq!([6000, 6000, 6000, 6000, 60_000, 6000].map(&mut flap), [0, 0, 4, 4, 0, 0]);
}

#[test]
fn a_rebooted_node_gets_no_traffic_until_it_runs_its_pods() {
    let mut cluster = Cluster::new(5, 0);
    for (is_running, is_booting, avoiding) in [(false, true, 4), (true, true, 4), (true, false, 0)]
    {
        cluster.nodes[1].is_running = is_running;
        cluster.nodes[1].detector.is_booting = is_booting;
        cluster.run(10_000);
        assert_eq!(cluster.count_avoiding(1), avoiding);
    }
}
