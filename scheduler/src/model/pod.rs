//! The fields of a Pod that the scheduler uses.

mod projection;
pub(super) mod raw_spec;

use std::{
    collections::{BTreeSet, HashSet},
    hash::{BuildHasher, Hash, RandomState},
    ops::{Deref, DerefMut},
    sync::LazyLock,
};

use jiff::Timestamp;
use kontiki_api::{
    kinds::pod::{
        features,
        resources::{ResourceQuantities, pod_requests, pod_requests_with_defaults},
    },
    node_selector::{NodeSelectorTerm, RequiredNodeAffinity},
    taint::{NO_EXECUTE, NO_SCHEDULE, Taint, Toleration, untolerated},
};
use kontiki_client::projection::Shared;
use serde::Deserialize;
use serde_json::Value;

use self::raw_spec::{ContainerPort, PreemptionPolicy, RawSpec, Volume};
use super::{
    Meta, Node,
    affinity::{PodAffinity, SpreadConstraint},
    condition::{Condition, ConditionReason, ConditionType},
    decode::decode,
    extended::{self, ExtendedRequest},
    requests::{NonZeroRequests, Requests},
    resize::{self, ContainerStatus, ResourceList},
};

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "RawPod")]
pub struct Pod {
    pub metadata: Meta,
    pub spec: PodSpec,
    pub status: PodStatus,
    /// Names of the pod's ResourceClaims; `None` for a claim that has not been created yet.
    pub device_claims: Vec<Option<String>>,
    /// The containers' extended resource requests.
    pub extended_requests: Vec<ExtendedRequest>,
    /// Pods with the same signature get the same filter results and scores on every node.
    pub signature: PodSignature,
}

/// A hash of all pod fields that affect scheduling.
pub type PodSignature = u128;

#[derive(Deserialize)]
struct RawPod {
    metadata: Meta,
    #[serde(default)]
    spec: Value,
    #[serde(default)]
    status: PodStatus,
}

/// A port on the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    pub protocol: String,
    /// Address; `0.0.0.0` for all.
    pub address: String,
    pub port: u64,
}

impl HostPort {
    /// The wildcard address.
    pub const ANY_ADDRESS: &str = "0.0.0.0";
}

/// An in-tree disk volume declared inline in the pod spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    /// Volume type and disk identifier, such as `gcePersistentDisk/pd`.
    pub name: String,
    /// Ceph monitors of an RBD volume; empty for other types.
    pub monitors: Vec<String>,
    pub read_only: bool,
    /// Whether even read-only mounts conflict with each other.
    pub exclusive: bool,
}

/// The pod spec, parsed once, with requests summed.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodSpec {
    /// Empty until the pod is bound.
    pub node_name: String,
    common: Shared<CommonSpec>,
}

impl Deref for PodSpec {
    type Target = CommonSpec;

    fn deref(&self) -> &CommonSpec {
        &self.common
    }
}

impl DerefMut for PodSpec {
    fn deref_mut(&mut self) -> &mut CommonSpec {
        &mut self.common
    }
}

