//! The peer transport: dedicated connections with mutual TLS, and separate ones for heartbeats.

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
use super::framed::reverse::Offers;
use super::framed::unary::{self, Answer, Idle, Question, Unanswered};
use super::traffic::Line;
use super::types::{Config, Membership, Peer};
use crate::limits::PEER_MESSAGE_BYTES_MAX;
use crate::metrics::Metrics;
use crate::metrics::peers::PeerCounters;
use crate::state::store::State;
use crate::tls::Connector;

/// What is known of a member.
struct Known {
    url: String,
    counters: PeerCounters,
}

/// Votes in a row without an answer after which a shared client begins anew. One is not enough: the first may have waited for a
/// handshake over a long way.
const UNANSWERED_MAX: u32 = 2;

/// A client that many use.
struct Shared {
    url: String,
    client: PeerClient<Line>,
    /// Votes since the last one that was answered.
    unanswered: u32,
}

/// Makes connections.
#[derive(Clone)]
pub struct Network {
    connector: Connector,
    pub(super) state: Arc<State>,
    /// Where members are found now; one that moved is found again with the next message.
    members: Arc<Mutex<BTreeMap<u64, Known>>>,
    pub(super) metrics: Arc<Metrics>,
    /// For what is asked now and then: votes must not wait for a handshake each time.
    clients: Arc<Mutex<BTreeMap<u64, Shared>>>,
    /// For questions.
    idle: Idle,
    /// For questions to whoever cannot be called.
    offers: Offers,
    /// The last other cluster that has called here.
    foreign: Arc<AtomicU64>,
    /// Whether this member leads and no quorum has answered it for a while.
    pub(super) cut_off: Arc<AtomicBool>,
    /// Cancelled once the others say that this member is no longer one of them.
    pub(super) removed: CancellationToken,
    /// Between two heartbeats.
    pub(super) interval: Duration,
}

impl Network {
    /// With the identity of this member.
    #[must_use]
    pub fn new(
        connector: Connector,
        state: Arc<State>,
        metrics: Arc<Metrics>,
        removed: CancellationToken,
        interval: Duration,
    ) -> Self {
        let (members, clients) = <(Arc<_>, Arc<_>)>::default();
        let (idle, offers) = (Idle::default(), Offers::default());
        let (foreign, cut_off) = (Arc::default(), Arc::default());
        Self { connector, state, members, metrics, clients, idle, offers, foreign, cut_off, removed, interval }
    }

    /// Has followers told whether a quorum answers this leader: those that still hear it must not take it for one that works.
    pub fn set_cut_off(&self, is_cut_off: bool) {
        self.cut_off.store(is_cut_off, Ordering::Relaxed);
    }

    /// Learns where the members are.
    pub fn learn(&self, membership: &Membership) {
        let known = |(id, peer): (&u64, &Peer)| (*id, Known { url: peer.url().to_owned(), counters: self.metrics.peers.of(*id) });
        let others = membership.nodes().filter(|(id, _)| **id != self.state.member_id());
        let members: BTreeMap<u64, Known> = others.map(known).collect();
        self.clients.lock().retain(|id, _| members.contains_key(id));
        *self.members.lock() = members;
    }

    /// Where a peer is now.
    #[must_use]
    pub(super) fn url_of(&self, member: u64) -> Option<String> {
        self.members.lock().get(&member).map(|known| known.url.clone())
    }

    /// The counters of a peer, if it is one.
    #[must_use]
    pub fn counters(&self, member: u64) -> Option<PeerCounters> {
        self.members.lock().get(&member).map(|known| known.counters.clone())
    }

    /// Whether it is a peer, or this member has just joined and knows nobody yet: names that somebody made up must not fill the
    /// memory.
    #[must_use]
    pub(super) fn may_know(&self, member: u64) -> bool {
        let members = self.members.lock();
        members.is_empty() || members.contains_key(&member)
    }

    /// The cluster that this member is one of.
    pub(super) fn cluster(&self) -> u64 {
        self.state.cluster_id()
    }

    /// Whether a caller belongs to another cluster, where somebody has named this member's address by mistake. A leader of theirs
    /// would put its log in the place of this one's. Older members say 0.
    pub(super) fn is_foreign(&self, cluster: u64) -> bool {
        let is_foreign = cluster != 0 && cluster != self.cluster();
        if is_foreign && self.foreign.swap(cluster, Ordering::Relaxed) != cluster {
            let (local, remote) = (format!("{:x}", self.cluster()), format!("{cluster:x}"));
            tracing::warn!(
                local_member_cluster_id = local,
                remote_peer_cluster_id = remote,
                "request cluster ID mismatch: received a request from a member of another cluster"
            );
        }
        is_foreign
    }

    /// The counters of whoever this member calls, which it may have heard of a moment ago.
    #[must_use]
    pub(super) fn counters_of(&self, member: u64) -> PeerCounters {
        self.counters(member).unwrap_or_else(|| self.metrics.peers.of(member))
    }

    /// This member.
    #[must_use]
    pub(super) fn own(&self) -> u64 {
        self.state.member_id()
    }

    /// A connection of its own to a peer.
    pub(super) async fn connect(&self, url: &str) -> Result<crate::tls::Connection, IoError> {
        self.connector.connect(url).await
    }

    /// Asks a peer something that is asked often.
    pub async fn ask(&self, member: u64, url: &str, question: Question) -> Result<Answer, Unanswered> {
        match self.offers.ask(member, &question).await {
            Some(answer) => answer,
            None => self.ask_by_call(member, url, question).await,
        }
    }

    /// The same on connections that this member has made alone.
    pub async fn ask_by_call(&self, member: u64, url: &str, question: Question) -> Result<Answer, Unanswered> {
        unary::ask(self, &self.idle, member, url, question).await
    }

    /// What others offered.
    #[must_use]
    pub fn offers(&self) -> &Offers {
        &self.offers
    }

    /// The client of a peer that all share who ask little.
    #[must_use]
    pub fn shared_client(&self, member: u64, url: &str) -> PeerClient<Line> {
        let mut clients = self.clients.lock();
        if let Some(shared) = clients.get(&member).filter(|shared| shared.url == url) {
            return shared.client.clone();
        }
        let client = self.client(member, url);
        clients.insert(member, Shared { url: url.to_owned(), client: client.clone(), unanswered: 0 });
        client
    }

    /// The shared client for a vote, which nobody waits for long enough to hear that its connection is lost: after some that were not
    /// answered it is another one.
    pub(super) fn voting_client(&self, member: u64, url: &str) -> PeerClient<Line> {
        let mut clients = self.clients.lock();
        if clients.get(&member).is_some_and(|shared| shared.unanswered >= UNANSWERED_MAX) {
            clients.remove(&member);
        }
        drop(clients);
        let client = self.shared_client(member, url);
        if let Some(shared) = self.clients.lock().get_mut(&member) {
            shared.unanswered += 1;
        }
        client
    }

    /// A vote was answered.
    pub(super) fn has_voted(&self, member: u64) {
        if let Some(shared) = self.clients.lock().get_mut(&member) {
            shared.unanswered = 0;
        }
    }

    /// A client of a peer on a connection of its own.
    #[must_use]
    pub fn client(&self, member: u64, url: &str) -> PeerClient<Line> {
        PeerClient::new(Line::new(self.connector.channel(url), self, self.metrics.peers.of(member)))
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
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
