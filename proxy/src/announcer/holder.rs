//! Decides when this node takes and releases one address. Pure: its inputs are ticks, a [`View`]
//! and the machines that answer on the address, and its outputs are [`Action`]s.
//!
//! The link shows who holds an address. A holder keeps it for as long as it can serve it, because a
//! move breaks connections. The first nodes of the ranking watch the holder, as standbys.
//!
//! Invariant: a node takes an address only after its own probes of it have gone unanswered.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use super::{
    election::{Fitness, NodeId, Ranking, Standing},
    packets::Mac,
};

/// The interval between calls to [`Tracker::tick`].
pub const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// The number of nodes that may probe an address. One whose agent is stopped still counts.
const STANDBYS: usize = 4;

/// Unanswered probes after which the first standby takes an address from a holder that is
/// unreachable or less fit. Probes are counted, not timed, so a pause of the agent is no silence.
const PROBES_AFTER_VERDICT: usize = 4;
/// The same without such evidence, as for a new address.
const PROBES_WITHOUT_VERDICT: usize = 20;
/// Further probes for each standby that comes first.
const PROBES_PER_POSITION: usize = 8;
/// How long a verdict shortens the probing. If the holder still answers then, a few lost probes
/// must not move the address.
const VERDICT_TTL: Duration = Duration::from_secs(5);

/// A holder probes for a second holder, and then announces the address, at this interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// A standby probes an address on which it has received nothing for this long.
const QUIET_MAX: Duration = Duration::from_secs(3);
const QUIET_MAX_AFTER_VERDICT: Duration = Duration::from_millis(100);
/// The number of announcements after a takeover or a conflict, and their interval.
const ANNOUNCEMENTS: u32 = 5;
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(200);
/// How long a holder may be outclassed or lack a carrier. Nodes report a change, such as a new
/// ingress port, at slightly different times.
const RELEASE_DELAY: Duration = Duration::from_secs(1);

/// How long a second holder with a higher priority must answer before this node yields. A single
/// packet may be an old one.
const YIELD_DELAY: Duration = Duration::from_millis(100);
/// The same for any other machine. A node with a lower priority has yielded by then, unless its
/// agent is stopped.
const YIELD_DELAY_MAX: Duration = Duration::from_secs(2);
/// A second holder that answers no probe for this long has released the address.
const RIVAL_TTL: Duration = Duration::from_millis(500);
/// Bounds the state that forged packets can create.
const RIVALS_MAX: usize = 8;

/// A machine that answers on the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Machine {
    pub mac: Mac,
    /// `None` for a machine outside the cluster.
    pub node: Option<NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Probe,
    /// Add the address to the interface, and announce it.
    Take,
    Announce,
    /// Announce the address and probe it.
    Defend,
    /// Remove the address from the interface.
    Release,
    /// Release the address, and direct its clients to this machine, which may not announce it.
    YieldTo(Mac),
}

/// What this node knows of the cluster at a tick.
pub struct View<'a> {
    pub ranking: &'a Ranking,
    pub unreachable: &'a BTreeSet<NodeId>,
    /// `None` for a node that cannot serve the address.
    pub fitness: &'a dyn Fn(NodeId) -> Option<Fitness>,
    pub has_carrier: bool,
    /// Whether the kernel has this node's rules for the address.
    pub has_rules: bool,
}

#[derive(Default)]
struct Standby {
    /// The last machine that answered, and when.
    holder: Option<(Machine, Duration)>,
    is_watching: bool,
    unanswered_probes: usize,
    /// Since when the holder is unreachable or less fit than this node.
    verdict_at: Option<Duration>,
}

#[derive(Default)]
struct Holding {
    next_probe: Duration,
    announcements_left: u32,
    next_announcement: Duration,
    outclassed_since: Option<Duration>,
    /// The other machines that answer, with the times of their first and last packets.
    rivals: BTreeMap<Machine, (Duration, Duration)>,
}

enum Role {
    Standby(Standby),
    Holder(Holding),
}

/// This node's role for one address.
pub struct Tracker {
    address: IpAddr,
    node: NodeId,
    role: Role,
}

impl Tracker {
    /// `is_held` is true if the previous agent has left the address on the interface.
    pub fn new(address: IpAddr, node: NodeId, is_held: bool) -> Self {
        let role = if is_held {
            Role::Holder(Holding::default())
        } else {
            Role::Standby(Standby::default())
        };
        Self { address, node, role }
    }

    pub fn is_holder(&self) -> bool {
        matches!(self.role, Role::Holder(_))
    }

    /// The machine outside the cluster that keeps this node from taking the address.
    pub fn foreign_holder(&self) -> Option<Mac> {
        let Role::Standby(Standby { holder: Some((machine, _)), is_watching: true, .. }) =
            self.role
        else {
            return None;
        };
        machine.node.is_none().then_some(machine.mac)
    }

