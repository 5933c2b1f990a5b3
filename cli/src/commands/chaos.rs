//! `kontiki chaos`: fault-injection scenarios for a local cluster.

use std::{path::PathBuf, process::ExitCode};

use anyhow::{Result, ensure};
use http::Uri;
use kontiki_host::output;
use kontiki_local::chaos::{
    custom,
    load::parse_probe_url,
    run::{self, Options},
    scenario::SCENARIOS,
};
use kontiki_local::{
    access,
    faults::disk::{self, DiskFault},
    paths::Paths,
};
use tokio::signal::unix::{SignalKind, signal};

use super::node::NodeIdentity;

/// Subcommands of `kontiki chaos`.
#[derive(clap::Subcommand)]
pub enum Command {
    /// List the scenarios
    List,
    /// Run a scenario and print a timeline; fail if the cluster does not recover, loses an
    /// acknowledged write or exceeds a limit of the file
    Run(Arguments),
    /// Apply a disk fault to a node until standard input closes
    #[command(hide = true)]
    TraceDisk {
        #[command(flatten)]
        node: NodeIdentity,
        /// The fault [default: only check that it is possible]
        #[arg(long)]
        fault: Option<DiskFault>,
    },
}

/// Flags of `kontiki chaos run`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of a built-in scenario
    #[arg(required_unless_present = "file")]
    scenario: Option<String>,
    /// YAML file with your own faults, probes and limits
    #[arg(short, long, conflicts_with_all = ["scenario", "seed", "probe"])]
    file: Option<PathBuf>,
    /// Directory for the reports of --file: junit.xml, report.html, plot.svg and results.json
    #[arg(long, value_name = "DIR", default_value = "chaos-report", conflicts_with = "scenario")]
    report_dir: PathBuf,
    /// Seed for the order and targets of the faults; the same seed repeats them [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// HTTP URL to request ten times a second during the run, such as a node port of your
    /// application; may be repeated
    #[arg(
        long,
        value_name = "URL",
        value_parser = |text: &str| parse_probe_url(text).map_err(|error| format!("{error:#}"))
    )]
    probe: Vec<Uri>,
    /// Name of the cluster
    #[arg(long, default_value = "kontiki", env = "KONTIKI_NAME")]
    name: String,
}

pub fn run(command: Command) -> Result<ExitCode> {
    let arguments = match command {
        Command::List => {
            for scenario in SCENARIOS.iter() {
                output::line(format_args!("{:<12} {}", scenario.name, scenario.description))?;
            }
            return Ok(ExitCode::SUCCESS);
        }
        Command::TraceDisk { node, fault } => {
            return disk::run_tracer(&node.cluster, &node.node, fault).map(|()| ExitCode::SUCCESS);
        }
        Command::Run(arguments) => arguments,
    };
    let file = arguments.file.as_deref().map(custom::Scenario::read).transpose()?;
    access::enter(&arguments.name)?;
    ensure!(
        file.is_none() || !Paths::new(&arguments.name)?.is_simulated(),
        "a scenario file needs real nodes, and those of cluster {} are simulated",
        arguments.name
    );
    let runtime = super::runtime()?;
    let cancel = runtime.block_on(async { super::cancel_on_signal() })?;
    let cluster = arguments.name;
    let passed = if let Some(scenario) = file {
        // A dropped SSH session must not leave the fault in place.
        let mut hangup = runtime.block_on(async { signal(SignalKind::hangup()) })?;
        let stop = cancel.clone();
        runtime.spawn(async move { hangup.recv().await.inspect(|()| stop.cancel()) });
        let options = custom::Options { cluster, report_dir: arguments.report_dir };
        custom::run(&scenario, &options, &cancel)?
    } else {
        let seed = arguments.seed.unwrap_or_else(|| u64::from(uuid::Uuid::new_v4().as_fields().0));
        let scenario = arguments.scenario.unwrap_or_default();
        run::run(
            runtime.handle(),
            &Options { cluster, scenario, seed, addresses: arguments.probe },
            &cancel,
        )?
    };
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
