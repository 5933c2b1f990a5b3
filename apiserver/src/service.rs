//! Assembles the API server: [`start`] takes [`Options`] and returns a [`Handle`].
//!
//! Every request takes the same path: authenticate -> authorize -> handler (default, admit,
//! validate, commit). A request made through [`Handle::call`] is already authenticated and skips
//! only the first step.

mod connect_options;
mod extra_routes;
mod loopback;
mod route;

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use jiff::Timestamp;
use kontiki_api::revocation::Revocations;
use kontiki_store::kv::Kv;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::extra_routes::ExtraRoutes;
pub use crate::call::Call;
use crate::{
    addresses::ServiceNetworks,
    admission::{self, Chain},
    aggregation::{self, Aggregator},
    audit,
    auth::{Authenticator, StoredObjects, UserInfo, openid::Issuers, streams::TokenStreams},
    authorization::{self, Access},
    cache,
    documents::Documents,
    encryption::Encryption,
    flowcontrol::{self, Dispatcher},
    handlers::{health::CheckCounts, watch::limit::Watches},
    metrics::{Requests, objects::Objects},
    outbound::loopback::Loopback,
    policy_peers::ListedViews,
    request::RequestInfo,
    resource_metrics,
    response::Body,
    settings::Settings,
    storage::{self, Storage},
};

/// Dependencies and configuration of an API server.
#[derive(Clone)]
pub struct Options {
    /// The backing store, embedded or remote.
    pub kv: Arc<dyn Kv>,
    /// Address and port advertised to clients.
    pub advertise: SocketAddr,
    /// The Service CIDRs.
    pub service_networks: ServiceNetworks,
    /// Keys that sign and verify service-account tokens.
    pub service_account_keys: Arc<crate::auth::keys::Keys>,
    /// Issuer of ServiceAccount tokens.
    pub issuer: String,
    /// `None` disables auditing.
    pub audit: Option<audit::Log>,
    /// Client for kubelet APIs. Required for pod logs and exec.
    pub kubelet: Option<Arc<crate::kubelet::KubeletClient>>,
    /// Encryption at rest.
    pub encryption: Encryption,
    /// The authentication configuration that is published to aggregated API servers.
    pub trust: aggregation::Trust,
    /// Operator-configurable settings.
    pub settings: Settings,
}

impl Options {
    /// The server address reported in discovery.
    #[must_use]
    pub fn advertise_address(&self) -> String {
        let external = &self.settings.external_address;
        if external.is_empty() { self.advertise.to_string() } else { external.clone() }
    }
}

/// The parts of a running API server.
pub struct ApiServer {
    pub options: Options,
    pub storage: Storage,
    /// Authorizes requests.
    pub access: Access,
    /// The admission chain, which every write must pass.
    pub admission: Chain,
    pub authenticator: Authenticator,
    /// The revoked client certificates. The program that embeds the API server keeps the list up to
    /// date.
    pub revocations: watch::Sender<Revocations>,
    /// The registry served at `/metrics`.
    pub metrics: Mutex<Registry>,
    pub started: Timestamp,
    /// Cancelled on shutdown, which ends watches and background tasks.
    pub shutdown: CancellationToken,
    /// Open watches.
    pub watches: Arc<Watches>,
    /// API groups served by aggregated API servers.
    pub aggregator: Aggregator,
    /// Discovery and OpenAPI documents, built on demand.
    pub documents: Documents,
    /// Node and pod usage for `metrics.k8s.io`.
    pub resource_metrics: resource_metrics::Collector,
    /// Counts of health check results.
    pub health_checks: CheckCounts,
    /// Request metrics.
    pub request_metrics: Requests,
    pub(crate) flow_control: Arc<Dispatcher>,
    pub(crate) listed_views: ListedViews,
    pub(crate) token_streams: TokenStreams,
    /// Cancelled once the cluster's bootstrap objects exist.
    bootstrapped: CancellationToken,
    extra_routes: OnceLock<Arc<dyn ExtraRoutes>>,
}

/// Handle to an in-process API server. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    server: Arc<ApiServer>,
}

