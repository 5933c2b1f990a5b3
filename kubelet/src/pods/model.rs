//! A worker's state about its pod beyond the API object, and accessors for that object.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container as ContainerSpec, ContainerExtendedResourceRequest, ContainerPort,
    EphemeralContainer, Pod, ResourceRequirements,
};
use kontiki_client::events::ObjectReference;
use serde::{Deserialize, Serialize};

use super::{
    enums::{ContainerType, Phase, RestartPolicy, WaitingReason},
    resize::Allocation,
    teardown::Teardown,
};
use crate::{
    probes::ProbeResults,
    runtime::{Container, ContainerState, Resources, Sandbox},
    static_pods::{HASH_ANNOTATION, MIRROR_ANNOTATION, annotation},
};

/// A pod's state in the container runtime.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// The pod's sandboxes, oldest first.
    pub sandboxes: Vec<Sandbox>,
    pub containers: Vec<Container>,
}

impl WorkerState {
    /// Advances `next_attempts` past the observed containers.
    pub fn advance_attempts(&mut self, observed: &Observed) {
        for container in observed
            .containers
            .iter()
            .filter(|container| container.state != ContainerState::Created)
        {
            let next = self.next_attempts.entry(container.name.clone()).or_insert(0);
            *next = (*next).max(container.attempt + 1);
        }
    }

    /// Initializes `next_attempts` from the restart counts in the pod's status.
    pub fn restore_attempts(&mut self, pod: &Pod) {
        for spec in containers(pod).iter().chain(init_containers(pod)) {
            if let Some(restarts) = reported_restart_count(pod, &spec.name) {
                self.next_attempts.insert(spec.name.clone(), restarts + 1);
            }
        }
    }
}

impl WorkerState {
    /// Drops the state of containers and sandboxes that have been removed.
    pub fn prune_removed(&mut self, observed: &Observed) {
        let exists = |id: &str| observed.containers.iter().any(|container| container.id == id);
        self.probe_results.retain(|id, _| exists(id));
        self.termination_messages.retain(|id, _| exists(id));
        self.failed_hooks.retain(|id, _| exists(id));
        self.stopped_for_restart.retain(|id| exists(id));
        self.teardown.retain(&observed.sandboxes);
    }
}

impl Observed {
    /// The latest instance of the named container.
    pub fn newest(&self, name: &str) -> Option<&Container> {
        self.containers
            .iter()
            .filter(|container| container.name == name)
            .max_by_key(|container| container.attempt)
    }

    /// The previous instance of the named container.
    pub fn previous(&self, name: &str) -> Option<&Container> {
        let newest = self.newest(name)?.attempt;
        let older = self
            .containers
            .iter()
            .filter(|container| container.name == name && container.attempt < newest);
        older.max_by_key(|container| container.attempt)
    }
}

/// The `waiting` state in a container's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiting {
    pub reason: WaitingReason,
    pub message: String,
}

impl Waiting {
    pub fn new(reason: WaitingReason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}

/// A failed attempt to start a container or sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartFailure {
    /// The image in the container's spec at the time. Empty for a sandbox.
    pub image: String,
    pub reason: WaitingReason,
    pub message: String,
    /// The earliest time of the next attempt.
    pub retry_at: Timestamp,
    /// The number of consecutive failures.
    pub count: u32,
    /// The reason and message to report during the backoff.
    pub waiting: Waiting,
}

/// The cause of a kubelet-initiated termination or rejection. The pod's containers may still be
/// running.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Termination {
    /// The Kubernetes reason, such as `DeadlineExceeded`.
    pub reason: String,
    pub message: String,
    /// Whether the pod was rejected at admission.
    pub is_rejected: bool,
    /// An upper bound on the pod's termination grace period.
    pub grace: Option<Duration>,
    /// Whether this is a disruption caused by the node, which controllers may count differently
    /// from a failure.
    pub is_disruption: bool,
}

impl Termination {
    /// Whether the containers' exit codes determine the final phase. A pod that was rejected or
    /// exceeded its deadline always fails.
    pub fn may_succeed(&self) -> bool {
        !self.is_rejected && self.grace.is_some()
    }
}

