//! Access to a node's containers from outside its kubelet.

use std::{path::Path, time::Duration};

use tokio::sync::watch;

use crate::{
    cgroups::Hierarchies,
    pods::model::Observed,
    runtime::{
        ExecResult, RuntimeError, RuntimeService,
        cri::{self, Cri, Endpoint},
        embedded::Detached,
    },
};

/// A node's container runtime.
pub enum Runtime {
    Embedded(Detached),
    Cri(Cri),
}

impl Runtime {
    /// The embedded runtime of the agent with this run directory.
    pub fn embedded(run_dir: &Path) -> Self {
        Self::Embedded(Detached::new(run_dir))
    }

    /// Connects to a CRI runtime. If the runtime is down, the first operation fails.
    pub async fn cri(endpoint: Endpoint, hierarchies: Hierarchies, data_dir: &Path) -> Cri {
        let options = cri::Options {
            endpoint,
            hierarchies,
            cgroup_driver: None,
            data: data_dir.to_owned(),
            pod_ranges: watch::channel(Vec::new()).1,
            load_balancers: None,
            pulls_max: 1,
        };
        Cri::start(options).await
    }

    /// The sandboxes and containers of all pods.
    pub async fn observe(&self) -> Result<Observed, RuntimeError> {
        match self {
            Self::Embedded(runtime) => runtime.observe().await,
            Self::Cri(runtime) => Ok(Observed {
                containers: runtime.list_containers().await?,
                sandboxes: runtime.list_sandboxes().await?,
            }),
        }
    }

    /// Runs a command in a container that [`Self::observe`] has returned.
    pub async fn exec(
        &self,
        id: &str,
        command: Vec<String>,
        timeout: Duration,
    ) -> Result<ExecResult, RuntimeError> {
        match self {
            Self::Embedded(runtime) => runtime.exec(id, command, timeout).await,
            Self::Cri(runtime) => runtime.exec_sync(id, command, timeout).await,
        }
    }

    /// Sends the container's stop signal, and SIGKILL after `grace`.
    pub(super) async fn stop(&self, id: &str, grace: Duration) -> Result<(), RuntimeError> {
        match self {
            Self::Embedded(runtime) => runtime.stop(id, grace).await,
            Self::Cri(runtime) => runtime.stop_container(id, grace).await,
        }
    }
}
