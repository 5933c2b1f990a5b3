//! The kubelet's options and fatal errors.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use kontiki_client::Client;
use rustls::sign::CertifiedKey;
use tokio_util::sync::CancellationToken;

use crate::{
    allocatable::allocatable,
    cgroups::Capacity,
    configuration::Configuration,
    images::providers::Providers,
    runtime::{CgroupManager, ImageService, RuntimeService},
};

/// Told of a pod and its addresses before anything runs in it; says whether the pod's network policies hold, after a while at most.
pub type Isolate = Arc<dyn Fn(&Pod, &[IpAddr]) -> BoxFuture<'static, bool> + Send + Sync>;

/// Tells the node's certificate and key as they are now: whoever renews them does not start the node again.
pub type Certificate = Arc<dyn Fn() -> Arc<CertifiedKey> + Send + Sync>;

/// What the kubelet needs.
#[derive(Clone)]
pub struct Options {
    /// The way to the API, as `system:node:<name>`.
    pub client: Client,
    /// Runs sandboxes and containers.
    pub runtime: Arc<dyn RuntimeService>,
    /// The runtime's images.
    pub images: Arc<dyn ImageService>,
    /// The cgroups in which the runtime runs pods.
    pub cgroups: Arc<dyn CgroupManager>,
    /// Name of the node.
    pub node_name: String,
    /// Addresses of the node: one, or one of each family.
    pub node_ips: Vec<IpAddr>,
    /// Addresses at which clients outside the cluster's network reach the node.
    pub external_ips: Vec<IpAddr>,
    /// Whether a cloud controller manager initializes the Node and maintains its addresses.
    pub has_cloud_provider: bool,
    /// The node's health, to which the agent adds that of its network.
    pub health: crate::health::NodeHealth,
    /// Labels that the node gets when it registers.
    pub labels: BTreeMap<String, String>,
    /// Taints that the node gets when it registers: key, value, effect.
    pub taints: Vec<(String, String, String)>,
    /// Folder of the kubelet's own files; volumes lie in `pods/<uid>/volumes`.
    pub root: PathBuf,
    /// Folder of containers' logs.
    pub logs: PathBuf,
    /// What the node can really use.
    pub capacity: Capacity,
    /// Resolvers that pods are told, the cluster's DNS server usually.
    pub cluster_dns: Vec<IpAddr>,
    /// Domain of the cluster's names.
    pub cluster_domain: String,
    /// Whoever keeps the node's network policies.
    pub isolate: Isolate,
    /// Where the kubelet's API listens.
    pub listen: SocketAddr,
    /// Certificate of that API.
    pub certificate: Certificate,
    /// Authority of its clients, PEM.
    pub client_ca_pem: String,
    /// The node's own `/etc/resolv.conf`.
    pub node_resolv_conf: String,
    /// The flags that the process runs with, for `/flagz`.
    pub flags: BTreeMap<String, String>,
    /// Programs that have credentials for registries.
    pub image_credentials: Arc<Providers>,
    /// What its configuration file sets.
    pub configuration: Arc<Configuration>,
    /// Cancelled when the machine goes down: pods end in order, then the kubelet.
    pub machine_stops: CancellationToken,
    /// Annotations with which the Node is registered.
    pub annotations: BTreeMap<String, String>,
}

impl Options {
    /// What pods may ask for.
    #[must_use]
    pub fn allocatable(&self) -> Capacity {
        allocatable(&self.capacity, &self.configuration.reserved, &self.configuration.eviction.hard)
    }
}

/// Why the kubelet does not run.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Its API cannot be served.
    #[error("cannot serve the kubelet's API on {address}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The reason.
        #[source]
        source: std::io::Error,
    },
    /// A certificate or key is unusable.
    #[error("the kubelet's certificate cannot be used: {0}")]
    Tls(String),
    /// It is not known who may use private images.
    #[error("cannot read the image access records; remove image_access.json if the node has no private images")]
    ImageAccess(#[source] std::io::Error),
    /// Processors and memory cannot be given out as the configuration wants it.
    #[error("cannot apply topologyManagerPolicy: {0}")]
    Placement(String),
    /// The kernel is not set as pods count on, and is not to be changed.
    #[error("protectKernelDefaults: {0}")]
    Kernel(String),
    /// A folder cannot be made.
    #[error("cannot create {path}")]
    Folder {
        /// The folder.
        path: PathBuf,
        /// The reason.
        #[source]
        source: std::io::Error,
    },
}
