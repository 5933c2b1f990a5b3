//! The failure detector's state machine. Pure: its inputs are ticks and packets, and its outputs
//! are packets and [`Verdicts`].
//!
//! A node monitors its successors in a ring. When a successor stops responding, the node gossips a
//! report, and each node that receives the report probes the reported peer. Indirect probes follow
//! SWIM (Das, Gupta and Motivala, 2002), and self-suspicion follows Lifeguard (Dadgar, Phillips and
//! Currey, 2018).
//!
//! Invariant: a peer is declared unreachable only if this node's own probes go unanswered, and only
//! if the peer has responded before.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    time::Duration,
};

use kontiki_backoff::Exponential;
use rand::{SeedableRng, rngs::SmallRng};

use super::{Verdicts, ring::Ring, silence::Silence};

/// The interval between calls to [`Detector::tick`].
pub const TICK_INTERVAL: Duration = Duration::from_millis(100);
const MONITOR_PERIOD_TICKS: u64 = 2;
/// Probe period for peers that are unreachable or have never responded, and for the sweep over all
/// peers.
const SLOW_PERIOD_TICKS: u64 = 5;
const FULL_SIZE_PERIOD_TICKS: u64 = 10;

/// Number of responsive successors that a node monitors. `MONITORED_MAX` is the limit including
/// unresponsive successors.
const MONITORED_RESPONSIVE: usize = 4;
const MONITORED_MAX: usize = 16;
/// Consecutive missed probes after which a peer is reported by gossip. After `UNREACHABLE_MISSES`,
/// the peer is declared unreachable.
const REPORT_MISSES: u32 = 4;
const UNREACHABLE_MISSES: u32 = 8;
/// Number of consecutive lost full-size probes after which the path to a peer is considered failed.
const PATH_FAILURE_MISSES: u32 = 8;

/// Maximum number of unmonitored peers probed per tick. `UNVERIFIED_PROBES_MAX` limits the
/// unverified peers probed per sweep step.
const PROBES_MAX: usize = 64;
const UNVERIFIED_PROBES_MAX: usize = 25;
/// The number of nodes that receive a report or a request for an indirect probe.
const FANOUT: usize = 6;
const HOPS_MAX: u8 = 12;
/// After a report about a peer is sent or forwarded, further reports about the same peer are not
/// forwarded for this long.
const REPORT_TTL: Duration = Duration::from_secs(1);
/// How long a peer counts as indirectly reachable after a successful indirect probe.
const INDIRECT_TTL: Duration = Duration::from_secs(5);

/// A gap between two ticks that exceeds this duration means that this node is overloaded or was
/// paused.
const TICK_GAP_MAX: Duration = Duration::from_millis(400);
const OVERLOAD_TTL: Duration = Duration::from_secs(2);
/// The hold-down time: how long an unreachable peer must keep responding before it receives traffic
/// again. The time doubles each time the peer fails within [`FLAP_TTL`] of a recovery.
const HOLD_DOWN: Exponential = Exponential::new(Duration::from_secs(2), Duration::from_secs(16));
const FLAP_TTL: Duration = Duration::from_secs(30);
/// Upper limit on the reported time that a peer has been unresponsive. The time is rounded down to
/// a power of two, because each change causes an API write.
const UNRESPONSIVE_SECONDS_MAX: u64 = 64;

/// A message between nodes. An outgoing probe is an ICMP echo request; an incoming probe is the
/// echo reply from the peer's kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packet {
    Probe,
    FullSizeProbe,
    /// Reports the given node as unresponsive, with the remaining hop count.
    Report(Ipv4Addr, u8),
    /// Requests an indirect probe of the given node. When sent to that node itself, it acts as a
    /// UDP probe, which still succeeds if a firewall starts dropping ICMP.
    IndirectProbe(Ipv4Addr),
    /// The response to a successful `IndirectProbe`.
    IndirectAck(Ipv4Addr),
    /// A node's response to an `IndirectProbe` of itself when it has booted but is not running its
    /// pods yet.
    Booting,
}

