//! Container lifecycle hooks: `postStart` and `preStop`.
//!
//! <https://kubernetes.io/docs/concepts/containers/container-lifecycle-hooks/>

use std::time::Duration;

use anyhow::{Result, anyhow};
use k8s_openapi::api::core::v1::{Container as ContainerSpec, LifecycleHandler, Pod};

use super::{model, worker::Worker};
use crate::{
    probes::http_get,
    runtime::{ExecResult, RuntimeError},
};

/// Timeout for a hook that is not bounded by the pod's grace period.
const HOOK_TIMEOUT: Duration = Duration::from_secs(600);

/// The waiting message for a container whose hook failed.
pub(super) fn failure_message(
    pod: &Pod,
    spec: &ContainerSpec,
    handler: &LifecycleHandler,
    error: &str,
) -> String {
    let hook = match (&handler.exec, &handler.http_get) {
        (Some(exec), _) => format!(
            "Exec lifecycle hook ([{}])",
            exec.command.as_deref().unwrap_or_default().join(" ")
        ),
        (None, Some(get)) => {
            format!("HTTP lifecycle hook ({})", get.path.as_deref().unwrap_or_default())
        }
        (None, None) => "Lifecycle hook".to_owned(),
    };
    format!(
        "{hook} for Container {:?} in Pod {:?} failed - error: {error}",
        spec.name,
        model::describe(pod)
    )
}

impl Worker {
    /// Runs a hook in a running container.
    pub(super) async fn run_hook(
        &self,
        spec: &ContainerSpec,
        id: &str,
        address: std::net::IpAddr,
        handler: &LifecycleHandler,
        timeout: Option<Duration>,
    ) -> Result<()> {
        let timeout = timeout.unwrap_or(HOOK_TIMEOUT);
        run(spec, address, handler, timeout, |command| {
            self.options.runtime.exec_sync(id, command, timeout)
        })
        .await
    }
}

/// Runs a hook. `exec` runs a command in the hook's container, within `timeout`.
pub async fn run<F: Future<Output = Result<ExecResult, RuntimeError>>>(
    spec: &ContainerSpec,
    address: std::net::IpAddr,
    handler: &LifecycleHandler,
    timeout: Duration,
    exec: impl FnOnce(Vec<String>) -> F,
) -> Result<()> {
    if let Some(action) = &handler.exec {
        let result = exec(action.command.clone().unwrap_or_default()).await?;
        return if result.exit_code == 0 {
            Ok(())
        } else {
            Err(anyhow!(
                "command exited with {}: {}",
                result.exit_code,
                String::from_utf8_lossy(&result.stderr)
            ))
        };
    }
    if let Some(get) = &handler.http_get {
        return tokio::time::timeout(timeout, http_get(spec, address, get))
            .await
            .map_err(|_| anyhow!("timed out"))?;
    }
    if let Some(sleep) = &handler.sleep {
        let requested = Duration::from_secs(u64::try_from(sleep.seconds).unwrap_or(0));
        tokio::time::sleep(requested.min(timeout)).await;
    }
    Ok(())
}
