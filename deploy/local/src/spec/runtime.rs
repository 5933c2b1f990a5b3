//! The container runtime of a local cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The value of `kontiki up --runtime`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// Kontiki's own runtime and pod network
    #[default]
    Embedded,
    /// The host's containerd and CNI plugins, run by each node
    Containerd,
}

impl fmt::Display for Runtime {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(if *self == Self::Containerd { "containerd" } else { "embedded" })
    }
}
