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

use rand::{SeedableRng, rngs::SmallRng};

use super::{Verdicts, ring::Ring};

/// The interval between calls to [`Detector::tick`]. The integer `*_PERIOD` constants are measured
/// in ticks.
pub const TICK: Duration = Duration::from_millis(100);
const MONITOR_PERIOD: u64 = 2;
/// Probe period for peers that are unreachable or have never responded, and for the sweep over all
/// peers.
const SLOW_PERIOD: u64 = 5;
const FULL_SIZE_PERIOD: u64 = 10;

/// Number of responsive successors that a node monitors. `MONITORED_MAX` is the limit including
/// unresponsive successors.
const MONITORED: usize = 4;
const MONITORED_MAX: usize = 16;
/// Consecutive missed probes after which a peer is reported by gossip. After `VERDICT_MISSES`, the
/// peer is declared unreachable.
const REPORT_MISSES: u32 = 4;
const VERDICT_MISSES: u32 = 8;
/// Number of consecutive lost full-size probes after which the path to a peer is considered failed.
const PATH_MISSES: u32 = 8;

/// Maximum number of unmonitored peers probed per tick. `FIRST_PROBES_MAX` limits the unverified
/// peers probed per sweep step.
const PROBES_MAX: usize = 64;
const FIRST_PROBES_MAX: usize = 25;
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
const LATE: Duration = Duration::from_millis(400);
const LATE_TTL: Duration = Duration::from_secs(2);
/// Initial hold-down time: how long an unreachable peer must keep responding before it receives
/// traffic again. The time doubles, up to `HOLD_MAX`, each time the peer fails within [`FLAP_TTL`]
/// of a recovery.
const HOLD_MIN: Duration = Duration::from_secs(2);
const HOLD_MAX: Duration = Duration::from_secs(16);
const FLAP_TTL: Duration = Duration::from_secs(30);
/// Upper limit on the reported time that a peer has been unresponsive. The time is rounded down to
/// a power of two, because each change causes an API write.
const SILENCE_SECONDS_MAX: u64 = 64;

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
    Check(Ipv4Addr),
    /// The response to a successful `Check`.
    Reached(Ipv4Addr),
    /// A node's response to a `Check` of itself when it has booted but is not running its pods yet.
    Booting,
}

/// The state of a peer that is or recently was monitored or suspected. All times use the clock
/// passed to `tick`.
#[derive(Default)]
struct Peer {
    /// Whether the peer is suspected to be down. A suspected peer is probed until it responds.
    is_suspected: bool,
    is_awaited: bool,
    misses: u32,
    full_size_misses: u32,
    probed_at: Duration,
    silent_since: Duration,
    is_unreachable: bool,
    responsive_since: Option<Duration>,
    hold: Duration,
    flaps_until: Duration,
    reported_until: Duration,
    reached_indirectly_until: Duration,
    /// The nodes that sent a `Check` for this peer and are waiting for the result.
    requesters: BTreeSet<Ipv4Addr>,
}

impl Peer {
    fn declare_unreachable(&mut self, now: Duration) {
        self.hold = if now < self.flaps_until { HOLD_MAX.min(2 * self.hold) } else { HOLD_MIN };
        self.is_unreachable = true;
    }

    fn is_down(&self) -> bool {
        self.is_unreachable && self.misses >= VERDICT_MISSES
    }
}

pub struct Detector {
    own: Ipv4Addr,
    ring: Ring,
    /// The peers that have never responded.
    unverified: BTreeSet<Ipv4Addr>,
    peers: BTreeMap<Ipv4Addr, Peer>,
    monitored: Vec<Ipv4Addr>,
    /// The current positions of the sweep over all peers and of the sweep over unverified peers.
    cursors: [Ipv4Addr; 2],
    own_misses: u32,
    ticks: u64,
    now: Duration,
    late_until: Duration,
    random: SmallRng,
    /// See [`Packet::Booting`].
    pub is_booting: bool,
    /// The packets to send, with their destinations.
    pub outbox: Vec<(Ipv4Addr, Packet)>,
}

