//! Starts a member: opens its files, joins consensus and serves clients.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::consensus::ConsensusRuntime;
use super::core::{Confirmation, Core};
use super::handle::Handle;
use super::identity::{self, Identity};
use super::leader_contact::LeaderContact;
use super::lessor::Lessor;
use super::membership::Reachable;
use super::options::Options;
use super::reachability::InboundContacts;
use super::run::{PeerSource, start_consensus};
use super::waiters::Waiters;
use super::{force_new_cluster, join};
use crate::address::{Address, EndpointUrl};
use crate::auth::tokens::Tokens;
use crate::backup::WalMirror;
use crate::etcd::Protocols;
use crate::kv::Leadership;
use crate::log_version::TooOld;
use crate::metrics::Metrics;
use crate::raft::log::device::Device;
use crate::raft::log::{LogStore, OpenError};
use crate::raft::network::Network;
use crate::socket::{BindError, Bound};
use crate::state::database::StateError;
use crate::state::rocks::Budget;
use crate::state::store::{Identity as HeaderIds, State};
use crate::tls::{self, Connection, Connector, Dial, TlsError};

// Alias that keeps the earlier public path working.
#[doc(hidden)]
pub use self::Environment as Surroundings;

/// Remedy included in errors about corrupt data.
const REPLACE_HINT: &str = "remove the member and its data and let it join again; if the others \
                            have no quorum, restore a snapshot";

/// An error that prevents a member from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The options contradict each other.
    #[error("{0}")]
    Options(String),
    /// A certificate or key is unusable.
    #[error("cannot set up TLS")]
    Tls(#[from] TlsError),
    /// An address cannot be listened on.
    #[error("cannot listen for {whom} on {address}")]
    Listen {
        /// The listener's purpose: "clients" or "peers".
        whom: &'static str,
        /// The listen address.
        address: Address,
        /// The underlying error.
        source: BindError,
    },
    /// A file is unusable.
    #[error("{what}")]
    Io {
        /// Description of the failed operation.
        what: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The log is unusable.
    #[error("cannot open the log")]
    Log(#[from] OpenError),
    /// The member had a log, but it is missing from the log directory.
    #[error(
        "this member's log is not in {0}: mount its disk or name it with --wal-dir. If it is \
         lost, remove the member and its data and let it join again; start the last member of a \
         cluster with --force-new-cluster"
    )]
    LogLost(std::path::PathBuf),
    /// A new or restored member found a previous member's log, and would adopt its vote and
    /// entries.
    #[error(
        "the log in {0} belongs to an earlier member: empty that directory, or choose another \
         with --wal-dir"
    )]
    LogOfAnother(std::path::PathBuf),
    /// The state is unusable.
    #[error("cannot open the state")]
    State(#[source] StateError),
    /// The state is corrupt.
    #[error("the state is damaged; {REPLACE_HINT}")]
    Damaged(#[source] StateError),
    /// The cluster has upgraded to a log version that this member does not support.
    #[error(transparent)]
    TooOld(TooOld),
    /// The running members rejected the join, with this reason.
    #[error("cannot join the cluster: {0}")]
    Refused(String),
    /// The member's stored identity is missing or unreadable.
    #[error("this member's identity is missing, damaged or from a newer version; {REPLACE_HINT}")]
    Identity,
    /// The member's state differs from the majority's.
    #[error("found data inconsistency with peers; {REPLACE_HINT}")]
    Inconsistent,
    /// Migration of an existing etcd data directory failed.
    #[error("cannot migrate the existing etcd data")]
    TakeOver(#[source] Box<crate::backup::BackupError>),
    /// The member was already bootstrapped, but its data is missing.
    #[error(
        "member {0:x} has already been bootstrapped, but its data is missing: remove it from the \
         cluster (etcdctl member remove {0:x}), add it again (etcdctl member add) and start it \
         with --initial-cluster-state=existing"
    )]
    Bootstrapped(u64),
    /// Consensus failed to start.
    #[error("cannot start consensus: {0}")]
    Raft(String),
}

impl From<StateError> for StartError {
    fn from(error: StateError) -> Self {
        match error {
            StateError::TooOld(why) => Self::TooOld(why),
            error if error.is_corruption() => Self::Damaged(error),
            error => Self::State(error),
        }
    }
}

fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> StartError {
    let what = what.into();
    move |source| StartError::Io { what, source }
}

/// Entry point for starting a store member.
///
/// ```no_run
/// # async fn example(options: kontiki_store::Options) -> anyhow::Result<()> {
/// let store = kontiki_store::Service::start(options).await?;
/// store.ready().await?; // Waits for a quorum.
/// # Ok(()) }
/// ```
pub struct Service;

/// Resources that are created with `Core` but owned by the background tasks.
pub(super) struct Queues {
    pub(super) proposals: mpsc::Receiver<u64>,
    pub(super) confirmations: mpsc::Receiver<Confirmation>,
    pub(super) wal_mirror: Option<WalMirror>,
}

impl Service {
    /// Starts a member. Its state is recovered to what was committed when it stopped.
    pub fn start(options: Options) -> BoxFuture<'static, Result<Handle, StartError>> {
        Box::pin(Self::start_listening(options))
    }

    /// Fails if [`Self::start`] would let a member without data join under an ID that has already
    /// been in use. Such a member has lost its vote and its log. `start` itself allows this, for
    /// compatibility with etcd.
    pub async fn refuse_wiped_member(options: &Options) -> Result<(), StartError> {
        join::refuse_wiped(options).await
    }

    async fn start_listening(options: Options) -> Result<Handle, StartError> {
        let listeners = Listeners::bind(&options).await?;
        let peer_tls = options.peer_tls.as_ref().map(tls::server_tls).transpose()?;
        let client_tls = options.client_tls.as_ref().map(tls::server_tls).transpose()?;
        let peer_source = |listener: PeerListener| {
            PeerSource::Socket(listener.socket, peer_tls.clone().filter(|_| listener.tls))
        };
        let dependencies = Dependencies {
            log: None,
            connector: Connector::with_source_address(
                options.peer_tls.as_ref(),
                options.peer_address,
            )?,
            peers: listeners.peers.into_iter().map(peer_source).collect(),
            client_address: listeners.client_address,
        };
        let runtime =
            ConsensusRuntime::start().map_err(io("cannot start the consensus runtime"))?;
        let handle = start_member(options, dependencies, runtime).await?;
        crate::etcd::serve(&handle, listeners.clients, client_tls);
        Ok(handle)
    }

    /// Starts a member on the caller's runtime, with the caller's disk and network. It opens no
    /// listeners; clients use the returned handle.
    pub async fn start_in_environment(
        options: Options,
        environment: Environment,
    ) -> Result<Handle, StartError> {
        let Environment { log, dial, peers } = environment;
        let dependencies = Dependencies {
            log: Some(log),
            connector: Connector::with_transport(dial),
            peers: vec![PeerSource::Streams(peers)],
            client_address: Address::Port("0.0.0.0:0".to_owned()),
        };
        start_member(options, dependencies, ConsensusRuntime::from_current()).await
    }
}

/// Replacements for a member's disk and network.
pub struct Environment {
    /// The log's storage device. The state machine still uses the data directory.
    pub log: Arc<dyn Device>,
    /// Opens connections to peers.
    pub dial: Arc<dyn Dial>,
    /// Incoming peer connections.
    pub peers: mpsc::Receiver<std::io::Result<Connection>>,
}

/// A member's disk and network dependencies.
struct Dependencies {
    log: Option<Arc<dyn Device>>,
    connector: Connector,
    peers: Vec<PeerSource>,
    client_address: Address,
}

