//! `kontiki kubeconfig`: creates a kubeconfig for another user.

use std::time::Duration;

use anyhow::Result;
use kontiki_cluster::operator::Cluster;
use kontiki_host::output;

#[derive(clap::Subcommand)]
pub enum Command {
    /// Print a kubeconfig with a new client certificate; grant the user permissions with RBAC
    Create {
        /// The user's name
        user: String,
        /// A group of the user; can be repeated
        #[arg(long)]
        group: Vec<String>,
        /// How long the certificate is valid, from 10m to 365d; it cannot be revoked
        #[arg(long, default_value = "30d", value_parser = super::duration)]
        ttl: Duration,
    },
}

pub async fn run(cluster: &Cluster, command: Command) -> Result<()> {
    let Command::Create { user, group, ttl } = command;
    output::write(cluster.create_kubeconfig(&user, &group, ttl).await?)
}