impl Detector {
    /// Creates a detector from the previous process's state: `verified` holds the peers that had
    /// responded, and `unreachable` holds the peers that were declared unreachable.
    pub fn new(own: Ipv4Addr, verified: Ring, unreachable: &BTreeSet<Ipv4Addr>, seed: u64) -> Self {
        let down = || Peer { is_unreachable: true, hold: HOLD_MIN, ..Peer::default() };
        Self {
            own,
            ring: verified,
            unverified: BTreeSet::new(),
            peers: unreachable.iter().map(|address| (*address, down())).collect(),
            monitored: Vec::new(),
            cursors: [own; 2],
            own_misses: 0,
            ticks: 0,
            now: Duration::ZERO,
            late_until: Duration::ZERO,
            random: SmallRng::seed_from_u64(seed),
            is_booting: false,
            outbox: Vec::new(),
        }
    }

    pub fn set_members(&mut self, ring: Ring) {
        self.unverified = ring
            .after(self.own)
            .filter(|peer| self.unverified.contains(peer) || !self.ring.contains(*peer))
            .collect();
        self.peers.retain(|peer, _| ring.contains(*peer));
        self.ring = ring;
    }

    /// Returns the peers that have responded at least once.
    pub fn verified(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.ring.after(self.own).filter(|peer| !self.unverified.contains(peer))
    }

    /// Advances the detector by one tick. The caller must first deliver all received packets. `now`
    /// is monotonic and starts at zero.
    pub fn tick(&mut self, now: Duration) {
        let is_late = now > std::mem::replace(&mut self.now, now) + LATE;
        if is_late {
            self.late_until = now + LATE_TTL;
        } else {
            self.count_misses();
        }
        self.select_monitored();
        if self.ticks.is_multiple_of(SLOW_PERIOD) {
            self.sweep();
        }
        self.send_probes();
        self.ticks += 1;
    }

