//! The commands that operate a cluster which was formed with `--cluster-init`. They reach it
//! through a kubeconfig.

pub mod backup;
pub mod cert;
pub mod kubeconfig;
pub mod member;
mod rotate_ca;
pub mod secrets;
pub mod token;

use std::{path::PathBuf, time::Duration};

use anyhow::Result;
use kontiki_cluster::operator::Cluster;
use kontiki_host::output;

/// A subcommand with the flag that selects the cluster.
#[derive(clap::Args)]
pub struct Arguments<C: clap::Subcommand> {
    /// The cluster's kubeconfig [default: $KUBECONFIG, /etc/kontiki/admin.kubeconfig or
    /// ~/.kube/config]
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    #[command(subcommand)]
    command: C,
}

impl<C: clap::Subcommand> Arguments<C> {
    /// Runs the subcommand against the cluster.
    pub fn run(self, run: impl AsyncFnOnce(&Cluster, C) -> Result<()>) -> Result<()> {
        super::runtime()?.block_on(async {
            run(&Cluster::open(self.kubeconfig.as_deref())?, self.command).await
        })
    }
}

/// Parses a duration in Go's syntax, or a number of days such as `30d`.
pub fn parse_duration(text: &str) -> Result<Duration> {
    match text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok()) {
        Some(days) => Ok(Duration::from_hours(24) * days),
        None => crate::api_flags::general::parse_duration(text),
    }
}

/// Replaces control characters, so that text from the cluster cannot inject terminal escape
/// sequences.
pub fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Prints aligned columns.
pub fn print_table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> Result<()> {
    let rows: Vec<_> = std::iter::once(header.map(str::to_owned)).chain(rows).collect();
    let widths: [usize; N] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    for row in rows {
        let cells: Vec<String> = row
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{:width$}", printable(cell)))
            .collect();
        output::line(cells.join("   ").trim_end())?;
    }
    Ok(())
}
