//! A worker's state about its pod beyond the API object, and accessors for that object.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container as ContainerSpec, ContainerExtendedResourceRequest, ContainerPort, EphemeralContainer, Pod, ResourceRequirements,
};
use kontiki_client::events::ObjectReference;

use super::{resize::Allocation, status::is_terminal, teardown::Teardown};
use crate::{
    probes::Verdicts,
    runtime::{Container, ContainerState, Resources, Sandbox},
    static_pods::{HASH, MIRROR, annotation},
};

/// What the runtime has of a pod.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Its sandboxes, oldest first.
    pub sandboxes: Vec<Sandbox>,
    /// Its containers.
    pub containers: Vec<Container>,
}

impl WorkerState {
    /// Takes note of the runs that are there.
    pub fn count_runs(&mut self, observed: &Observed) {
        for container in observed.containers.iter().filter(|container| container.state != ContainerState::Created) {
            let next = self.next_attempts.entry(container.name.clone()).or_insert(0);
            *next = (*next).max(container.attempt + 1);
        }
    }

    /// Takes over the runs that the API knows of.
    pub fn count_known(&mut self, pod: &Pod) {
        for spec in containers(pod).iter().chain(init_containers(pod)) {
            if let Some(restarts) = known_restarts(pod, &spec.name) {
                self.next_attempts.insert(spec.name.clone(), restarts + 1);
            }
        }
    }
}

impl WorkerState {
    /// Forgets what was remembered of containers that are gone.
    pub fn forget_gone(&mut self, observed: &Observed) {
        let is_there = |id: &str| observed.containers.iter().any(|container| container.id == id);
        self.verdicts.retain(|id, _| is_there(id));
        self.messages.retain(|id, _| is_there(id));
        self.failed_hooks.retain(|id, _| is_there(id));
        self.replaced.retain(|id| is_there(id));
        self.teardown.retain(&observed.sandboxes);
    }
}

impl Observed {
    /// The newest container of that name.
    pub fn newest(&self, name: &str) -> Option<&Container> {
        self.containers.iter().filter(|container| container.name == name).max_by_key(|container| container.attempt)
    }

    /// The one before the newest.
    pub fn before_newest(&self, name: &str) -> Option<&Container> {
        let newest = self.newest(name)?.attempt;
        let older = self.containers.iter().filter(|container| container.name == name && container.attempt < newest);
        older.max_by_key(|container| container.attempt)
    }
}

/// A start that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Image that the container was to have, as its specification named it; empty for a sandbox.
    pub image: String,
    /// Kubernetes' word, such as `ErrImagePull`.
    pub reason: String,
    /// For the user.
    pub message: String,
    /// Not again before.
    pub retry_at: Timestamp,
    /// How often it failed in a row.
    pub times: u32,
    /// What the status says while the next attempt waits.
    pub waiting: (String, String),
}

/// Why a pod is over although its containers may not be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ended {
    /// Kubernetes' word, such as `DeadlineExceeded`.
    pub reason: String,
    /// For the user.
    pub message: String,
    /// Whether the node never took it.
    pub refused: bool,
    /// How long its containers may take, where that is not the pod's own choice.
    pub grace: Option<Duration>,
    /// Whether the node ended it for the node's sake: controllers may count such an end otherwise than a failure.
    pub is_disruption: bool,
}

impl Ended {
    /// Whether the pod was only asked to end: how it does so is its own business. Who is refused, or has used up its own time, has
    /// failed.
    pub fn may_succeed(&self) -> bool {
        !self.refused && self.grace.is_some()
    }
}

/// What a worker remembers from look to look.
#[derive(Clone, Debug, Default)]
pub struct WorkerState {
    /// See [`super::Handle::withdraw`].
    pub is_withdrawn: bool,
    /// Starts that failed, by container; the sandbox's under the empty name.
    pub failures: BTreeMap<String, Failure>,
    /// Which sandboxes have released their addresses.
    pub teardown: Teardown,
    /// Restarts since the last long run, by container.
    pub restarts: BTreeMap<String, u32>,
    /// The longest wait before a restart, where it is set.
    pub restart_wait_max: Option<Duration>,
    /// Number of each container's next run: what the API knew when the worker began, and what was seen since. A
    /// node that was switched off has lost its containers, not their count.
    pub next_attempts: BTreeMap<String, u32>,
    /// When ends of containers were noticed that let all of the pod begin anew, by container identifier; in nanoseconds since
    /// the epoch.
    pub begun_anew: BTreeMap<String, i64>,
    /// When containers were found to be lost, by container ID; in nanoseconds since the epoch.
    pub lost_at: BTreeMap<String, i64>,
    /// What probes found, by container identifier.
    pub verdicts: BTreeMap<String, Verdicts>,
    /// Set when the kubelet itself ended the pod.
    pub ended: Option<Ended>,
    /// Messages that containers left, by identifier.
    pub messages: BTreeMap<String, String>,
    /// How the hook after their start failed, by identifier of the containers that were ended for it.
    pub failed_hooks: BTreeMap<String, String>,
    /// Identifiers of containers that were ended to be started anew: how they ended says nothing of their work.
    pub replaced: BTreeSet<String>,
    /// When the pod was first seen here.
    pub start_time: Option<Timestamp>,
    /// Whether the pod came to the node under this kubelet and has not run yet.
    pub is_new: bool,
    /// What the pod was given.
    pub allocation: Allocation,
    /// What each running container's group has, limits of the whole pod included, by container identifier.
    pub actuated: BTreeMap<String, ResourceRequirements>,
    /// What the pod's group has; none where it is not known.
    pub group_limits: Option<Resources>,
    /// Why the groups do not have what was given.
    pub resize_error: Option<String>,
}

