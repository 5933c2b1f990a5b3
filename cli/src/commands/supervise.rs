//! `kontiki supervise`: runs the supervisor of a local cluster.

use anyhow::Result;
use kontiki_deploy::local::supervisor;
use kontiki_node::cluster::operator::local::LocalOperator;

/// Flags of `kontiki supervise`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the cluster
    #[arg(long)]
    cluster: String,
}

/// Runs the supervisor until SIGTERM or SIGINT.
pub fn run(arguments: &Arguments) -> Result<()> {
    super::start_logging();
    super::runtime()?.block_on(async { supervisor::run(&arguments.cluster, &LocalOperator, super::until_signal()?).await })
}
