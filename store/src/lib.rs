//! A replicated key-value store with etcd's semantics.
//!
//! Serves etcd's requests and watches, in process through [`kv::Kv`] or over gRPC. It does not
//! depend on Kubernetes. Start reading at `kv`, then `mvcc`, then `service`.
//! Invariant: every acknowledged write is on the disks of a quorum, and every member applies the
//! same log to the same state.
//!
//! This example embeds a single-member cluster. To connect to a running cluster, use [`Remote`].
//!
//! ```no_run
//! # async fn example() -> anyhow::Result<()> {
//! use kontiki_proto::etcdserverpb::PutRequest;
//! use kontiki_store::{EndpointUrl, Options, Service, kv::Kv};
//!
//! let client: EndpointUrl = "http://127.0.0.1:2379".parse()?;
//! let peer: EndpointUrl = "http://127.0.0.1:2380".parse()?;
//! let mut options = Options::new("a", "a.data".into(), client, peer);
//! options.initial_cluster = vec![("a".into(), "http://127.0.0.1:2380".into())];
//! let store = Service::start(options).await?;
//! store.ready().await?;
//! store.put(PutRequest { key: "greeting".into(), value: "hello".into(), ..Default::default() }).await?;
//! store.shutdown().await;
//! # Ok(()) }
//! ```
#![warn(missing_docs)]

pub mod address;
pub mod auth;
pub mod backup;
pub mod blocking;
mod buffer_pool;
pub mod coalescing;
mod directory;
pub mod duration;
pub mod error;
pub mod etcd;
pub mod fail_points;
pub mod fault;
pub mod kv;
pub mod limits;
pub mod log_version;
pub mod memory;
pub mod metrics;
pub mod mvcc;
pub mod raft;
mod released_names;
pub mod remote;
pub mod scheduling;
pub mod service;
pub mod socket;
pub mod standalone;
pub mod state;
pub mod tls;
pub mod watch;

pub use address::{Address, EndpointUrl};
pub use backup::BackupError;
pub use log_version::LogVersion;
pub use remote::{DiscoveryError, Relay, Remote, RemoteError};
pub use service::options::{AutoCompaction, ClusterState};
pub use service::{Environment, Handle, Options, Service, StartError};
pub use tls::{ClientFiles, TlsFiles};

// Aliases for backward compatibility.
#[doc(hidden)]
pub use self::address as place;
#[doc(hidden)]
pub use self::coalescing as gathering;
#[doc(hidden)]
pub use self::{address::Place, service::Surroundings};

/// The etcd release whose API is served. Clients use it for feature detection.
pub const ETCD_VERSION: &str = "3.6.14";

/// The major and minor version of `ETCD_VERSION`.
pub const API_VERSION: &str = "3.6";