/// The state of a peer that is or recently was monitored or suspected. All times use the clock
/// passed to `tick`.
#[derive(Default)]
struct Peer {
    /// Whether the peer is suspected to be down. A suspected peer is probed until it responds.
    is_suspected: bool,
    is_probe_pending: bool,
    misses: u32,
    full_size_misses: u32,
    probed_at: Duration,
    unresponsive_since: Duration,
    is_unreachable: bool,
    /// Whether the peer's failure is known not to be this node's own. Such a peer says nothing
    /// about the next failure.
    is_known_down: bool,
    silence: Silence,
    responsive_since: Option<Duration>,
    /// Consecutive failures that followed a recovery within [`FLAP_TTL`].
    flaps: u32,
    flaps_until: Duration,
    reported_until: Duration,
    reached_indirectly_until: Duration,
    /// The nodes that sent an `IndirectProbe` for this peer and are waiting for the result.
    requesters: BTreeSet<Ipv4Addr>,
}

impl Peer {
    fn declare_unreachable(&mut self, now: Duration) {
        self.flaps = if now < self.flaps_until { self.flaps.saturating_add(1) } else { 0 };
        self.is_unreachable = true;
    }

    fn is_down(&self) -> bool {
        self.is_unreachable && self.misses >= UNREACHABLE_MISSES
    }
}

pub struct Detector {
    self_address: Ipv4Addr,
    ring: Ring,
    /// The peers that have never responded.
    unverified: BTreeSet<Ipv4Addr>,
    peers: BTreeMap<Ipv4Addr, Peer>,
    monitored: Vec<Ipv4Addr>,
    /// The position of the sweep over all peers.
    sweep_cursor: Ipv4Addr,
    /// The position of the sweep over unverified peers.
    unverified_cursor: Ipv4Addr,
    self_probe_misses: u32,
    ticks: u64,
    now: Duration,
    overloaded_until: Duration,
    rng: SmallRng,
    /// See [`Packet::Booting`].
    pub is_booting: bool,
    /// The peers whose Node is not Ready.
    pub not_ready: BTreeSet<Ipv4Addr>,
    /// The packets to send, with their destinations.
    pub outbox: Vec<(Ipv4Addr, Packet)>,
}

impl Detector {
    /// Creates a detector from the previous process's state: `verified` holds the peers that had
    /// responded, and `unreachable` holds the peers that were declared unreachable.
    pub fn new(
        self_address: Ipv4Addr,
        verified: Ring,
        unreachable: &BTreeSet<Ipv4Addr>,
        seed: u64,
    ) -> Self {
        let down = || Peer { is_unreachable: true, ..Peer::default() };
        Self {
            self_address,
            ring: verified,
            unverified: BTreeSet::new(),
            peers: unreachable.iter().map(|address| (*address, down())).collect(),
            monitored: Vec::new(),
            sweep_cursor: self_address,
            unverified_cursor: self_address,
            self_probe_misses: 0,
            ticks: 0,
            now: Duration::ZERO,
            overloaded_until: Duration::ZERO,
            rng: SmallRng::seed_from_u64(seed),
            is_booting: false,
            not_ready: BTreeSet::new(),
            outbox: Vec::new(),
        }
    }

    pub fn set_members(&mut self, ring: Ring) {
        self.unverified = ring
            .after(self.self_address)
            .filter(|peer| self.unverified.contains(peer) || !self.ring.contains(*peer))
            .collect();
        self.peers.retain(|peer, _| ring.contains(*peer));
        self.ring = ring;
    }

    /// Returns the peers that have responded at least once.
    pub fn verified(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.ring.after(self.self_address).filter(|peer| !self.unverified.contains(peer))
    }

    /// Returns the peers that do not count when this node decides whether to suspect itself.
    pub fn known_down(&self) -> BTreeSet<Ipv4Addr> {
        let known_down = self.peers.iter().filter(|(_, peer)| peer.is_known_down);
        known_down.map(|(address, _)| *address).collect()
    }

    /// Restores the previous process's [`Self::known_down`].
    pub fn restore_known_down(&mut self, known_down: &BTreeSet<Ipv4Addr>) {
        for (address, peer) in &mut self.peers {
            peer.is_known_down = known_down.contains(address);
        }
    }

