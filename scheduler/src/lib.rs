//! The scheduler: assigns pods to nodes.
//!
//! It watches unscheduled pods, nodes and related objects through an API client. It writes
//! bindings, records conditions and events on unschedulable pods, and evicts preemption victims. A
//! decision is a pure function of a pod and the cluster ([`cycle`]); the plugins have their
//! Kubernetes names ([`plugins`]). Invariant: only the holder of the `kube-scheduler` Lease binds
//! pods, and no node is assigned more than its capacity.

pub mod cluster;
pub mod cycle;
pub mod devices;
mod driver;
mod gang;
pub mod hints;
pub mod metrics;
pub mod model;
pub mod plugins;
pub mod queue;
pub mod simulation;

use futures::future::BoxFuture;
use kontiki_client::{Client, leader};
use tokio_util::sync::CancellationToken;

/// Scheduler configuration.
#[derive(Clone)]
pub struct Options {
    /// API client, authenticated as `system:kube-scheduler`.
    pub client: Client,
    /// Unique leader election identity. The part before the first `_` is the host name.
    pub identity: String,
    /// The `spec.schedulerName` values that this scheduler handles. Must not be empty.
    pub scheduler_names: Vec<String>,
}

impl Options {
    /// Returns the options for `default-scheduler`.
    #[must_use]
    pub fn new(client: Client, identity: String) -> Self {
        Self { client, identity, scheduler_names: vec!["default-scheduler".to_owned()] }
    }
}

/// Runs leader election, and schedules while holding the Lease, until `cancel` fires.
pub fn run(options: Options, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let lease = leader::LeaderOptions::new("kube-scheduler", &options.identity);
        let lead = |client, leading| driver::lead(Options { client, ..options.clone() }, leading);
        leader::run(options.client.clone(), lease, cancel, lead).await;
    })
}