/// The part of the spec that replicas share.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CommonSpec {
    pub scheduler_name: String,
    /// The PodGroup that `schedulingGroup` names.
    pub group: Option<String>,
    /// Higher values are scheduled first.
    pub priority: i64,
    /// Whether `preemptionPolicy` is `Never`.
    pub never_preempts: bool,
    /// Whether the pod has scheduling gates.
    pub gated: bool,
    /// The node selector and required node affinity.
    pub node_affinity: RequiredNodeAffinity,
    /// Preferred node affinity terms, with their weights.
    pub preferred_nodes: Vec<(i64, NodeSelectorTerm)>,
    pub pod_affinity: PodAffinity,
    pub pod_anti_affinity: PodAffinity,
    pub spread_constraints: Vec<SpreadConstraint>,
    pub tolerations: Vec<Toleration>,
    /// Effective resource requests of the whole pod.
    pub requests: Requests,
    pub non_zero_requests: NonZeroRequests,
    pub host_ports: Vec<HostPort>,
    /// Images of the pod's containers and image volumes.
    pub images: Vec<String>,
    /// Includes init containers.
    pub container_count: usize,
    /// Names of the pod's PVCs.
    pub claims: Vec<String>,
    /// The subset of `claims` that belongs to generic ephemeral volumes.
    pub ephemeral_claims: BTreeSet<String>,
    pub disks: Vec<Disk>,
    /// Names of the pod's `hostPath` and disk-backed `emptyDir` volumes, whose data is lost if the
    /// pod moves to another node.
    pub local_volumes: Vec<String>,
    /// Features that the node must declare.
    pub features: Vec<&'static str>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodStatus {
    pub phase: PodPhase,
    /// Without those that report the pod's startup and readiness.
    #[serde(deserialize_with = "relevant_conditions")]
    pub conditions: Vec<Condition>,
    /// The node nominated by preemption.
    pub nominated_node_name: String,
    pub start_time: Option<Timestamp>,
    /// Read only to determine the resources that the node has allocated to the containers.
    #[serde(deserialize_with = "super::list")]
    container_statuses: Vec<ContainerStatus>,
    #[serde(deserialize_with = "super::list")]
    init_container_statuses: Vec<ContainerStatus>,
    /// Pod-level resources that the node has allocated.
    allocated_resources: Option<ResourceList>,
    /// ResourceClaims generated for the pod from templates.
    #[serde(deserialize_with = "super::list")]
    resource_claim_statuses: Vec<ResourceClaimStatus>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum PodPhase {
    Pending,
    Running,
    Succeeded,
    Failed,
    #[default]
    #[serde(other)]
    Unknown,
}

/// A ResourceClaim generated from a template. `resource_claim_name` is `None` if no claim was
/// needed.
#[derive(Clone, Debug, Default, PartialEq, Hash, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ResourceClaimStatus {
    name: String,
    resource_claim_name: Option<String>,
}

