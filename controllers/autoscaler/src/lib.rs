//! The cluster autoscaler: adds nodes for unschedulable pods, and drains and removes nodes that are
//! not needed.
//!
//! A [`provider`] lists the node groups and creates and deletes their machines. `plan` makes every
//! decision, as a pure function that simulates scheduling with the scheduler's filters. `driver`
//! runs it on each watch event and carries out its actions.
//!
//! Invariant: a machine is recorded in the cluster (`state`) before the provider is called to
//! create it, and counts towards its group's maximum until the provider has confirmed its deletion.
//! A new leader therefore creates nothing twice.

mod driver;
mod executor;
pub mod metrics;
mod plan;
pub mod provider;
mod settings;
mod state;
mod storage;
pub mod volumes;

use std::sync::Arc;

use futures::future::BoxFuture;
use kontiki_client::{Client, leader};
use tokio_util::sync::CancellationToken;

use self::provider::Provider;
pub use self::{
    plan::TO_BE_DELETED,
    settings::{GroupSettings, Settings},
    state::Summary,
    storage::status,
};

/// Name of the Lease and event source. It matches the upstream cluster autoscaler's, so the two are
/// never active at the same time.
const COMPONENT: &str = "cluster-autoscaler";
/// Name of the autoscaler's identity and role.
pub const CONTROLLER: &str = "kontiki-cluster-autoscaler";

/// Configuration of the autoscaler.
#[derive(Clone)]
pub struct Options {
    /// A client with the permissions of [`CONTROLLER`].
    pub client: Client,
    /// Leader-election identity; unique for each start of the process.
    pub identity: String,
    /// The source of machines.
    pub provider: Arc<dyn Provider>,
    /// Timings and thresholds.
    pub settings: Settings,
}

/// Runs leader election, and autoscales the cluster while leading. Returns when `cancel` is
/// cancelled.
pub fn run(options: Options, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let lease = leader::LeaderOptions::new(COMPONENT, &options.identity);
        let lead = |client, leading| {
            Box::pin(driver::lead(Options { client, ..options.clone() }, leading))
        };
        leader::run(options.client.clone(), lease, cancel, lead).await;
    })
}
