//! The runtime's readiness and features, shaped like the response of CRI's `Status`, and the loop
//! that polls them.

use std::time::Duration;

use tokio::time::Instant;

use super::RuntimeService;
use crate::health::NodeHealth;

/// Interval between polls.
const POLL_PERIOD: Duration = Duration::from_secs(1);
/// Interval between polls while a runtime that has just started is not ready, so that the node
/// becomes ready without delay.
const STARTUP_PERIOD: Duration = Duration::from_millis(25);
/// How long [`STARTUP_PERIOD`] applies.
const STARTUP_DURATION: Duration = Duration::from_secs(20);

/// Why a condition of the runtime is false.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotReady {
    /// In CamelCase, such as `NetworkPluginNotReady`.
    pub reason: String,
    /// Human-readable details.
    pub message: String,
}

impl NotReady {
    /// Builds the `NetworkPluginNotReady` reason, with the same message as containerd.
    pub fn network(cause: impl std::fmt::Display) -> Self {
        Self {
            reason: "NetworkPluginNotReady".to_owned(),
            message: format!("Network plugin returns error: {cause}"),
        }
    }
}

/// A RuntimeClass handler and its features.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuntimeHandler {
    /// Empty for the default handler.
    pub name: String,
    /// Whether the handler supports `recursiveReadOnly` volume mounts.
    pub recursive_read_only_mounts: bool,
    /// Whether the handler supports `hostUsers: false`.
    pub user_namespaces: bool,
}

/// Readiness and features of a runtime. The default is a ready runtime that reports no features.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuntimeStatus {
    /// Set while the `RuntimeReady` condition is false: no pod can start.
    pub runtime_not_ready: Option<NotReady>,
    /// Set while the `NetworkReady` condition is false: only `hostNetwork` pods can start.
    pub network_not_ready: Option<NotReady>,
    /// The handlers that the node's status lists.
    pub handlers: Vec<RuntimeHandler>,
    /// Whether the runtime supports `supplementalGroupsPolicy`.
    pub supplemental_groups_policy: bool,
}

impl RuntimeStatus {
    /// Whether the default handler supports `recursiveReadOnly`.
    pub fn has_recursive_read_only_mounts(&self) -> bool {
        self.handlers
            .iter()
            .any(|handler| handler.name.is_empty() && handler.recursive_read_only_mounts)
    }

    /// Returns the upstream kubelet's error message if the network is not ready. Only `hostNetwork`
    /// pods can start in that state.
    pub fn network_error(&self) -> Option<String> {
        let NotReady { reason, message } = self.network_not_ready.as_ref()?;
        Some(format!(
            "container runtime network not ready: NetworkReady=false reason:{reason} \
             message:{message}"
        ))
    }

    /// Returns the upstream kubelet's error message if the runtime or its network is not ready.
    pub fn error(&self) -> Option<String> {
        let Some(NotReady { reason, message }) = &self.runtime_not_ready else {
            return self.network_error();
        };
        Some(format!(
            "container runtime is down: RuntimeReady=false reason:{reason} message:{message}"
        ))
    }
}

/// Copies the runtime's status to the node's health. Never returns.
pub(crate) async fn poll(runtime: &dyn RuntimeService, health: &NodeHealth) {
    let started = Instant::now();
    loop {
        let status = runtime.status().await;
        let is_starting = status.error().is_some() && started.elapsed() < STARTUP_DURATION;
        health.set_runtime(status);
        tokio::time::sleep(if is_starting { STARTUP_PERIOD } else { POLL_PERIOD }).await;
    }
}
