//! The unit's `ExecStop`: terminates the pods when the machine shuts down.
//!
//! Containers belong to no unit, so systemd would leave them until it has unmounted their volumes
//! and stopped the network, and would then wait 90 seconds for any that ignores SIGTERM.

use std::time::Duration;

use anyhow::Result;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{
    command,
    config::Layout,
    containers::{self, Shutdown},
};
use crate::protocol::Role;

/// The limit for the pods' grace periods. It leaves time for the other steps within the unit's
/// `TimeoutStopSec`.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Terminates the pods if the machine is shutting down. `main_pid` is the service's main process,
/// or `None` if it has exited.
pub async fn on_stop(role: Role, main_pid: Option<i32>) -> Result<()> {
    if command::output("systemctl", &["is-system-running"]).await?.stdout.trim_ascii()
        != b"stopping"
    {
        return Ok(());
    }
    let Some(layout) = Layout::read(role)?.filter(|layout| layout.is_node) else { return Ok(()) };
    // SIGPWR starts the kubelet's graceful node shutdown, after which the process exits.
    // `TimeoutStopSec` bounds the wait.
    if let Some(process) = main_pid.filter(|pid| *pid > 1).map(Pid::from_raw)
        && kill(process, Signal::SIGPWR).is_ok()
    {
        while kill(process, None).is_ok() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    containers::terminate(&layout, &Shutdown::new(STOP_TIMEOUT, |message| eprintln!("{message}")))
        .await
}
