//! The commands that change objects or wait for them: `apply`, `create`, `diff`, `delete`, `scale`, `rollout` and `wait`.

mod apply;
mod create;
mod delete;
mod diff;
mod flags;
mod kinds;
mod preview;
mod readiness;
mod report;
mod requests;
mod rollout;
mod scale;
mod stages;
mod three_way;
mod wait;

use std::process::ExitCode;

use anyhow::Result;

use crate::session::Session;

/// A command that changes objects or waits for them.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Create or update the objects in manifests
    #[command(after_help = apply::EXAMPLES)]
    Apply(apply::Arguments),
    /// Create the objects in manifests; fail for those that exist
    Create(create::Arguments),
    /// Show what apply would change
    #[command(after_help = diff::EXIT_CODES)]
    Diff(diff::Arguments),
    /// Delete objects by name, by selector or by manifest
    #[command(after_help = delete::EXAMPLES)]
    Delete(delete::Arguments),
    /// Set the number of replicas of a workload
    Scale(scale::Arguments),
    /// Follow, list, undo or restart the rollouts of a workload
    #[command(subcommand)]
    Rollout(rollout::Command),
    /// Wait until objects meet a condition, exist or are gone
    #[command(after_help = wait::EXAMPLES)]
    Wait(wait::Arguments),
}

impl Command {
    pub async fn run(self, session: &Session) -> Result<ExitCode> {
        match self {
            Self::Apply(arguments) => Box::pin(arguments.run(session)).await,
            Self::Create(arguments) => Box::pin(arguments.run(session)).await,
            Self::Diff(arguments) => Box::pin(arguments.run(session)).await,
            Self::Delete(arguments) => Box::pin(arguments.run(session)).await,
            Self::Scale(arguments) => Box::pin(arguments.run(session)).await,
            Self::Rollout(command) => Box::pin(command.run(session)).await,
            Self::Wait(arguments) => Box::pin(arguments.run(session)).await,
        }
    }
}
