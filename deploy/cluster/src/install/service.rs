//! Controls a role's unit with `systemctl`, and reads its log.

use anyhow::Result;
use jiff::Timestamp;

use super::{
    command,
    unit::{self, Status},
};
use crate::protocol::Role;

async fn systemctl(arguments: &[&str], role: Role) -> Result<String> {
    let name = unit::name(role);
    command::run("systemctl", &[arguments, &[name.as_str()]].concat()).await
}

pub(super) async fn status(role: Role) -> Result<Status> {
    Ok(Status::parse(&systemctl(&["show", unit::PROPERTIES], role).await?))
}

pub(super) async fn reload_units() -> Result<()> {
    command::run("systemctl", &["daemon-reload"]).await.map(drop)
}

pub(super) async fn set_enabled(role: Role, is_enabled: bool) -> Result<()> {
    if status(role).await?.is_enabled != is_enabled {
        systemctl(&[if is_enabled { "enable" } else { "disable" }, "--no-reload"], role).await?;
        // systemctl does not sync the link that decides whether the service starts after a power
        // failure.
        kontiki_node::files::sync_file_system("/etc/systemd/system".as_ref())?;
    }
    Ok(())
}

/// Requests a start, without waiting for it.
pub(super) async fn start(role: Role) -> Result<()> {
    systemctl(&["start", "--no-block"], role).await.map(drop)
}

/// Stops the service if it is active, and resets its failure state and its count of restarts.
pub(super) async fn stop(role: Role) -> Result<()> {
    if status(role).await?.is_active {
        systemctl(&["stop"], role).await?;
    }
    // `reset-failed` fails if the unit is not loaded, in which case there is nothing to reset.
    drop(systemctl(&["reset-failed"], role).await);
    Ok(())
}

/// The service's last log messages, or the reason why they are unavailable.
pub(super) async fn log(role: Role, since: Timestamp) -> String {
    let name = unit::name(role);
    let since = format!("--since=@{}", since.as_second());
    let read = async {
        command::output("journalctl", &["--sync"]).await?;
        command::run(
            "journalctl",
            &["--unit", &name, &since, "--output=cat", "--quiet", "--no-pager"],
        )
        .await
    };
    read.await.unwrap_or_else(|error| format!("{error:#}"))
}
