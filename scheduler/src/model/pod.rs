//! The fields of a Pod that the scheduler uses.

mod projection;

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
        resources::{Amounts, pod_requests, pod_requests_or},
    },
    node_selector::{NodeSelectorTerm, RequiredNodeAffinity},
    taint::{NO_EXECUTE, NO_SCHEDULE, Taint, Toleration, untolerated},
};
use kontiki_client::projection::Shared;
use serde::Deserialize;
use serde_json::Value;

use super::{
    Meta, Node,
    affinity::{self, PodAffinity, SpreadConstraint},
    extended::{self, ExtendedRequest},
    requests::Requests,
    resized::{self, ContainerStatus, Texts},
};

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Raw")]
pub struct Pod {
    pub metadata: Meta,
    pub spec: PodSpec,
    pub status: PodStatus,
    /// Names of the pod's ResourceClaims; `None` for a claim that has not been created yet.
    pub device_claims: Vec<Option<String>>,
    /// The containers' extended resource requests.
    pub extended: Vec<ExtendedRequest>,
    /// Pods with the same shape get the same filter results and scores on every node.
    pub shape: Shape,
}

/// A hash of all pod fields that affect scheduling.
pub type Shape = u128;

#[derive(Deserialize)]
struct Raw {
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
    pub number: u64,
}

impl HostPort {
    /// The wildcard address.
    pub const ALL: &str = "0.0.0.0";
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
    /// Topology spread constraints.
    pub spread: Vec<SpreadConstraint>,
    pub tolerations: Vec<Toleration>,
    /// Effective resource requests of the whole pod.
    pub requests: Requests,
    /// CPU and memory requests for scoring, with non-zero defaults for containers without requests.
    pub score_requests: (i64, i64),
    pub host_ports: Vec<HostPort>,
    /// Images of the pod's containers and image volumes.
    pub images: Vec<String>,
    /// Number of containers, including init containers.
    pub containers: usize,
    /// Names of the pod's PVCs.
    pub claims: Vec<String>,
    /// The subset of `claims` that belongs to generic ephemeral volumes.
    pub own_claims: BTreeSet<String>,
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
    pub phase: String,
    /// Without those that report the pod's startup and readiness.
    #[serde(deserialize_with = "conditions")]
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
    allocated_resources: Option<Texts>,
    /// ResourceClaims generated for the pod from templates.
    #[serde(deserialize_with = "super::list")]
    resource_claim_statuses: Vec<ResourceClaimStatus>,
}

/// A ResourceClaim generated from a template. `resource_claim_name` is `None` if no claim was
/// needed.
#[derive(Clone, Debug, Default, PartialEq, Hash, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ResourceClaimStatus {
    name: String,
    resource_claim_name: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Condition {
    pub r#type: String,
    /// `True`, `False` or `Unknown`.
    pub status: String,
    pub reason: String,
    pub message: String,
    pub last_transition_time: Option<String>,
}

