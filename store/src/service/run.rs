//! Starts consensus and the background tasks once a member's files are open.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kontiki_proto::kontiki::store::v1 as wire_pb;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::wrappers::ReceiverStream;
use wire_pb::consistency_server::ConsistencyServer;
use wire_pb::peer_server::PeerServer;

use super::core::Core;
use super::start::{Queues, StartError};
use super::{
    buffers, compactor, corruption, divergence, identity, leader_contact, lessor, membership,
    propose, quota, reachability, read_index, upgrade,
};
use crate::auth::Caller;
use crate::kv::Leadership;
use crate::limits::PEER_MESSAGE_BYTES_MAX;
use crate::raft::engine::{Engine, Role};
use crate::raft::framed;
use crate::raft::machine::StateMachine;
use crate::raft::server::PeerService;
use crate::raft::traffic::CountingService;
use crate::raft::types::Peer;
use crate::socket::Bound;
use crate::state::rocks::Budget;
use crate::tls::{self, Connection};

/// Interval at which the log progress metrics are refreshed between scrapes.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A source of incoming peer connections.
pub(super) enum PeerSource {
    /// A socket and its TLS configuration.
    Socket(Bound, Option<tls::ServerTls>),
    /// Connections supplied through a channel.
    Streams(mpsc::Receiver<std::io::Result<Connection>>),
}

/// Starts consensus. If `members` is not empty, bootstraps a new cluster with them.
pub(super) async fn start_consensus(
    core: Arc<Core>,
    members: BTreeMap<u64, Peer>,
    queues: Queues,
    peers: Vec<PeerSource>,
    budget: Arc<Budget>,
) -> Result<(), StartError> {
    let machine = StateMachine::new(
        core.state.clone(),
        core.waiters.clone(),
        core.metrics.clone(),
        core.compaction_throttle(),
    )
    .with_wal_mirror(queues.wal_mirror);
    // Resume any physical compaction that the previous process left unfinished.
    machine.spawn_physical_compaction();
    tokio::spawn(machine.clone().run_wal_mirror_sync(core.stop.clone()));
    let raft = Engine::start(
        core.member_id,
        &core.options,
        core.network.clone(),
        core.log.clone(),
        machine,
    )
    .await?;
    core.raft.get_or_init(|| raft.clone());
    divergence::check_before_joining(&core, &raft).await?;
    serve_peers(&core, &raft, peers, &budget)?;
    tokio::spawn(watch_leader(core.clone(), raft.clone()));
    tokio::spawn(send_heartbeats(core.clone(), raft.clone()));
    tokio::spawn(propose::run(core.clone(), queues.proposals));
    tokio::spawn(read_index::run(core.clone(), queues.confirmations));
    tokio::spawn(lessor::run(core.clone()));
    tokio::spawn(membership::run(core.clone()));
    tokio::spawn(reachability::run(core.clone()));
    tokio::spawn(quota::run(core.clone()));
    tokio::spawn(buffers::run(core.clone()));
    tokio::spawn(divergence::run(core.clone(), raft.clone()));
    if let Some(mode) = core.options.auto_compaction {
        tokio::spawn(compactor::run(core.clone(), mode));
    }
    if !core.options.corrupt_check_interval.is_zero() {
        tokio::spawn(corruption::run(core.clone()));
    }
    if let Some(interval) = core.options.compaction_check_interval {
        tokio::spawn(corruption::after_compactions(core.clone(), interval));
    }
    tokio::spawn(publish_attributes(core.clone()));
    if core.is_only_voter() {
        // The only voter does not need to wait for an election timeout.
        raft.campaign().await?;
    }
    if !members.is_empty() {
        raft.bootstrap(members).await?;
        identity::finish_bootstrap(&core.options.data_dir);
    }
    Ok(())
}

fn serve_peers(
    core: &Arc<Core>,
    raft: &Engine,
    peers: Vec<PeerSource>,
    budget: &Arc<Budget>,
) -> Result<(), StartError> {
    for peer_source in peers {
        let failed = |source| StartError::Io { what: "cannot listen for peers".to_owned(), source };
        let incoming = match peer_source {
            PeerSource::Socket(bound, config) => {
                let from_their_address =
                    core.options.peer_tls.as_ref().is_some_and(|files| files.from_their_address);
                let callers = tls::AcceptPolicy {
                    kind: "peer",
                    are_members: true,
                    from_their_address,
                    may_be_clear: false,
                };
                let (incoming, accepting) = tls::accept_reloading(
                    callers,
                    bound.listen().map_err(failed)?,
                    config,
                    core.stop.clone(),
                );
                tokio::spawn(accepting);
                incoming
            }
            PeerSource::Streams(streams) => streams,
        };
        let incoming =
            ReceiverStream::new(framed::serve::demultiplex(core.clone(), raft.clone(), incoming));
        let service = PeerServer::new(PeerService::new(raft.clone(), core.clone(), budget.clone()))
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
        let service = CountingService::new(service, core.network.clone());
        let consistency = CountingService::new(
            ConsistencyServer::new(divergence::Responder(core.clone())),
            core.network.clone(),
        );
        let stop = core.stop.clone();
        tokio::spawn(async move {
            let server = tonic::transport::Server::builder()
                .initial_stream_window_size(4 << 20)
                .initial_connection_window_size(8 << 20)
                .add_service(service)
                .add_service(consistency);
            if let Err(error) =
                server.serve_with_incoming_shutdown(incoming, stop.cancelled_owned()).await
            {
                tracing::error!(%error, "the peer server has stopped");
            }
        });
    }
    Ok(())
}

