//! The built-in scenarios, and the schedule of faults that a scenario, a cluster's spec and a seed determine. Does no I/O.

use std::time::Duration;

use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};

use crate::{
    local::faults::Action,
    spec::{ClusterSpec, Role},
};

/// Shortest and longest calm before a fault, in milliseconds.
const CALM_MS: std::ops::Range<u64> = 1_000..4_000;
/// How long a node stands still.
const PAUSE: Duration = Duration::from_secs(10);
/// How long a node is cut off.
const CUT: Duration = Duration::from_secs(10);
/// How long a node that was stopped in order stays down.
const DOWN: Duration = Duration::from_secs(5);

/// What happens to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Kontiki's own processes die; containers go on.
    Crash,
    /// Its power fails for a moment.
    Kill,
    /// Every process of it stands still for a while.
    Pause,
    /// No packet reaches or leaves it for a while.
    Isolate,
    /// It is stopped in order, and started again after a while.
    Stop,
}

impl Fault {
    /// How it begins.
    #[must_use]
    pub const fn beginning(self) -> Action {
        match self {
            Self::Crash => Action::Crash,
            Self::Kill => Action::Kill,
            Self::Pause => Action::Pause,
            Self::Isolate => Action::Isolate,
            Self::Stop => Action::Stop,
        }
    }

    /// When and how it ends, if it does not end by itself.
    #[must_use]
    pub const fn end(self) -> Option<(Duration, Action)> {
        match self {
            Self::Crash | Self::Kill => None,
            Self::Pause => Some((PAUSE, Action::Resume)),
            Self::Isolate => Some((CUT, Action::Rejoin)),
            Self::Stop => Some((DOWN, Action::Start)),
        }
    }

    /// What a person reads.
    #[must_use]
    pub const fn description(self) -> &'static str {
        match self {
            Self::Crash => "Kontiki's processes are killed with SIGKILL, containers keep running",
            Self::Kill => "power cut",
            Self::Pause => "all processes are paused for 10 s",
            Self::Isolate => "network partition for 10 s",
            Self::Stop => "graceful shutdown, down for 5 s",
        }
    }
}

/// Where a fault strikes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// One server, as the seed decides.
    AServer,
    /// One agent, as the seed decides.
    AnAgent,
    /// Each server in turn.
    EachServer,
    /// Each agent in turn.
    EachAgent,
    /// All servers at once.
    AllServers,
    /// All nodes at once.
    AllNodes,
}

/// Faults by name.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// What it is called.
    pub name: &'static str,
    /// What it shows.
    pub about: &'static str,
    /// What goes wrong where; the seed decides in which order.
    pub faults: &'static [(Fault, Target)],
}

/// All of them.
pub const SCENARIOS: [Scenario; 7] = [
    Scenario {
        name: "short",
        about: "a crash, a power cut and a network partition of a server and of an agent, and a pause of a server",
        faults: &[
            (Fault::Crash, Target::AServer),
            (Fault::Crash, Target::AnAgent),
            (Fault::Kill, Target::AServer),
            (Fault::Kill, Target::AnAgent),
            (Fault::Pause, Target::AServer),
            (Fault::Isolate, Target::AServer),
            (Fault::Isolate, Target::AnAgent),
        ],
    },
    Scenario {
        name: "crashes",
        about: "kill Kontiki's processes on each node in turn, including the leader",
        faults: &[(Fault::Crash, Target::EachServer), (Fault::Crash, Target::EachAgent)],
    },
    Scenario {
        name: "power-cuts",
        about: "cut the power of each node in turn",
        faults: &[(Fault::Kill, Target::EachServer), (Fault::Kill, Target::EachAgent)],
    },
    Scenario {
        name: "pauses",
        about: "pause each node in turn",
        faults: &[(Fault::Pause, Target::EachServer), (Fault::Pause, Target::EachAgent)],
    },
    Scenario {
        name: "cuts",
        about: "isolate each node from the network in turn",
        faults: &[(Fault::Isolate, Target::EachServer), (Fault::Isolate, Target::EachAgent)],
    },
    Scenario {
        name: "restarts",
        about: "shut down gracefully and restart each node in turn, as in maintenance",
        faults: &[(Fault::Stop, Target::EachServer), (Fault::Stop, Target::EachAgent)],
    },
    Scenario {
        name: "blackout",
        about: "kill Kontiki's processes on all servers at once, and cut the power of all nodes at once",
        faults: &[(Fault::Crash, Target::AllServers), (Fault::Kill, Target::AllNodes)],
    },
];

