//! Serves the cluster's [`ClusterInfo`], which every agent watches with a long poll.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use futures::future::BoxFuture;
use jiff::Timestamp;
use kontiki_apiserver::{auth::user::node_name, service::Call};
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::sync::watch;

use super::{Routes, local_members};
use crate::{
    protocol::{self, ClusterInfo},
    server::ServerContext,
};

/// How often a server checks whether its information has changed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The information that is in memory: all but the CA certificate.
fn info_without_ca(context: &ServerContext) -> ClusterInfo {
    let voters = local_members(context).into_iter().filter(|member| !member.is_learner);
    let servers: Vec<_> = voters.map(|member| member.peer.ip()).collect();
    let epoch = context.server.state.get().epoch;
    let rotation = context.rotation.lock().clone();
    let ca_step = context.ca_step.lock().clone();
    let digest =
        hex::encode(Sha256::digest(json!([epoch, servers, rotation, ca_step]).to_string()));
    ClusterInfo {
        ca: String::new(),
        time: Timestamp::now(),
        epoch,
        servers,
        rotation,
        ca_step,
        digest,
    }
}

/// Publishes [`ClusterInfo::digest`] until the server shuts down.
pub(super) fn watch_digest(context: Arc<ServerContext>) -> watch::Receiver<String> {
    let (sender, receiver) = watch::channel(String::new());
    let shutdown = context.api.server().shutdown.clone();
    tokio::spawn(shutdown.run_until_cancelled_owned(async move {
        while !sender.is_closed() {
            let digest = info_without_ca(&context).digest;
            if *sender.borrow() != digest {
                sender.send_replace(digest);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }));
    receiver
}

impl Routes {
    pub(super) fn info(&self) -> Result<ClusterInfo> {
        Ok(ClusterInfo {
            ca: self.context.server.ca_certificate()?,
            ..info_without_ca(&self.context)
        })
    }

    /// Holds the poll of a node that has the current information. The route is public, so other
    /// clients are never held.
    pub(super) fn long_poll_info(&self, call: &Call) -> Option<BoxFuture<'static, ()>> {
        let known_digest = call.info.parameter("known");
        if call.info.path != protocol::INFO
            || call.info.method != http::Method::GET
            || known_digest.is_empty()
        {
            return None;
        }
        let mut digest = self.info_digest.clone();
        if node_name(&call.user).is_none()
            || self.is_from_expelled_node(call)
            || *digest.borrow_and_update() != known_digest
        {
            return None;
        }
        self.long_poll_until(async move { digest.changed().await })
    }
}
