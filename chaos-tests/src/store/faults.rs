//! Deterministically derives the faults and their target members from a seed.

use std::time::Duration;

use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::MEMBERS;

/// Which of a member's peer connections are blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Connections from the member's peers.
    Inbound,
    /// Connections to the member's peers.
    Outbound,
    Both,
}

/// A fault to inject into the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// `kill -9`. Unsynced data survives.
    Kill,
    /// Kills the member and discards its unsynced data.
    PowerCut,
    /// A power failure on all members at once.
    PowerCutOfAll,
    /// A power failure on all members after their disks ignored fsync. No store survives this; it
    /// verifies the checkers.
    PowerCutWithIgnoredFsync,
    /// SIGSTOP.
    Pause,
    /// Packets are dropped.
    Partition(Direction),
}

/// The faults that a store must survive.
const SURVIVABLE: [Fault; 7] = [
    Fault::Kill,
    Fault::PowerCut,
    Fault::PowerCutOfAll,
    Fault::Pause,
    Fault::Partition(Direction::Inbound),
    Fault::Partition(Direction::Outbound),
    Fault::Partition(Direction::Both),
];

/// One fault at one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    pub fault: Fault,
    /// The target member, as an offset from the current leader.
    pub leader_offset: usize,
    /// How long the fault is held after it has taken effect.
    pub extra_hold: Duration,
    /// Selects which unsynced data the disks lose.
    pub seed: u64,
}

/// Returns the steps of `rounds` rounds. Each round has every survivable fault in random order.
/// Most faults target the leader.
#[must_use]
pub fn schedule(rounds: usize, seed: u64) -> Vec<Step> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut steps = Vec::new();
    for _ in 0..rounds {
        let mut faults = SURVIVABLE;
        faults.shuffle(&mut rng);
        steps.extend(faults.map(|fault| Step {
            fault,
            leader_offset: if rng.random_bool(0.7) { 0 } else { rng.random_range(1..MEMBERS) },
            extra_hold: Duration::from_millis(rng.random_range(0..1500)),
            seed: rng.random(),
        }));
    }
    steps
}
