//! The scenarios.

use std::time::Duration;

use super::faults::{
    Component::{Agent, Node, Server, Supervisor},
    Direction::{Both, Flapping, Inbound, Outbound},
    Fault::{
        self, FullDisk, Kill, KillAll, Partition, Pause, PowerCut, Reboot, Replace, StalledDisk,
    },
    PartitionFrom,
    Target::{self, Agents, Cluster, OneAgent, OneServer, Servers},
};

/// A workload and faults.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Name, for `SCENARIO=`.
    pub name: &'static str,
    /// Number of writer clients.
    pub writers: usize,
    /// Number of pods behind the Service. Zero disables Service requests and Jobs.
    pub replicas: u32,
    /// The faults to inject, with their targets.
    pub faults: &'static [(Fault, Target)],
    /// Number of times the faults are repeated.
    pub rounds: usize,
    /// The longest tolerated time without an acknowledged write.
    pub write_gap_max: Duration,
    /// Whether the servers store their data on fault-injecting disks.
    pub disks: bool,
}

const BASE: Scenario = Scenario {
    name: "",
    writers: 4,
    replicas: 4,
    faults: &[],
    rounds: 1,
    write_gap_max: Duration::from_secs(12),
    disks: false,
};

/// The short scenario that `make test` runs.
pub const SHORT: Scenario = Scenario {
    name: "short",
    faults: &[
        (Kill(Server), OneServer),
        (Kill(Agent), OneAgent),
        (Pause(Server), OneServer),
        (Partition(PartitionFrom::All, Both), OneServer),
        (Partition(PartitionFrom::Servers, Both), OneAgent),
        (Replace, OneServer),
        (KillAll(Server), Cluster),
        (Kill(Supervisor), Cluster),
        (Reboot, Cluster),
    ],
    write_gap_max: Duration::from_secs(30),
    ..BASE
};

/// The short disk-fault scenario that `make test` runs on a single server.
pub const SHORT_POWER: Scenario = Scenario {
    name: "short-power",
    replicas: 0,
    faults: &[(PowerCut, Cluster), (FullDisk, OneServer), (PowerCut, Cluster)],
    write_gap_max: Duration::from_secs(25),
    disks: true,
    ..BASE
};

/// The long scenarios that `make chaos` runs.
pub const LONG: [Scenario; 10] = [
    Scenario {
        name: "kills",
        faults: &[(Kill(Server), Servers), (Kill(Agent), Servers), (Kill(Agent), Agents)],
        rounds: 3,
        ..BASE
    },
    Scenario {
        name: "pauses",
        faults: &[(Pause(Server), Servers), (Pause(Agent), Agents)],
        rounds: 2,
        ..BASE
    },
    Scenario {
        name: "servers-cut-off",
        faults: &[
            (Partition(PartitionFrom::All, Both), Servers),
            (Partition(PartitionFrom::All, Inbound), Servers),
            (Partition(PartitionFrom::All, Outbound), Servers),
            (Partition(PartitionFrom::All, Flapping), Servers),
        ],
        ..BASE
    },
    Scenario {
        name: "agents-cut-off",
        faults: &[
            (Partition(PartitionFrom::Servers, Both), Agents),
            (Partition(PartitionFrom::Peers, Both), Agents),
            (Partition(PartitionFrom::All, Flapping), Agents),
        ],
        ..BASE
    },
    Scenario {
        name: "all-servers",
        faults: &[(KillAll(Server), Cluster), (KillAll(Agent), Cluster)],
        rounds: 4,
        ..BASE
    },
    Scenario {
        name: "nodes",

        faults: &[(Kill(Node), Servers), (Kill(Node), Agents)],
        write_gap_max: Duration::from_secs(15),
        ..BASE
    },
    Scenario { name: "members", faults: &[(Replace, Servers)], rounds: 2, ..BASE },
    Scenario { name: "forwarder", faults: &[(Kill(Supervisor), Cluster)], rounds: 5, ..BASE },
    Scenario {
        name: "reboot",
        faults: &[(Reboot, Cluster)],
        rounds: 3,
        write_gap_max: Duration::from_secs(45),
        ..BASE
    },
    Scenario {
        name: "disks",
        replicas: 0,

        faults: &[
            (PowerCut, Cluster),
            (StalledDisk, Servers),
            (FullDisk, OneServer),
            (PowerCut, Cluster),
        ],
        rounds: 3,
        write_gap_max: Duration::from_secs(20),
        disks: true,
        ..BASE
    },
];
