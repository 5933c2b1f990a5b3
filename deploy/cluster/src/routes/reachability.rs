//! Probes the other servers, and collects their own [`View`]s, for `kontiki status`.

use std::{collections::BTreeMap, io::ErrorKind, net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::{
    StreamExt,
    future::{OptionFuture, join_all},
    stream::FuturesUnordered,
};
use jiff::Timestamp;
use kontiki_apiserver::outbound::tls::{self, Trust};
use kontiki_node::sleep_with_jitter;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::{net::TcpStream, time::timeout};

use super::{PROBE_TIMEOUT, Routes, local_members};
use crate::{
    join_client::{self, ServerUrl},
    protocol::{self, Member, ServerStatus},
    reachability::{Peer, PortState, View},
    server::ServerContext,
};

/// Several attempts to connect overlap, so that packet loss does not pass for a broken path.
const CONNECT_ATTEMPTS: u32 = 4;
const CONNECT_INTERVAL: Duration = Duration::from_millis(300);
/// Leaves the other server time for its own probes.
const VIEW_TIMEOUT: Duration = PROBE_TIMEOUT.saturating_add(Duration::from_secs(1));
const DISK_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// See [`Peer::last_disk_warning`]. By member ID.
pub(super) type DiskWarnings = Arc<Mutex<BTreeMap<u64, String>>>;

fn other_voters(context: &ServerContext) -> Vec<Member> {
    let mut members = local_members(context);
    members.retain(|member| !member.is_learner && member.id != context.store.member_id());
    members
}

async fn get<T: DeserializeOwned>(
    context: &ServerContext,
    member: &Member,
    path: &str,
    deadline: Duration,
) -> Result<T> {
    let client = context.server.admin_client(vec![member.url.clone()])?;
    let request = client.request(http::Method::GET, path.to_owned(), "", Bytes::new());
    Ok(serde_json::from_slice(&timeout(deadline, request).await.context("timed out")??)?)
}

/// Polls the other servers' disk warnings until this server shuts down.
pub(super) fn watch_disks(context: Arc<ServerContext>) -> DiskWarnings {
    let warnings = DiskWarnings::default();
    let shared = Arc::clone(&warnings);
    let shutdown = context.api.server().shutdown.clone();
    tokio::spawn(shutdown.run_until_cancelled_owned(async move {
        loop {
            sleep_with_jitter(DISK_POLL_INTERVAL).await;
            for member in other_voters(&context) {
                if let Ok(status) = get(&context, &member, protocol::STATUS, PROBE_TIMEOUT).await {
                    remember_disk_warning(&shared, member.id, &status);
                }
            }
        }
    }));
    warnings
}

fn remember_disk_warning(warnings: &DiskWarnings, id: u64, status: &ServerStatus) {
    match &status.disk_warning {
        Some(warning) => warnings.lock().insert(id, warning.clone()),
        None => warnings.lock().remove(&id),
    };
}

/// Returns the connection, or else [`PortState::Refused`] or [`PortState::Silent`].
async fn connect(address: SocketAddr) -> Result<TcpStream, PortState> {
    let attempt = |index: u32| async move {
        let delay = CONNECT_INTERVAL * index;
        tokio::time::sleep(delay).await;
        timeout(PROBE_TIMEOUT - delay, TcpStream::connect(address)).await
    };
    let mut attempts: FuturesUnordered<_> = (0..CONNECT_ATTEMPTS).map(attempt).collect();
    let mut state = PortState::Silent;
    while let Some(result) = attempts.next().await {
        match result {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
                state = PortState::Refused;
            }
            _ => {}
        }
    }
    Err(state)
}

/// Reads a server's clock without verifying its certificate, which a wrong clock makes invalid. The
/// request carries no credentials.
async fn read_clock(address: SocketAddr) -> Option<Timestamp> {
    let unverified_tls = tls::config(Trust::Insecure, None).ok()?;
    let server = ServerUrl::new(address.ip(), address.port());
    let info = timeout(PROBE_TIMEOUT / 2, join_client::fetch_info(&server, &unverified_tls));
    Some(info.await.ok()?.ok()?.time)
}

impl Routes {
    /// This server's view and, unless `is_local`, those of the servers that respond.
    pub(super) async fn views(&self, is_local: bool) -> Vec<View> {
        let context = &*self.context;
        let members = other_voters(context);
        let path = format!("{}?local=true", protocol::REACHABILITY);
        let remote = members
            .iter()
            .filter(|_| !is_local)
            .map(|member| get::<Vec<View>>(context, member, &path, VIEW_TIMEOUT));
        let (status, peers, remote) = tokio::join!(
            self.status(),
            join_all(members.iter().map(|member| self.probe(member))),
            join_all(remote),
        );
        let own = View { observer: context.store.member_id(), status, peers };
        std::iter::once(own).chain(remote.into_iter().flatten().flatten()).collect()
    }

    async fn probe(&self, member: &Member) -> Peer {
        let api = SocketAddr::new(member.peer.ip(), self.context.server.settings().api_port);
        let read_status = async {
            let started_at = tokio::time::Instant::now();
            let status: Result<ServerStatus> =
                get(&self.context, member, protocol::STATUS, PROBE_TIMEOUT).await;
            let reported = status.as_ref().ok().and_then(|status| status.time);
            // A certificate error is immediate. After a timeout, another request would fail too.
            let has_time_left = started_at.elapsed() < PROBE_TIMEOUT / 2;
            let unverified = (reported.is_none() && has_time_left).then(|| read_clock(api));
            let time = reported.or(OptionFuture::from(unverified).await.flatten());
            (status, time.map(|time| time.duration_since(Timestamp::now()).as_secs()))
        };
        let ((status, clock_offset), api_connection, store_port) =
            tokio::join!(read_status, connect(api), self.probe_store_port(member.peer));
        if let Ok(status) = &status {
            remember_disk_warning(&self.disk_warnings, member.id, status);
        }
        Peer {
            id: member.id,
            api_port: api_connection.err().unwrap_or(PortState::Open),
            store_port,
            error: status.as_ref().err().map(|error| format!("{error:#}")),
            status: status.ok(),
            clock_offset,
            last_disk_warning: self.disk_warnings.lock().get(&member.id).cloned(),
        }
    }

    async fn probe_store_port(&self, address: SocketAddr) -> PortState {
        let stream = match connect(address).await {
            Ok(stream) => stream,
            Err(state) => return state,
        };
        // The store logs a warning for each connection that ends before its handshake.
        if let Ok(config) = self.context.server.store_tls_config() {
            let handshake =
                tokio_rustls::TlsConnector::from(config).connect(address.ip().into(), stream);
            tokio::spawn(timeout(PROBE_TIMEOUT, handshake));
        }
        PortState::Open
    }
}
