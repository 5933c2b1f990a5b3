//! The faults that a scenario can inject.

use std::{fmt, time::Duration};

/// A process that a fault targets. The components in one process can only fail together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    /// Store, API server, controllers and scheduler of a server.
    Server,
    /// Kubelet, proxy and DNS of a node.
    Agent,
    /// A whole node, as if its power failed.
    Node,
    /// The process that forwards ports and is the parent of all nodes.
    Supervisor,
}

/// Which packets are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// Incoming and outgoing packets.
    Both,
    Inbound,
    Outbound,
    /// Both directions, toggled every half second.
    Flapping,
}

/// The nodes that a node is partitioned from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PartitionFrom {
    /// The whole network.
    All,
    Servers,
    /// The other agents and their pods.
    Peers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// SIGKILL.
    Kill(Component),
    /// SIGKILL on all nodes at once.
    KillAll(Component),
    /// SIGSTOP for [`PAUSE_DURATION`].
    Pause(Component),
    /// Packets dropped for [`PARTITION_DURATION`].
    Partition(PartitionFrom, Direction),
    /// Adds a spare server, removes the target server, re-adds it with an empty disk, and removes
    /// the spare.
    Replace,
    /// Kills all processes and removes namespaces and mounts, then runs `kontiki up`.
    Reboot,
    /// All servers lose power at once, and their disks lose unsynced data.
    PowerCut,
    /// A server's disk hangs for [`PAUSE_DURATION`].
    StalledDisk,
    /// A server's disk is full for [`PARTITION_DURATION`].
    FullDisk,
}

/// Duration of a process pause or disk stall.
pub const PAUSE_DURATION: Duration = Duration::from_secs(10);
/// Duration of a partition or a full disk.
pub const PARTITION_DURATION: Duration = Duration::from_secs(8);

/// The nodes that a fault targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// Each server in turn.
    Servers,
    /// Each agent in turn.
    Agents,
    /// One server, chosen by the seed.
    OneServer,
    /// One agent, chosen by the seed.
    OneAgent,
    /// The cluster as a whole.
    Cluster,
}

impl Fault {
    /// Whether the fault makes some endpoints unreachable, so that Service requests may fail.
    #[must_use]
    pub fn disrupts_services(self, node: &str) -> bool {
        match self {
            Self::Kill(Component::Node) => node.starts_with("agent"),
            Self::KillAll(Component::Node) | Self::Reboot => true,
            Self::Partition(from, _) => from != PartitionFrom::Servers && node.starts_with("agent"),
            _ => false,
        }
    }
}

impl fmt::Display for Component {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Server => "store, API server, controllers and scheduler",
            Self::Agent => "kubelet, proxy and DNS",
            Self::Node => "the whole node",
            Self::Supervisor => "forwarder",
        })
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill(component) => write!(formatter, "kill -9: {component}"),
            Self::KillAll(component) => {
                write!(formatter, "kill -9 everywhere at once: {component}")
            }
            Self::Pause(component) => {
                write!(formatter, "stopped for {} s: {component}", PAUSE_DURATION.as_secs())
            }
            Self::Partition(from, direction) => {
                let from = match from {
                    PartitionFrom::All => "everybody",
                    PartitionFrom::Servers => "the servers",
                    PartitionFrom::Peers => "its peers",
                };
                write!(
                    formatter,
                    "cut off from {from} for {} s ({direction:?})",
                    PARTITION_DURATION.as_secs()
                )
            }
            Self::Replace => formatter.write_str(
                "replaced: a server added, this one removed and added, the other removed",
            ),
            Self::Reboot => formatter.write_str("everything killed, namespaces and mounts gone"),
            Self::PowerCut => {
                formatter.write_str("power cut of all servers: disks lose what was not synced")
            }
            Self::StalledDisk => {
                write!(formatter, "disk stalled for {} s", PAUSE_DURATION.as_secs())
            }
            Self::FullDisk => write!(formatter, "disk full for {} s", PARTITION_DURATION.as_secs()),
        }
    }
}