/// The state that a worker keeps between syncs.
#[derive(Clone, Debug, Default)]
pub struct WorkerState {
    /// See [`super::Handle::withdraw`].
    pub is_withdrawn: bool,
    /// Start failures by container name. The sandbox uses the empty name.
    pub failures: BTreeMap<String, StartFailure>,
    /// Which sandboxes have released their addresses.
    pub teardown: Teardown,
    /// Restarts since the last long run, by container.
    pub restarts: BTreeMap<String, u32>,
    /// The maximum restart backoff, if configured.
    pub restart_backoff_max: Option<Duration>,
    /// Each container's next attempt number, initialized from the API and updated from the runtime,
    /// so that restart counts survive the loss of containers in a power-off.
    pub next_attempts: BTreeMap<String, u32>,
    /// When each exit that triggered `RestartAllContainers` was observed, by container ID; in
    /// nanoseconds since the epoch.
    pub restart_all_at: BTreeMap<String, i64>,
    /// When containers were found to be lost, by container ID; in nanoseconds since the epoch.
    pub lost_at: BTreeMap<String, i64>,
    /// Probe results, by container ID.
    pub probe_results: BTreeMap<String, ProbeResults>,
    /// Set when the kubelet itself terminated or rejected the pod.
    pub termination: Option<Termination>,
    /// Termination messages, by container ID.
    pub termination_messages: BTreeMap<String, String>,
    /// `postStart` hook errors, by the ID of the container that was stopped as a result.
    pub failed_hooks: BTreeMap<String, String>,
    /// IDs of containers that the kubelet stopped in order to restart them. Their exit codes do not
    /// indicate success or failure.
    pub stopped_for_restart: BTreeSet<String>,
    /// When the kubelet first observed the pod.
    pub start_time: Option<Timestamp>,
    /// Whether the pod arrived after the kubelet started and has not run yet.
    pub is_new: bool,
    /// The resources allocated to the pod.
    pub allocation: Allocation,
    /// The resources applied to each running container's cgroup, including pod-level limits, by
    /// container ID.
    pub actuated: BTreeMap<String, ResourceRequirements>,
    /// The limits applied to the pod's cgroup, if known.
    pub pod_cgroup_limits: Option<Resources>,
    /// The error from the last attempt to actuate a resize.
    pub resize_error: Option<String>,
    /// IDs of the containers that an abandoned shutdown has left running. The kubelet exits then,
    /// so they are read only once.
    pub interrupted_by_shutdown: Option<BTreeSet<String>>,
    /// Whether a shutdown interrupted a container that exited with code 0, by container ID.
    pub interrupted_exits: BTreeMap<String, bool>,
    /// Whether the container of a Compose pod from 0.3.0 has a volume that only its image declares.
    /// `None` for other pods.
    pub has_image_volumes: Option<bool>,
}

/// Formats a pod as `name_namespace(uid)` for events and messages.
pub fn describe(pod: &Pod) -> String {
    format!("{}_{}({})", name(pod), namespace(pod), uid(pod))
}

/// The object reference for events about the pod or one of its containers.
pub fn reference(pod: &Pod, spec: Option<&ContainerSpec>) -> ObjectReference {
    let field_path = spec.map(|spec| {
        format!("spec.{}{{{}}}", container_type(pod, &spec.name).spec_field(), spec.name)
    });
    ObjectReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        namespace: namespace(pod).to_owned(),
        name: name(pod).to_owned(),
        uid: uid(pod).to_owned(),
        field_path: field_path.unwrap_or_default(),
    }
}

pub fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

pub fn namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or_default()
}

pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// The pod's regular containers.
pub fn containers(pod: &Pod) -> &[ContainerSpec] {
    pod.spec.as_ref().map_or(&[], |spec| &spec.containers)
}

/// The pod's init containers, including sidecars.
pub fn init_containers(pod: &Pod) -> &[ContainerSpec] {
    pod.spec.as_ref().and_then(|spec| spec.init_containers.as_deref()).unwrap_or_default()
}

/// Whether an init container is a sidecar, which keeps running alongside the regular containers.
pub fn is_sidecar(container: &ContainerSpec) -> bool {
    container_restart_policy(container) == Some(RestartPolicy::Always)
}

/// The ports of regular containers and sidecars. Other init containers are excluded.
pub fn ports(pod: &Pod) -> impl Iterator<Item = &ContainerPort> {
    let non_ephemeral =
        containers(pod).iter().chain(init_containers(pod).iter().filter(|init| is_sidecar(init)));
    non_ephemeral.flat_map(|container| container.ports.iter().flatten())
}

