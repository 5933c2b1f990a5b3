//! `kontiki supervise`: runs the supervisor of a local cluster.

use anyhow::Result;
use kontiki_local::supervisor;

/// Flags of `kontiki supervise` and `kontiki hold-namespaces`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the cluster
    #[arg(long)]
    pub cluster: String,
}

/// Runs the supervisor until SIGTERM or SIGINT.
pub fn run(arguments: &Arguments) -> Result<()> {
    super::start_logging();
    super::runtime()?
        .block_on(async { supervisor::run(&arguments.cluster, super::cancel_on_signal()?).await })
}
