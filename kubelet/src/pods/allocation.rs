//! The worker's side of admission and resource allocation, and its watches on the objects that the
//! pod references.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_api::resources::NODES;
use kontiki_client::events::EventType;
use tokio::sync::watch;

use super::{
    admission, config,
    enums::{Phase, WaitingReason},
    model::{self, Observed, StartFailure, Termination},
    predicates,
    resize::{self, Allocation, NodeResources, PendingReason, ResourceAmounts},
    worker::{Desired, Worker},
};
use crate::{
    apparmor, eviction::rank::is_critical, metrics, node::watcher::Node, runtime::ContainerState,
    volumes,
};

impl Worker {
    /// Runs admission once. A pod that has already run on this node is always admitted.
    pub(super) async fn admit(&self, pod: &Pod, desired: &mut watch::Receiver<Desired>) {
        let others = self.pods.begin_admission(pod);
        let observed = self.observe(model::uid(pod)).await;
        let has_run = model::start_time(pod).is_some() || !observed.sandboxes.is_empty();
        if has_run || model::is_deleted(pod) || model::phase(pod) != Phase::Pending {
            return;
        }
        let node_resources = self.node_resources(&others);
        let health_rejection = admission::check_node_health(pod, &self.health.current());
        let rejection =
            || admission::check_fit(pod, &node_resources, &others, self.options.capacity.pods);
        let sysctl_rejection =
            || admission::check_sysctls(pod, &self.options.configuration.unsafe_sysctls);
        let apparmor_rejection = || admission::check_apparmor(pod, apparmor::is_enabled);
        let mut rejection = health_rejection
            .or_else(sysctl_rejection)
            .or_else(apparmor_rejection)
            .or_else(rejection);
        let node_mismatch = self.node_mismatch(pod).await;
        if is_critical(pod)
            && node_mismatch.is_none()
            && rejection.as_ref().is_some_and(|rejection| {
                rejection.reason.starts_with(admission::INSUFFICIENT_RESOURCE_PREFIX)
            })
        {
            rejection = self.preempt(pod, &others, &node_resources, desired).await;
            if desired.borrow().is_terminating() {
                return;
            }
        }
        rejection = rejection.or(node_mismatch);
        if rejection.is_none()
            && let Err(error) = self.resource_managers.admit(pod).await
        {
            rejection = Some(admission::allocation_rejection(error));
        }
        if let Some(rejection) = rejection {
            self.reject(pod, rejection);
        }
    }

    /// Marks a pod as rejected and records the event.
    pub(super) fn reject(&self, pod: &Pod, rejection: Termination) {
        self.pods.record_rejection(pod);
        metrics::count_admission_rejection(&rejection.reason);
        self.event(pod, EventType::Warning, &rejection.reason, &rejection.message);
        let message = format!("Pod was rejected: {}", rejection.message);
        self.state.lock().termination = Some(Termination { message, ..rejection });
    }

    /// Checks that the pod matches the node. The cached Node may be stale, so a mismatch is
    /// confirmed against the API.
    async fn node_mismatch(&self, pod: &Pod) -> Option<Termination> {
        predicates::check_node_match(pod, &self.node_watcher.current())?;
        let node: Node = self.options.client.get(NODES, "", &self.options.node_name).await.ok()?;
        predicates::check_node_match(pod, &node)
    }

    /// The node's other non-terminated pods.
    fn other_active_pods(&self, pod: &Pod) -> Vec<Arc<Pod>> {
        let active =
            |other: &Arc<Pod>| model::uid(other) != model::uid(pod) && !model::is_terminal(other);
        self.pods.list().into_iter().filter(active).collect()
    }

    fn node_resources(&self, others: &[Arc<Pod>]) -> NodeResources {
        let capacity = self.options.allocatable();
        let to_i64 = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        let add = |sum: ResourceAmounts, pod: &Arc<Pod>| {
            let requests = resize::total_requests(pod);
            ResourceAmounts {
                cpu: sum.cpu.saturating_add(requests.cpu),
                memory: sum.memory.saturating_add(requests.memory),
            }
        };
        let allocatable = ResourceAmounts {
            cpu: to_i64(capacity.cpu_millis),
            memory: to_i64(capacity.memory_bytes),
        };
        NodeResources {
            allocatable,
            used: others.iter().fold(ResourceAmounts::default(), add),
            has_exclusive_cpus: false,
        }
    }

    /// Watches the objects that the pod references.
    pub(super) fn watch_references(&self, pod: &Pod) {
        self.objects.subscribe(
            model::uid(pod),
            &volumes::objects::references(pod),
            &self.subscriber,
        );
    }

    /// Clears failures caused by missing dependencies, so that they are retried immediately.
    pub(super) fn clear_config_failures(&self) {
        let is_missing_dependency = |failure: &StartFailure| {
            matches!(
                failure.reason,
                WaitingReason::CreateContainerConfigError | WaitingReason::ContainerCreating
            )
        };
        self.state.lock().failures.retain(|_, failure| !is_missing_dependency(failure));
    }

    /// Allocates the pod's requested resources if they fit. Returns the pod with its allocated
    /// resources, which its containers run with.
    pub(super) fn allocate(&self, pod: &Pod, observed: &Observed) -> Pod {
        let node_resources = || NodeResources {
            has_exclusive_cpus: self.resource_managers.cpu_manager.has_assignment(model::uid(pod)),
            ..self.node_resources(&self.other_active_pods(pod))
        };
        let before = self.state.lock().allocation.clone();
        let next = before.try_allocate(pod, node_resources);
        let mut state = self.state.lock();
        if next.pending != state.allocation.pending
            && let Some(pending) = &next.pending
        {
            let reason = match pending.reason {
                PendingReason::Infeasible => "ResizeInfeasible",
                PendingReason::Deferred => "ResizeDeferred",
            };
            self.event(pod, EventType::Warning, reason, &pending.message);
        }
        if before.differs(&next) {
            self.event(
                pod,
                EventType::Normal,
                "ResizeStarted",
                &format!("Pod resize started: {}", resize::summary(pod, None)),
            );
        }
        state.allocation = next;
        let allocated_pod = state.allocation.apply(pod);
        state
            .actuated
            .retain(|id, _| observed.containers.iter().any(|container| container.id == *id));
        for container in observed
            .containers
            .iter()
            .filter(|container| container.state == ContainerState::Running)
        {
            if !state.actuated.contains_key(&container.id)
                && let Some(spec) = model::container(&allocated_pod, &container.name)
            {
                // Started before the kubelet restarted, so assume the resources from the pod's
                // status.
                let resources = Allocation::from_status(pod).containers.remove(&container.name);
                let actuated = resources.or_else(|| spec.resources.clone()).unwrap_or_default();
                state.actuated.insert(
                    container.id.clone(),
                    resize::effective_resources(&allocated_pod, &actuated),
                );
                state.pod_cgroup_limits.get_or_insert_with(|| {
                    config::pod_resources(&Allocation::from_status(pod).apply(pod))
                });
            }
        }
        allocated_pod
    }
}