async fn start_member(
    options: Options,
    dependencies: Dependencies,
    runtime: ConsensusRuntime,
) -> Result<Handle, StartError> {
    create_directory(&options.data_dir)?;
    super::quarantine::check(&options)?;
    if identity::read(&options.data_dir)?.is_none() {
        let options = options.clone();
        let migrated =
            crate::blocking::run(move || crate::backup::migrate_from_etcd(&options)).await;
        migrated
            .map_err(|error| StartError::Raft(error.to_string()))?
            .map_err(|error| StartError::TakeOver(Box::new(error)))?;
    }
    let stored = identity::read(&options.data_dir)?;
    let is_new = stored.is_none();
    let identity = match stored {
        Some(stored) => identity::for_restart(&options, stored),
        None if identity::is_joining(&options) => {
            join::fetch_identity(&options, dependencies.connector.clone()).await?
        }
        None => identity::for_new_cluster(&options)?,
    };
    let budget = Arc::new(Budget::new(options.rocksdb_bytes));
    let members = identity.members.clone();
    let peers = dependencies.peers;
    let opening = crate::blocking::run(open_files(
        &options,
        &identity,
        dependencies.log,
        budget.clone(),
        runtime.handle(),
    ));
    let allowed = async {
        if is_new {
            join::reject_if_bootstrapped(&options, &identity, &dependencies.connector).await
        } else {
            Ok(())
        }
    };
    let (allowed, files) = tokio::join!(allowed, opening);
    allowed?;
    let files = files.map_err(|error| StartError::Raft(error.to_string()))??;
    let parts = CoreParts {
        files,
        connector: dependencies.connector,
        client_address: dependencies.client_address,
    };
    let opening = build_core(options, identity, parts, runtime.handle());
    let opened = crate::blocking::run(opening).await;
    let (core, queues) = opened.map_err(|error| StartError::Raft(error.to_string()))??;
    // Create all consensus components on the consensus runtime, so that their tasks never run on
    // another runtime.
    let consensus =
        runtime.handle().spawn(start_consensus(core.clone(), members, queues, peers, budget));
    let joined = consensus.await.map_err(|error| StartError::Raft(error.to_string()))?;
    if let Err(error) = joined {
        core.stop.cancel();
        return Err(error);
    }
    let is_outlier =
        core.options.initial_corrupt_check && super::corruption::is_outlier(&core).await;
    let handle = Handle::new(core, runtime);
    if is_outlier {
        handle.shutdown().await;
        return Err(StartError::Inconsistent);
    }
    Ok(handle)
}

struct PeerListener {
    socket: Bound,
    tls: bool,
}

/// The bound peer and client sockets.
struct Listeners {
    peers: Vec<PeerListener>,
    clients: Vec<crate::etcd::Listener>,
    client_address: Address,
}

impl Listeners {
    async fn bind(options: &Options) -> Result<Self, StartError> {
        let mut peers = Vec::new();
        for url in &options.listen_peer {
            peers.push(PeerListener { socket: bind("peers", &url.address).await?, tls: url.tls });
        }
        let protocols = |urls: &[EndpointUrl], protocols: Protocols| {
            urls.iter().map(move |url| (url.clone(), protocols)).collect::<Vec<_>>()
        };
        let first = if options.listen_client_http.is_empty() {
            Protocols::GrpcAndHttp
        } else {
            Protocols::Grpc
        };
        let requested = [
            protocols(&options.listen_client, first),
            protocols(&options.listen_client_http, Protocols::Http),
            protocols(&options.listen_metrics, Protocols::Metrics),
        ];
        let mut clients = Vec::new();
        for ListenerSpec { address, protocols, tls, plaintext } in
            merge_listeners(requested.into_iter().flatten())
        {
            let bound = bind("clients", &address).await?;
            let socket = bound.listen().map_err(io("cannot listen for clients"))?;
            clients.push(crate::etcd::Listener { socket, tls, plaintext, protocols });
        }
        let first = clients
            .first()
            .ok_or_else(|| StartError::Options("no client listen address was given".to_owned()))?;
        let client_address = first.socket.address().map_err(io("cannot listen for clients"))?;
        Ok(Self { peers, clients, client_address })
    }
}

/// The services and transports (TLS, plaintext) of one listen address.
#[derive(Debug, PartialEq, Eq)]
struct ListenerSpec {
    address: Address,
    protocols: Protocols,
    tls: bool,
    plaintext: bool,
}

/// Merges `http` and `https` URLs on the same port into one listener, as etcd does.
fn merge_listeners(urls: impl Iterator<Item = (EndpointUrl, Protocols)>) -> Vec<ListenerSpec> {
    let mut listeners: Vec<ListenerSpec> = Vec::new();
    for (EndpointUrl { address, tls }, protocols) in urls {
        let same = listeners
            .iter_mut()
            .find(|listener| listener.address == address && listener.protocols == protocols);
        match same.filter(|listener| {
            matches!(listener.address, Address::Port(_))
                && listener.tls != tls
                && listener.plaintext == tls
        }) {
            Some(listener) => {
                listener.tls = true;
                listener.plaintext = true;
            }
            None => listeners.push(ListenerSpec { address, protocols, tls, plaintext: !tls }),
        }
    }
    listeners
}

