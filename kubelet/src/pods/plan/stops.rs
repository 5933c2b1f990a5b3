//! Plans how containers are stopped. Pure.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use crate::{
    pods::model::{self, Observed, is_sidecar},
    runtime::{Container, ContainerState},
};

/// A pod that ends has so much time for its hooks and its order, however little it asks for.
const GRACE_MIN: Duration = Duration::from_secs(1);

/// A container to end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stop {
    /// Container.
    pub id: String,
    /// Name.
    pub container: String,
    /// How long it may take, with all that comes before it.
    pub grace: Duration,
    /// For the event; empty for the usual words.
    pub message: String,
    /// Containers that are ended at the same time, and that it is there for until they have ended.
    pub after: Vec<String>,
    /// Whether it is started anew then, whatever it says at its end.
    pub starts_anew: bool,
}

impl Stop {
    /// Of one container, in the usual words.
    pub fn of(container: &Container, grace: Duration) -> Self {
        Self { id: container.id.clone(), container: container.name.clone(), grace, ..Self::default() }
    }
}

/// Ends all that runs. All of them hear of it at once; sidecars end after the others, the last one first.
/// <https://kubernetes.io/docs/concepts/workloads/pods/pod-lifecycle/#termination-with-sidecars>
pub fn all(pod: &Pod, observed: &Observed, grace: Duration) -> Vec<Stop> {
    let running: Vec<_> = observed.containers.iter().filter(|container| container.state == ContainerState::Running).collect();
    let is_main = |container: &Container| model::containers(pod).iter().any(|spec| spec.name == container.name);
    let sidecar = |container: &Container| {
        let sidecars = model::init_containers(pod).iter().filter(|spec| is_sidecar(spec));
        sidecars.map(|spec| &spec.name).position(|name| *name == container.name)
    };
    let one = |container: &&Container| {
        let own = sidecar(container);
        let is_before = |other: &&&Container| own.is_some() && (is_main(other) || sidecar(other) > own);
        let after = running.iter().filter(is_before).map(|other| other.id.clone()).collect();
        Stop { after, ..Stop::of(container, grace.max(GRACE_MIN)) }
    };
    running.iter().map(one).collect()
}
