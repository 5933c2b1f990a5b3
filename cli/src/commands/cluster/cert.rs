//! `kontiki cert`: shows when the machines' certificates expire, triggers early renewal, and
//! rotates the CAs.

use std::time::Duration;

use anyhow::{Result, ensure};
use kontiki_cluster::operator::{Cluster, NodeRecord};
use kontiki_host::output;

#[derive(clap::Subcommand)]
pub enum Command {
    /// List when each machine's certificates expire
    List,
    /// Give every machine new certificates and keys, without a restart; the CAs stay
    Rotate {
        /// How long to wait for the machines
        #[arg(long, default_value = "1m", value_parser = super::parse_duration)]
        timeout: Duration,
    },
    /// Replace the CAs and all other keys that the servers share, without a restart; safe to
    /// interrupt
    RotateCa {
        /// Stop trusting the old keys; run the command without this flag first, which lists what
        /// may stop working
        #[arg(long)]
        confirm: bool,
        /// How long to wait without progress; the servers continue the rotation afterwards
        #[arg(long, default_value = "1m", value_parser = super::parse_duration)]
        timeout: Duration,
    },
}

pub async fn run(cluster: &Cluster, command: Command) -> Result<()> {
    let expiry = |record: &NodeRecord| {
        record.expires.map_or_else(|| "-".to_owned(), |expires| format!("{expires:.0}"))
    };
    match command {
        Command::List => {
            let row = |record: &NodeRecord| {
                [record.name.clone(), record.role.to_string(), expiry(record)]
            };
            super::print_table(
                ["NAME", "ROLE", "EXPIRES"],
                cluster.certificates().await?.iter().map(row),
            )
        }
        Command::RotateCa { confirm, timeout } => {
            super::rotate_ca::run(cluster, confirm, timeout).await
        }
        Command::Rotate { timeout } => {
            let report = |record: &NodeRecord| {
                output::line(format_args!(
                    "{}: renewed until {}",
                    super::printable(&record.name),
                    expiry(record)
                ))
            };
            let pending =
                super::printable(&cluster.rotate_certificates(timeout, report).await?.join(", "));
            ensure!(
                pending.is_empty(),
                "not renewed yet: {pending}; they renew when they next reach the cluster"
            );
            Ok(())
        }
    }
}
