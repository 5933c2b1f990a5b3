//! Starts the controllers and the scheduler. They run on every server that does not disable them,
//! and are active in the process that holds their Lease.

use std::{net::IpAddr, path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use kontiki_apiserver::{component::Component, service::Handle};
use kontiki_client::Client;
use kontiki_controllers::{
    certificates::{Signer, Signers},
    failover::Delay,
    node_ipam::ClusterCidr,
    node_lifecycle::EvictionRates,
    vertical_autoscaler,
};
use kontiki_host::{lasting_failures::Scope, reload::Reloading};
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use crate::{
    client,
    files::{CertKeyPaths, read_text, reloading_ca},
    lease_report,
};

/// Port of kube-controller-manager.
pub const CONTROLLERS_PORT: u16 = 10257;
/// Port of kube-scheduler.
pub const SCHEDULER_PORT: u16 = 10259;

/// Configuration of the controllers.
pub struct ControllerOptions {
    /// CA that signs approved CertificateSigningRequests. Without it they stay unsigned.
    pub signing_ca: Option<CertKeyPaths>,
    /// CA that signs `kubernetes.io/kubelet-serving` requests instead of `signing_ca`.
    pub kubelet_serving_ca: Option<CertKeyPaths>,
    /// Pod CIDRs from which each node gets a range: one, or one for each IP family.
    pub pod_networks: Vec<ClusterCidr>,
    /// How long an auto-generated legacy ServiceAccount token may stay unused.
    pub legacy_token_clean_up_period: Duration,
    /// Settings of the Vertical Pod Autoscaler; `None` disables its controllers.
    pub vertical_autoscaler: Option<vertical_autoscaler::Settings>,
    /// How long a node may miss heartbeats before it is marked not ready.
    pub node_monitor_grace_period: Duration,
    /// Rate limits for evicting pods from nodes that are not ready.
    pub eviction_rates: EvictionRates,
    /// Delay before the pods of an unreachable node are replaced, unless an annotation overrides
    /// it.
    pub failover_after: Delay,
    /// Whether the built-in ingress serves Ingresses and Gateways.
    pub ingress: bool,
}

impl ControllerOptions {
    /// Reads the files. `root_ca` is the PEM certificate that is published in every namespace, for
    /// pods to verify the API server.
    pub(crate) fn prepare(self, root_ca: Reloading<String>) -> Result<Controllers> {
        let signers = Signers {
            cluster: self.signing_ca.clone().map(load_signer).transpose()?,
            kubelet_serving: self.kubelet_serving_ca.clone().map(load_signer).transpose()?,
        };
        Ok(Controllers { root_ca: Arc::new(root_ca), signers, options: self })
    }
}

fn load_signer((certificate, key): CertKeyPaths) -> Result<Arc<Reloading<Signer>>> {
    let signer =
        Reloading::new(vec![certificate.clone(), key.clone()], move || -> Result<Signer> {
            let signer = Signer::from_pem(&read_text(&certificate)?, &read_text(&key)?);
            signer.with_context(|| format!("cluster signing CA {}", certificate.display()))
        });
    signer.map(Arc::new)
}

/// The controllers' configuration, with its files read.
pub(crate) struct Controllers {
    options: ControllerOptions,
    root_ca: Arc<Reloading<String>>,
    signers: Signers,
}

impl Controllers {
    pub(crate) fn into_options(
        self,
        client: Client,
        identity: String,
    ) -> kontiki_controllers::Options {
        kontiki_controllers::Options {
            client,
            identity,
            root_ca: self.root_ca,
            signers: self.signers,
            cluster_cidrs: self.options.pod_networks,
            legacy_token_clean_up_period: self.options.legacy_token_clean_up_period,
            vertical_autoscaler: self.options.vertical_autoscaler,
            node_monitor_grace_period: self.options.node_monitor_grace_period,
            eviction_rates: self.options.eviction_rates,
            failover_after: self.options.failover_after,
            ingress: self.options.ingress,
        }
    }
}

/// A leader-election identity, unique for each start of the process.
pub(crate) fn leader_identity(host: &str) -> String {
    format!("{host}_{}", uuid::Uuid::new_v4())
}

/// Builds a registry with one component's metrics, the API client metrics and the process metrics.
pub(crate) fn build_registry(register: fn(&mut Registry)) -> Registry {
    let mut metrics = Registry::default();
    register(&mut metrics);
    kontiki_client::metrics::register(&mut metrics);
    kontiki_metrics::process::register(&mut metrics);
    metrics
}

/// The controllers and the scheduler, if enabled on this server.
pub(super) struct Components {
    identity: String,
    controllers: Option<Controllers>,
    has_scheduler: bool,
}

impl Components {
    pub(super) fn prepare(
        server_name: &str,
        controllers: Option<ControllerOptions>,
        root_ca: &Path,
        has_scheduler: bool,
    ) -> Result<Self> {
        let controllers =
            controllers.map(|options| options.prepare(reloading_ca(root_ca)?)).transpose()?;
        Ok(Self { identity: leader_identity(server_name), controllers, has_scheduler })
    }

    pub(super) fn start(self, api_server: &Handle, cancel: &CancellationToken) {
        let client = |user| client::in_process(api_server, user);
        let controllers = self.controllers.map(|controllers| {
            controllers
                .into_options(client("system:kube-controller-manager"), self.identity.clone())
        });
        let scheduler = self.has_scheduler.then(|| {
            kontiki_scheduler::Options::new(client("system:kube-scheduler"), self.identity)
        });
        let api_server = api_server.clone();
        let cancel = cancel.clone();
        tokio::spawn(async move {
            // Until the bootstrap RBAC roles exist, a request for a Lease is denied and retried
            // only after a backoff.
            if cancel.run_until_cancelled(api_server.bootstrapped()).await.is_none() {
                return;
            }
            if let Some(controllers) = controllers {
                let report = lease_report::run(
                    controllers.client.clone(),
                    lease_report::CONTROLLERS_LEASE,
                    controllers.identity.clone(),
                    &[Scope::Controllers],
                );
                tokio::spawn(cancel.clone().run_until_cancelled_owned(report));
                tokio::spawn(kontiki_controllers::run(controllers, cancel.clone()));
            }
            if let Some(scheduler) = scheduler {
                tokio::spawn(kontiki_scheduler::run(scheduler, cancel));
            }
        });
    }

    /// The metrics endpoints that Kubernetes serves from separate processes, on the ports where
    /// monitoring expects them.
    pub(super) fn metrics_endpoints(
        &self,
        address: IpAddr,
    ) -> impl Iterator<Item = Component> + use<> {
        let endpoint = |port: u16, register: fn(&mut Registry)| {
            Component::new((address, port).into(), build_registry(register))
        };
        let register_controllers: fn(&mut Registry) = |registry| {
            kontiki_controllers::metrics::register(registry);
            kontiki_autoscaler::metrics::register(registry);
        };
        let controllers =
            self.controllers.is_some().then(|| endpoint(CONTROLLERS_PORT, register_controllers));
        controllers.into_iter().chain(
            self.has_scheduler
                .then(|| endpoint(SCHEDULER_PORT, kontiki_scheduler::metrics::register)),
        )
    }
}
