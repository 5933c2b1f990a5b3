//! `kontiki doctor`: prints the preflight checks of this machine.

use std::{path::PathBuf, process::ExitCode};

use anyhow::Result;
use kontiki_cluster::{
    doctor::{self, Finding, Options, Severity},
    install::DATA_DIR,
};
use kontiki_host::output;
use kontiki_local::{access, cgroup, paths::Paths};
use kontiki_node::preflight::MissingRequirement;

/// Flags of `kontiki doctor`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Role to check the machine for
    #[arg(long, default_value = "server", value_parser = ["server", "agent"])]
    role: String,
    /// Pod network of the cluster: vxlan, direct or wireguard
    #[arg(long, default_value = "vxlan", value_name = "MODE", env = "KONTIKI_POD_NETWORK")]
    pod_network: kontiki_kubelet::network::routes::Mode,
    /// Pod CIDRs that firewalld must trust, separated by commas
    #[arg(
        long,
        default_value = "10.244.0.0/16",
        value_delimiter = ',',
        env = "KONTIKI_CLUSTER_CIDR"
    )]
    cluster_cidr: Vec<String>,
    /// Directory on the store's disk, for the fsync measurement
    #[arg(long, default_value = DATA_DIR, env = "KONTIKI_DATA_DIR")]
    data_dir: PathBuf,
    /// Check what `kontiki up` needs for real nodes instead; this is the default without root
    #[arg(long, conflicts_with = "role")]
    local: bool,
}

/// Exits with 1 if a check fails. Warnings do not affect the status.
pub fn run(arguments: Arguments) -> Result<ExitCode> {
    let options = Options {
        is_server: arguments.role == "server",
        pod_network: arguments.pod_network,
        pod_cidrs: arguments.cluster_cidr,
        data_dir: arguments.data_dir,
    };
    let findings = if arguments.local || !nix::unistd::geteuid().is_root() {
        local_findings()?
    } else {
        super::runtime()?.block_on(doctor::run(&options))?
    };
    for Finding { check, severity, message, remedy } in &findings {
        let label = match severity {
            Severity::Ok => "ok",
            Severity::Warning => "warning",
            Severity::Failure => "FAILED",
        };
        output::line(format_args!("{label:8} {check}: {message}"))?;
        if let Some(remedy) = remedy {
            output::line(format_args!("         fix: {remedy}"))?;
        }
    }
    let has_failed = findings.iter().any(|finding| finding.severity == Severity::Failure);
    Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Checks whether the caller can create a local cluster with real nodes.
fn local_findings() -> Result<Vec<Finding>> {
    // The name only has to be one that no cluster is likely to have.
    let paths = Paths::new("doctor.invalid")?;
    let finding =
        |severity, message, remedy| Finding { check: "local cluster", severity, message, remedy };
    let failure = |MissingRequirement { description: requirement, remedy }| {
        finding(Severity::Failure, format!("this machine lacks {requirement}"), Some(remedy))
    };
    let mut findings: Vec<Finding> =
        access::missing_requirements(&paths).into_iter().map(failure).collect();
    if findings.is_empty() {
        findings.push(finding(
            Severity::Ok,
            format!("can run in the mode {}", paths.mode().name()),
            None,
        ));
        for controller in cgroup::unenforced_limits(&paths) {
            let remedy = "add `Delegate=cpu memory pids` under [Service] with `sudo systemctl \
                          edit user@.service`, and reboot";
            let message = format!(
                "the {controller} cgroup controller is not delegated, so its limits are not \
                 enforced"
            );
            findings.push(finding(Severity::Warning, message, Some(remedy.to_owned())));
        }
    }
    Ok(findings)
}