fn relevant_conditions<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Condition>, D::Error> {
    let unused = [
        ConditionType::PodReadyToStartContainers,
        ConditionType::Initialized,
        ConditionType::ContainersReady,
        ConditionType::Ready,
    ];
    let mut conditions = Option::<Vec<Condition>>::deserialize(deserializer)?.unwrap_or_default();
    conditions.retain(|condition| !unused.contains(&condition.r#type));
    conditions.shrink_to_fit();
    Ok(conditions)
}

/// The parts of the status that determine the pod's requests and claims.
#[derive(Hash)]
struct Allocations {
    pod: Option<ResourceList>,
    containers: Vec<ContainerStatus>,
    claims: Vec<ResourceClaimStatus>,
    is_infeasible: bool,
}

impl PodStatus {
    fn take_allocations(&mut self) -> Allocations {
        let mut containers = std::mem::take(&mut self.container_statuses);
        containers.extend(std::mem::take(&mut self.init_container_statuses));
        let pending = self
            .conditions
            .iter()
            .find(|condition| condition.r#type == ConditionType::PodResizePending);
        let is_infeasible =
            pending.is_some_and(|pending| pending.reason == ConditionReason::Infeasible);
        let claims = std::mem::take(&mut self.resource_claim_statuses);
        Allocations { pod: self.allocated_resources.take(), containers, claims, is_infeasible }
    }
}

impl From<RawPod> for Pod {
    fn from(mut raw: RawPod) -> Self {
        let allocations = raw.status.take_allocations();
        Self::new(raw, allocations)
    }
}

impl Pod {
    fn new(RawPod { metadata, mut spec, status }: RawPod, allocations: Allocations) -> Self {
        let raw_spec: RawSpec = decode(&spec);
        let device_claims = device_claims(&raw_spec, &allocations.claims);
        let extended_requests = extended::requests(&raw_spec);
        let signature = signature(&metadata, &spec, &device_claims, &extended_requests);
        resize::apply_allocations(
            &mut spec,
            allocations.pod,
            &allocations.containers,
            allocations.is_infeasible,
        );
        Self {
            spec: pod_spec(raw_spec, &spec, &metadata),
            metadata,
            status,
            device_claims,
            extended_requests,
            signature,
        }
    }
}

fn device_claims(spec: &RawSpec, statuses: &[ResourceClaimStatus]) -> Vec<Option<String>> {
    let names = spec.resource_claims.iter().filter_map(|claim| match &claim.resource_claim_name {
        Some(name) => Some(Some(name.clone())),
        None => match statuses.iter().find(|status| status.name == claim.name) {
            Some(status) => status.resource_claim_name.clone().map(Some),
            None => Some(None),
        },
    });
    // A pod may reference the same claim under several names.
    let mut seen = HashSet::new();
    names.filter(|claim| claim.is_none() || seen.insert(claim.clone())).collect()
}

/// Two hashers with random per-process keys, so that signature collisions cannot be crafted and
/// accidental ones are negligible.
static HASHERS: LazyLock<[RandomState; 2]> = LazyLock::new(Default::default);

fn signature(
    metadata: &Meta,
    spec: &Value,
    device_claims: &[Option<String>],
    extended_requests: &[ExtendedRequest],
) -> PodSignature {
    let list = |name: &str| spec[name].as_array().into_iter().flatten();
    let fields = [
        "affinity",
        "nodeSelector",
        "tolerations",
        "topologySpreadConstraints",
        "overhead",
        "resources",
        "priority",
    ];
    let fields = fields.map(|field| &spec[field]);
    let containers = ["containers", "initContainers"]
        .map(|name| list(name).map(relevant_fields).collect::<Vec<_>>());
    // Token volume names differ from pod to pod and do not affect scheduling.
    let volumes: Vec<&Value> = list("volumes").filter(|volume| is_relevant(volume)).collect();
    let controller = metadata.controller().map(|owner| owner.uid.as_str());
    // PVCs of ephemeral volumes are named after the pod.
    let name =
        volumes.iter().any(|volume| volume.get("ephemeral").is_some()).then_some(&metadata.name);
    // ResourceClaims are reserved per pod, so pods with claims cannot share results.
    let claim_consumer = (!device_claims.is_empty()).then_some(&metadata.uid);
    // The claim for extended resources maps requests to container names.
    let container_names: Vec<&String> =
        extended_requests.iter().map(|request| &request.container).collect();
    let inputs = (
        &metadata.namespace,
        &metadata.labels,
        controller,
        name,
        fields,
        containers,
        volumes,
        device_claims,
        claim_consumer,
        container_names,
    );
    digest(&serde_json::to_vec(&inputs).unwrap_or_default())
}

fn digest(value: &impl Hash) -> u128 {
    let [high, low] = &*HASHERS;
    (u128::from(high.hash_one(value)) << 64) | u128::from(low.hash_one(value))
}

fn relevant_fields(container: &Value) -> (&Value, [&Value; 4]) {
    (
        &container["resources"]["requests"],
        ["restartPolicy", "restartPolicyRules", "image", "ports"].map(|field| &container[field]),
    )
}

fn is_relevant(volume: &Value) -> bool {
    let irrelevant = ["projected", "emptyDir", "configMap", "secret", "downwardAPI", "hostPath"];
    !irrelevant.iter().any(|kind| volume.get(*kind).is_some())
}

/// Requests assumed in scoring for a container without any: 100m CPU and 200 MiB.
static SCORE_DEFAULTS: LazyLock<ResourceQuantities> = LazyLock::new(|| {
    let cpu = kontiki_api::quantity::Quantity::from_milli(100);
    let memory = kontiki_api::quantity::Quantity::from_integer(200 << 20);
    ResourceQuantities::from([("cpu".to_owned(), cpu), ("memory".to_owned(), memory)])
});

/// `spec` is the JSON of `raw`, with the requests that apply during a resize.
fn pod_spec(raw: RawSpec, spec: &Value, metadata: &Meta) -> PodSpec {
    let Meta { name, namespace, labels, .. } = metadata;
    let RawSpec { affinity, containers, init_containers, volumes, .. } = raw;
    let sidecars = init_containers.iter().filter(|container| container.is_sidecar());
    let ports = containers.iter().chain(sidecars).flat_map(|container| &container.ports);
    let container_images =
        containers.iter().chain(&init_containers).map(|container| &container.image);
    let images = container_images.chain(volumes.iter().map(|volume| &volume.image.reference));
    let non_zero = Requests::from(&pod_requests_with_defaults(spec, &SCORE_DEFAULTS));
    let common = CommonSpec {
        scheduler_name: raw.scheduler_name,
        group: raw.scheduling_group.pod_group_name,
        priority: raw.priority,
        never_preempts: raw.preemption_policy == PreemptionPolicy::Never,
        gated: !raw.scheduling_gates.is_empty(),
        node_affinity: RequiredNodeAffinity::from_pod_spec(spec),
        preferred_nodes: affinity.node_affinity.preferred_terms(),
        pod_affinity: PodAffinity::new(affinity.pod_affinity, namespace),
        pod_anti_affinity: PodAffinity::new(affinity.pod_anti_affinity, namespace),
        spread_constraints: raw
            .topology_spread_constraints
            .into_iter()
            .map(|constraint| SpreadConstraint::new(constraint, labels))
            .collect(),
        tolerations: raw.tolerations,
        requests: Requests::from(&pod_requests(spec)),
        non_zero_requests: NonZeroRequests {
            milli_cpu: non_zero.milli_cpu,
            memory: non_zero.memory,
        },
        host_ports: ports.filter_map(ContainerPort::host_port).collect(),
        images: images.flatten().cloned().collect(),
        container_count: containers.len() + init_containers.len(),
        claims: volumes.iter().filter_map(|volume| volume.claim_name(name)).collect(),
        ephemeral_claims: volumes
            .iter()
            .filter_map(|volume| volume.ephemeral_claim_name(name))
            .collect(),
        disks: volumes.iter().filter_map(Volume::disk).collect(),
        local_volumes: volumes.iter().filter_map(Volume::local_volume_name).collect(),
        features: features::required_by_spec(spec),
    };
    PodSpec { node_name: raw.node_name, common: common.into() }
}

impl Pod {
    /// The pod's scheduler name; `default-scheduler` if unset.
    pub fn scheduler(&self) -> &str {
        if self.spec.scheduler_name.is_empty() {
            "default-scheduler"
        } else {
            &self.spec.scheduler_name
        }
    }

    /// Whether the pod is waiting to be scheduled by one of `schedulers`.
    pub fn is_pending_for(&self, schedulers: &[String]) -> bool {
        schedulers.iter().any(|name| name == self.scheduler())
            && self.spec.node_name.is_empty()
            && self.metadata.deletion_timestamp.is_none()
            && !self.is_terminal()
    }

    /// Whether the pod is in a terminal phase and so uses no node resources.
    pub fn is_terminal(&self) -> bool {
        matches!(self.status.phase, PodPhase::Succeeded | PodPhase::Failed)
    }

    /// Whether the pod has inter-pod affinity or anti-affinity terms.
    pub fn has_pod_affinity(&self) -> bool {
        !self.spec.pod_affinity.is_empty() || !self.spec.pod_anti_affinity.is_empty()
    }

    /// Whether a node matches the pod's node selector and required node affinity.
    pub fn matches_node_affinity(&self, node: &Node) -> bool {
        self.spec.node_affinity.matches(&node.metadata.name, &node.metadata.labels)
    }

    /// The node's first `NoSchedule` or `NoExecute` taint that the pod does not tolerate.
    pub fn untolerated_taint<'a>(&self, node: &'a Node) -> Option<&'a Taint> {
        untolerated(&node.spec.taints, &self.spec.tolerations, &[NO_SCHEDULE, NO_EXECUTE])
    }

    pub fn tolerates(&self, taint: &Taint) -> bool {
        self.spec.tolerations.iter().any(|toleration| toleration.tolerates(taint))
    }

    /// Looks up a status condition by type.
    pub fn condition(&self, type_: ConditionType) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.r#type == type_)
    }

    /// The start time. A pod that its node has not started yet sorts last.
    pub fn start_time_or_max(&self) -> Timestamp {
        self.status.start_time.unwrap_or(Timestamp::MAX)
    }
}
