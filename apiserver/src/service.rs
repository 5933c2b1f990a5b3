//! Assembles the API server: [`start`] takes [`Options`] and returns a [`Handle`].
//!
//! Every request takes the same path: authenticate -> authorize -> handler (admit, default, validate, commit). A request made
//! through [`Handle::call`] is already authenticated and skips only the first step.

mod connection;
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
use kontiki_store::kv::Kv;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

pub use self::extra_routes::ExtraRoutes;
pub use crate::call::Call;
use crate::{
    addresses::ServiceNetworks,
    admission::{self, Chain},
    aggregation::{self, Aggregator},
    audit,
    auth::{Authenticator, StoredObjects, UserInfo, openid::Issuers},
    authorization::{self, Access},
    cache,
    documents::Documents,
    encryption::Encryption,
    flowcontrol::{self, Dispatcher},
    handlers::{health::CheckCounts, watch::limit::Watches},
    metrics::{Requests, objects::Objects},
    outbound::loopback::Loopback,
    request::RequestInfo,
    resource_metrics,
    response::Body,
    settings::Settings,
    storage::{self, Storage},
};

/// What an API server needs.
#[derive(Clone)]
pub struct Options {
    /// The store.
    pub kv: Arc<dyn Kv>,
    /// Address and port that clients are told.
    pub advertise: SocketAddr,
    /// Networks of Services.
    pub service_networks: ServiceNetworks,
    /// Keys that sign and verify service-account tokens.
    pub service_account_keys: Arc<crate::auth::keys::Keys>,
    /// Issuer of those tokens.
    pub issuer: String,
    /// The audit log, if there is one.
    pub audit: Option<audit::Log>,
    /// The way to the nodes; without it there are no logs and no commands.
    pub kubelet: Option<Arc<crate::kubelet::KubeletClient>>,
    /// How objects lie in the store.
    pub encryption: Encryption,
    /// What servers that extend this one are told about trust.
    pub trust: aggregation::Trust,
    /// What may be chosen.
    pub settings: Settings,
}

impl Options {
    /// Address that discovery tells.
    #[must_use]
    pub fn advertise_address(&self) -> String {
        let external = &self.settings.external_address;
        if external.is_empty() { self.advertise.to_string() } else { external.clone() }
    }
}

/// The parts of a running API server.
pub struct ApiServer {
    /// Options.
    pub options: Options,
    /// Objects.
    pub storage: Storage,
    /// Authorization.
    pub access: Access,
    /// What every write must pass.
    pub admission: Chain,
    /// Users.
    pub authenticator: Authenticator,
    /// What `/metrics` shows.
    pub metrics: Mutex<Registry>,
    /// When it was started.
    pub started: Timestamp,
    /// Ends watches.
    pub shutdown: CancellationToken,
    /// Open watches.
    pub watches: Arc<Watches>,
    /// What others serve.
    pub aggregator: Aggregator,
    /// Discovery and OpenAPI, as far as they were asked for.
    pub documents: Documents,
    /// What nodes and pods use.
    pub resource_metrics: resource_metrics::Collector,
    /// How checks of its health went.
    pub health_checks: CheckCounts,
    /// What is counted of requests.
    pub counters: Requests,
    pub(crate) gate: Arc<Dispatcher>,
    /// Cancelled once what a cluster needs from its first moment is there.
    bootstrapped: CancellationToken,
    extra_routes: OnceLock<Arc<dyn ExtraRoutes>>,
}

/// The way into an API server in this process. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    server: Arc<ApiServer>,
}

