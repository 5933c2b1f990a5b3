//! `kontiki chaos`: fault-injection scenarios for a local cluster.

use std::process::ExitCode;

use anyhow::Result;
use http::Uri;
use kontiki_deploy::{
    local::{
        chaos::{
            load::check_address,
            run::{self, Options},
            scenario::SCENARIOS,
        },
        preflight,
    },
    output,
};
use kontiki_node::cluster::status;

/// Subcommands of `kontiki chaos`.
#[derive(clap::Subcommand)]
pub enum Command {
    /// List the scenarios
    List,
    /// Run a scenario and print a timeline; fail if the cluster does not recover or loses an acknowledged write
    Run(Arguments),
}

/// Flags of `kontiki chaos run`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the scenario
    scenario: String,
    /// Seed for the order and targets of the faults; the same seed repeats them [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// HTTP URL to request ten times a second during the run, such as a node port of your application; may be repeated
    #[arg(long, value_name = "URL", value_parser = |text: &str| check_address(text).map_err(|error| format!("{error:#}")))]
    probe: Vec<Uri>,
    /// Name of the cluster
    #[arg(long, default_value = "kontiki", env = "KONTIKI_NAME")]
    name: String,
}

/// Runs the subcommand.
pub fn run(command: Command) -> Result<ExitCode> {
    let arguments = match command {
        Command::List => {
            for scenario in SCENARIOS.iter() {
                output::line(format_args!("{:<12} {}", scenario.name, scenario.about))?;
            }
            return Ok(ExitCode::SUCCESS);
        }
        Command::Run(arguments) => arguments,
    };
    preflight::check()?;
    let runtime = super::runtime()?;
    let cancel = runtime.block_on(async { super::until_signal() })?;
    let seed = arguments.seed.unwrap_or_else(|| u64::from(uuid::Uuid::new_v4().as_fields().0));
    let options = Options {
        cluster: arguments.name,
        scenario: arguments.scenario,
        seed,
        addresses: arguments.probe,
        observe: status::local::sample,
        is_healthy: |name| Ok(status::local::report(name)?.problems.is_empty()),
    };
    let passed = run::run(runtime.handle(), &options, &cancel)?;
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
