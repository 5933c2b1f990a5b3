//! `kontiki doctor`: checks whether this machine can be a server or an agent, with a remedy for
//! each problem.
//!
//! `observe` collects facts, and `checks` turns them into findings with pure functions. Neither
//! changes the machine: they load no module, bind no port and leave no file.

mod checks;
mod firewalld;
mod observe;
mod ports;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use anyhow::{Result, ensure};
use kontiki_kubelet::network::routes::Mode;

/// The intended use of the machine.
pub struct Options {
    /// Adds the control plane's ports and the store's disk to the checks of a node.
    pub is_server: bool,
    /// Selects the tunnel's port and kernel module.
    pub pod_network: Mode,
    /// The CIDRs that a firewall must trust.
    pub pod_cidrs: Vec<String>,
    /// A directory on the disk whose fsync latency is measured. The directory need not exist.
    pub data_dir: PathBuf,
}

impl Options {
    /// The tunnel's UDP port, and the name of its link type and kernel module.
    fn tunnel(&self) -> Option<(u16, &'static str)> {
        Some((
            self.pod_network.port()?,
            if self.pod_network == Mode::Wireguard { "wireguard" } else { "vxlan" },
        ))
    }
}

/// The impact of a finding on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The check passed.
    Ok,
    /// A node starts but may malfunction, or the check was inconclusive.
    Warning,
    /// A node cannot start or cannot do its job.
    Failure,
}

/// One result of a check.
#[derive(Debug)]
pub struct Finding {
    /// The check's name. A check produces one finding per problem, or a single `Ok` finding.
    pub check: &'static str,
    /// Only a failure affects the exit status.
    pub severity: Severity,
    /// Description of the observed state.
    pub message: String,
    /// Present unless the check passed.
    pub remedy: Option<String>,
}

impl Finding {
    fn ok(check: &'static str, message: impl Into<String>) -> Self {
        Self { check, severity: Severity::Ok, message: message.into(), remedy: None }
    }

    fn warning(check: &'static str, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            check,
            severity: Severity::Warning,
            message: message.into(),
            remedy: Some(remedy.into()),
        }
    }

    fn failure(check: &'static str, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { severity: Severity::Failure, ..Self::warning(check, message, remedy) }
    }
}

/// Runs every check. Fails only without root. Blocks its thread while it measures the disk.
pub async fn run(options: &Options) -> Result<Vec<Finding>> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "the checks need root, to inspect ports and the firewall: run this command with sudo"
    );
    Ok(checks::run_checks(options, &observe::collect_facts(options).await))
}
