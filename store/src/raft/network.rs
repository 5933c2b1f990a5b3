//! The peer transport: dedicated connections, with mutual TLS if it is configured. Heartbeats use
//! separate connections.

use std::collections::BTreeMap;
use std::io::Error as IoError;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kontiki_proto::kontiki::store::v1::peer_client::PeerClient;
use openraft::network::RaftNetworkFactory;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::connection::Connection;
use super::framed::reverse::ReverseConnections;
use super::framed::unary::{self, Answer, ConnectionPool, Question, RequestError};
use super::traffic::CountingChannel;
use super::types::{Config, Membership, Peer};
use crate::limits::PEER_MESSAGE_BYTES_MAX;
use crate::metrics::Metrics;
use crate::metrics::peers::PeerCounters;
use crate::state::store::State;
use crate::tls::Connector;

/// A peer's URL and metrics.
struct KnownPeer {
    url: String,
    counters: PeerCounters,
}

/// Number of consecutive vote requests without a response after which a shared client reconnects.
/// Greater than 1, because the first request may time out during the handshake on a high-latency
/// link.
const MISSED_RESPONSES_MAX: u32 = 2;

/// A gRPC client that callers share.
struct SharedClient {
    url: String,
    client: PeerClient<CountingChannel>,
    /// The TLS configuration when the client was created.
    tls: Option<Arc<rustls::ClientConfig>>,
    /// Vote requests sent since the last response.
    missed_responses: u32,
}

/// Opens and caches connections to peers.
#[derive(Clone)]
pub struct Network {
    connector: Connector,
    pub(super) state: Arc<State>,
    /// The current peers. A changed URL takes effect with the next message.
    members: Arc<Mutex<BTreeMap<u64, KnownPeer>>>,
    pub(super) metrics: Arc<Metrics>,
    /// Cached clients for infrequent RPCs, so that votes do not need a handshake each time.
    clients: Arc<Mutex<BTreeMap<u64, SharedClient>>>,
    /// Pooled connections for unary requests.
    pool: ConnectionPool,
    /// Reverse connections for unary requests to peers that cannot be dialed.
    reverse_connections: ReverseConnections,
    /// ID of the last foreign cluster that connected, to avoid repeated warnings.
    last_foreign_cluster: Arc<AtomicU64>,
    /// Whether this member is the leader and has lost contact with a quorum.
    pub(super) has_lost_quorum: Arc<AtomicBool>,
    /// Cancelled when a peer reports that this member has been removed.
    pub(super) removed: CancellationToken,
    /// The heartbeat interval.
    pub(super) interval: Duration,
}

impl Network {
    /// Creates the transport. `state` provides the member and cluster IDs.
    #[must_use]
    pub fn new(
        connector: Connector,
        state: Arc<State>,
        metrics: Arc<Metrics>,
        removed: CancellationToken,
        interval: Duration,
    ) -> Self {
        let members = Arc::default();
        let clients = Arc::default();
        let pool = ConnectionPool::default();
        let reverse_connections = ReverseConnections::default();
        let last_foreign_cluster = Arc::default();
        let has_lost_quorum = Arc::default();
        Self {
            connector,
            state,
            members,
            metrics,
            clients,
            pool,
            reverse_connections,
            last_foreign_cluster,
            has_lost_quorum,
            removed,
            interval,
        }
    }

    /// Sets the flag in outgoing appends that marks this leader as having lost its quorum, so that
    /// the followers it still reaches do not treat it as healthy.
    pub fn set_quorum_lost(&self, has_lost_quorum: bool) {
        self.has_lost_quorum.store(has_lost_quorum, Ordering::Relaxed);
    }

    /// Updates the peers and their URLs from a membership.
    pub fn update_peers(&self, membership: &Membership) {
        let to_known_peer = |(id, peer): (&u64, &Peer)| {
            (
                *id,
                KnownPeer {
                    url: peer.url().to_owned(),
                    counters: self.metrics.peers.counters(*id),
                },
            )
        };
        let others = membership.nodes().filter(|(id, _)| **id != self.state.member_id());
        let members: BTreeMap<u64, KnownPeer> = others.map(to_known_peer).collect();
        self.clients.lock().retain(|id, _| members.contains_key(id));
        *self.members.lock() = members;
    }

    /// A peer's current URL.
    #[must_use]
    pub(super) fn url_of(&self, member: u64) -> Option<String> {
        self.members.lock().get(&member).map(|peer| peer.url.clone())
    }

    /// The counters of `member`; `None` if it is not a known peer.
    #[must_use]
    pub fn counters(&self, member: u64) -> Option<PeerCounters> {
        self.members.lock().get(&member).map(|peer| peer.counters.clone())
    }

