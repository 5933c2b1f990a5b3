//! The features of the `etcd` program that surround a member: its proxies, its optional startup
//! steps and gofail's endpoint.
//!
//! Errors are messages for the operator, and may name etcd's flags.

mod fail_points;
mod gateway;
mod grpc_proxy;

use anyhow::{Context, Result};

pub use self::{fail_points::serve_fail_points, gateway::Gateway, grpc_proxy::GrpcProxy};
use crate::{ClientFiles, Handle, Options, Remote, kv::Kv, service::identity};

/// Bootstraps a cluster through another cluster, the discovery service.
#[derive(Debug)]
pub struct Discovery {
    /// The token under which the new cluster's members register.
    pub token: String,
    /// Client URLs of the discovery service.
    pub urls: Vec<String>,
    /// TLS settings for the discovery service.
    pub files: ClientFiles,
}

impl Discovery {
    /// Waits for all members to register and sets `options.initial_cluster`. Does nothing if this
    /// member is already initialized.
    pub async fn join(&self, options: &mut Options) -> Result<()> {
        if identity::read(&options.data_dir)?.is_some() {
            tracing::warn!("discovery token ignored since a cluster has already been initialized");
            return Ok(());
        }
        let member_id = identity::for_new_cluster(options)?.member_id;
        let members: Vec<String> =
            options.initial_cluster.iter().map(|(name, url)| format!("{name}={url}")).collect();
        let remote = Remote::new(&self.urls, &self.files).context("--discovery-endpoints")?;
        let cluster = remote.discover(&self.token, member_id, &members.join(",")).await?;
        tracing::info!(cluster, "discovery joined cluster successfully");
        let member = |member: &str| {
            member.split_once('=').map(|(name, url)| (name.to_owned(), url.to_owned()))
        };
        options.initial_cluster = cluster.split(',').filter_map(member).collect();
        Ok(())
    }
}

/// Defragments at startup if that frees at least `threshold_megabytes`. Zero disables it.
pub async fn defragment_at_startup(store: &Handle, threshold_megabytes: i64) {
    let (Ok(status), 1..) = (store.status().await, threshold_megabytes) else { return };
    let free = status.db_size - status.db_size_in_use;
    if free < threshold_megabytes.saturating_mul(1 << 20) {
        let size = status.db_size;
        let used = status.db_size_in_use;
        tracing::info!(
            current_db_size_bytes = size,
            current_db_size_in_use_bytes = used,
            "Skipping defragmentation"
        );
        return;
    }
    match store.defragment().await {
        Ok(()) => tracing::info!(free_bytes = free, "finished defragmenting at startup"),
        Err(error) => tracing::warn!(%error, "cannot defragment at startup"),
    }
}
