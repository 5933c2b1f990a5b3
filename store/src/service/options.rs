//! A member's startup options.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::address::EndpointUrl;
use crate::limits;
use crate::log_version::LogVersion;
use crate::tls::TlsFiles;

/// Whether a new member bootstraps a cluster or joins one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClusterState {
    /// Bootstrap a new cluster.
    #[default]
    New,
    /// Join a running cluster to which this member has been added.
    Existing,
}

/// Retention policy of automatic compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Compact history older than this.
    Periodic(Duration),
    /// Keep this many revisions.
    Revision(i64),
}

/// A member's configuration. [`Options::new`] provides working defaults.
///
/// ```no_run
/// # async fn example(client: std::net::SocketAddr, peer: std::net::SocketAddr) -> anyhow::Result<()> {
/// // Member `a` of a new three-member cluster.
/// let mut options = kontiki_store::Options::new("a", "a.data".into(), client, peer);
/// options.initial_cluster = ["a", "b", "c"].map(|name| (name.to_owned(), format!("http://{name}.example:2380"))).into();
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Options {
    /// Name of this member, as listed in `initial_cluster`.
    pub name: String,
    /// Directory of the log and the state.
    pub data_dir: PathBuf,
    /// Directory of the log, if not in `data_dir`.
    pub log_dir: Option<PathBuf>,
    /// If set, applied entries are also written to the data directory in etcd's WAL format, for
    /// etcd's tools. The value is the number of files to keep; zero is unlimited.
    pub transcript: Option<u64>,
    /// Listen URLs for client traffic.
    pub listen_client: Vec<EndpointUrl>,
    /// Listen URLs for HTTP-only client traffic. If any are set, `listen_client` serves only gRPC.
    pub listen_client_http: Vec<EndpointUrl>,
    /// Listen URLs for metrics and health checks, in addition to the client ports.
    pub listen_metrics: Vec<EndpointUrl>,
    /// Whether metrics include the latency of each RPC.
    pub extensive_metrics: bool,
    /// Latency above which a request is logged as slow; zero disables the logging.
    pub slow_request: Duration,
    /// URLs advertised to clients.
    pub advertise_client_urls: Vec<String>,
    /// Listen URLs for peer traffic.
    pub listen_peer: Vec<EndpointUrl>,
    /// URLs advertised to peers; empty means the URLs in `initial_cluster`.
    pub advertise_peer_urls: Vec<String>,
    /// Name and peer URL of every member; a name may be repeated. Must be the same on all members.
    pub initial_cluster: Vec<(String, String)>,
    /// Whether to bootstrap a new cluster or join an existing one.
    pub initial_cluster_state: ClusterState,
    /// Distinguishes clusters with the same URLs.
    pub initial_cluster_token: String,
    /// Restart as a single-member cluster with this member's data.
    pub force_new_cluster: bool,
    /// TLS configuration for client connections.
    pub client_tls: Option<TlsFiles>,
    /// Whether a client without a token is authenticated by its certificate's common name.
    pub certificates_name_users: bool,
    /// TLS configuration for peer connections; without it they are plaintext.
    pub peer_tls: Option<TlsFiles>,
    /// Source address of outgoing peer connections; `None` lets the OS choose.
    pub peer_address: Option<IpAddr>,
    /// Memory budget in bytes for all RocksDB caches and buffers. An idle member uses less than
    /// half of it.
    pub rocksdb_bytes: usize,
    /// Time between heartbeats.
    pub heartbeat: Duration,
    /// Bounds of the election timeout.
    pub election: (Duration, Duration),
    /// Whether Raft's pre-vote phase is enabled.
    pub pre_vote: bool,
    /// Number of entries after which the state is flushed, so that the log up to there can be
    /// purged.
    pub flush_entries: u64,
    /// Number of log entries retained for lagging followers. A follower that lags further receives
    /// a snapshot.
    pub keep_entries: u64,
    /// Storage quota for keys and values, above which writes are rejected; 0 is unlimited.
    pub quota_bytes: u64,
    /// Maximum size of a request.
    pub request_bytes_max: usize,
    /// Maximum number of operations in one branch of a transaction.
    pub txn_operations_max: usize,
    /// Maximum number of concurrent streams per client connection.
    pub concurrent_streams_max: u32,
    /// Whether changes of membership that endanger the quorum are refused.
    pub strict_reconfig_check: bool,
    /// Maximum number of learners in the cluster.
    pub learners_max: usize,
    /// Automatic compaction policy; `None` disables it.
    pub auto_compaction: Option<AutoCompaction>,
    /// Interval between progress notifications on idle watches that requested them.
    pub watch_progress_interval: Duration,
    /// Interval between cross-member corruption checks; zero disables them.
    pub corrupt_check_interval: Duration,
    /// Interval between checks for a new compaction. Each new compaction triggers a comparison of
    /// the members' hashes. `None` disables the check.
    pub compaction_check_interval: Option<Duration>,
    /// Batch size, and delay between batches, for deleting compacted revisions from disk.
    pub compaction_steps: (usize, Duration),
    /// Whether to run a corruption check against the other members before serving clients.
    pub initial_corrupt_check: bool,
    /// Whether the gRPC health service reports `NOT_SERVING` during defragmentation.
    pub leaves_to_defragment: bool,
    /// Whether to log the `:authority` of client requests to stderr, as Go programs do with
    /// `GODEBUG=http2debug=2`.
    pub tells_authorities: bool,
    /// Whether HTTP and JSON are served under `/v3/`.
    pub gateway: bool,
    /// Allowed CORS origins; `*` or an empty list allows any. With `None`, no CORS headers are
    /// sent, so browsers block cross-origin reads.
    pub origins: Option<Vec<String>>,
    /// Keepalive ping interval and timeout for idle client connections; zero disables pings.
    pub client_keep_alive: (Duration, Duration),
    /// Auth token type and settings: etcd's `--auth-token`.
    pub auth_token: String,
    /// Idle time after which a simple token expires.
    pub auth_token_ttl: Duration,
    /// Rounds of bcrypt, as a power of two.
    pub bcrypt_cost: u32,
    /// The newest log version that this member supports. Setting an older version prevents the
    /// cluster from upgrading beyond it, as if the member ran an older release.
    pub log_version: LogVersion,
}