fn conditions<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Condition>, D::Error> {
    let unused = ["PodReadyToStartContainers", "Initialized", "ContainersReady", "Ready"];
    let mut all = Option::<Vec<Condition>>::deserialize(deserializer)?.unwrap_or_default();
    all.retain(|condition| !unused.contains(&condition.r#type.as_str()));
    all.shrink_to_fit();
    Ok(all)
}

/// The parts of the status that determine the pod's requests and claims.
#[derive(Hash)]
struct Allocations {
    pod: Option<Texts>,
    containers: Vec<ContainerStatus>,
    claims: Vec<ResourceClaimStatus>,
    is_infeasible: bool,
}

impl PodStatus {
    fn take_allocations(&mut self) -> Allocations {
        let mut containers = std::mem::take(&mut self.container_statuses);
        containers.extend(std::mem::take(&mut self.init_container_statuses));
        let pending =
            self.conditions.iter().find(|condition| condition.r#type == "PodResizePending");
        let is_infeasible = pending.is_some_and(|pending| pending.reason == "Infeasible");
        let claims = std::mem::take(&mut self.resource_claim_statuses);
        Allocations { pod: self.allocated_resources.take(), containers, claims, is_infeasible }
    }
}

impl From<Raw> for Pod {
    fn from(mut raw: Raw) -> Self {
        let allocations = raw.status.take_allocations();
        Self::new(raw, allocations)
    }
}

impl Pod {
    fn new(Raw { metadata, mut spec, status }: Raw, allocations: Allocations) -> Self {
        let device_claims = device_claims(&spec, &allocations.claims);
        let extended = extended::requests(&spec);
        let shape = shape(&metadata, &spec, &device_claims, &extended);
        resized::settle(
            &mut spec,
            allocations.pod,
            &allocations.containers,
            allocations.is_infeasible,
        );
        Self { spec: parse(&spec, &metadata), metadata, status, device_claims, extended, shape }
    }
}

fn device_claims(spec: &Value, made: &[ResourceClaimStatus]) -> Vec<Option<String>> {
    let claims = spec["resourceClaims"].as_array().into_iter().flatten();
    let name = |claim: &Value| match claim["resourceClaimName"].as_str() {
        Some(name) => Some(Some(name.to_owned())),
        None => match made.iter().find(|made| claim["name"] == made.name.as_str()) {
            Some(made) => made.resource_claim_name.clone().map(Some),
            None => Some(None),
        },
    };
    // A pod may reference the same claim under several names.
    let mut known = HashSet::new();
    claims.filter_map(name).filter(|claim| claim.is_none() || known.insert(claim.clone())).collect()
}

/// Two hashers with random per-process keys, so that shape collisions cannot be crafted and
/// accidental ones are negligible.
static KEYS: LazyLock<(RandomState, RandomState)> = LazyLock::new(Default::default);

fn shape(
    metadata: &Meta,
    spec: &Value,
    device_claims: &[Option<String>],
    extended: &[ExtendedRequest],
) -> Shape {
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
        .map(|name| list(name).map(relevant_parts).collect::<Vec<_>>());
    // Token volume names differ from pod to pod and do not affect scheduling.
    let volumes: Vec<&Value> = list("volumes").filter(|volume| is_relevant(volume)).collect();
    let controller = metadata.controller().map(|owner| owner.uid.as_str());
    // PVCs of ephemeral volumes are named after the pod.
    let name =
        volumes.iter().any(|volume| volume.get("ephemeral").is_some()).then_some(&metadata.name);
    // ResourceClaims are reserved per pod, so pods with claims cannot share results.
    let user = (!device_claims.is_empty()).then_some(&metadata.uid);
    // The claim for extended resources maps requests to container names.
    let users: Vec<&String> = extended.iter().map(|request| &request.container).collect();
    let all = (
        &metadata.namespace,
        &metadata.labels,
        controller,
        name,
        fields,
        containers,
        volumes,
        device_claims,
        user,
        users,
    );
    digest(&serde_json::to_vec(&all).unwrap_or_default())
}

fn digest(value: &impl Hash) -> u128 {
    (u128::from(KEYS.0.hash_one(value)) << 64) | u128::from(KEYS.1.hash_one(value))
}

fn relevant_parts(container: &Value) -> (&Value, [&Value; 4]) {
    (
        &container["resources"]["requests"],
        ["restartPolicy", "restartPolicyRules", "image", "ports"].map(|field| &container[field]),
    )
}

fn is_relevant(volume: &Value) -> bool {
    let harmless = ["projected", "emptyDir", "configMap", "secret", "downwardAPI", "hostPath"];
    !harmless.iter().any(|kind| volume.get(*kind).is_some())
}

/// Requests assumed in scoring for a container without any: 100m CPU and 200 MiB.
static SCORE_DEFAULTS: LazyLock<Amounts> = LazyLock::new(|| {
    let quantity = kontiki_api::quantity::Quantity::from_milli(100);
    let memory = kontiki_api::quantity::Quantity::from_whole(200 << 20);
    Amounts::from([("cpu".to_owned(), quantity), ("memory".to_owned(), memory)])
});

fn parse(spec: &Value, metadata: &Meta) -> PodSpec {
    let text = |name: &str| spec[name].as_str().unwrap_or_default().to_owned();
    let list = |name: &str| spec[name].as_array().into_iter().flatten();
    let namespace = &metadata.namespace;
    let sidecars =
        list("initContainers").filter(|container| container["restartPolicy"] == "Always");
    let ports = list("containers")
        .chain(sidecars)
        .flat_map(|container| container["ports"].as_array().into_iter().flatten());
    let images = list("containers")
        .chain(list("initContainers"))
        .filter_map(|container| container["image"].as_str());
    let volumes = || list("volumes");
    let scored = Requests::from(&pod_requests_or(spec, &SCORE_DEFAULTS));
    let common = CommonSpec {
        scheduler_name: text("schedulerName"),
        group: spec["schedulingGroup"]["podGroupName"].as_str().map(str::to_owned),
        priority: spec["priority"].as_i64().unwrap_or(0),
        never_preempts: spec["preemptionPolicy"] == "Never",
        gated: list("schedulingGates").next().is_some(),
        node_affinity: RequiredNodeAffinity::of(spec),
        preferred_nodes: affinity::preferred_nodes(&spec["affinity"]["nodeAffinity"]),
        pod_affinity: PodAffinity::parse(&spec["affinity"]["podAffinity"], namespace),
        pod_anti_affinity: PodAffinity::parse(&spec["affinity"]["podAntiAffinity"], namespace),
        spread: list("topologySpreadConstraints")
            .map(|one| SpreadConstraint::parse(one, &metadata.labels))
            .collect(),
        tolerations: super::list(&spec["tolerations"]).unwrap_or_default(),
        requests: Requests::from(&pod_requests(spec)),
        score_requests: (scored.milli_cpu, scored.memory),
        host_ports: ports.filter_map(host_port).collect(),
        images: images
            .chain(volumes().filter_map(|volume| volume["image"]["reference"].as_str()))
            .map(str::to_owned)
            .collect(),
        containers: list("containers").count() + list("initContainers").count(),
        claims: volumes()
            .filter_map(|volume| own_claim(volume, &metadata.name).or_else(|| claim(volume)))
            .collect(),
        own_claims: volumes().filter_map(|volume| own_claim(volume, &metadata.name)).collect(),
        disks: volumes().filter_map(disk).collect(),
        local_volumes: volumes().filter_map(local_volume).collect(),
        features: features::needed(spec),
    };
    PodSpec { node_name: text("nodeName"), common: common.into() }
}

fn host_port(port: &Value) -> Option<HostPort> {
    let number = port["hostPort"].as_u64().filter(|number| *number > 0)?;
    let address = port["hostIP"]
        .as_str()
        .filter(|address| !address.is_empty())
        .unwrap_or(HostPort::ALL)
        .to_owned();
    Some(HostPort {
        protocol: port["protocol"].as_str().unwrap_or("TCP").to_owned(),
        address,
        number,
    })
}

/// The name of the PVC that a volume references.
fn claim(volume: &Value) -> Option<String> {
    volume.pointer("/persistentVolumeClaim/claimName")?.as_str().map(str::to_owned)
}

/// The name of the PVC generated for an ephemeral volume.
fn own_claim(volume: &Value, pod: &str) -> Option<String> {
    volume.get("ephemeral")?;
    Some(format!("{pod}-{}", volume["name"].as_str()?))
}

fn local_volume(volume: &Value) -> Option<String> {
    let is_local = volume.get("hostPath").is_some()
        || volume.get("emptyDir").is_some_and(|empty| empty["medium"] != "Memory");
    volume["name"].as_str().filter(|_| is_local).map(str::to_owned)
}

fn disk(volume: &Value) -> Option<Disk> {
    let read_only = |source: &Value| source["readOnly"] == true;
    let disk = |kind: &str, parts: &[&str], exclusive| {
        let source = volume.get(kind)?;
        let parts: Vec<String> = parts.iter().map(|part| source[*part].to_string()).collect();
        let monitors =
            source["monitors"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let monitors = monitors.map(str::to_owned).collect();
        Some(Disk {
            name: format!("{kind}/{}", parts.join("/")),
            monitors,
            read_only: read_only(source),
            exclusive,
        })
    };
    disk("gcePersistentDisk", &["pdName"], false)
        .or_else(|| disk("awsElasticBlockStore", &["volumeID"], true))
        .or_else(|| disk("iscsi", &["iqn"], false))
        .or_else(|| disk("rbd", &["pool", "image"], false))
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
    pub fn waits_for(&self, schedulers: &[String]) -> bool {
        schedulers.iter().any(|own| own == self.scheduler())
            && self.spec.node_name.is_empty()
            && self.metadata.deletion_timestamp.is_none()
            && !self.has_ended()
    }

    /// Whether the pod is in a terminal phase and so uses no node resources.
    pub fn has_ended(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }

    /// Whether the pod has inter-pod affinity or anti-affinity terms.
    pub fn has_pod_affinity(&self) -> bool {
        !self.spec.pod_affinity.is_empty() || !self.spec.pod_anti_affinity.is_empty()
    }

    /// Whether a node matches the pod's node selector and required node affinity.
    pub fn selects(&self, node: &Node) -> bool {
        self.spec.node_affinity.matches(&node.metadata.name, &node.metadata.labels)
    }

    /// The node's first `NoSchedule` or `NoExecute` taint that the pod does not tolerate.
    pub fn untolerated<'a>(&self, node: &'a Node) -> Option<&'a Taint> {
        untolerated(&node.spec.taints, &self.spec.tolerations, &[NO_SCHEDULE, NO_EXECUTE])
    }

    pub fn tolerates(&self, taint: &Taint) -> bool {
        self.spec.tolerations.iter().any(|toleration| toleration.tolerates(taint))
    }

    /// Looks up a status condition by type.
    pub fn condition(&self, kind: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.r#type == kind)
    }

    /// The start time. A pod that its node has not started yet sorts last.
    pub fn started(&self) -> Timestamp {
        self.status.start_time.unwrap_or(Timestamp::MAX)
    }
}
