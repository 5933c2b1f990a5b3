//! Polls the configuration directory and the plugins' STATUS, and reports whether pods can be added
//! to the network.

use std::{
    fs,
    io::ErrorKind,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde_json::Map;
use tokio::sync::watch;

use super::{
    NOT_INITIALIZED, Options, built_in,
    config::{Network, Version},
    plugin::{self, Invocation},
    runtime_config::IP_RANGES,
};
use crate::{lasting_failures, network::addresses::PodCidr};

const POLL_PERIOD: Duration = Duration::from_secs(1);
/// Interval between STATUS calls, and the upper bound of each call's timeout.
const STATUS_PERIOD: Duration = Duration::from_secs(5);
/// Plugins that connect a node's pods with a Linux bridge.
const BRIDGE_PLUGINS: [&str; 2] = ["bridge", "flannel"];

/// Why pods cannot be added to the network. Causes are kept as text, so that polls can be compared.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NotReady {
    /// The state until the first poll has finished, which [`Watcher::start`] waits for.
    #[error("")]
    NotPolled,
    #[error("chained CNI plugins: {0}")]
    InvalidChain(String),
    #[error("{NOT_INITIALIZED}: {0}")]
    NotInitialized(String),
    #[error("{0}")]
    StatusFailed(String),
    #[error("the network {network:?} uses {IP_RANGES}, and the node has no pod CIDR yet")]
    NoPodCidr { network: String },
}

/// The current network of a node.
pub struct Watcher {
    pub(super) options: Options,
    pub(super) pod_ranges: watch::Receiver<Vec<PodCidr>>,
    state: Mutex<Result<Arc<Network>, NotReady>>,
}

/// The outcome of the latest STATUS.
struct Status {
    network: Arc<Network>,
    checked_at: Instant,
    outcome: Result<(), NotReady>,
}

impl Watcher {
    /// Starts polling until the watcher is dropped. Returns only after the first poll, so that a
    /// kubelet restart does not make a working node NotReady.
    pub async fn start(options: Options, pod_ranges: watch::Receiver<Vec<PodCidr>>) -> Arc<Self> {
        if options.is_chained
            && let Err(error) = built_in::publish(&options.conf_dir)
        {
            lasting_failures::CHAINED_NETWORK.fail("", &error);
            tracing::warn!(
                error = format!("{error:#}"),
                "cannot publish the pod network for chained CNI plugins"
            );
        }
        let watcher =
            Arc::new(Self { options, pod_ranges, state: Mutex::new(Err(NotReady::NotPolled)) });
        let mut status = None;
        watcher.poll(&mut status).await;
        tokio::spawn(Self::run(Arc::downgrade(&watcher), status));
        watcher
    }

    /// The message of the `NetworkReady` condition while the network is not ready.
    #[must_use]
    pub fn not_ready_message(&self) -> Option<String> {
        self.network().err().map(|reason| reason.to_string())
    }

    pub(super) fn network(&self) -> Result<Arc<Network>, NotReady> {
        let network = self.state.lock().clone()?;
        if network.has_capability(IP_RANGES) && self.pod_ranges.borrow().is_empty() {
            return Err(NotReady::NoPodCidr { network: network.name.clone() });
        }
        Ok(network)
    }

    async fn run(watcher: Weak<Self>, mut status: Option<Status>) {
        loop {
            tokio::time::sleep(POLL_PERIOD).await;
            let Some(watcher) = watcher.upgrade() else { return };
            watcher.poll(&mut status).await;
        }
    }

    /// Reads the configuration from disk.
    pub(super) async fn read(&self) -> Result<Network> {
        let options = self.options.clone();
        tokio::task::spawn_blocking(move || load(&options)).await?
    }

    async fn poll(&self, status: &mut Option<Status>) {
        let state = match self.read().await {
            Ok(network) => self.check_status(network, status).await,
            Err(error) if self.options.is_chained => {
                Err(NotReady::InvalidChain(format!("{error:#}")))
            }
            Err(error) => Err(NotReady::NotInitialized(format!("{error:#}"))),
        };
        if *self.state.lock() == state {
            return;
        }
        match &state {
            Ok(network) => {
                tracing::info!(
                    network = network.name,
                    plugins = network.plugins.len(),
                    "using the CNI network"
                );
                if self.options.filters_bridges
                    && network.plugins.iter().any(|plugin| BRIDGE_PLUGINS.contains(&plugin.kind()))
                {
                    filter_bridges();
                }
            }
            Err(reason) => {
                tracing::warn!(reason = reason.to_string(), "the pod network is not ready");
            }
        }
        *self.state.lock() = state;
    }

    async fn check_status(
        &self,
        network: Network,
        latest: &mut Option<Status>,
    ) -> Result<Arc<Network>, NotReady> {
        let status = match latest.take() {
            Some(status)
                if *status.network == network && status.checked_at.elapsed() < STATUS_PERIOD =>
            {
                status
            }
            _ => {
                let outcome = self
                    .run_status(&network)
                    .await
                    .map_err(|error| NotReady::StatusFailed(format!("{error:#}")));
                Status { network: Arc::new(network), checked_at: Instant::now(), outcome }
            }
        };
        let status = latest.insert(status);
        status.outcome.clone().map(|()| Arc::clone(&status.network))
    }

    async fn run_status(&self, network: &Network) -> Result<()> {
        if network.version < Version::STATUS {
            return Ok(());
        }
        let timeout = self.options.timeout.min(STATUS_PERIOD);
        let invocation = Invocation {
            command: "STATUS",
            bin_dirs: &self.options.bin_dirs,
            environment: Vec::new(),
            timeout,
        };
        for plugin in &network.plugins {
            invocation.run(plugin.kind(), &network.input(plugin, &Map::new(), None)).await?;
        }
        Ok(())
    }
}

/// The network, if it is configured and its plugins are installed.
fn load(options: &Options) -> Result<Network> {
    let directory = &options.conf_dir;
    let network = if options.is_chained {
        // Restores a deleted file. Pods do not need it, and `start` has logged why it cannot be
        // written.
        let _ = built_in::publish(directory);
        built_in::load(directory)?
    } else {
        Network::load(directory)?
            .with_context(|| format!("no network configuration in {}", directory.display()))?
    };
    network
        .plugins
        .iter()
        .try_for_each(|plugin| plugin::find(&options.bin_dirs, plugin.kind()).map(drop))?;
    Ok(network)
}

/// Enables nftables filtering of packets between pods on the same bridge. The operator must load
/// `br_netfilter`, because the module affects every bridge on the machine.
fn filter_bridges() {
    for tables in ["iptables", "ip6tables"] {
        let sysctl = format!("/proc/sys/net/bridge/bridge-nf-call-{tables}");
        let enabled = fs::read_to_string(&sysctl)
            .and_then(|value| if value.trim() == "1" { Ok(()) } else { fs::write(&sysctl, "1") });
        if let Err(error) = enabled {
            let error = if error.kind() == ErrorKind::NotFound {
                "run `modprobe br_netfilter`".to_owned()
            } else {
                error.to_string()
            };
            lasting_failures::BRIDGE_FILTER.fail("", &error);
            tracing::warn!(
                sysctl,
                error,
                "Services and NetworkPolicies do not work between the pods of this node"
            );
            return;
        }
    }
}
