//! Deterministically derives the faults and their target members from a seed.

use std::time::Duration;

use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::MEMBERS;

/// Which of a member's peer connections are blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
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
    PowerCutOfLyingDisks,
    /// SIGSTOP.
    Pause,
    /// Packets are dropped.
    CutOff(Cut),
}

/// The faults that a store must survive.
const SURVIVED: [Fault; 7] = [
    Fault::Kill,
    Fault::PowerCut,
    Fault::PowerCutOfAll,
    Fault::Pause,
    Fault::CutOff(Cut::Inbound),
    Fault::CutOff(Cut::Outbound),
    Fault::CutOff(Cut::Both),
];

/// One fault at one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    pub fault: Fault,
    /// The target member, as an offset from the current leader.
    pub after_leader: usize,
    /// How long the fault is held after it has taken effect.
    pub longer: Duration,
    /// Selects which unsynced data the disks lose.
    pub seed: u64,
}

/// Returns the steps of `rounds` rounds. Each round has every survivable fault in random order.
/// Most faults target the leader.
#[must_use]
pub fn schedule(rounds: usize, seed: u64) -> Vec<Step> {
    let mut luck = StdRng::seed_from_u64(seed);
    let mut steps = Vec::new();
    for _ in 0..rounds {
        let mut faults = SURVIVED;
        faults.shuffle(&mut luck);
        steps.extend(faults.map(|fault| Step {
            fault,
            after_leader: if luck.random_bool(0.7) { 0 } else { luck.random_range(1..MEMBERS) },
            longer: Duration::from_millis(luck.random_range(0..1500)),
            seed: luck.random(),
        }));
    }
    steps
}
