//! Starts the controllers and the scheduler. They run on every server and are active on the one that holds their Lease.

use std::{net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use kontiki_apiserver::{component::Component, service::Handle};
use kontiki_controllers::{certificates::Signer, node_ipam::Network, node_lifecycle::Rates};
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use crate::{
    client,
    files::{Pair, read_text},
};

/// Port of kube-controller-manager.
pub(crate) const CONTROLLERS_PORT: u16 = 10257;
/// Port of kube-scheduler.
pub(crate) const SCHEDULER_PORT: u16 = 10259;

/// Configuration of the controllers.
pub struct ControllerOptions {
    /// CA certificate that is published in every namespace, with which pods verify the API server.
    pub root_ca: PathBuf,
    /// CA that signs approved CertificateSigningRequests. Without it they stay unsigned.
    pub signing_ca: Option<Pair>,
    /// Pod CIDRs from which each node gets a range: one, or one for each IP family.
    pub pod_networks: Vec<Network>,
    /// How long an auto-generated legacy ServiceAccount token may stay unused.
    pub legacy_token_clean_up_period: Duration,
    /// How long a node may miss heartbeats before it is marked not ready.
    pub node_monitor_grace_period: Duration,
    /// Rate limits for evicting pods from nodes that are not ready.
    pub eviction_rates: Rates,
}

/// The controllers and the scheduler, with their files read.
pub(super) struct Components {
    options: ControllerOptions,
    /// Leader-election identity; unique for each start of the process.
    identity: String,
    root_ca: String,
    signer: Option<Arc<Signer>>,
}

impl Components {
    pub(super) fn prepare(server_name: &str, options: ControllerOptions) -> Result<Self> {
        let signer = |(certificate, key): &Pair| {
            let signer = Signer::from_pem(&read_text(certificate)?, &read_text(key)?);
            signer.map(Arc::new).with_context(|| format!("cluster signing CA {}", certificate.display()))
        };
        Ok(Self {
            identity: format!("{server_name}_{}", uuid::Uuid::new_v4()),
            root_ca: read_text(&options.root_ca)?,
            signer: options.signing_ca.as_ref().map(signer).transpose()?,
            options,
        })
    }

    pub(super) fn start(self, api_server: &Handle, cancel: &CancellationToken) {
        let controllers = kontiki_controllers::Options {
            client: client::in_process(api_server, "system:kube-controller-manager"),
            identity: self.identity.clone(),
            root_ca: self.root_ca,
            signer: self.signer,
            pod_networks: self.options.pod_networks,
            legacy_token_clean_up_period: self.options.legacy_token_clean_up_period,
            node_monitor_grace_period: self.options.node_monitor_grace_period,
            eviction_rates: self.options.eviction_rates,
        };
        let scheduler = kontiki_scheduler::Options::new(client::in_process(api_server, "system:kube-scheduler"), self.identity);
        let (api_server, cancel) = (api_server.clone(), cancel.clone());
        tokio::spawn(async move {
            // Until the bootstrap RBAC roles exist, a request for a Lease is denied and retried only after a backoff.
            if cancel.run_until_cancelled(api_server.bootstrapped()).await.is_some() {
                tokio::spawn(kontiki_controllers::run(controllers, cancel.clone()));
                tokio::spawn(kontiki_scheduler::run(scheduler, cancel));
            }
        });
    }
}

/// The metrics endpoints that Kubernetes serves from separate processes, on the ports where monitoring expects them.
pub(super) fn metrics_endpoints(address: IpAddr) -> [Component; 2] {
    let component = |port: u16, register: fn(&mut Registry)| {
        let mut metrics = Registry::default();
        register(&mut metrics);
        kontiki_client::metrics::register(&mut metrics);
        kontiki_metrics::process::register(&mut metrics);
        Component::new((address, port).into(), metrics)
    };
    [
        component(CONTROLLERS_PORT, kontiki_controllers::metrics::register),
        component(SCHEDULER_PORT, kontiki_scheduler::metrics::register),
    ]
}