    /// Records a packet in which another machine uses the address as its own.
    pub fn receive(&mut self, machine: Machine, now: Duration) {
        match &mut self.role {
            Role::Standby(standby) => {
                if standby.holder.is_none_or(|(holder, _)| holder != machine) {
                    standby.verdict_at = None;
                }
                standby.holder = Some((machine, now));
                standby.unanswered_probes = 0;
            }
            Role::Holder(Holding { rivals, .. }) => {
                if rivals.len() < RIVALS_MAX || rivals.contains_key(&machine) {
                    rivals.entry(machine).or_insert((now, now)).1 = now;
                }
            }
        }
    }

    /// Records that a probe was not sent, so that the lack of an answer proves nothing.
    pub fn discard_probes(&mut self) {
        if let Role::Standby(standby) = &mut self.role {
            standby.unanswered_probes = 0;
        }
    }

    /// The caller must first deliver all received packets. `now` is monotonic.
    pub fn tick(&mut self, view: &View<'_>, now: Duration) -> Option<Action> {
        let fitness = (view.fitness)(self.node);
        let standing = view.ranking.standing(self.node, fitness, view.unreachable, STANDBYS);
        match &mut self.role {
            Role::Standby(standby) => {
                let action = standby.tick(view, standing, fitness, now);
                if action == Some(Action::Take) {
                    self.role = Role::Holder(Holding {
                        next_probe: now + REFRESH_INTERVAL,
                        announcements_left: ANNOUNCEMENTS,
                        ..Holding::default()
                    });
                }
                action
            }
            Role::Holder(holding) => {
                let own_priority = self.node.priority(self.address);
                let is_ahead = |node: NodeId| node.priority(self.address) > own_priority;
                if let Some(winner) = holding.winning_rival(is_ahead) {
                    let holder = Some((winner, now));
                    self.role = Role::Standby(Standby { holder, ..Standby::default() });
                    return Some(Action::YieldTo(winner.mac));
                }
                if holding.must_release(standing, view.has_carrier, now) {
                    self.role = Role::Standby(Standby::default());
                    return Some(Action::Release);
                }
                holding.tick(is_ahead, now)
            }
        }
    }
}

impl Standby {
    fn tick(
        &mut self,
        view: &View<'_>,
        standing: Standing,
        fitness: Option<Fitness>,
        now: Duration,
    ) -> Option<Action> {
        let position = match standing {
            Standing::Position(position) if view.has_carrier && view.has_rules => position,
            _ => STANDBYS,
        };
        self.is_watching = position < STANDBYS;
        if !self.is_watching {
            self.unanswered_probes = 0;
            self.verdict_at = None;
            return None;
        }
        let is_displaced =
            self.holder.and_then(|(machine, _)| machine.node).is_some_and(|holder| {
                view.unreachable.contains(&holder) || (view.fitness)(holder) < fitness
            });
        self.verdict_at = is_displaced.then(|| self.verdict_at.unwrap_or(now));
        let has_verdict = self.verdict_at.is_some_and(|at| now < at + VERDICT_TTL);
        let quiet_max = if has_verdict { QUIET_MAX_AFTER_VERDICT } else { QUIET_MAX };
        if self.holder.is_some_and(|(_, heard_at)| now < heard_at + quiet_max) {
            return None;
        }
        let probes = if has_verdict { PROBES_AFTER_VERDICT } else { PROBES_WITHOUT_VERDICT };
        if self.unanswered_probes >= probes + position * PROBES_PER_POSITION {
            return Some(Action::Take);
        }
        self.unanswered_probes += 1;
        Some(Action::Probe)
    }
}

impl Holding {
    fn winning_rival(&self, is_ahead: impl Fn(NodeId) -> bool) -> Option<Machine> {
        let wins = |(machine, (first, last)): &(&Machine, &(Duration, Duration))| {
            let is_ahead = machine.node.is_some_and(&is_ahead);
            *last - *first >= if is_ahead { YIELD_DELAY } else { YIELD_DELAY_MAX }
        };
        self.rivals.iter().find(wins).map(|(machine, _)| *machine)
    }

    fn must_release(&mut self, standing: Standing, has_carrier: bool, now: Duration) -> bool {
        let is_outclassed = standing == Standing::Outclassed || !has_carrier;
        self.outclassed_since = is_outclassed.then(|| self.outclassed_since.unwrap_or(now));
        standing == Standing::Unfit
            || self.outclassed_since.is_some_and(|since| now >= since + RELEASE_DELAY)
    }

