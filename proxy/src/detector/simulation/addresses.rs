//! Adds the holders of load balancer addresses to the simulation. All nodes share one link, which
//! has the same losses and partitions as the detectors' network.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use rand::Rng;

use super::{Cluster, Packet, index};
use crate::announcer::{
    election::{Fitness, NodeId, Ranking},
    holder::{Action, Machine, TICK_INTERVAL, Tracker, View},
    packets::Mac,
};

const TICK_MILLIS: u64 = TICK_INTERVAL.as_millis() as u64;
const FIT: Fitness = Fitness { is_ready: true, level: 1 };

fn mac(node: usize) -> Mac {
    let [high, low] = (node as u16).to_be_bytes();
    Mac([2, 0, 0, 0, high, low])
}

/// One address of the pool.
struct Address {
    ip: IpAddr,
    ranking: Ranking,
    trackers: Vec<Tracker>,
    /// The running nodes whose kernels answer on the address, even while their agents are stopped.
    holders: BTreeSet<usize>,
    /// For each node, the senders of the packets that its agent has yet to read.
    inboxes: Vec<Vec<usize>>,
    /// The ARP cache of a client on the link.
    client_cache: Option<Mac>,
    takeovers: usize,
}

struct Link {
    cluster: Cluster,
    ids: Vec<NodeId>,
    addresses: Vec<Address>,
    /// The probability that an agent restarts after a tick, which takes up to five seconds.
    restart_probability: f64,
}

impl Link {
    /// Returns once every address has its first holder.
    fn new(size: usize, seed: u64) -> Self {
        let name = |node| NodeId::from_name(&format!("node-{seed}-{node}"));
        let ids: Vec<_> = (0..size).map(name).collect();
        let address = |octet| {
            let ip = IpAddr::from([192, 0, 2, octet]);
            Address {
                ip,
                ranking: Ranking::new(ip, ids.iter().map(|id| (*id, FIT))),
                trackers: ids.iter().map(|id| Tracker::new(ip, *id, false)).collect(),
                holders: BTreeSet::new(),
                inboxes: vec![Vec::new(); size],
                client_cache: None,
                takeovers: 0,
            }
        };
        let addresses = (0..if size > 50 { 1 } else { 4 }).map(address).collect();
        let mut link =
            Self { cluster: Cluster::new(size, seed), ids, addresses, restart_probability: 0.0 };
        link.run(1500);
        link.assert_one_holder();
        link
    }

    fn run(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds / TICK_MILLIS {
            self.cluster.run(TICK_MILLIS);
            (0..self.ids.len()).for_each(|node| self.step(node));
        }
    }

    fn step(&mut self, node: usize) {
        let state = &self.cluster.nodes[node];
        if !state.is_running || self.cluster.now < state.resumes_at {
            return;
        }
        let verdicts = state.detector.verdicts();
        let unreachable = verdicts.unreachable.iter().map(|peer| self.ids[index(*peer)]).collect();
        let now = Duration::from_millis(self.cluster.now);
        for address in &mut self.addresses {
            let tracker = &mut address.trackers[node];
            for sender in address.inboxes[node].drain(..) {
                tracker.receive(Machine { mac: mac(sender), node: Some(self.ids[sender]) }, now);
            }
            let view = View {
                ranking: &address.ranking,
                unreachable: &unreachable,
                fitness: &|_| Some(FIT),
                has_carrier: true,
                has_rules: true,
            };
            if let Some(action) = tracker.tick(&view, now) {
                address.apply(&mut self.cluster, node, action);
            }
        }
        if self.cluster.random.random_bool(self.restart_probability) {
            let downtime = self.cluster.random.random_range(0..5000);
            self.restart_agent(node, downtime);
        }
    }

    fn restart_agent(&mut self, node: usize, downtime_millis: u64) {
        self.cluster.nodes[node].resumes_at = self.cluster.now.saturating_add(downtime_millis);
        for address in &mut self.addresses {
            let is_held = address.holders.contains(&node);
            address.trackers[node] = Tracker::new(address.ip, self.ids[node], is_held);
        }
    }

    fn power_off(&mut self, node: usize) {
        self.cluster.nodes[node].is_running = false;
        for address in &mut self.addresses {
            address.holders.remove(&node);
        }
        self.restart_agent(node, 0);
    }

    /// The holder of the first address.
    fn holder(&self) -> usize {
        *self.addresses[0].holders.first().unwrap()
    }

    fn takeovers(&self) -> usize {
        self.addresses.iter().map(|address| address.takeovers).sum()
    }

