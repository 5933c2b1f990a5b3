//! Derives the faults and their target members from a seed. Pure.

use std::time::Duration;

use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::MEMBERS;

/// Which connections between a member and the others are dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Those of the others to it.
    Inbound,
    /// Its own to the others.
    Outbound,
    /// All.
    Both,
}

/// What goes wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// `kill -9`: its disk keeps what was not synced yet.
    Kill,
    /// It dies, and its disk loses what was not synced.
    PowerCut,
    /// The same for all at once.
    PowerCutOfAll,
    /// The same after writes whose fsync the disks only pretended. No store survives it: it is there to be found.
    PowerCutOfLyingDisks,
    /// SIGSTOP.
    Pause,
    /// Packets are dropped.
    CutOff(Cut),
}

/// What a store must survive.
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
    /// What.
    pub fault: Fault,
    /// Whom: so many places after the member that leads then.
    pub after_leader: usize,
    /// How long it lasts beyond what it takes to have its effect.
    pub longer: Duration,
    /// For what disks lose.
    pub seed: u64,
}

/// Rounds of which each has every fault once; mostly they hit the leader.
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
