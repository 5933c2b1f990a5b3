//! Actuates an in-place resize: writes the new limits of a running pod and its containers to their
//! cgroups.

use std::{collections::BTreeMap, time::Duration};

use k8s_openapi::{
    api::core::v1::{Container as ContainerSpec, Pod},
    apimachinery::pkg::api::resource::Quantity as QuantityText,
};
use kontiki_api::quantity::Quantity;
use kontiki_client::events::EventType;

use super::{
    config,
    enums::QosClass,
    model::{self, Observed},
    plan::ContainerRef,
    resize,
    worker::Worker,
};
use crate::{eviction::rank::is_critical, runtime::RuntimeError};

/// A container's swap limit in bytes under `LimitedSwap`, proportional to its requested share of
/// the node's memory. Zero if its request equals its limit.
/// <https://kubernetes.io/docs/concepts/cluster-administration/swap-memory-management/>
pub fn swap_limit(pod: &Pod, spec: &ContainerSpec, node_memory: u64, node_swap: u64) -> u64 {
    let amount = |list: Option<&BTreeMap<String, QuantityText>>| {
        let bytes = list?.get("memory")?.0.parse::<Quantity>().ok()?.value();
        u64::try_from(bytes).ok()
    };
    let resources = spec.resources.as_ref();
    let limit = amount(resources.and_then(|resources| resources.limits.as_ref()));
    let request = amount(resources.and_then(|resources| resources.requests.as_ref()))
        .filter(|request| Some(*request) != limit);
    if config::qos_class(pod) != QosClass::Burstable || is_critical(pod) {
        return 0;
    }
    let swap_bytes =
        u128::from(request.unwrap_or(0)) * u128::from(node_swap) / u128::from(node_memory.max(1));
    u64::try_from(swap_bytes).unwrap_or(node_swap)
}

impl Worker {
    /// Records a container's actuated resources.
    pub(super) fn record_actuated(&self, pod: &Pod, spec: &ContainerSpec, id: &str) {
        let resources = spec.resources.clone().unwrap_or_default();
        self.state
            .lock()
            .actuated
            .insert(id.to_owned(), resize::effective_resources(pod, &resources));
    }

    /// Updates the pod's cgroup to the allocated limits if they differ. The pod's limits cannot be
    /// lower than the limits of its running containers.
    pub(super) async fn update_pod_cgroup(
        &self,
        pod: &Pod,
        sandbox: &str,
    ) -> Result<(), RuntimeError> {
        let limits = config::pod_resources(pod);
        if self.state.lock().pod_cgroup_limits.as_ref() != Some(&limits) {
            self.options.cgroups.update_sandbox(sandbox, limits.clone()).await?;
            self.state.lock().pod_cgroup_limits = Some(limits);
        }
        Ok(())
    }

    /// Writes new limits to the cgroups of a running pod.
    pub(super) async fn resize(&self, pod: &Pod, containers: &[ContainerRef], observed: &Observed) {
        let sandbox =
            observed.sandboxes.last().map(|sandbox| sandbox.id.clone()).unwrap_or_default();
        let error = match self.check_memory_usage(pod, containers, &sandbox).await {
            Some(message) => Some(message),
            None => self
                .write_limits(pod, containers, &sandbox)
                .await
                .err()
                .map(|error| error.to_string()),
        };
        let before = std::mem::replace(&mut self.state.lock().resize_error, error.clone());
        match error {
            None => {
                let message = format!("Pod resize completed: {}", resize::summary(pod, None));
                self.event(pod, EventType::Normal, "ResizeCompleted", &message);
            }
            Some(error) => {
                if before.as_ref() != Some(&error) {
                    self.event(
                        pod,
                        EventType::Warning,
                        "ResizeError",
                        &format!("Pod resize error: {}", resize::summary(pod, Some(&error))),
                    );
                }
                tracing::debug!(
                    pod = model::describe(pod),
                    error,
                    "cannot update the limits; retrying"
                );
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }

    async fn write_limits(
        &self,
        pod: &Pod,
        containers: &[ContainerRef],
        sandbox: &str,
    ) -> Result<(), RuntimeError> {
        // Update the pod's cgroup first. If that fails, as it can below a container's limit, retry
        // after the containers.
        let pod_result = self.update_pod_cgroup(pod, sandbox).await;
        let mut result = Ok(());
        for ContainerRef { id, name } in containers {
            let Some(spec) = model::container(pod, name) else { continue };
            let mut limits =
                config::resources(pod, spec.resources.as_ref(), self.options.capacity.memory_bytes);
            limits.oom_score_adj = None;
            match self.options.runtime.update_container(id, limits).await {
                Ok(()) => self.record_actuated(pod, &spec, id),
                Err(error) => result = Err(error),
            }
        }
        if pod_result.is_err() {
            self.update_pod_cgroup(pod, sandbox).await?;
        }
        result
    }

    /// Returns an error message if a new memory limit is at or below the working set, which would
    /// cause OOM kills. Reclaimable cache does not count.
    async fn check_memory_usage(
        &self,
        pod: &Pod,
        containers: &[ContainerRef],
        sandbox: &str,
    ) -> Option<String> {
        let cgroups = &self.options.cgroups;
        let mut errors = Vec::new();
        let current_limit =
            self.state.lock().pod_cgroup_limits.as_ref().and_then(|limits| limits.memory_limit);
        let desired_limit = config::pod_resources(pod).memory_limit;
        if let Some(limit) = desired_limit
            .filter(|limit| current_limit.is_none_or(|current_limit| *limit < current_limit))
            && let Ok(stats) = cgroups.sandbox_stats(sandbox).await
            && let Some(message) =
                resize::memory_limit_error("pod", limit, stats.usage.memory_working_set)
        {
            errors.push(message);
        }
        for ContainerRef { id, name } in containers {
            let Some(spec) = model::container(pod, name) else { continue };
            let Some(limit) = config::resources(pod, spec.resources.as_ref(), 0).memory_limit
            else {
                continue;
            };
            if let Ok(stats) = cgroups.container_stats(id).await
                && let Some(message) = resize::memory_limit_error(
                    &format!("container {name:?}"),
                    limit,
                    stats.usage.memory_working_set,
                )
            {
                errors.push(message);
            }
        }
        (!errors.is_empty())
            .then(|| format!("cannot decrease memory limits: [{}]", errors.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn swap_limit_is_proportional_to_the_memory_request() {
        let allowed = |resources: serde_json::Value, priority: i32| {
            let spec = json!({
                "priority": priority,
                "containers": [{"name": "a", "resources": resources}],
            });
            let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
            swap_limit(&pod, &model::containers(&pod)[0], 8 << 30, 4 << 30)
        };
        let burstable = json!({"requests": {"memory": "2Gi"}});
        assert_eq!(allowed(burstable.clone(), 0), 1 << 30);
        assert_eq!(allowed(burstable, 2_000_000_000), 0, "critical pods get no swap");
        assert_eq!(allowed(json!({}), 0), 0);
        let guaranteed = json!({"requests": {"memory": "2Gi"}, "limits": {"memory": "2Gi"}});
        assert_eq!(
            allowed(guaranteed, 0),
            0,
            "a container whose request equals its limit gets no swap"
        );
    }
}