    /// Advances the detector by one tick. The caller must first deliver all received packets. `now`
    /// is monotonic and starts at zero.
    pub fn tick(&mut self, now: Duration) {
        let is_late = now > std::mem::replace(&mut self.now, now) + TICK_GAP_MAX;
        if is_late {
            self.overloaded_until = now + OVERLOAD_TTL;
        } else {
            self.count_misses();
            self.mark_known_down();
        }
        if is_late || !self.is_icmp_working() || self.suspects_most_peers() {
            self.peers.values_mut().for_each(|peer| peer.silence = Silence::default());
        }
        self.select_monitored();
        if self.ticks.is_multiple_of(SLOW_PERIOD_TICKS) {
            self.sweep();
        }
        self.send_probes();
        self.ticks += 1;
    }

    pub fn receive(&mut self, sender: Ipv4Addr, packet: Packet) {
        match packet {
            Packet::Probe if sender == self.self_address => self.self_probe_misses = 0,
            _ if !self.ring.contains(sender) => {}
            Packet::Probe | Packet::FullSizeProbe => {
                self.unverified.remove(&sender);
                self.record_response(sender, packet);
            }
            Packet::Booting => self.record_response(sender, packet),
            Packet::IndirectAck(subject) if subject == sender => {
                self.record_response(sender, packet);
            }
            Packet::IndirectAck(subject) => {
                self.peers
                    .entry(subject)
                    .and_modify(|peer| peer.reached_indirectly_until = self.now + INDIRECT_TTL);
            }
            Packet::IndirectProbe(subject) if subject == self.self_address => {
                self.outbox.push((
                    sender,
                    if self.is_booting { Packet::Booting } else { Packet::IndirectAck(subject) },
                ));
            }
            Packet::IndirectProbe(subject) => {
                if let Some(peer) =
                    self.suspect(subject).filter(|peer| peer.requesters.len() < MONITORED_MAX)
                {
                    peer.requesters.insert(sender);
                }
            }
            Packet::Report(subject, hops) => {
                let now = self.now;
                if let Some(peer) =
                    self.suspect(subject).filter(|peer| hops > 0 && peer.reported_until <= now)
                {
                    peer.reported_until = now + REPORT_TTL;
                    self.gossip(subject, Packet::Report(subject, hops.min(HOPS_MAX) - 1));
                }
            }
        }
    }

    pub fn verdicts(&self) -> Verdicts {
        if !self.is_icmp_working() {
            return Verdicts::default();
        }
        let is_confident = !self.suspects_most_peers();
        let unresponsive_for = |peer: &Peer| {
            let seconds =
                (self.now - peer.unresponsive_since).as_secs().min(UNRESPONSIVE_SECONDS_MAX);
            is_confident.then(|| {
                Duration::from_secs(seconds.checked_ilog2().map_or(0, |exponent| 1 << exponent))
            })
        };
        let lost = self
            .monitored()
            .filter(|(_, peer)| peer.is_down() && peer.reached_indirectly_until <= self.now);
        let failed =
            self.monitored().filter(|(_, peer)| peer.full_size_misses > PATH_FAILURE_MISSES);
        Verdicts {
            is_icmp_working: true,
            unreachable: self
                .peers
                .iter()
                .filter(|(_, peer)| peer.is_unreachable)
                .map(|(address, _)| *address)
                .collect(),
            silent: self
                .peers
                .iter()
                .filter(|(_, peer)| peer.is_down() && peer.silence.is_confirmed())
                .map(|(address, _)| *address)
                .collect(),
            lost: lost.map(|(address, peer)| (address, unresponsive_for(peer))).collect(),
            failed_paths: failed
                .map(|(address, peer)| (address, peer.misses < REPORT_MISSES))
                .collect(),
        }
    }

    fn is_icmp_working(&self) -> bool {
        self.self_probe_misses <= 2
    }

    fn monitored(&self) -> impl Iterator<Item = (Ipv4Addr, &Peer)> {
        self.monitored.iter().filter_map(|address| Some((*address, self.peers.get(address)?)))
    }