/// A container's requests in the pod's extended resource claim.
pub fn extended_requests<'a>(
    pod: &'a Pod,
    container: &str,
) -> impl Iterator<Item = &'a ContainerExtendedResourceRequest> {
    let claim =
        pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    let mappings = claim.into_iter().flat_map(|claim| &claim.request_mappings);
    mappings.filter(move |mapping| mapping.container_name == container)
}

pub fn ephemeral_containers(pod: &Pod) -> &[EphemeralContainer] {
    pod.spec.as_ref().and_then(|spec| spec.ephemeral_containers.as_deref()).unwrap_or_default()
}

/// Converts an ephemeral container to a regular container spec, dropping `targetContainerName`.
pub fn as_container(ephemeral: &EphemeralContainer) -> ContainerSpec {
    let fields = serde_json::to_value(ephemeral).unwrap_or_default();
    serde_json::from_value(fields).unwrap_or_default()
}

/// Finds a regular, init or ephemeral container by name.
pub fn container<'a>(pod: &'a Pod, name: &str) -> Option<Cow<'a, ContainerSpec>> {
    let non_ephemeral =
        containers(pod).iter().chain(init_containers(pod)).find(|container| container.name == name);
    let ephemeral = || ephemeral_containers(pod).iter().find(|container| container.name == name);
    non_ephemeral
        .map(Cow::Borrowed)
        .or_else(|| ephemeral().map(|container| Cow::Owned(as_container(container))))
}

/// The type of the named container; `Regular` if the pod has no such container.
pub fn container_type(pod: &Pod, name: &str) -> ContainerType {
    if init_containers(pod).iter().any(|container| container.name == name) {
        ContainerType::Init
    } else if ephemeral_containers(pod).iter().any(|container| container.name == name) {
        ContainerType::Ephemeral
    } else {
        ContainerType::Regular
    }
}

/// `spec.restartPolicy`, defaulting to `Always`.
pub fn restart_policy(pod: &Pod) -> RestartPolicy {
    let policy = pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref());
    policy.map_or(RestartPolicy::Always, RestartPolicy::parse)
}

/// The container's own restart policy, which overrides the pod's.
pub fn container_restart_policy(container: &ContainerSpec) -> Option<RestartPolicy> {
    container.restart_policy.as_deref().map(RestartPolicy::parse)
}

/// Whether the pod shares the node's network.
pub fn host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.host_network).unwrap_or(false)
}

/// Whether this is a static pod. A pod from the API has a resource version and never qualifies,
/// regardless of its annotations.
pub fn is_static(pod: &Pod) -> bool {
    pod.metadata.resource_version.is_none()
        && annotation(pod, HASH_ANNOTATION).is_some()
        && annotation(pod, MIRROR_ANNOTATION).is_none()
}

/// Whether the pod has a deletion timestamp.
pub fn is_deleted(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// The effective termination grace period, in seconds.
pub fn grace_seconds(pod: &Pod) -> i64 {
    let from_spec = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
    pod.metadata.deletion_grace_period_seconds.or(from_spec).unwrap_or(30)
}

/// `status.startTime`, once it has been reported to the API.
pub fn start_time(pod: &Pod) -> Option<Timestamp> {
    pod.status.as_ref().and_then(|status| status.start_time.as_ref()).map(|time| time.0)
}

/// `status.phase`, defaulting to `Pending`.
pub fn phase(pod: &Pod) -> Phase {
    pod.status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        .map_or(Phase::Pending, Phase::parse)
}

/// Whether the pod's phase in the API is terminal: its containers have exited and will not restart.
pub fn is_terminal(pod: &Pod) -> bool {
    phase(pod).is_terminal()
}

/// The container's restart count in the pod's status, or `None` if it has never run.
pub fn reported_restart_count(pod: &Pod, container: &str) -> Option<u32> {
    let status = pod.status.as_ref()?;
    let statuses =
        status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    let container_status = statuses.into_iter().find(|status| status.name == container)?;
    container_status.container_id.as_deref().filter(|id| !id.is_empty())?;
    u32::try_from(container_status.restart_count).ok()
}