/// Starts an API server's caches and background work; [`crate::server::serve`] opens its port.
#[must_use]
pub fn start(options: Options, metrics: Registry, shutdown: CancellationToken) -> Handle {
    let caches = cache::start(Arc::clone(&options.kv), options.encryption.clone(), shutdown.clone());
    let storage = Storage {
        kv: Arc::clone(&options.kv),
        caches,
        encryption: options.encryption.clone(),
        event_leases: Arc::new(storage::EventLeases::new(options.settings.event_ttl)),
        cut_off: storage::leader_loss::follow(options.kv.leadership(), shutdown.clone()),
        connections: Arc::default(),
        loopback: Loopback::default(),
    };
    let settings = &options.settings;
    tokio::spawn(crate::compaction::run(Arc::clone(&options.kv), settings.compaction_interval, shutdown.clone()));
    let authorizer = authorization::sync::start(Arc::clone(&storage.caches), settings.authorities.rules(), shutdown.clone());
    let objects = Arc::new(StoredObjects { storage: storage.clone() });
    let keys = Arc::clone(&options.service_account_keys);
    crate::auth::token_secrets::start(storage.clone(), Arc::clone(&keys), shutdown.clone());
    let authenticator = Authenticator::new(keys, options.issuer.clone(), settings.audiences.clone(), objects);
    let (name, mut metrics) = (format!("apiserver-{}", options.advertise), metrics);
    let (issuers, file) = (settings.issuers.clone(), settings.issuers_file.clone());
    let issuers = Issuers::start(issuers, file, &name, &mut metrics, &shutdown);
    let authenticator = authenticator.with_front_proxy(options.trust.front_proxy.clone()).with(settings).with_issuers(issuers);
    metrics.register_collector(Box::new(Objects(Arc::clone(&storage.caches))));
    crate::metrics::admission::register(&mut metrics);
    crate::metrics::cel::register(&mut metrics);
    admission::register(&mut metrics);
    aggregation::availability::count(&mut metrics);
    crate::metrics::features::register(&mut metrics);
    crate::metrics::store::register(&mut metrics);
    let counters = Requests::register(&mut metrics);
    authenticator.metrics.register(&mut metrics);
    if let Some(log) = &options.audit {
        log.register(&mut metrics);
    }
    let gate = Arc::new(Dispatcher::new(settings.requests_max, &mut metrics));
    flowcontrol::start(Arc::clone(&storage.caches), Arc::clone(&gate), shutdown.clone());
    let kubelets = options.kubelet.clone().map(|client| (client, settings.kubelet_addresses.clone()));
    let collector = resource_metrics::Collector::start(storage.clone(), kubelets, shutdown.clone());
    let authorities = authorization::chain::AuthorizerChain::start(&settings.authorities, &name, &mut metrics, shutdown.clone());
    let access = Access::new(authorizer, authorities, storage.clone());
    let server = Arc::new_cyclic(|server: &Weak<ApiServer>| {
        let settings = &options.settings;
        let context = admission::Context::new(storage.clone(), access.clone(), Weak::clone(server) as _);
        let chain = Chain::new(context, admission::plugins(&settings.admission));
        ApiServer {
            admission: chain.choose(&settings.plugins_on, &settings.plugins_off),
            options,
            storage,
            access,
            authenticator,
            metrics: Mutex::new(metrics),
            started: Timestamp::now(),
            shutdown,
            watches: Arc::default(),
            aggregator: Aggregator::begin(),
            documents: Documents::default(),
            resource_metrics: collector,
            health_checks: CheckCounts::default(),
            counters,
            gate,
            bootstrapped: CancellationToken::new(),
            extra_routes: OnceLock::new(),
        }
    });
    loopback::connect(&server);
    let handle = Handle { server };
    tokio::spawn(crate::custom::controller::run(handle.clone(), handle.server.shutdown.clone()));
    tokio::spawn(crate::policy::status::run(handle.server.storage.clone(), handle.server.shutdown.clone()));
    tokio::spawn(aggregation::register::run(handle.clone(), handle.server.shutdown.clone()));
    tokio::spawn(aggregation::availability::run(handle.clone(), handle.server.shutdown.clone()));
    handle
}

impl Handle {
    /// Answers a request of that user: the door for components in this process.
    pub fn call(&self, user: impl Into<Arc<UserInfo>>, request: Request<Bytes>) -> BoxFuture<'_, Response<Body>> {
        let info = RequestInfo::parse(request.method(), request.uri());
        let (mut head, body) = request.into_parts();
        let notes = head.extensions.remove::<audit::EarlyAnnotations>().unwrap_or_default();
        let peer = head.extensions.get::<SocketAddr>().map(SocketAddr::ip);
        let call = Call { body, ..Call::new(user.into(), info, head, peer) };
        Box::pin(self.server.handle(call, notes))
    }

    /// The server itself.
    #[must_use]
    pub fn server(&self) -> &Arc<ApiServer> {
        &self.server
    }

    /// Says that what a cluster needs from its first moment is there.
    pub fn set_bootstrapped(&self) {
        self.server.bootstrapped.cancel();
    }

    /// Waits for that.
    pub async fn bootstrapped(&self) {
        self.server.bootstrapped.cancelled().await;
    }

    /// Serves `routes` below `/kontiki/`. Only the first call has an effect.
    pub fn add_routes(&self, routes: Arc<dyn ExtraRoutes>) {
        self.server.extra_routes.get_or_init(|| routes);
    }
}

impl ApiServer {
    /// Whether what a cluster needs from its first moment is there.
    #[must_use]
    pub fn is_bootstrapped(&self) -> bool {
        self.bootstrapped.is_cancelled()
    }
}

/// How long a server that is told to end lets requests finish.
pub const DRAIN: Duration = Duration::from_secs(2);