    /// Whether most of the verified, monitored peers are unresponsive, which suggests a fault on
    /// this node. A single unresponsive peer never counts as a majority, so that detection works in
    /// a two-node cluster. Peers that are known to be down are left out.
    fn suspects_most_peers(&self) -> bool {
        let counted = || {
            self.monitored()
                .filter(|(address, peer)| !peer.is_known_down && !self.unverified.contains(address))
        };
        let unresponsive = counted().filter(|(_, peer)| peer.misses >= REPORT_MISSES).count();
        unresponsive > 1 && 2 * unresponsive > counted().count()
    }

    /// A peer is known to be down if it failed while most others responded, or if its Node is not
    /// Ready and another peer responds. Readiness alone is no evidence: a server that is cut off
    /// marks all other Nodes as not Ready.
    fn mark_known_down(&mut self) {
        let is_confident = !self.suspects_most_peers();
        let reaches_a_peer =
            self.monitored().any(|(_, peer)| peer.misses == 0 && !peer.probed_at.is_zero());
        for (address, peer) in &mut self.peers {
            // The additional miss leaves time to notice peers that failed at the same moment.
            let has_stayed_down = peer.is_unreachable && peer.misses > UNREACHABLE_MISSES;
            peer.is_known_down |= has_stayed_down
                && (is_confident || (reaches_a_peer && self.not_ready.contains(address)));
        }
    }

    /// Marks a peer as suspected and returns its state. Returns `None` for this node, a non-member
    /// or a peer that has never responded.
    fn suspect(&mut self, address: Ipv4Addr) -> Option<&mut Peer> {
        let is_verified = address != self.self_address
            && self.ring.contains(address)
            && !self.unverified.contains(&address);
        let peer = is_verified.then(|| self.peers.entry(address).or_default())?;
        peer.is_suspected = true;
        Some(peer)
    }

    fn gossip(&mut self, subject: Ipv4Addr, packet: Packet) {
        let receivers = self.ring.sample(&mut self.rng, FANOUT, [self.self_address, subject]);
        self.outbox.extend(receivers.into_iter().map(|receiver| (receiver, packet)));
    }

    fn record_response(&mut self, sender: Ipv4Addr, packet: Packet) {
        let Some(peer) = self.peers.get_mut(&sender) else { return };
        // Lost full-size probes do not indicate an MTU problem if small probes were lost too.
        if packet == Packet::FullSizeProbe
            || peer.misses >= UNREACHABLE_MISSES
            || matches!(packet, Packet::IndirectAck(_))
        {
            peer.full_size_misses = 0;
        }
        peer.is_suspected = false;
        peer.is_probe_pending = false;
        peer.misses = 0;
        peer.is_known_down = false;
        peer.silence = Silence::default();
        self.outbox.extend(
            std::mem::take(&mut peer.requesters)
                .into_iter()
                .map(|to| (to, Packet::IndirectAck(sender))),
        );
        peer.responsive_since.take_if(|_| packet == Packet::Booting);
        if peer.is_unreachable
            && *peer.responsive_since.get_or_insert(self.now) + HOLD_DOWN.delay(peer.flaps)
                <= self.now
        {
            peer.is_unreachable = false;
            peer.flaps_until = self.now + FLAP_TTL;
        }
    }

    fn count_misses(&mut self) {
        let suspects_itself = self.suspects_most_peers() || self.now < self.overloaded_until;
        let limit = if suspects_itself { UNREACHABLE_MISSES * 3 / 2 } else { UNREACHABLE_MISSES };
        let mut reports = Vec::new();
        for (address, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.is_probe_pending) {
            if peer.misses == 0 {
                peer.unresponsive_since = peer.probed_at;
            }
            peer.is_probe_pending = false;
            peer.misses = peer.misses.saturating_add(1);
            // A probe from before a late tick must not start the silence.
            if self.now <= peer.probed_at + TICK_GAP_MAX {
                peer.silence.record_miss(peer.probed_at);
            }
            peer.is_suspected = !self.unverified.contains(address);
            if peer.misses >= REPORT_MISSES {
                peer.responsive_since = None;
            }
            if peer.is_suspected
                && !peer.is_unreachable
                && (peer.misses == REPORT_MISSES || peer.misses >= limit)
            {
                peer.reported_until = self.now + REPORT_TTL;
                reports.push(*address);
                if peer.misses >= limit {
                    peer.declare_unreachable(self.now);
                }
            }
        }
        for subject in reports {
            self.gossip(subject, Packet::Report(subject, HOPS_MAX));
        }
    }

