//! `kontiki secrets`: rotates the key that encrypts Secrets at rest.

use std::time::Duration;

use anyhow::{Result, anyhow};
use kontiki_cluster::{
    operator::Cluster,
    protocol::{KeyRotation, RotationStep},
};
use kontiki_host::output;

use super::printable;

/// Delay before reporting which servers the rotation is waiting for, and the minimum interval
/// between progress lines.
const DETAIL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(clap::Subcommand)]
pub enum Command {
    /// Encrypt all Secrets with a new key and remove the old one from every server; safe to
    /// interrupt
    RotateKey {
        /// How long to wait without progress; the servers continue the rotation afterwards
        #[arg(long, default_value = "1m", value_parser = super::parse_duration)]
        timeout: Duration,
    },
}

pub async fn run(cluster: &Cluster, command: Command) -> Result<()> {
    let Command::RotateKey { timeout } = command;
    let mut printer = ProgressPrinter::default();
    let result = cluster
        .rotate_key(timeout, |rotation, unchanged_for| printer.print(rotation, unchanged_for))
        .await;
    let key = result.map_err(|error| {
        if output::is_closed(&error) { error } else { anyhow!(printable(&format!("{error:#}"))) }
    })?;
    output::line(format_args!("all Secrets are encrypted with {}", printable(&key)))
}

/// Prints each rotation step once, including steps that began and ended between two polls.
#[derive(Default)]
struct ProgressPrinter {
    /// The key and the step that were printed last.
    last_step: Option<(String, RotationStep)>,
    /// The detail line that was printed last, and when.
    last_detail: Option<(String, std::time::Instant)>,
}

impl ProgressPrinter {
    fn print(&mut self, rotation: &KeyRotation, unchanged_for: Duration) -> Result<()> {
        let KeyRotation { key, step, started, .. } = rotation;
        let last = self
            .last_step
            .replace((key.clone(), *step))
            .filter(|(printed, _)| printed == key)
            .map(|(_, step)| step);
        let is_resuming = last.is_none() && !rotation.is_new;
        if is_resuming {
            output::line(format_args!("following the rotation that began at {started:.0}"))?;
        }
        let key = printable(key);
        let steps = [
            (RotationStep::Adding, format!("adding {key} to every server")),
            (RotationStep::Switching, format!("switching every server to {key}")),
            (RotationStep::Rewriting, "re-encrypting the Secrets".to_owned()),
            (RotationStep::Removing, "removing the old key from every server".to_owned()),
        ];
        for (ordinal, (candidate, text)) in (1..).zip(steps) {
            if candidate == *step && is_resuming
                || candidate <= *step && Some(candidate) > last && !is_resuming
            {
                output::line(format_args!("[{ordinal}/4] {text}"))?;
            }
        }
        let detail = match rotation.progress {
            Some((checked, total)) => format!("{checked} of {total}"),
            None if unchanged_for < DETAIL_INTERVAL || rotation.waiting_for.is_empty() => {
                return Ok(());
            }
            None => format!("waiting for {}", printable(&rotation.waiting_for.join(", "))),
        };
        if self.last_detail.as_ref().is_none_or(|(printed, printed_at)| {
            *printed != detail && printed_at.elapsed() >= DETAIL_INTERVAL
        }) {
            output::line(format_args!("      {detail}"))?;
            self.last_detail = Some((detail, std::time::Instant::now()));
        }
        Ok(())
    }
}
