//! A control-plane node: a store member, an API server, the controllers and the scheduler in one process.

mod components;

use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use kontiki_store::Service;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use self::components::Components;
pub use self::components::ControllerOptions;
use crate::{api_server, files};

/// Configuration of a server.
pub struct Options {
    /// The store member.
    pub store: kontiki_store::Options,
    /// The API server. The metrics endpoints of the controllers and the scheduler are added to its listeners.
    pub api_server: api_server::Options,
    /// The controllers.
    pub controllers: ControllerOptions,
}

/// Runs a server until `cancel`, or until its member fails or is removed from the store; then cancels `cancel`.
///
/// Every file is read before the store starts, so an invalid one leaves the data directory untouched.
pub async fn run(options: Options, cancel: CancellationToken) -> Result<()> {
    let Options { store, mut api_server, controllers } = options;
    api_server.entrances.components.extend(components::metrics_endpoints(api_server.advertise.ip()));
    let name = api_server.name.clone();
    let api_server = api_server.prepare()?;
    let components = Components::prepare(&name, controllers)?;

    let data_dir = store.data_dir.clone();
    let store = Service::start(store).await.context("start the store")?;
    files::restrict(&data_dir);
    if store.is_restored() {
        tokio::select! {
            ready = store.ready() => ready.context("the store member failed")?,
            () = cancel.cancelled() => {}
        }
    }
    let mut metrics = Registry::default();
    store.register_metrics(&mut metrics);
    kontiki_controllers::metrics::register(&mut metrics);
    kontiki_scheduler::metrics::register(&mut metrics);
    kontiki_client::metrics::register(&mut metrics);
    let api_server = api_server.start(Arc::new(store.clone()), metrics, &cancel).await?;
    components.start(&api_server.handle, &cancel);
    let served = tokio::select! {
        served = api_server.serve(&cancel) => served,
        // The process's supervisor restarts it.
        () = store.failed() => Err(anyhow!("the store member failed")),
        () = store.removed() => {
            tracing::warn!("this member was permanently removed from the store; shutting down");
            Ok(())
        }
    };
    cancel.cancel();
    store.shutdown().await;
    served
}