async fn bind(purpose: &'static str, address: &Address) -> Result<Bound, StartError> {
    Bound::bind(address).await.map_err(|source| StartError::Listen {
        whom: purpose,
        address: address.clone(),
        source,
    })
}

type OpenResult = Result<(Arc<Core>, Queues), StartError>;

/// The opened log and state, with their metrics.
struct OpenedFiles {
    log: LogStore,
    state: Arc<State>,
    metrics: Arc<Metrics>,
}

/// Opens the log and the state. Does not record the member as bootstrapped, because the bootstrap
/// may still be rejected. Blocks on disk I/O.
fn open_files(
    options: &Options,
    identity: &Identity,
    log: Option<Arc<dyn Device>>,
    budget: Arc<Budget>,
    runtime: tokio::runtime::Handle,
) -> impl FnOnce() -> Result<OpenedFiles, StartError> + Send + 'static {
    let options = options.clone();
    let ids = HeaderIds { cluster_id: identity.cluster_id, member_id: identity.member_id };
    move || {
        // Run the log writer on the consensus runtime, regardless of the caller's runtime.
        let _entered = runtime.enter();
        let metrics = Arc::new(Metrics::default());
        let tokens = Tokens::new(&options.auth_token, options.auth_token_ttl);
        let tokens = Arc::new(tokens.map_err(|error| StartError::Options(error.to_string()))?);
        let log = match log {
            Some(device) => LogStore::with_device(device, metrics.clone())?,
            None => open_log(&options, &metrics)?,
        };
        let state_dir = options.data_dir.join("state");
        let state = Arc::new(retry_while_locked(|| {
            State::open(&state_dir, ids, budget.clone(), tokens.clone())
        })?);
        state.limit_log_version(options.log_version)?;
        Ok(OpenedFiles { log, state, metrics })
    }
}

/// Opens the log, checking that it belongs to this member. Blocks.
fn open_log(options: &Options, metrics: &Arc<Metrics>) -> Result<LogStore, StartError> {
    let log_dir = options.log_dir.clone().unwrap_or_else(|| options.data_dir.join("log"));
    let has_had_log = identity::has_had_log(&options.data_dir);
    if has_had_log && LogStore::is_missing(&log_dir) && !options.force_new_cluster {
        return Err(StartError::LogLost(log_dir));
    }
    create_directory(&log_dir)?;
    let log = retry_while_locked(|| LogStore::open(&log_dir, metrics.clone()))?;
    // Only a separate log directory can outlive the member's data directory.
    if !has_had_log && options.log_dir.is_some() && log.has_vote() {
        return Err(StartError::LogOfAnother(log_dir));
    }
    Ok(log)
}

/// Inputs for building `Core`.
struct CoreParts {
    files: OpenedFiles,
    connector: Connector,
    client_address: Address,
}