    fn tick(&mut self, is_ahead: impl Fn(NodeId) -> bool, now: Duration) -> Option<Action> {
        self.rivals.retain(|_, (_, last)| now < *last + RIVAL_TTL);
        if !self.rivals.is_empty() {
            // Clients may have learned the rival's MAC address.
            self.announcements_left = ANNOUNCEMENTS;
            let is_behind = |machine: &Machine| machine.node.is_some_and(|node| !is_ahead(node));
            let is_winning = self.rivals.keys().all(is_behind);
            return Some(if is_winning { Action::Defend } else { Action::Probe });
        }
        // The probe comes first, so that a holder that returns from a partition finds the other one
        // before it draws the clients to itself.
        if now >= self.next_probe {
            self.next_probe = now + REFRESH_INTERVAL;
            self.announcements_left = self.announcements_left.max(1);
            return Some(Action::Probe);
        }
        if self.announcements_left == 0 || now < self.next_announcement {
            return None;
        }
        self.announcements_left -= 1;
        self.next_announcement = now + ANNOUNCEMENT_INTERVAL;
        Some(Action::Announce)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 200));
    const FIT: Fitness = Fitness { is_ready: true, level: 1 };
    const FOREIGN: Machine = Machine { mac: Mac([9; 6]), node: None };

    /// The tracker of one of two nodes.
    struct Fixture {
        tracker: Tracker,
        peer: Machine,
        fitness: BTreeMap<NodeId, Fitness>,
        unreachable: BTreeSet<NodeId>,
        has_carrier: bool,
        now: Duration,
    }

    impl Fixture {
        fn new(is_first: bool, is_held: bool) -> Self {
            let mut nodes = ["a", "b"].map(NodeId::from_name);
            nodes.sort_by_key(|node| node.priority(ADDRESS));
            Self {
                tracker: Tracker::new(ADDRESS, nodes[usize::from(is_first)], is_held),
                peer: Machine { mac: Mac([2; 6]), node: Some(nodes[usize::from(!is_first)]) },
                fitness: nodes.map(|node| (node, FIT)).into(),
                unreachable: BTreeSet::new(),
                has_carrier: true,
                now: Duration::ZERO,
            }
        }

        /// Returns the actions of some ticks, in which `responder` answers every probe.
        fn run(&mut self, ticks: usize, responder: Option<Machine>) -> Vec<Action> {
            let ranking = Ranking::new(ADDRESS, self.fitness.clone().into_iter());
            let view = View {
                ranking: &ranking,
                unreachable: &self.unreachable,
                fitness: &|node| self.fitness.get(&node).copied(),
                has_carrier: self.has_carrier,
                has_rules: true,
            };
            let mut actions = Vec::new();
            for _ in 0..ticks {
                let action = self.tracker.tick(&view, self.now);
                self.now += TICK_INTERVAL;
                if let (Some(Action::Probe | Action::Defend), Some(machine)) = (action, responder) {
                    self.tracker.receive(machine, self.now);
                }
                actions.extend(action);
            }
            actions
        }
    }

    #[test]
    fn standby_takes_the_address_only_once_the_unreachable_holder_stops_answering() {
        let mut node = Fixture::new(true, false);
        node.run(200, Some(node.peer));
        node.unreachable.extend(node.peer.node);
        node.run(20, Some(node.peer));
        assert!(!node.tracker.is_holder());
        assert!(node.run(8, None).contains(&Action::Take));
    }

    #[test]
    fn address_of_another_machine_is_reported_and_taken_once_it_is_free() {
        let mut node = Fixture::new(true, false);
        assert!(node.run(400, Some(FOREIGN)).iter().all(|action| *action == Action::Probe));
        assert_eq!(node.tracker.foreign_holder(), Some(FOREIGN.mac));
        node.run(100, None);
        assert!(node.tracker.is_holder() && node.tracker.foreign_holder().is_none());
    }

    #[test]
    fn holder_yields_to_a_machine_that_keeps_answering_but_not_to_one_packet() {
        let mut node = Fixture::new(false, true);
        node.tracker.receive(node.peer, Duration::ZERO);
        node.run(100, None);
        assert!(node.tracker.is_holder());
        let actions = node.run(100, Some(FOREIGN));
        assert!(actions.contains(&Action::YieldTo(FOREIGN.mac)), "{actions:?}");
        assert!(!actions.contains(&Action::Defend));
    }

    #[test]
    fn of_two_holders_the_second_yields_first() {
        for is_first in [false, true] {
            let mut node = Fixture::new(is_first, true);
            node.run(10, Some(node.peer));
            assert_eq!(node.tracker.is_holder(), is_first);
            node.run(50, Some(node.peer));
            assert!(!node.tracker.is_holder(), "the other holder's agent is stopped");
        }
    }

    #[test]
    fn holder_releases_at_once_if_unfit_and_after_a_delay_if_outclassed() {
        let mut node = Fixture::new(true, true);
        node.fitness.insert(node.tracker.node, Fitness { is_ready: false, ..FIT });
        assert!(!node.run(10, None).contains(&Action::Release));
        assert_eq!(node.run(100, None).last(), Some(&Action::Release));

        let mut node = Fixture::new(true, true);
        node.fitness.remove(&node.tracker.node);
        assert_eq!(node.run(100, None), [Action::Release]);
    }

    #[test]
    fn node_without_a_carrier_holds_nothing() {
        let mut node = Fixture::new(true, true);
        node.has_carrier = false;
        assert_eq!(node.run(200, None).last(), Some(&Action::Release));
    }
}
