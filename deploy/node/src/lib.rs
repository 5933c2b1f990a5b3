//! Assembles Kontiki's components into the programs that a machine runs.
//!
//! [`server`], [`agent`] and [`api_server`] each have plain `Options` and a `run` that serves until its token is cancelled.
//! [`standalone`] runs the scheduler or the controllers without a server.
//! [`cluster`] derives those options from `--cluster-init` or a join token, and operates such a cluster.
//! [`install`] runs a server or an agent as a systemd service, and [`doctor`] checks a machine for that use.
//! The caller owns the process: arguments, signals, logging, the Tokio runtime and the rustls crypto provider.

pub mod agent;
pub mod api_server;
mod client;
pub mod cluster;
mod disk;
pub mod doctor;
pub mod files;
pub mod images;
pub mod install;
pub mod server;
pub mod standalone;
pub mod systemd;