/// Persists the member's identity and builds `Core`. Blocks on disk I/O.
fn build_core(
    options: Options,
    identity: Identity,
    parts: CoreParts,
    runtime: tokio::runtime::Handle,
) -> impl FnOnce() -> OpenResult + Send + 'static {
    move || {
        let CoreParts { files: OpenedFiles { log, state, metrics }, connector, client_address } =
            parts;
        let entered = runtime.enter();
        let Identity { cluster_id, member_id, .. } = identity;
        let ids = HeaderIds { cluster_id, member_id };
        let is_new = identity::read(&options.data_dir)?.is_none();
        match is_new {
            true if identity.members.is_empty() => identity::write(&options.data_dir, &identity)?,
            true => identity::begin_bootstrap(&options.data_dir, &identity)?,
            false => {}
        }
        if !identity::has_had_log(&options.data_dir) {
            identity::mark_has_log(&options.data_dir)?;
        }
        let wal_mirror = open_wal_mirror(&options, ids, is_new, &log, &state);
        if options.force_new_cluster {
            force_new_cluster::become_only_member(&options, member_id, &log, &state)?;
        }
        drop(entered);
        let removed = CancellationToken::new();
        let network = Network::new(
            connector,
            state.clone(),
            metrics.clone(),
            removed.clone(),
            options.heartbeat,
        );
        let (waiters, proposals) = Waiters::new(member_id);
        let (sender, confirmations) = mpsc::channel(crate::limits::PROPOSALS_WAITING_MAX);
        let core = Core {
            options,
            client_address,
            cluster_id,
            member_id,
            state,
            log,
            waiters: Arc::new(waiters),
            metrics,
            raft: OnceLock::new(),
            network,
            reachable: Reachable::default(),
            changing: tokio::sync::Mutex::new(()),
            callers: InboundContacts::default(),
            heard: LeaderContact::default(),
            leader: watch::Sender::new(None),
            leadership: watch::Sender::new(Leadership { member_id, leader_id: None, term: 0 }),
            confirmations: sender,
            lessor: Lessor::default(),
            ready: watch::Sender::new(false),
            removed,
            stop: CancellationToken::new(),
            listeners: TaskTracker::new(),
            runtime,
        };
        Ok((Arc::new(core), Queues { proposals, confirmations, wal_mirror }))
    }
}

/// Opens the WAL mirror. Only etcd's tools read it, so a failure does not prevent startup. Blocks.
fn open_wal_mirror(
    options: &Options,
    ids: HeaderIds,
    is_new: bool,
    log: &LogStore,
    state: &State,
) -> Option<WalMirror> {
    // Skip the mirror if there is a separate log directory: etcd's tools would search that
    // directory instead of the data directory.
    let segments_max = options.transcript.filter(|_| options.log_dir.is_none())?;
    let open = || {
        let Some(mut wal_mirror) = WalMirror::open(&options.data_dir, ids, is_new, segments_max)?
        else {
            return Ok(None);
        };
        let applied = state.applied().0.map_or(0, |applied| applied.index + 1);
        let completed =
            wal_mirror.backfill(log.first_index(), applied, |from, upto| log.read(from, upto));
        if completed.is_err() {
            wal_mirror.remove();
            return completed.map(|()| None);
        }
        Ok(Some(wal_mirror))
    };
    open().unwrap_or_else(|error: std::io::Error| {
        tracing::warn!(%error, "cannot open the etcd-format WAL mirror");
        None
    })
}

/// Timeout for acquiring file locks: a member that just stopped holds them until its in-flight
/// reads finish.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Retries `open` while a previous member still holds the file lock. Blocks.
fn retry_while_locked<T, E: std::error::Error>(open: impl Fn() -> Result<T, E>) -> Result<T, E> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match open() {
            Err(error) if is_locked(&error) && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(20));
            }
            opened => return opened,
        }
    }
}

/// RocksDB's lock errors can only be recognized by their message.
fn is_locked(error: &dyn std::error::Error) -> bool {
    let lock = |text: String| {
        ["lock hold by current process", "While lock file", "in use by another process"]
            .iter()
            .any(|part| text.contains(part))
    };
    std::iter::successors(Some(error), |error| error.source()).any(|error| lock(error.to_string()))
}

fn create_directory(data_dir: &Path) -> Result<(), StartError> {
    crate::directory::create_durably(data_dir)
        .map_err(io(format!("cannot create {}", data_dir.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_and_plaintext_urls_on_one_port_share_a_listener() {
        let url = |port: &str, tls| {
            (EndpointUrl { address: Address::Port(port.to_owned()), tls }, Protocols::GrpcAndHttp)
        };
        let transports = |port: &str, tls, plaintext| ListenerSpec {
            address: Address::Port(port.to_owned()),
            protocols: Protocols::GrpcAndHttp,
            tls,
            plaintext,
        };
        let listeners =
            merge_listeners([url("a:1", false), url("a:2", true), url("a:1", true)].into_iter());
        assert_eq!(listeners, [transports("a:1", true, true), transports("a:2", true, false)]);
        let twice = merge_listeners([url("a:1", true), url("a:1", true)].into_iter());
        assert_eq!(twice.len(), 2, "duplicate URLs are not merged, so the second bind fails");
    }
}
