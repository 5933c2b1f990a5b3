//! A control-plane node: a store member, an API server, the controllers and the scheduler in one
//! process.

pub(crate) mod components;

use std::{path::PathBuf, sync::Arc};

use anyhow::{Context, Result, anyhow};
use kontiki_store::{Service, kv::Kv};
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use self::components::Components;
pub use self::components::{CONTROLLERS_PORT, ControllerOptions, SCHEDULER_PORT};
use crate::{
    api_server,
    files::{self, CertKeyPaths},
};

/// Configuration of a server.
pub struct Options {
    /// The store member.
    pub store: kontiki_store::Options,
    /// The API server. The metrics endpoints of the controllers and the scheduler are added to its
    /// listeners.
    pub api_server: api_server::Options,
    /// The controllers, unless they run in another process.
    pub controllers: Option<ControllerOptions>,
    /// The CA certificate that the controllers publish in every namespace, for pods to verify the
    /// API server.
    pub root_ca: PathBuf,
    /// False if the scheduler runs in another process.
    pub has_scheduler: bool,
}

/// Certificate and key files for the API server and the controllers, set by flags or managed by
/// `kontiki-cluster`.
pub struct Credentials {
    /// CA that pods use to verify the API server.
    pub root_ca: PathBuf,
    /// CAs that verify client certificates.
    pub client_ca: PathBuf,
    /// The CA of the kubelets' serving certificates.
    pub kubelet_ca: PathBuf,
    /// The API's serving certificate.
    pub serving: CertKeyPaths,
    /// The key that signs ServiceAccount tokens.
    pub service_account_key: PathBuf,
    /// Client certificate for kubelets.
    pub kubelet_client: CertKeyPaths,
    /// Client certificate for aggregated API servers.
    pub proxy_client: Option<CertKeyPaths>,
    /// CA of front proxies.
    pub front_proxy_ca: Option<PathBuf>,
    /// CA that signs CertificateSigningRequests.
    pub signing_ca: Option<CertKeyPaths>,
    /// CA that signs `kubernetes.io/kubelet-serving` requests instead of `signing_ca`.
    pub kubelet_serving_ca: Option<CertKeyPaths>,
    /// Encryption at rest.
    pub encryption: Option<api_server::EncryptionConfigFile>,
}

/// Runs a server until `cancel` is cancelled, or until its store member fails or is removed, which
/// also cancels `cancel`.
///
/// Every file is read before the store starts, so an invalid file leaves the data directory
/// untouched.
pub async fn run(options: Options, cancel: CancellationToken) -> Result<()> {
    prepare(options)?.start_store().await?.run(cancel).await
}

/// A server whose files have been read.
pub struct PreparedServer {
    store: kontiki_store::Options,
    api_server: api_server::PreparedApiServer,
    components: Components,
}

pub fn prepare(options: Options) -> Result<PreparedServer> {
    let Options { store, mut api_server, controllers, root_ca, has_scheduler } = options;
    api_server.settings.has_controllers = controllers.is_some();
    let components = Components::prepare(&api_server.name, controllers, &root_ca, has_scheduler)?;
    api_server.listen.components.extend(components.metrics_endpoints(api_server.advertise.ip()));
    Ok(PreparedServer { store, api_server: api_server.prepare()?, components })
}

impl PreparedServer {
    pub async fn start_store(self) -> Result<ServerWithStore> {
        let data_dir = self.store.data_dir.clone();
        Service::refuse_wiped_member(&self.store).await.context("start the store")?;
        let store = Service::start(self.store).await.context("start the store")?;
        files::restrict_to_owner(&data_dir);
        Ok(ServerWithStore { store, api_server: self.api_server, components: self.components })
    }
}

/// A server whose store member runs.
pub struct ServerWithStore {
    pub store: kontiki_store::Handle,
    api_server: api_server::PreparedApiServer,
    components: Components,
}

impl ServerWithStore {
    /// The part of [`run`] that follows the start of the store.
    pub async fn run(self, cancel: CancellationToken) -> Result<()> {
        let kv = Arc::new(self.store.clone());
        let api = Box::pin(self.start_api(kv, &cancel)).await?;
        if api.serve(&cancel, async {}).await? == Exit::Removed {
            tracing::warn!("this member was permanently removed from the store; shutting down");
        }
        Ok(())
    }

    /// Starts the API server, the controllers and the scheduler. The API server accesses the store
    /// through `kv`.
    pub async fn start_api(
        self,
        kv: Arc<dyn Kv>,
        cancel: &CancellationToken,
    ) -> Result<StartedServer> {
        let store = self.store;
        if store.is_restored() {
            tokio::select! {
                ready = store.ready() => ready.context("the store member failed")?,
                () = cancel.cancelled() => {}
            }
        }
        let mut metrics = Registry::default();
        store.register_metrics(&mut metrics);
        kontiki_controllers::metrics::register(&mut metrics);
        kontiki_scheduler::metrics::register(&mut metrics);
        kontiki_autoscaler::metrics::register(&mut metrics);
        kontiki_client::metrics::register(&mut metrics);
        let api_server = self.api_server.start(kv, metrics, cancel).await?;
        self.components.start(&api_server.handle, cancel);
        Ok(StartedServer { store, api_server })
    }
}

/// A server whose components all run. The API's port is not open yet.
pub struct StartedServer {
    store: kontiki_store::Handle,
    api_server: api_server::RunningApiServer,
}

/// Why a server stopped without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Cancelled,
    Removed,
}

impl StartedServer {
    pub fn handle(&self) -> &kontiki_apiserver::service::Handle {
        &self.api_server.handle
    }

    /// After the member's removal, the API keeps serving until `after_removal` has run.
    pub async fn serve(
        self,
        cancel: &CancellationToken,
        after_removal: impl Future<Output = ()>,
    ) -> Result<Exit> {
        let removed = async {
            self.store.removed().await;
            after_removal.await;
        };
        let served = tokio::select! {
            served = self.api_server.serve(cancel) => served.map(|()| Exit::Cancelled),
            // Exit with an error, so that the supervisor restarts the process.
            () = self.store.failed() => Err(anyhow!("the store member failed")),
            () = removed => Ok(Exit::Removed),
        };
        cancel.cancel();
        self.store.shutdown().await;
        served
    }
}
