//! The `--dry-run` flag of the commands that change objects.

use kontiki_proto::api;

/// The value of `--dry-run`.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum DryRun {
    /// Make the change
    #[value(alias = "false")]
    None,
    /// Print the change without sending it
    #[value(alias = "true")]
    Client,
    /// Have the server validate and admit the change without storing it
    Server,
}

impl DryRun {
    /// The dry-run marker appended to a line that reports a change.
    pub fn suffix(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Client => " (dry run)",
            Self::Server => " (server dry run)",
        }
    }

    /// Write options with `dry_run` set according to this mode.
    pub fn options(self, field_manager: &str) -> api::WriteOptions {
        api::WriteOptions {
            dry_run: self != Self::None,
            field_manager: field_manager.to_owned(),
            ..Default::default()
        }
    }
}

/// `--dry-run`.
#[derive(clap::Args, Debug)]
#[command(about = None, long_about = None)]
pub struct DryRunFlag {
    /// Change nothing
    #[arg(
        long = "dry-run",
        global = true,
        value_enum,
        value_name = "MODE",
        default_value = "none"
    )]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    pub mode: DryRun,
}
