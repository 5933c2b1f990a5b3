//! Plans how containers are stopped. Pure.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use crate::{
    pods::model::{self, Observed, is_sidecar},
    runtime::{Container, ContainerState},
};

/// The minimum grace period, which leaves time for hooks and ordered termination.
const GRACE_MIN: Duration = Duration::from_secs(1);

/// A request to stop a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stop {
    /// The container's ID.
    pub id: String,
    /// The container's name.
    pub container: String,
    /// The total grace period, including the `preStop` hook and the wait for `after`.
    pub grace: Duration,
    /// The event message. Empty selects the default.
    pub message: String,
    /// IDs of containers that are stopping concurrently and must exit before this one is stopped.
    pub after: Vec<String>,
    /// Whether the container is restarted afterwards, regardless of its exit code.
    pub will_restart: bool,
}

impl Stop {
    /// Stops one container with the default message.
    pub fn new(container: &Container, grace: Duration) -> Self {
        Self {
            id: container.id.clone(),
            container: container.name.clone(),
            grace,
            ..Self::default()
        }
    }
}

/// Stops all running containers. Termination begins for all at once, but sidecars stop after the
/// regular containers, in reverse order.
/// <https://kubernetes.io/docs/concepts/workloads/pods/pod-lifecycle/#termination-with-sidecars>
pub fn for_running_containers(pod: &Pod, observed: &Observed, grace: Duration) -> Vec<Stop> {
    let running: Vec<_> = observed
        .containers
        .iter()
        .filter(|container| container.state == ContainerState::Running)
        .collect();
    let is_regular = |container: &Container| {
        model::containers(pod).iter().any(|spec| spec.name == container.name)
    };
    let sidecar_index = |container: &Container| {
        let sidecars = model::init_containers(pod).iter().filter(|spec| is_sidecar(spec));
        sidecars.map(|spec| &spec.name).position(|name| *name == container.name)
    };
    let to_stop = |container: &&Container| {
        let index = sidecar_index(container);
        let stops_first = |other: &&&Container| {
            index.is_some() && (is_regular(other) || sidecar_index(other) > index)
        };
        let after = running.iter().filter(stops_first).map(|other| other.id.clone()).collect();
        Stop { after, ..Stop::new(container, grace.max(GRACE_MIN)) }
    };
    running.iter().map(to_stop).collect()
}