    pub fn receive(&mut self, sender: Ipv4Addr, packet: Packet) {
        match packet {
            Packet::Probe if sender == self.own => self.own_misses = 0,
            _ if !self.ring.contains(sender) => {}
            Packet::Probe | Packet::FullSizeProbe => {
                self.unverified.remove(&sender);
                self.record_response(sender, packet);
            }
            Packet::Booting => self.record_response(sender, packet),
            Packet::Reached(subject) if subject == sender => self.record_response(sender, packet),
            Packet::Reached(subject) => {
                self.peers
                    .entry(subject)
                    .and_modify(|peer| peer.reached_indirectly_until = self.now + INDIRECT_TTL);
            }
            Packet::Check(subject) if subject == self.own => {
                self.outbox.push((
                    sender,
                    if self.is_booting { Packet::Booting } else { Packet::Reached(subject) },
                ));
            }
            Packet::Check(subject) => {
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
        if self.own_misses > 2 {
            return Verdicts::default();
        }
        let is_confident = !self.suspects_most_peers();
        let silence = |peer: &Peer| {
            let seconds = (self.now - peer.silent_since).as_secs().min(SILENCE_SECONDS_MAX);
            is_confident.then(|| {
                Duration::from_secs(seconds.checked_ilog2().map_or(0, |exponent| 1 << exponent))
            })
        };
        let lost = self
            .monitored()
            .filter(|(_, peer)| peer.is_down() && peer.reached_indirectly_until <= self.now);
        let failed = self.monitored().filter(|(_, peer)| peer.full_size_misses > PATH_MISSES);
        Verdicts {
            echo: true,
            unreachable: self
                .peers
                .iter()
                .filter(|(_, peer)| peer.is_unreachable)
                .map(|(address, _)| *address)
                .collect(),
            lost: lost.map(|(address, peer)| (address, silence(peer))).collect(),
            failed_paths: failed
                .map(|(address, peer)| (address, peer.misses < REPORT_MISSES))
                .collect(),
        }
    }

    fn monitored(&self) -> impl Iterator<Item = (Ipv4Addr, &Peer)> {
        self.monitored.iter().filter_map(|address| Some((*address, self.peers.get(address)?)))
    }

    /// Whether most of the verified, monitored peers are unresponsive, which suggests a fault on
    /// this node. A single unresponsive peer never counts as a majority, so that detection works in
    /// a two-node cluster.
    fn suspects_most_peers(&self) -> bool {
        let verified =
            || self.monitored().filter(|(address, _)| !self.unverified.contains(address));
        let silent = verified().filter(|(_, peer)| peer.misses >= REPORT_MISSES).count();
        silent > 1 && 2 * silent > verified().count()
    }

    /// Marks a peer as suspected and returns its state. Returns `None` for this node, a non-member
    /// or a peer that has never responded.
    fn suspect(&mut self, address: Ipv4Addr) -> Option<&mut Peer> {
        let is_verified = address != self.own
            && self.ring.contains(address)
            && !self.unverified.contains(&address);
        let peer = is_verified.then(|| self.peers.entry(address).or_default())?;
        peer.is_suspected = true;
        Some(peer)
    }

    fn gossip(&mut self, subject: Ipv4Addr, packet: Packet) {
        let receivers = self.ring.sample(&mut self.random, FANOUT, [self.own, subject]);
        self.outbox.extend(receivers.into_iter().map(|receiver| (receiver, packet)));
    }

    fn record_response(&mut self, sender: Ipv4Addr, packet: Packet) {
        let Some(peer) = self.peers.get_mut(&sender) else { return };
        // Lost full-size probes do not indicate an MTU problem if small probes were lost too.
        if packet == Packet::FullSizeProbe
            || peer.misses >= VERDICT_MISSES
            || matches!(packet, Packet::Reached(_))
        {
            peer.full_size_misses = 0;
        }
        (peer.is_suspected, peer.is_awaited, peer.misses) = (false, false, 0);
        self.outbox.extend(
            std::mem::take(&mut peer.requesters)
                .into_iter()
                .map(|to| (to, Packet::Reached(sender))),
        );
        peer.responsive_since.take_if(|_| packet == Packet::Booting);
        if peer.is_unreachable
            && *peer.responsive_since.get_or_insert(self.now) + peer.hold <= self.now
        {
            (peer.is_unreachable, peer.flaps_until) = (false, self.now + FLAP_TTL);
        }
    }

    fn count_misses(&mut self) {
        let suspects_itself = self.suspects_most_peers() || self.now < self.late_until;
        let limit = if suspects_itself { VERDICT_MISSES * 3 / 2 } else { VERDICT_MISSES };
        let mut reports = Vec::new();
        for (address, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.is_awaited) {
            if peer.misses == 0 {
                peer.silent_since = peer.probed_at;
            }
            (peer.is_awaited, peer.misses) = (false, peer.misses.saturating_add(1));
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
        for address in self.ring.after(self.own).take(MONITORED_MAX) {
            self.monitored.push(address);
            responsive +=
                usize::from(self.peers.entry(address).or_default().misses < REPORT_MISSES);
            if responsive == MONITORED {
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
        let [any, unverified] = self.cursors;
        let next = self.ring.after(any).next().unwrap_or(any);
        self.suspect(next);
        self.cursors[0] = next;
        for address in self
            .unverified
            .range(unverified..)
            .chain(self.unverified.range(..unverified))
            .take(FIRST_PROBES_MAX)
        {
            self.outbox.push((*address, Packet::Probe));
            self.cursors[1] = *address;
        }
        self.own_misses = self.own_misses.saturating_add(1);
        self.outbox.push((self.own, Packet::Probe));
    }

    /// Returns the peers to probe in this tick, in priority order: monitored peers, then suspected
    /// peers with the most missed probes first, then peers that are already down.
    fn due(&self) -> Vec<Ipv4Addr> {
        let priority = |(address, peer): (&Ipv4Addr, &Peer)| {
            let is_monitored = self.monitored.contains(address);
            let (period, progress) = match () {
                () if peer.is_down() || self.unverified.contains(address) => (SLOW_PERIOD, 0),
                () if peer.is_suspected || peer.is_unreachable => (1, 1 + peer.misses),
                () if is_monitored => (MONITOR_PERIOD, 0),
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
        for address in self.due() {
            let peer = self.peers.entry(address).or_default();
            (peer.is_awaited, peer.probed_at) = (true, self.now);
            self.outbox.push((address, Packet::Probe));
            let misses = if peer.is_suspected { peer.misses } else { 0 };
            if misses > 0 && !peer.is_down() {
                self.outbox.push((address, Packet::Probe));
            }
            if misses > 1 || peer.is_unreachable {
                self.outbox.push((address, Packet::Check(address)));
            }
            if misses >= REPORT_MISSES && self.monitored.contains(&address) {
                self.gossip(address, Packet::Check(address));
            }
        }
        for address in self.monitored.iter().filter(|_| self.ticks.is_multiple_of(FULL_SIZE_PERIOD))
        {
            self.peers
                .entry(*address)
                .and_modify(|peer| peer.full_size_misses = peer.full_size_misses.saturating_add(1));
            self.outbox.push((*address, Packet::FullSizeProbe));
        }
    }
}
