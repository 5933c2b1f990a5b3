//! etcd's gRPC proxy: a [`Relay`] that can track the cluster's member list.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio_util::sync::CancellationToken;

use crate::{Address, ClientFiles, Relay, Remote, TlsFiles};

/// A proxy that forwards each gRPC call to a member of a cluster.
#[derive(Debug)]
pub struct GrpcProxy {
    /// Listen address, as `HOST:PORT`.
    pub listen: String,
    /// The members' client URLs.
    pub members: Vec<String>,
    /// TLS settings for the members. If the certificate has a common name, all clients are
    /// authenticated as that user.
    pub files: ClientFiles,
    /// TLS settings for clients; `None` serves plaintext.
    pub identity: Option<TlsFiles>,
    /// Interval between member list refreshes; zero disables them.
    pub sync_interval: Duration,
}

impl GrpcProxy {
    /// Serves until `cancel` is cancelled. Calls `ready` once it is listening.
    pub async fn serve(self, ready: impl FnOnce(), cancel: CancellationToken) -> Result<()> {
        let remote = Remote::new(&self.members, &self.files).context("--endpoints")?;
        let address = Address::Port(self.listen);
        let relay = Relay::bind(remote.clone(), &address, self.identity.as_ref()).await;
        let relay = relay.with_context(|| format!("cannot serve on {address}"))?;
        tracing::info!(%address, endpoints = self.members.join(","), "started gRPC proxy");
        ready();
        tokio::select! {
            () = relay.serve(cancel) => {}
            () = remote.sync_members(self.sync_interval, &self.files), if !self.sync_interval.is_zero() => {}
        }
        Ok(())
    }
}
