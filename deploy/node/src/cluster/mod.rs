//! Cluster bootstrap with `--cluster-init` and `--join`, and the operation of such clusters.
//!
//! The first [`server`] creates the cluster's keys. Other servers and [`agent`]s present a [`token`] to the `routes` that every
//! server adds to its API port. An agent receives a node certificate; a server receives the keys and signs its own certificates.
//! Each machine stores its membership in its `state` file, and the cluster keeps its `records` in Secrets. [`operator`] holds the
//! commands that act on a running cluster, and [`status`] diagnoses it.

mod admission;
pub mod agent;
pub mod autoscaler;
pub mod backup;
pub(crate) mod certificates;
mod encryption;
pub mod join_client;
mod keys;
pub(crate) mod machine;
pub mod operator;
pub mod protocol;
mod records;
mod routes;
pub mod server;
pub mod settings;
pub(crate) mod state;
pub mod status;
mod tasks;
pub mod token;
mod vip_holder;

use std::time::Duration;

/// Sleeps for `interval` with ±25% jitter, so that machines that started together do not poll together.
pub(crate) async fn sleep_with_jitter(interval: Duration) {
    tokio::time::sleep(interval.mul_f64(rand::random_range(0.75..1.25))).await;
}