/// Starts an API server's caches and background work; [`crate::server::serve`] opens its port.
#[must_use]
pub fn start(options: Options, metrics: Registry, shutdown: CancellationToken) -> Handle {
    let caches =
        cache::start(Arc::clone(&options.kv), options.encryption.clone(), shutdown.clone());
    let storage = Storage {
        kv: Arc::clone(&options.kv),
        caches,
        encryption: options.encryption.clone(),
        event_leases: Arc::new(storage::EventLeases::new(options.settings.event_ttl)),
        leader_lost: storage::leader_loss::monitor(options.kv.leadership(), shutdown.clone()),
        connections: Arc::default(),
        loopback: Loopback::default(),
    };
    let settings = &options.settings;
    tokio::spawn(crate::compaction::run(
        Arc::clone(&options.kv),
        settings.compaction_interval,
        shutdown.clone(),
    ));
    let authorizer = authorization::sync::start(
        Arc::clone(&storage.caches),
        settings.authorization.built_in_authorizers(),
        shutdown.clone(),
    );
    let objects = Arc::new(StoredObjects { storage: storage.clone() });
    let keys = Arc::clone(&options.service_account_keys);
    crate::auth::token_secrets::start(storage.clone(), Arc::clone(&keys), shutdown.clone());
    let authenticator =
        Authenticator::new(keys, options.issuer.clone(), settings.audiences.clone(), objects);
    let name = format!("apiserver-{}", options.advertise);
    let mut metrics = metrics;
    let issuers = settings.issuers.clone();
    let file = settings.issuers_file.clone();
    let issuers = Issuers::start(issuers, file, &name, &mut metrics, &shutdown);
    let authenticator = authenticator
        .with_front_proxy(options.trust.front_proxy.clone())
        .with_settings(settings)
        .with_issuers(issuers);
    metrics.register_collector(Box::new(Objects(Arc::clone(&storage.caches))));
    crate::metrics::admission::register(&mut metrics);
    crate::metrics::cel::register(&mut metrics);
    admission::register(&mut metrics);
    aggregation::availability::register_metrics(&mut metrics);
    crate::metrics::features::register(&mut metrics);
    crate::metrics::store::register(&mut metrics);
    let request_metrics = Requests::register(&mut metrics);
    authenticator.metrics.register(&mut metrics);
    if let Some(log) = &options.audit {
        log.register(&mut metrics);
    }
    let flow_control = Arc::new(Dispatcher::new(settings.requests_max, &mut metrics));
    flowcontrol::start(Arc::clone(&storage.caches), Arc::clone(&flow_control), shutdown.clone());
    let kubelets =
        options.kubelet.clone().map(|client| (client, settings.kubelet_address_types.clone()));
    let collector = resource_metrics::Collector::start(storage.clone(), kubelets, shutdown.clone());
    let authorizer_chain = authorization::chain::AuthorizerChain::start(
        &settings.authorization,
        &name,
        &mut metrics,
        shutdown.clone(),
    );
    let access = Access::new(authorizer, authorizer_chain, storage.clone());
    let server = Arc::new_cyclic(|server: &Weak<ApiServer>| {
        let settings = &options.settings;
        let context =
            admission::Context::new(storage.clone(), access.clone(), Weak::clone(server) as _);
        let chain = Chain::new(context, admission::plugins(&settings.admission));
        ApiServer {
            admission: chain.select_plugins(&settings.enabled_plugins, &settings.disabled_plugins),
            options,
            storage,
            access,
            authenticator,
            revocations: watch::Sender::default(),
            metrics: Mutex::new(metrics),
            started: Timestamp::now(),
            shutdown,
            watches: Arc::default(),
            aggregator: Aggregator::with_built_in_apis(),
            documents: Documents::default(),
            resource_metrics: collector,
            health_checks: CheckCounts::default(),
            request_metrics,
            flow_control,
            listed_views: ListedViews::default(),
            token_streams: TokenStreams::default(),
            bootstrapped: CancellationToken::new(),
            extra_routes: OnceLock::new(),
        }
    });
    loopback::connect(&server);
    tokio::spawn(crate::auth::streams::run(Arc::clone(&server)));
    let handle = Handle { server };
    tokio::spawn(crate::custom::controller::run(handle.clone(), handle.server.shutdown.clone()));
    tokio::spawn(crate::policy::status::run(
        handle.server.storage.clone(),
        handle.server.shutdown.clone(),
    ));
    tokio::spawn(aggregation::register::run(handle.clone(), handle.server.shutdown.clone()));
    tokio::spawn(aggregation::availability::run(handle.clone(), handle.server.shutdown.clone()));
    handle
}

impl Handle {
    /// Handles a request as `user`. The entry point for in-process components.
    pub fn call(
        &self,
        user: impl Into<Arc<UserInfo>>,
        request: Request<Bytes>,
    ) -> BoxFuture<'_, Response<Body>> {
        let info = RequestInfo::parse(request.method(), request.uri());
        let (mut head, body) = request.into_parts();
        let annotations = head.extensions.remove::<audit::EarlyAnnotations>().unwrap_or_default();
        let peer = head.extensions.get::<SocketAddr>().map(SocketAddr::ip);
        let handoff = head.extensions.remove();
        let call = Call { body, handoff, ..Call::new(user.into(), info, head, peer) };
        Box::pin(self.server.handle(call, annotations))
    }

    #[must_use]
    pub fn server(&self) -> &Arc<ApiServer> {
        &self.server
    }

    /// Signals that the cluster's bootstrap objects exist.
    pub fn set_bootstrapped(&self) {
        self.server.bootstrapped.cancel();
    }

    /// Waits until the cluster's bootstrap objects exist.
    pub async fn bootstrapped(&self) {
        self.server.bootstrapped.cancelled().await;
    }

    /// Serves `routes` below `/kontiki/`. Only the first call has an effect.
    pub fn add_routes(&self, routes: Arc<dyn ExtraRoutes>) {
        self.server.extra_routes.get_or_init(|| routes);
    }
}

impl ApiServer {
    /// Whether the cluster's bootstrap objects exist.
    #[must_use]
    pub fn is_bootstrapped(&self) -> bool {
        self.bootstrapped.is_cancelled()
    }
}

/// Grace period for in-flight requests on shutdown.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