/// Sends heartbeats while this member leads.
async fn send_heartbeats(core: Arc<Core>, raft: Engine) {
    let mut interval = tokio::time::interval(core.options.heartbeat);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut leader = core.leader.subscribe();
    loop {
        let next_heartbeat = async {
            // Do not wake on ticks unless this member is the leader.
            let is_leader = leader
                .wait_for(|leader| leader.is_some_and(|leader| leader.node_id == core.member_id))
                .await
                .is_ok();
            interval.tick().await;
            is_leader && raft.heartbeat().await.is_ok()
        };
        if core.stop.run_until_cancelled(next_heartbeat).await != Some(true) {
            return;
        }
    }
}

/// Publishes Raft leadership changes to the member's other components.
async fn watch_leader(core: Arc<Core>, raft: Engine) {
    let mut roles = raft.roles();
    let timeout = leader_contact::contact_timeout(core.options.election);
    let mut since = Instant::now();
    loop {
        {
            let Role { leader, term, leads: is_leader, membership } = roles.current();
            core.network.update_peers(membership.membership());
            let leader_id = leader.map(|leader| leader.node_id);
            core.state.set_term(term);
            let changed = core
                .leader
                .send_if_modified(|current| std::mem::replace(current, leader) != leader);
            if changed {
                since = Instant::now();
            }
            if changed && leader.is_some() {
                core.metrics.leader_changes.inc();
            }
            if changed {
                let leader_id = leader.map(|leader| format!("{:x}", leader.node_id));
                let event = if leader.is_some() { "elected leader" } else { "lost leader" };
                tracing::info!(leader_id, term, "{event}");
            }
            let leader_id = if membership.membership().voter_ids().eq([core.member_id]) {
                // The only voter needs no contact with other members.
                leader_id
            } else {
                let since_contact =
                    if is_leader { raft.time_since_quorum_ack() } else { core.heard.elapsed() };
                leader_contact::active_leader(leader_id, since.elapsed(), since_contact, timeout)
            };
            core.network.set_quorum_lost(is_leader && leader_id.is_none());
            core.metrics.has_leader.set(i64::from(leader_id.is_some()));
            core.metrics.is_leader.set(i64::from(is_leader));
            let latest = Leadership { member_id: core.member_id, leader_id, term };
            let before =
                core.leadership.borrow().leader_id.filter(|before| *before != core.member_id);
            if let (Some(lost), None) = (before, leader_id) {
                core.metrics.peers.record_disconnect(core.member_id, lost);
            }
            core.leadership
                .send_if_modified(|current| std::mem::replace(current, latest) != latest);
        }
        core.update_progress_metrics();
        crate::buffer_pool::free_idle();
        tokio::select! {
            changed = roles.changed() => if changed.is_err() { break },
            // Poll commit progress instead of waking on every commit.
            () = tokio::time::sleep(PROGRESS_INTERVAL.min(timeout / 2)) => {}
            () = core.stop.cancelled() => break,
        }
    }
    if !core.stop.is_cancelled() {
        let cause = raft.fatal_error();
        tracing::error!(error = cause, "consensus has stopped; this member must be restarted");
        core.state.failed().cancel();
    }
    // Report no leader once consensus has stopped.
    core.leader.send_replace(None);
    core.leadership.send_modify(|leadership| leadership.leader_id = None);
}

/// The first revision after a restore: the Unix time in microseconds. No store sustains a million
/// writes per second, so this exceeds every revision of the previous store, even one that was
/// restored the same way.
fn first_revision() -> i64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_micros()).unwrap_or_default()
}

/// Publishes this member's name, client URLs and version if they are missing or outdated, then
/// marks the member ready once it has caught up.
async fn publish_attributes(core: Arc<Core>) {
    // Set the first revision before becoming ready, so that no client resumes from a pre-restore
    // revision.
    while core.state.is_restored() {
        let operation = wire_pb::proposal::Operation::FirstRevision(wire_pb::FirstRevision {
            revision: first_revision(),
        });
        if let Err(error) = propose::submit(&core, &Caller::Trusted, operation).await {
            tracing::debug!(%error, "cannot set the first revision yet");
        }
        if core.stop.is_cancelled() {
            return;
        }
    }
    let attributes = wire_pb::Attributes {
        member_id: core.member_id,
        name: core.options.name.clone(),
        client_urls: core.options.advertise_client_urls.clone(),
        log_version: core.options.log_version.number(),
    };
    while core.state.attributes(core.member_id).as_ref() != Some(&attributes) {
        let operation = wire_pb::proposal::Operation::Attributes(attributes.clone());
        if let Err(error) = propose::submit(&core, &Caller::Trusted, operation).await {
            tracing::debug!(%error, "cannot publish this member's attributes yet");
        }
        if core.stop.is_cancelled() {
            return;
        }
    }
    tracing::info!(
        local_member_id = format!("{:x}", core.member_id),
        cluster_id = format!("{:x}", core.cluster_id),
        "published local member to cluster through raft"
    );
    if core.state.cluster_version().version.is_empty() {
        let version = wire_pb::ClusterVersion { version: format!("{}.0", crate::API_VERSION) };
        let operation = wire_pb::proposal::Operation::ClusterVersion(version);
        if let Err(error) = propose::submit(&core, &Caller::Trusted, operation).await {
            tracing::debug!(%error, "cannot set the cluster version yet");
        }
    }
    // A restarted member whose attributes are already published may still have stale state.
    while let Err(error) = read_index::wait(&core).await {
        tracing::debug!(%error, "this member has not caught up yet");
        if core.stop.is_cancelled() {
            return;
        }
    }
    if core.is_only_voter() {
        // There are no peers to wait for: upgrade before readiness, so that the first client sees
        // the final version.
        upgrade::raise(&core).await;
    }
    core.ready.send_replace(true);
    core.stop.run_until_cancelled(upgrade::run(&core, attributes)).await;
}
