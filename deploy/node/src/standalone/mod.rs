//! Runs the scheduler or the controllers as a separate process, connected to any API server through
//! a kubeconfig.
//!
//! Leader election uses the same Leases as a server's embedded components, kube-scheduler and
//! kube-controller-manager.

mod auth;
mod connection;
mod endpoints;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use futures::future::BoxFuture;
use kontiki_api::resources::LEASES;
use kontiki_client::Client;
use kontiki_host::{lasting_failures::Scope, reload::Reloading};
use prometheus_client::registry::Registry;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

pub use self::endpoints::EndpointOptions;
use self::{connection::Connection, endpoints::Endpoints};
use crate::{
    client,
    files::reloading_ca,
    kubeconfig::CurrentContext,
    lease_report,
    server::components::{self, ControllerOptions},
};

/// Mean wait between two attempts to reach the API server at start.
const CONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Configuration that the scheduler and the controllers have in common.
pub struct Options {
    /// Path of the kubeconfig. It is reloaded when it changes, and when a request fails to connect
    /// or to authenticate.
    pub kubeconfig: PathBuf,
    /// The health and metrics endpoints; `None` disables them.
    pub endpoints: Option<EndpointOptions>,
}

/// Runs the scheduler until `cancel`, and then releases its Lease.
pub async fn run_scheduler(options: Options, cancel: CancellationToken) -> Result<()> {
    let component = StandaloneComponent::open(&options.kubeconfig, lease_report::SCHEDULER_LEASE)?;
    let scheduler =
        kontiki_scheduler::Options::new(component.client.clone(), component.identity.clone());
    let work = kontiki_scheduler::run(scheduler, cancel.clone());
    component
        .run(
            options.endpoints,
            components::build_registry(kontiki_scheduler::metrics::register),
            work,
            &cancel,
        )
        .await
}

/// Runs the controllers until `cancel`, and then releases their Lease. `root_ca` defaults to the
/// kubeconfig's CA.
pub async fn run_controllers(
    options: Options,
    controllers: ControllerOptions,
    root_ca: Option<&Path>,
    cancel: CancellationToken,
) -> Result<()> {
    let component =
        StandaloneComponent::open(&options.kubeconfig, lease_report::CONTROLLERS_LEASE)?;
    let root_ca =
        root_ca.map_or_else(|| kubeconfig_ca(options.kubeconfig.clone()), reloading_ca)?;
    let controllers = controllers
        .prepare(root_ca)?
        .into_options(component.client.clone(), component.identity.clone());
    let work = kontiki_controllers::run(controllers, cancel.clone());
    component
        .run(
            options.endpoints,
            components::build_registry(kontiki_controllers::metrics::register),
            work,
            &cancel,
        )
        .await
}

fn kubeconfig_ca(kubeconfig: PathBuf) -> Result<Reloading<String>> {
    Reloading::new(vec![kubeconfig.clone()], move || {
        CurrentContext::read(&kubeconfig).map(|cluster| cluster.config.authority_pem)
    })
}

fn identity() -> Result<String> {
    Ok(components::leader_identity(
        &nix::unistd::gethostname().context("read the host name")?.to_string_lossy(),
    ))
}

struct StandaloneComponent {
    /// The Kubernetes component name, also used as the Lease name.
    name: &'static str,
    /// The `holderIdentity` of this process.
    identity: String,
    connection: Arc<Connection>,
    client: Client,
}

impl StandaloneComponent {
    fn open(kubeconfig: &Path, name: &'static str) -> Result<Self> {
        let connection = Arc::new(Connection::open(kubeconfig)?);
        Ok(Self {
            name,
            identity: identity()?,
            client: Client::new(Arc::<Connection>::clone(&connection), &client::user_agent(name)),
            connection,
        })
    }

    async fn run(
        self,
        endpoints: Option<EndpointOptions>,
        metrics: Registry,
        work: BoxFuture<'static, ()>,
        cancel: &CancellationToken,
    ) -> Result<()> {
        let stop = cancel.child_token();
        let _stop_on_return = stop.clone().drop_guard();
        if let Some(options) = endpoints {
            Endpoints::new(metrics, self.client.clone(), Arc::clone(&self.connection))
                .start(&options, stop)
                .await?;
        }
        if cancel.run_until_cancelled(self.wait_for_api()).await.transpose()?.is_some() {
            tracing::info!(lease = self.name, "connected to the API server; waiting for the Lease");
            crate::systemd::notify_ready();
            let scopes = [Scope::Controllers, Scope::Process];
            tokio::select! {
                () = work => {}
                () = lease_report::run(self.client, self.name, self.identity, &scopes) => {}
            }
        }
        Ok(())
    }

    /// Waits for the API server, and fails if it rejects the credentials: leader election would
    /// retry that forever.
    async fn wait_for_api(&self) -> Result<()> {
        loop {
            let Err(error) = self.client.get::<Value>(LEASES, "kube-system", self.name).await
            else {
                return Ok(());
            };
            match error.status().map(|status| status.code) {
                Some(404) => return Ok(()),
                Some(401 | 403) => bail!(
                    "the user of --kubeconfig cannot read the Lease kube-system/{}: {error}",
                    self.name
                ),
                Some(_) => tracing::warn!(%error, "waiting for the API server"),
                // `Connection` already logs transport errors.
                None => {}
            }
            tokio::time::sleep(CONNECT_INTERVAL.mul_f64(rand::random_range(0.5..1.5))).await;
        }
    }
}