/// `name_namespace(uid)`, as events and messages name a pod.
pub fn describe(pod: &Pod) -> String {
    format!("{}_{}({})", name(pod), namespace(pod), uid(pod))
}

/// The pod, or one of its containers, as events refer to it.
pub fn reference(pod: &Pod, spec: Option<&ContainerSpec>) -> ObjectReference {
    let part = spec.map(|spec| format!("spec.{}{{{}}}", list_of(pod, &spec.name), spec.name));
    ObjectReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        namespace: namespace(pod).to_owned(),
        name: name(pod).to_owned(),
        uid: uid(pod).to_owned(),
        field_path: part.unwrap_or_default(),
    }
}

/// Name of the pod.
pub fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

/// Namespace of the pod.
pub fn namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or_default()
}

/// UID of the pod.
pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Containers that run until the pod ends.
pub fn containers(pod: &Pod) -> &[ContainerSpec] {
    pod.spec.as_ref().map_or(&[], |spec| &spec.containers)
}

/// Containers that come before them.
pub fn init_containers(pod: &Pod) -> &[ContainerSpec] {
    pod.spec.as_ref().and_then(|spec| spec.init_containers.as_deref()).unwrap_or_default()
}

/// Whether an init container goes on beside the others.
pub fn is_sidecar(container: &ContainerSpec) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// Ports of the containers that last: those of other init containers are not the pod's.
pub fn ports(pod: &Pod) -> impl Iterator<Item = &ContainerPort> {
    let lasting = containers(pod).iter().chain(init_containers(pod).iter().filter(|init| is_sidecar(init)));
    lasting.flat_map(|container| container.ports.iter().flatten())
}

/// What a container uses of the claim that was made for its pod's extended resources.
pub fn extended_requests<'a>(pod: &'a Pod, container: &str) -> impl Iterator<Item = &'a ContainerExtendedResourceRequest> {
    let claim = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    let mappings = claim.into_iter().flat_map(|claim| &claim.request_mappings);
    mappings.filter(move |mapping| mapping.container_name == container)
}

/// Containers that were added to look into the pod.
pub fn ephemeral_containers(pod: &Pod) -> &[EphemeralContainer] {
    pod.spec.as_ref().and_then(|spec| spec.ephemeral_containers.as_deref()).unwrap_or_default()
}

/// One of them as a container like any other: it has the same fields but for the target.
pub fn as_container(ephemeral: &EphemeralContainer) -> ContainerSpec {
    let fields = serde_json::to_value(ephemeral).unwrap_or_default();
    serde_json::from_value(fields).unwrap_or_default()
}

/// Any container by name.
pub fn container<'a>(pod: &'a Pod, name: &str) -> Option<Cow<'a, ContainerSpec>> {
    let lasting = containers(pod).iter().chain(init_containers(pod)).find(|container| container.name == name);
    let ephemeral = || ephemeral_containers(pod).iter().find(|container| container.name == name);
    lasting.map(Cow::Borrowed).or_else(|| ephemeral().map(|container| Cow::Owned(as_container(container))))
}

/// The list of the specification that a container is in.
pub fn list_of(pod: &Pod, name: &str) -> &'static str {
    if init_containers(pod).iter().any(|container| container.name == name) {
        "initContainers"
    } else if ephemeral_containers(pod).iter().any(|container| container.name == name) {
        "ephemeralContainers"
    } else {
        "containers"
    }
}

/// `Always`, `OnFailure` or `Never`.
pub fn restart_policy(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref()).unwrap_or("Always")
}

/// Whether the pod shares the node's network.
pub fn host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.host_network).unwrap_or(false)
}

/// Whether the pod comes from a file on the node. Of the API's pods none does, whatever their annotations say: only they have a
/// version.
pub fn is_static(pod: &Pod) -> bool {
    pod.metadata.resource_version.is_none() && annotation(pod, HASH).is_some() && annotation(pod, MIRROR).is_none()
}

/// Whether somebody deleted the pod.
pub fn is_deleted(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Seconds that the containers get to end.
pub fn grace_seconds(pod: &Pod) -> i64 {
    let own = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
    pod.metadata.deletion_grace_period_seconds.or(own).unwrap_or(30)
}

/// When the node first saw the pod, once the API has been told.
pub fn start_time(pod: &Pod) -> Option<Timestamp> {
    pod.status.as_ref().and_then(|status| status.start_time.as_ref()).map(|time| time.0)
}

/// Phase in the API.
pub fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending")
}

/// Whether the API has been told that the pod is over: its containers have ended, and none starts again.
pub fn is_over(pod: &Pod) -> bool {
    is_terminal(phase(pod))
}

/// Restarts that the API knows of a container that has run.
pub fn known_restarts(pod: &Pod, container: &str) -> Option<u32> {
    let status = pod.status.as_ref()?;
    let all = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    let found = all.into_iter().find(|status| status.name == container)?;
    found.container_id.as_deref().filter(|id| !id.is_empty())?;
    u32::try_from(found.restart_count).ok()
}
