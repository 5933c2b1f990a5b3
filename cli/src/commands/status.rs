//! `kontiki status`: reports the health of a local cluster and suggests remedies.

use std::process::ExitCode;

use anyhow::Result;
use kontiki_deploy::{
    local::{diagnosis, preflight, status},
    output,
};

/// Flags.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the cluster
    #[arg(long, default_value = "kontiki", env = "KONTIKI_NAME")]
    name: String,
}

/// Prints it; fails if something is wrong.
pub fn run(arguments: &Arguments) -> Result<ExitCode> {
    preflight::require_root()?;
    let report = diagnosis::diagnose(&status::observe(&arguments.name)?);
    for line in &report.lines {
        output::line(line)?;
    }
    for line in &report.advice {
        output::line(format_args!("  * {line}"))?;
    }
    Ok(if report.healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
