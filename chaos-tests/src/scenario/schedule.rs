//! Deterministically derives the time and target of each fault from a scenario, the cluster's nodes
//! and a seed.

use std::time::Duration;

use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::{
    faults::{Fault, Target},
    list::Scenario,
};
use crate::cluster::ClusterHandle;

/// Range of the delay before a fault, in milliseconds.
const DELAY_MS: std::ops::Range<u64> = 500..2_500;

/// One fault on one target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// Delay before the fault.
    pub delay: Duration,
    pub fault: Fault,
    /// The target node; empty for the whole cluster.
    pub node: String,
    /// Seed for randomness within the fault.
    pub seed: u64,
}

fn target_nodes(target: Target, handle: &ClusterHandle, rng: &mut StdRng) -> Vec<String> {
    let choose_one = |mut nodes: Vec<String>, rng: &mut StdRng| {
        let chosen = if nodes.is_empty() { 0 } else { rng.random_range(0..nodes.len()) };
        nodes.drain(..).skip(chosen).take(1).collect()
    };
    match target {
        Target::Servers => handle.servers(),
        Target::Agents => handle.agents(),
        Target::OneServer => choose_one(handle.servers(), rng),
        Target::OneAgent => choose_one(handle.agents(), rng),
        Target::Cluster => vec![String::new()],
    }
}

/// Returns the steps of a scenario, shuffled within each round.
#[must_use]
pub fn schedule(scenario: &Scenario, handle: &ClusterHandle, seed: u64) -> Vec<Step> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut steps = Vec::new();
    for _ in 0..scenario.rounds {
        let mut round: Vec<(Fault, String)> = Vec::new();
        for (fault, target) in scenario.faults {
            round.extend(
                target_nodes(*target, handle, &mut rng).into_iter().map(|node| (*fault, node)),
            );
        }
        round.shuffle(&mut rng);
        for (fault, node) in round {
            let delay = Duration::from_millis(rng.random_range(DELAY_MS));
            steps.push(Step { delay, fault, node, seed: rng.random() });
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::ClusterSize, scenario::list::LONG};

    #[test]
    fn schedule_is_reproducible_and_covers_every_target() {
        let handle = ClusterHandle {
            name: "x".into(),
            root: "/x".into(),
            size: ClusterSize { servers: 3, agents: 2 },
        };
        for scenario in LONG {
            let steps = schedule(&scenario, &handle, 7);
            assert_eq!(steps, schedule(&scenario, &handle, 7));
            let count = |target: &Target| match target {
                Target::Servers => 3,
                Target::Agents => 2,
                _ => 1,
            };
            let expected: usize = scenario.faults.iter().map(|(_, target)| count(target)).sum();
            assert_eq!(steps.len(), expected * scenario.rounds, "{}", scenario.name);
            assert!(
                steps
                    .iter()
                    .all(|step| step.node.is_empty() || handle.nodes().contains(&step.node))
            );
        }
        assert_ne!(schedule(&LONG[0], &handle, 7), schedule(&LONG[0], &handle, 8));
    }
}