    fn assert_one_holder(&self) {
        for address in &self.addresses {
            let holders: Vec<_> = address.holders.iter().copied().map(mac).collect();
            assert_eq!(holders, [address.client_cache.unwrap()]);
        }
    }
}

impl Address {
    fn apply(&mut self, cluster: &mut Cluster, node: usize, action: Action) {
        match action {
            Action::Probe => self.probe(cluster, node),
            Action::Take => {
                self.takeovers += 1;
                self.holders.insert(node);
                self.announce(cluster, node, node);
            }
            Action::Announce => self.announce(cluster, node, node),
            Action::Defend => {
                self.announce(cluster, node, node);
                self.probe(cluster, node);
            }
            Action::Release => {
                self.holders.remove(&node);
            }
            Action::YieldTo(Mac([.., high, low])) => {
                self.holders.remove(&node);
                self.announce(cluster, node, u16::from_be_bytes([high, low]).into());
            }
        }
    }

    fn probe(&mut self, cluster: &mut Cluster, node: usize) {
        for holder in self.holders.iter().copied().filter(|holder| *holder != node) {
            if cluster.is_delivered(node, holder, Packet::Probe)
                && cluster.is_delivered(holder, node, Packet::Probe)
            {
                self.inboxes[node].push(holder);
            }
        }
    }

    fn announce(&mut self, cluster: &mut Cluster, sender: usize, holder: usize) {
        for (node, inbox) in self.inboxes.iter_mut().enumerate() {
            if node != sender && node != holder && cluster.is_delivered(sender, node, Packet::Probe)
            {
                inbox.push(holder);
            }
        }
        self.client_cache = Some(mac(holder));
    }
}

/// Smaller sizes are run with more seeds.
fn links(size_max: usize) -> impl Iterator<Item = (usize, Link)> {
    let sizes = [(3, 20), (5, 20), (50, 3), (500, 1), (5000, 1)];
    let sizes = sizes.into_iter().filter(move |(size, _)| *size <= size_max);
    sizes.flat_map(|(size, seeds)| (0..seeds).map(move |seed| (size, Link::new(size, seed))))
}

#[test]
fn address_moves_within_two_seconds_of_each_failure_in_a_sequence() {
    for (size, mut link) in links(5000) {
        // A small cluster loses all nodes but one.
        for _ in 0..if size > 50 { 2 } else { (size - 1).min(6) } {
            let dead = link.holder();
            let held = link.addresses.iter().filter(|address| address.holders.contains(&dead));
            let expected_takeovers = link.takeovers() + held.count();
            link.power_off(dead);
            link.run(2000);
            link.assert_one_holder();
            assert_eq!(link.takeovers(), expected_takeovers);
        }
    }
}

#[test]
fn packet_loss_pauses_and_agent_restarts_move_no_address() {
    for (size, mut link) in links(500) {
        let takeovers = link.takeovers();
        link.cluster.pause_probability = 0.02;
        link.restart_probability = 0.005;
        link.run(1000 * (2500 / size as u64).clamp(10, 60));
        assert_eq!(link.takeovers(), takeovers);
    }
}

#[test]
fn returning_node_does_not_take_its_address_back() {
    for (_, mut link) in links(50) {
        let first = link.holder();
        link.power_off(first);
        link.run(3000);
        let takeovers = link.takeovers();
        link.cluster.nodes[first].is_running = true;
        link.run(10_000);
        link.assert_one_holder();
        assert_eq!(link.takeovers(), takeovers);
    }
}

#[test]
fn address_moves_past_a_standby_whose_agent_is_stopped() {
    for (_, mut link) in links(50) {
        let holder = link.holder();
        let priority = |node: &usize| link.ids[*node].priority(link.addresses[0].ip);
        let standby = (0..link.ids.len()).filter(|node| *node != holder).max_by_key(priority);
        link.restart_agent(standby.unwrap(), u64::MAX);
        link.power_off(holder);
        link.run(2500);
        link.assert_one_holder();
    }
}

#[test]
fn one_holder_remains_after_a_partition_heals() {
    for is_agent_stopped in [false, true] {
        for (size, mut link) in links(50) {
            link.cluster.should_drop = |from, to, _| from % 2 != to % 2;
            // A large cluster takes longer to lose half of its nodes.
            link.run(if size > 5 { 12_000 } else { 5000 });
            let sides: BTreeSet<_> =
                link.addresses[0].holders.iter().map(|node| node % 2).collect();
            assert_eq!(sides.len(), 2, "each side has a holder");
            if is_agent_stopped {
                link.restart_agent(link.holder(), u64::MAX);
            }
            link.cluster.should_drop = |_, _, _| false;
            link.run(10_000);
            link.assert_one_holder();
        }
    }
}
