//! A member that starts without data queries the others, to get its identity or to detect that it
//! was already bootstrapped.

use std::future::ready;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kontiki_proto::kontiki::store::v1 as wire_pb;
use tokio::time::Instant;
use wire_pb::peer_client::PeerClient;

use super::identity::{self, Identity};
use super::options::Options;
use super::start::StartError;
use crate::raft::server::TOO_OLD;
use crate::tls::Connector;

/// Overall timeout for fetching the member list from the running members.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of one request to one member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between rounds of requests.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Timeout of the check whether a member was already bootstrapped: 1 s, as in etcd.
const BOOTSTRAP_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Rejects bootstrapping a member that has already run. Without its data, the member could vote
/// twice in a term, and writes that it acknowledged as part of a quorum could be lost.
///
/// Only a member that has published its attributes counts as having run, so the last member of a
/// new cluster may start late. Peers that do not respond are assumed not to have started. Restoring
/// a snapshot changes member IDs, so members are also matched by peer URL. URL matching is skipped
/// if a cluster token is set, because the token may denote a new cluster at addresses where members
/// of the old cluster still run.
pub async fn reject_if_bootstrapped(
    options: &Options,
    identity: &Identity,
    connector: &Connector,
) -> Result<(), StartError> {
    let member = identity.member_id;
    let local = identity.members.get(&member).filter(|_| options.initial_cluster_token.is_empty());
    let peer_urls = local.map(|peer| peer.urls.clone()).unwrap_or_default();
    let others = identity.members.iter().filter(|(id, _)| **id != member);
    let requests = others.map(|(_, peer)| {
        let mut peer = PeerClient::new(connector.channel(peer.url()));
        let request = wire_pb::StartedRequest { member, peer_urls: peer_urls.clone() };
        async move {
            let response = peer.started(request).await.ok()?.into_inner();
            // Older versions do not return the member ID.
            response.started.then_some(if response.member == 0 { member } else { response.member })
        }
    });
    let mut started_ids = pin!(requests.collect::<FuturesUnordered<_>>().filter_map(ready));
    match tokio::time::timeout(BOOTSTRAP_CHECK_TIMEOUT, started_ids.next()).await {
        Ok(Some(member)) => Err(StartError::Bootstrapped(member)),
        Ok(None) | Err(_) => Ok(()),
    }
}

/// Fetches this member's identity from the first other member that responds.
pub async fn fetch_identity(
    options: &Options,
    connector: Connector,
) -> Result<Identity, StartError> {
    let deadline = Instant::now() + DISCOVERY_TIMEOUT;
    let others: Vec<&String> = options
        .initial_cluster
        .iter()
        .filter(|(name, _)| *name != options.name)
        .map(|(_, url)| url)
        .collect();
    let mut last_error = "--initial-cluster lists no other member".to_owned();
    let request = wire_pb::MembersRequest { log_version: options.log_version.number() };
    while !others.is_empty() && Instant::now() < deadline {
        for url in &others {
            let mut peer = PeerClient::new(connector.channel(url));
            match tokio::time::timeout(RESPONSE_TIMEOUT, peer.members(request)).await {
                Ok(Ok(members)) => return identity::for_joining(options, &members.into_inner()),
                Ok(Err(status)) if status.code() == TOO_OLD => {
                    return Err(StartError::Refused(status.message().to_owned()));
                }
                Ok(Err(status)) => last_error = format!("{url}: {}", status.message()),
                Err(_) => last_error = format!("{url}: no response"),
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Err(StartError::Options(format!("cannot fetch cluster info from peer urls: {last_error}")))
}

/// Fails if this member joins without data under a member ID that has already been in use.
pub async fn refuse_wiped(options: &Options) -> Result<(), StartError> {
    let has_etcd_data = options.data_dir.join("member").exists();
    if !identity::is_joining(options)
        || has_etcd_data
        || identity::read(&options.data_dir)?.is_some()
    {
        return Ok(());
    }
    let connector =
        Connector::with_source_address(options.peer_tls.as_ref(), options.peer_address)?;
    let member = fetch_identity(options, connector.clone()).await?.member_id;
    let others = options.initial_cluster.iter().filter(|(name, _)| *name != options.name);
    let has_started = futures::future::join_all(others.map(|(_, url)| {
        let mut peer = PeerClient::new(connector.channel(url));
        async move {
            let request = peer.started(wire_pb::StartedRequest { member, peer_urls: Vec::new() });
            Some(
                tokio::time::timeout(RESPONSE_TIMEOUT, request)
                    .await
                    .ok()?
                    .ok()?
                    .into_inner()
                    .started,
            )
        }
    }));
    match has_started.await.into_iter().flatten().max() {
        Some(false) => Ok(()),
        Some(true) => Err(StartError::Bootstrapped(member)),
        None => Err(StartError::Options(
            "no other member reported whether this one has run before".to_owned(),
        )),
    }
}