impl Options {
    /// Creates options with defaults for everything except the identity and the addresses.
    #[must_use]
    pub fn new(
        name: &str,
        data_dir: PathBuf,
        listen_client: impl Into<EndpointUrl>,
        listen_peer: impl Into<EndpointUrl>,
    ) -> Self {
        Self {
            name: name.to_owned(),
            data_dir,
            log_dir: None,
            transcript: None,
            listen_client: vec![listen_client.into()],
            listen_client_http: vec![],
            listen_metrics: vec![],
            extensive_metrics: false,
            slow_request: Duration::ZERO,
            advertise_client_urls: vec![],
            listen_peer: vec![listen_peer.into()],
            advertise_peer_urls: vec![],
            initial_cluster: vec![],
            initial_cluster_state: ClusterState::New,
            initial_cluster_token: String::new(),
            force_new_cluster: false,
            client_tls: None,
            certificates_name_users: false,
            peer_tls: None,
            peer_address: None,
            rocksdb_bytes: 36 << 20,
            heartbeat: Duration::from_millis(50),
            election: (Duration::from_millis(150), Duration::from_millis(300)),
            pre_vote: true,
            flush_entries: 5_000,
            keep_entries: 5_000,
            quota_bytes: 0,
            request_bytes_max: limits::REQUEST_BYTES_MAX,
            txn_operations_max: limits::TXN_OPERATIONS_MAX,
            concurrent_streams_max: u32::MAX,
            strict_reconfig_check: true,
            learners_max: 1,
            auto_compaction: None,
            watch_progress_interval: Duration::from_secs(10 * 60),
            corrupt_check_interval: Duration::ZERO,
            compaction_check_interval: None,
            compaction_steps: (crate::state::compact::BATCH_SIZE, Duration::ZERO),
            initial_corrupt_check: false,
            leaves_to_defragment: false,
            tells_authorities: false,
            gateway: true,
            origins: None,
            client_keep_alive: (Duration::from_secs(2 * 60 * 60), Duration::from_secs(20)),
            auth_token: "simple".to_owned(),
            auth_token_ttl: Duration::from_secs(300),
            bcrypt_cost: 10,
            log_version: LogVersion::NEWEST,
        }
    }

    /// Enables TLS on the `listen_client` URLs.
    #[must_use]
    pub fn with_client_tls(mut self, files: TlsFiles) -> Self {
        for listen in &mut self.listen_client {
            listen.tls = true;
        }
        self.client_tls = Some(files);
        self
    }

    /// Enables TLS for peer traffic.
    #[must_use]
    pub fn with_peer_tls(mut self, files: TlsFiles) -> Self {
        for listen in &mut self.listen_peer {
            listen.tls = true;
        }
        self.peer_tls = Some(files);
        self
    }
}
