//! Assembles Kontiki's components into the programs that a machine runs.
//!
//! [`server`], [`agent`] and [`api_server`] each have plain `Options` and a `run` that serves until
//! its token is cancelled. [`standalone`] runs the scheduler or the controllers without a server.
//! The caller owns the process: arguments, signals, logging, the Tokio runtime and the rustls
//! crypto provider.

pub mod agent;
pub mod api_server;
pub mod client;
pub mod container_cgroup;
pub mod disk;
pub mod disk_check;
pub mod files;
pub mod kubeconfig;
pub mod lease_report;
pub mod preflight;
pub mod server;
pub mod standalone;
pub mod systemd;

use std::time::Duration;

/// Default of a server's `--data-dir`.
pub const DATA_DIR: &str = "/var/lib/kontiki";
/// Directory of the audit log of `--profile hardened`.
pub const AUDIT_DIR: &str = "/var/log/kontiki";

/// Sleeps for `interval` with ±25% jitter, so that machines that started together do not poll
/// together.
pub async fn sleep_with_jitter(interval: Duration) {
    tokio::time::sleep(interval.mul_f64(rand::random_range(0.75..1.25))).await;
}