    /// Whether `member` is a known peer, or this member has just joined and has no peers yet. Keeps
    /// arbitrary IDs from exhausting memory.
    #[must_use]
    pub(super) fn may_be_peer(&self, member: u64) -> bool {
        let members = self.members.lock();
        members.is_empty() || members.contains_key(&member)
    }

    /// This member's cluster ID.
    pub(super) fn cluster(&self) -> u64 {
        self.state.cluster_id()
    }

    /// Whether a caller belongs to another cluster that was misconfigured with this member's
    /// address. Such a caller must be rejected, or its leader would overwrite this member's log.
    /// Cluster ID 0, which older members send, is accepted.
    pub(super) fn is_foreign(&self, cluster: u64) -> bool {
        let is_foreign = cluster != 0 && cluster != self.cluster();
        if is_foreign && self.last_foreign_cluster.swap(cluster, Ordering::Relaxed) != cluster {
            let local = format!("{:x}", self.cluster());
            let remote = format!("{cluster:x}");
            tracing::warn!(
                local_member_cluster_id = local,
                remote_peer_cluster_id = remote,
                "request cluster ID mismatch: received a request from a member of another cluster"
            );
        }
        is_foreign
    }

    /// The counters of a peer that this member dials, even if `update_peers` has not registered it
    /// yet.
    #[must_use]
    pub(super) fn counters_or_create(&self, member: u64) -> PeerCounters {
        self.counters(member).unwrap_or_else(|| self.metrics.peers.counters(member))
    }

    /// This member's ID.
    #[must_use]
    pub(super) fn member_id(&self) -> u64 {
        self.state.member_id()
    }

    /// Opens a dedicated connection to a peer.
    pub(super) async fn connect(&self, url: &str) -> Result<crate::tls::Connection, IoError> {
        self.connector.connect(url).await
    }

    /// Sends a unary request over the framed protocol, using a reverse connection if the peer
    /// cannot be dialed.
    pub async fn send(
        &self,
        member: u64,
        url: &str,
        request: Question,
    ) -> Result<Answer, RequestError> {
        match self.reverse_connections.send(member, &request).await {
            Some(response) => response,
            None => self.send_direct(member, url, request).await,
        }
    }

    /// Like `send`, but never uses a reverse connection.
    pub async fn send_direct(
        &self,
        member: u64,
        url: &str,
        request: Question,
    ) -> Result<Answer, RequestError> {
        unary::send(self, &self.pool, member, url, request).await
    }

    /// The reverse connections that peers have opened.
    #[must_use]
    pub fn reverse_connections(&self) -> &ReverseConnections {
        &self.reverse_connections
    }

    /// The shared gRPC client for infrequent RPCs to a peer.
    #[must_use]
    pub fn shared_client(&self, member: u64, url: &str) -> PeerClient<CountingChannel> {
        let tls = self.connector.tls_config();
        let mut clients = self.clients.lock();
        if let Some(shared) = clients.get(&member).filter(|shared| shared.url == url)
            && shared.tls.as_ref().map(Arc::as_ptr) == tls.as_ref().map(Arc::as_ptr)
        {
            return shared.client.clone();
        }
        let client = self.client(member, url);
        clients.insert(
            member,
            SharedClient { url: url.to_owned(), client: client.clone(), tls, missed_responses: 0 },
        );
        client
    }

    /// The shared client, for a vote request. Votes time out before a lost connection is detected,
    /// so the client is replaced after `MISSED_RESPONSES_MAX` requests without a response.
    pub(super) fn voting_client(&self, member: u64, url: &str) -> PeerClient<CountingChannel> {
        let mut clients = self.clients.lock();
        if clients
            .get(&member)
            .is_some_and(|shared| shared.missed_responses >= MISSED_RESPONSES_MAX)
        {
            clients.remove(&member);
        }
        drop(clients);
        let client = self.shared_client(member, url);
        if let Some(shared) = self.clients.lock().get_mut(&member) {
            shared.missed_responses += 1;
        }
        client
    }

    /// Records a response to a vote request.
    pub(super) fn record_vote_response(&self, member: u64) {
        if let Some(shared) = self.clients.lock().get_mut(&member) {
            shared.missed_responses = 0;
        }
    }

    /// A gRPC client with a dedicated connection to a peer.
    #[must_use]
    pub fn client(&self, member: u64, url: &str) -> PeerClient<CountingChannel> {
        PeerClient::new(self.channel(member, url))
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
    }

    /// A dedicated gRPC channel to a peer.
    pub(crate) fn channel(&self, member: u64, url: &str) -> CountingChannel {
        CountingChannel::new(self.connector.channel(url), self, self.metrics.peers.counters(member))
    }
}

impl RaftNetworkFactory<Config> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Connection {
        Connection::new(self, target, node, true)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> Connection {
        Connection::new(self, target, node, false)
    }
}
