//! The flag of the commands that stop a node's containers.

use std::time::Duration;

/// Shared by `down`, `node stop`, `node remove`, `up` and `uninstall`.
#[derive(clap::Args)]
#[command(about = None, long_about = None)]
pub struct StopFlags {
    /// Longest wait for the containers of a node that stops, whatever their grace periods
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "5m",
        value_parser = super::cluster::parse_duration,
        env = "KONTIKI_STOP_TIMEOUT"
    )]
    pub stop_timeout: Duration,
}