/// One fault at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// Calm before it.
    pub calm: Duration,
    /// What.
    pub fault: Fault,
    /// To which nodes, at once.
    pub nodes: Vec<String>,
}

fn targets(at: Target, spec: &ClusterSpec, rng: &mut StdRng) -> Vec<Vec<String>> {
    let names = |role: Option<Role>| -> Vec<String> {
        let nodes = spec.nodes().into_iter().filter(|node| role.is_none_or(|role| node.role == role));
        nodes.map(|node| node.name).collect()
    };
    let one = |nodes: Vec<String>, rng: &mut StdRng| {
        let chosen = rng.random_range(0..nodes.len().max(1));
        nodes.into_iter().skip(chosen).take(1).map(|node| vec![node]).collect()
    };
    let each = |nodes: Vec<String>| nodes.into_iter().map(|node| vec![node]).collect();
    match at {
        Target::AServer => one(names(Some(Role::Server)), rng),
        Target::AnAgent => one(names(Some(Role::Agent)), rng),
        Target::EachServer => each(names(Some(Role::Server))),
        Target::EachAgent => each(names(Some(Role::Agent))),
        Target::AllServers => vec![names(Some(Role::Server))],
        Target::AllNodes => vec![names(None)],
    }
}

/// The steps of a scenario: the same for the same seed. A fault with no place in this cluster is left out.
#[must_use]
pub fn schedule(scenario: &Scenario, spec: &ClusterSpec, seed: u64) -> Vec<Step> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut faults: Vec<(Fault, Vec<String>)> = Vec::new();
    for (fault, at) in scenario.faults {
        faults.extend(targets(*at, spec, &mut rng).into_iter().map(|nodes| (*fault, nodes)));
    }
    faults.shuffle(&mut rng);
    let calm = |rng: &mut StdRng| Duration::from_millis(rng.random_range(CALM_MS));
    faults.into_iter().map(|(fault, nodes)| Step { calm: calm(&mut rng), fault, nodes }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(servers: u8, agents: u8) -> ClusterSpec {
        ClusterSpec::new("dev", servers, agents, 6443)
    }

    #[test]
    fn a_seed_repeats_a_schedule_and_each_node_has_its_turn() {
        let count = |at: &Target| match at {
            Target::EachServer => 3,
            Target::EachAgent => 2,
            _ => 1,
        };
        for scenario in SCENARIOS {
            let steps = schedule(&scenario, &spec(3, 2), 7);
            assert_eq!(steps, schedule(&scenario, &spec(3, 2), 7), "{}", scenario.name);
            assert_eq!(steps.len(), scenario.faults.iter().map(|(_, at)| count(at)).sum::<usize>(), "{}", scenario.name);
        }
        let orders: Vec<_> = (0..5).map(|seed| schedule(&SCENARIOS[0], &spec(3, 2), seed)).collect();
        assert!(orders.iter().any(|order| *order != orders[0]), "every seed gives the same");
    }

    #[test]
    fn what_has_no_place_is_left_out() {
        let steps = schedule(&SCENARIOS[0], &spec(1, 0), 1);
        assert_eq!(steps.len(), 4);
        assert!(steps.iter().all(|step| step.nodes == ["server-1"]), "{steps:?}");
    }
}