    fn select_monitored(&mut self) {
        self.monitored.clear();
        let mut responsive = 0;
        for address in self.ring.after(self.self_address).take(MONITORED_MAX) {
            self.monitored.push(address);
            responsive +=
                usize::from(self.peers.entry(address).or_default().misses < REPORT_MISSES);
            if responsive == MONITORED_RESPONSIVE {
                break;
            }
        }
        self.peers.retain(|address, peer| {
            let is_recent = self.now < peer.flaps_until.max(peer.reported_until);
            peer.is_suspected
                || peer.is_unreachable
                || is_recent
                || self.monitored.contains(address)
        });
    }

    /// Advances a round-robin sweep over all peers. The sweep verifies new peers and finds broken
    /// paths to peers that this node does not monitor.
    fn sweep(&mut self) {
        let next = self.ring.after(self.sweep_cursor).next().unwrap_or(self.sweep_cursor);
        self.suspect(next);
        self.sweep_cursor = next;
        let start = self.unverified_cursor;
        for address in self
            .unverified
            .range(start..)
            .chain(self.unverified.range(..start))
            .take(UNVERIFIED_PROBES_MAX)
        {
            self.outbox.push((*address, Packet::Probe));
            self.unverified_cursor = *address;
        }
        self.self_probe_misses = self.self_probe_misses.saturating_add(1);
        self.outbox.push((self.self_address, Packet::Probe));
    }

    /// Returns the peers to probe in this tick, in priority order: monitored peers, then suspected
    /// peers with the most missed probes first, then peers that are already down.
    fn due_peers(&self) -> Vec<Ipv4Addr> {
        let priority = |(address, peer): (&Ipv4Addr, &Peer)| {
            let is_monitored = self.monitored.contains(address);
            let (period, progress) = match () {
                () if peer.is_down() && peer.silence.is_confirming(self.now) => (1, 0),
                () if peer.is_down() || self.unverified.contains(address) => (SLOW_PERIOD_TICKS, 0),
                () if peer.is_suspected || peer.is_unreachable => (1, 1 + peer.misses),
                () if is_monitored => (MONITOR_PERIOD_TICKS, 0),
                () => return None,
            };
            self.ticks.is_multiple_of(period).then_some((
                !is_monitored,
                u32::MAX - progress,
                peer.probed_at,
                *address,
            ))
        };
        let mut due: Vec<_> = self.peers.iter().filter_map(priority).collect();
        due.sort_unstable();
        due.into_iter()
            .take(self.monitored.len() + PROBES_MAX)
            .map(|(.., address)| address)
            .collect()
    }

    fn send_probes(&mut self) {
        for address in self.due_peers() {
            let peer = self.peers.entry(address).or_default();
            peer.is_probe_pending = true;
            peer.probed_at = self.now;
            self.outbox.push((address, Packet::Probe));
            let misses = if peer.is_suspected { peer.misses } else { 0 };
            if misses > 0 && (!peer.is_down() || peer.silence.is_confirming(self.now)) {
                self.outbox.push((address, Packet::Probe));
            }
            if misses > 1 || peer.is_unreachable {
                self.outbox.push((address, Packet::IndirectProbe(address)));
            }
            if misses >= REPORT_MISSES && self.monitored.contains(&address) {
                self.gossip(address, Packet::IndirectProbe(address));
            }
        }
        for address in
            self.monitored.iter().filter(|_| self.ticks.is_multiple_of(FULL_SIZE_PERIOD_TICKS))
        {
            self.peers
                .entry(*address)
                .and_modify(|peer| peer.full_size_misses = peer.full_size_misses.saturating_add(1));
            self.outbox.push((*address, Packet::FullSizeProbe));
        }
    }
}
