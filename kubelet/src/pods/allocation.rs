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
    model::{self, Failure, Observed, Termination},
    resize::{self, Allocation, Amount, NodeResources, PendingReason},
    selection,
    worker::{Desired, Worker},
};
use crate::{
    apparmor, eviction::rank::is_critical, metrics, node::own::Node, runtime::ContainerState,
    volumes,
};

impl Worker {
    /// Runs admission once. A pod that has already run on this node is always admitted.
    pub(super) async fn admit(&self, pod: &Pod, desired: &mut watch::Receiver<Desired>) {
        let others = self.pods.enter(pod);
        let observed = self.observe(model::uid(pod)).await;
        let known = model::start_time(pod).is_some() || !observed.sandboxes.is_empty();
        if known || model::is_deleted(pod) || model::phase(pod) != Phase::Pending {
            return;
        }
        let room = self.node_resources(&others);
        let unwell = admission::refuse_for_health(pod, &self.health.now());
        let refused = || admission::refuse(pod, &room, &others, self.options.capacity.pods);
        let sysctls =
            || admission::refuse_for_sysctls(pod, &self.options.configuration.unsafe_sysctls);
        let profiles = || admission::refuse_for_apparmor(pod, apparmor::is_enabled);
        let mut refused = unwell.or_else(sysctls).or_else(profiles).or_else(refused);
        let mismatch = self.mismatch(pod).await;
        if is_critical(pod)
            && mismatch.is_none()
            && refused.as_ref().is_some_and(|refused| {
                refused.reason.starts_with(admission::INSUFFICIENT_RESOURCE_PREFIX)
            })
        {
            refused = self.preempt(pod, &others, &room, desired).await;
            if desired.borrow().is_terminating() {
                return;
            }
        }
        refused = refused.or(mismatch);
        if refused.is_none()
            && let Err(lack) = self.drivers.admit(pod).await
        {
            refused = Some(admission::lacking(lack));
        }
        if let Some(refused) = refused {
            self.reject(pod, refused);
        }
    }

    /// Marks a pod as rejected and records the event.
    pub(super) fn reject(&self, pod: &Pod, refused: Termination) {
        self.pods.leave(pod);
        metrics::rejected(&refused.reason);
        self.event(pod, EventType::Warning, &refused.reason, &refused.message);
        let message = format!("Pod was rejected: {}", refused.message);
        self.memory.lock().ended = Some(Termination { message, ..refused });
    }

    /// Checks that the pod matches the node. The cached Node may be stale, so a mismatch is
    /// confirmed against the API.
    async fn mismatch(&self, pod: &Pod) -> Option<Termination> {
        selection::refuse(pod, &self.own.now())?;
        let node: Node = self.options.client.get(NODES, "", &self.options.node_name).await.ok()?;
        selection::refuse(pod, &node)
    }

    /// The node's other non-terminated pods.
    fn others(&self, pod: &Pod) -> Vec<Arc<Pod>> {
        let active =
            |other: &Arc<Pod>| model::uid(other) != model::uid(pod) && !model::is_over(other);
        self.pods.list().into_iter().filter(active).collect()
    }

    fn node_resources(&self, others: &[Arc<Pod>]) -> NodeResources {
        let capacity = self.options.allocatable();
        let whole = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        let add = |sum: Amount, pod: &Arc<Pod>| {
            let own = resize::requested(pod);
            Amount {
                cpu: sum.cpu.saturating_add(own.cpu),
                memory: sum.memory.saturating_add(own.memory),
            }
        };
        let allocatable =
            Amount { cpu: whole(capacity.cpu_millis), memory: whole(capacity.memory_bytes) };
        NodeResources {
            allocatable,
            used: others.iter().fold(Amount::default(), add),
            cpu_is_fixed: false,
        }
    }

    /// Watches the objects that the pod references.
    pub(super) fn watch_references(&self, pod: &Pod) {
        self.objects.follow(model::uid(pod), &volumes::objects::references(pod), &self.user);
    }

    /// Clears failures caused by missing dependencies, so that they are retried immediately.
    pub(super) fn clear_config_failures(&self) {
        let missing = |failure: &Failure| {
            matches!(
                failure.reason,
                WaitingReason::CreateContainerConfigError | WaitingReason::ContainerCreating
            )
        };
        self.memory.lock().failures.retain(|_, failure| !missing(failure));
    }

    /// Allocates the pod's requested resources if they fit. Returns the pod with its allocated
    /// resources, which its containers run with.
    pub(super) fn allocate(&self, pod: &Pod, observed: &Observed) -> Pod {
        let room = || NodeResources {
            cpu_is_fixed: self.drivers.cpu_manager.has(model::uid(pod)),
            ..self.node_resources(&self.others(pod))
        };
        let before = self.memory.lock().allocation.clone();
        let next = before.grant(pod, room);
        let mut memory = self.memory.lock();
        if next.pending != memory.allocation.pending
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
        memory.allocation = next;
        let given = memory.allocation.apply(pod);
        memory
            .actuated
            .retain(|id, _| observed.containers.iter().any(|container| container.id == *id));
        for container in observed
            .containers
            .iter()
            .filter(|container| container.state == ContainerState::Running)
        {
            if !memory.actuated.contains_key(&container.id)
                && let Some(spec) = model::container(&given, &container.name)
            {
                // Started before the kubelet restarted, so assume the resources from the pod's
                // status.
                let resources = Allocation::known(pod).containers.remove(&container.name);
                let own = resources.or_else(|| spec.resources.clone()).unwrap_or_default();
                memory.actuated.insert(container.id.clone(), resize::effective(&given, &own));
                memory.group_limits.get_or_insert_with(|| {
                    config::pod_resources(&Allocation::known(pod).apply(pod))
                });
            }
        }
        given
    }
}
