//! Keeps a server with explicit certificates and members from forming a new cluster after its data
//! has gone missing.

use anyhow::Result;
use kontiki_node::server;
use kontiki_store::ClusterState;
use tokio_util::sync::CancellationToken;

use super::enrollment::has_data;
use crate::marker::Marker;

/// Runs the server as [`server::run`] does, with a membership marker.
pub async fn run_explicit(options: server::Options, cancel: CancellationToken) -> Result<()> {
    let data_dir = std::path::absolute(&options.store.data_dir)?;
    let marker = Marker::new(&data_dir, None);
    if matches!(options.store.initial_cluster_state, ClusterState::New)
        && !std::fs::read_dir(&data_dir).is_ok_and(has_data)
    {
        marker.check_can_create()?;
    }
    let member = server::prepare(options)?.start_store().await?;
    // Such a server needs no other file in /etc, which may be read-only.
    if let Err(error) = marker.save() {
        tracing::warn!("without its data, this server would form a new cluster: {error:#}");
    }
    member.run(cancel).await
}
