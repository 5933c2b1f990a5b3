//! The fields of a pod that the controllers read.

use std::collections::VecDeque;

use jiff::{SignedDuration, Timestamp};
use kontiki_api::{object::SectionName, taint::Toleration};
use kontiki_client::{
    projection::{Shared, Update},
    reflector::ObjectKey,
};
use parking_lot::Mutex;
use serde::Deserialize;

use super::{
    Condition, ConditionStatus, Meta, Object, Operator, condition_type, exact_capacity, shared_list,
};

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Pod {
    pub metadata: Meta,
    pub spec: PodSpec,
    pub status: PodStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    pub node_name: String,
    pub hostname: String,
    /// The headless Service that provides the pod's DNS subdomain.
    pub subdomain: String,
    pub restart_policy: RestartPolicy,
    #[serde(deserialize_with = "shared_list")]
    pub containers: Shared<Vec<Container>>,
    /// Includes sidecars.
    #[serde(deserialize_with = "shared_list")]
    pub init_containers: Shared<Vec<Container>>,
    #[serde(deserialize_with = "shared_list")]
    pub tolerations: Shared<Vec<Toleration>>,
    #[serde(deserialize_with = "shared_list")]
    pub volumes: Shared<Vec<Volume>>,
    /// Pod-level resources.
    pub resources: Resources,
    /// Dynamic resource allocation (DRA) claims.
    pub resource_claims: Vec<PodResourceClaim>,
    /// Read only to find the target node of a DaemonSet pod.
    affinity: Option<Shared<Affinity>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Affinity {
    node_affinity: Option<NodeAffinity>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeAffinity {
    required_during_scheduling_ignored_during_execution: Option<NodeSelector>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeSelector {
    node_selector_terms: Vec<NodeSelectorTerm>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeSelectorTerm {
    match_fields: Vec<super::selector::Requirement>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Container {
    pub name: String,
    #[serde(deserialize_with = "exact_capacity")]
    pub ports: Vec<ContainerPort>,
    pub restart_policy: RestartPolicy,
    pub resources: Resources,
}

impl Container {
    /// Whether an init container keeps running alongside the pod's regular containers.
    #[must_use]
    pub fn is_sidecar(&self) -> bool {
        self.restart_policy == RestartPolicy::Always
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum RestartPolicy {
    Always,
    OnFailure,
    Never,
    /// Absent or unrecognized.
    #[default]
    #[serde(other)]
    Unset,
}

/// Resource requests of a container or pod.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// Quantities by resource.
    pub requests: super::Labels,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerPort {
    pub name: String,
    pub container_port: u16,
    /// Empty means `TCP`.
    pub protocol: String,
}

/// A pod volume. Only PVC-backed sources are decoded.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Volume {
    /// The token volume's name may lack its random suffix.
    pub name: String,
    pub persistent_volume_claim: Option<PersistentVolumeClaimSource>,
    pub ephemeral: Option<EphemeralSource>,
}

/// A pod's reference to a ResourceClaim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodResourceClaim {
    /// The name by which containers refer to the claim.
    pub name: String,
    pub resource_claim_name: Option<String>,
    pub resource_claim_template_name: Option<String>,
}

/// A volume's reference to a PVC.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PersistentVolumeClaimSource {
    pub claim_name: String,
}

/// A generic ephemeral volume, whose PVC is created for the pod.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct EphemeralSource {
    pub volume_claim_template: serde_json::Value,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodStatus {
    pub phase: PodPhase,
    pub reason: String,
    #[serde(deserialize_with = "exact_capacity")]
    pub conditions: Vec<Shared<Condition>>,
    #[serde(rename = "podIPs", deserialize_with = "exact_capacity")]
    pub pod_ips: Vec<PodIp>,
    /// When the kubelet accepted the pod.
    pub start_time: Option<Timestamp>,
    #[serde(deserialize_with = "exact_capacity")]
    pub container_statuses: Vec<ContainerStatus>,
    #[serde(deserialize_with = "exact_capacity")]
    pub init_container_statuses: Vec<ContainerStatus>,
    /// The ResourceClaims generated from templates, keyed by their names in `spec.resourceClaims`.
    pub resource_claim_statuses: Vec<PodResourceClaim>,
    /// The ResourceClaim that the scheduler created for the pod's extended resources.
    pub extended_resource_claim_status: Option<PodResourceClaim>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum PodPhase {
    /// Absent or empty.
    #[default]
    #[serde(rename = "")]
    Unset,
    Pending,
    Running,
    Succeeded,
    Failed,
    /// Includes unrecognized phases.
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct PodIp {
    pub ip: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerStatus {
    pub name: String,
    pub restart_count: i64,
    pub state: ContainerState,
    pub last_state: LastState,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ContainerState {
    pub running: Option<Running>,
    pub terminated: Option<Terminated>,
    pub waiting: Option<Waiting>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct LastState {
    /// Boxed, because most containers never restart.
    pub terminated: Option<Box<Terminated>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Running {
    /// Start of the current run.
    pub started_at: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Terminated {
    pub exit_code: i64,
    /// `Completed`, `Error`, `OOMKilled`, `ContainerStatusUnknown` and the like.
    pub reason: String,
    pub finished_at: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Waiting {
    pub reason: String,
}

/// The conditions that replicas reported last. Those of replicas that changed in the same second
/// are equal.
#[derive(Default)]
struct RecentConditions(Mutex<VecDeque<Shared<Condition>>>);

impl RecentConditions {
    const CAPACITY: usize = 24;

    fn share(&self, conditions: &mut [Shared<Condition>]) {
        let mut recent = self.0.lock();
        for condition in conditions {
            match recent.iter().find(|cached| *cached == condition) {
                Some(cached) => condition.clone_from(cached),
                None => recent.push_front(condition.clone()),
            }
            recent.truncate(Self::CAPACITY);
        }
    }
}

impl Object for Pod {
    fn metadata(&self) -> &Meta {
        &self.metadata
    }

    fn project(update: &Update<'_, Self>) -> Option<Self> {
        let mut metadata = match update.previous_if_unchanged(SectionName::Metadata) {
            Some(previous) => previous.metadata.clone(),
            None => {
                let decoded: Meta = update.decode(SectionName::Metadata)?;
                let (labels, annotations, owner_references) = update.share(
                    SectionName::Metadata,
                    (decoded.labels, decoded.annotations, decoded.owner_references),
                )?;
                Meta { labels, annotations, owner_references, ..decoded }
            }
        };
        metadata.resource_version = update.object.resource_version().to_string();
        let spec = match update.previous_if_unchanged(SectionName::Spec) {
            Some(previous) => previous.spec.clone(),
            None => {
                let template = update
                    .object
                    .section(SectionName::Spec)?
                    .view(|json| serde_json::from_slice::<PodSpec>(json).ok());
                PodSpec { node_name: update.node_name()?, ..(*template).clone()? }
            }
        };
        let status = match update.previous_if_unchanged(SectionName::Status) {
            Some(previous) => previous.status.clone(),
            None => {
                let mut status: PodStatus = update.decode(SectionName::Status)?;
                let recent = update
                    .object
                    .section(SectionName::Status)?
                    .view(|_| RecentConditions::default());
                recent.share(&mut status.conditions);
                status
            }
        };
        Some(Self { metadata, spec, status })
    }
}

impl Pod {
    pub fn conditions(&self) -> impl Iterator<Item = &Condition> {
        self.status.conditions.iter().map(|condition| &**condition)
    }

    /// The condition of the given type.
    pub fn condition(&self, type_: &str) -> Option<&Condition> {
        self.conditions().find(|condition| condition.r#type == type_)
    }

    /// When the pod became ready; `None` if it is not ready.
    pub fn ready_since(&self) -> Option<Timestamp> {
        let ready = self.condition(condition_type::READY)?;
        (ready.status == ConditionStatus::True)
            .then(|| ready.last_transition_time.unwrap_or(Timestamp::UNIX_EPOCH))
    }

    pub fn is_ready(&self) -> bool {
        self.ready_since().is_some()
    }

    /// Whether the pod is in a terminal phase.
    pub fn is_terminal(&self) -> bool {
        matches!(self.status.phase, PodPhase::Succeeded | PodPhase::Failed)
    }

    /// Whether the pod counts as a replica: it is neither in a terminal phase nor terminating.
    pub fn is_active(&self) -> bool {
        !self.is_terminal() && !self.metadata.is_terminating()
    }

    /// Whether the pod has been ready for at least `min_ready_seconds`.
    pub fn is_available(&self, min_ready_seconds: i64, now: Timestamp) -> bool {
        self.ready_since()
            .is_some_and(|since| now.as_second() - since.as_second() >= min_ready_seconds)
    }

    /// Seconds until a ready pod becomes available; `None` if it is not ready or already available.
    pub fn available_in(&self, min_ready_seconds: i64, now: Timestamp) -> Option<u64> {
        let remaining = self.ready_since()?.as_second() + min_ready_seconds - now.as_second();
        u64::try_from(remaining).ok().filter(|remaining| *remaining > 0)
    }

    /// The node that the pod is bound to or, for an unscheduled DaemonSet pod, the node named by
    /// its node affinity. Empty if there is neither.
    pub fn target_node(&self) -> &str {
        if !self.spec.node_name.is_empty() {
            return &self.spec.node_name;
        }
        let affinity =
            self.spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
        let terms = affinity.and_then(|affinity| {
            affinity.required_during_scheduling_ignored_during_execution.as_ref()
        });
        let fields = terms
            .into_iter()
            .flat_map(|terms| &terms.node_selector_terms)
            .flat_map(|term| &term.match_fields);
        let mut names = fields.filter(|field| {
            field.key == "metadata.name"
                && field.operator == Operator::In
                && field.values.len() == 1
        });
        names.next().map_or("", |field| &field.values[0])
    }

    /// The PVCs that the pod uses, including the PVCs generated for its ephemeral volumes.
    pub fn pvc_keys(&self) -> impl Iterator<Item = ObjectKey> {
        let name = |volume: &Volume| match (&volume.persistent_volume_claim, &volume.ephemeral) {
            (Some(claim), _) => Some(claim.claim_name.clone()),
            (None, Some(_)) => Some(format!("{}-{}", self.metadata.name, volume.name)),
            (None, None) => None,
        };
        self.spec
            .volumes
            .iter()
            .filter_map(name)
            .map(|name| ObjectKey::new(self.metadata.namespace.clone(), name))
    }

    /// The ResourceClaims that the pod uses, including the claim for extended resources. Omits
    /// claims that are not generated yet.
    pub fn resource_claim_keys(&self) -> impl Iterator<Item = ObjectKey> {
        let generated = &self.status.resource_claim_statuses;
        let claim_name = |claim: &PodResourceClaim| match &claim.resource_claim_name {
            Some(name) => Some(name.clone()),
            None => generated
                .iter()
                .find(|generated| generated.name == claim.name)?
                .resource_claim_name
                .clone(),
        };
        let extended = self
            .status
            .extended_resource_claim_status
            .iter()
            .filter_map(|claim| claim.resource_claim_name.clone());
        self.spec
            .resource_claims
            .iter()
            .filter_map(claim_name)
            .chain(extended)
            .map(|name| ObjectKey::new(self.metadata.namespace.clone(), name))
    }

    /// When the last container terminated. Falls back to when the pod became unready, then to when
    /// its deletion was requested, then to its creation time.
    pub fn finished_at(&self) -> Timestamp {
        let sidecars = self.spec.init_containers.iter().filter(|container| container.is_sidecar());
        let sidecars: Vec<_> = sidecars.map(|container| &container.name).collect();
        let init = self
            .status
            .init_container_statuses
            .iter()
            .filter(|status| sidecars.contains(&&status.name));
        let finish_times = self.status.container_statuses.iter().chain(init).map(|status| {
            let terminated = status.state.terminated.as_ref();
            terminated.and_then(|terminated| terminated.finished_at)
        });
        let latest = finish_times
            .collect::<Option<Vec<_>>>()
            .and_then(|finish_times| finish_times.into_iter().max());
        let unready_at = || {
            let ready = self
                .condition(condition_type::READY)
                .filter(|ready| ready.status == ConditionStatus::False)?;
            ready.last_transition_time
        };
        let deleted_at = || {
            let grace =
                SignedDuration::from_secs(self.metadata.deletion_grace_period_seconds.unwrap_or(0));
            self.metadata.deletion_timestamp.and_then(|at| at.checked_sub(grace).ok())
        };
        latest
            .or_else(unready_at)
            .or_else(deleted_at)
            .or(self.metadata.creation_timestamp)
            .unwrap_or_default()
    }

    /// The total restart count of all containers.
    pub fn restarts(&self) -> i64 {
        let statuses =
            self.status.init_container_statuses.iter().chain(&self.status.container_statuses);
        statuses.map(|status| status.restart_count).sum()
    }
}

#[cfg(test)]
mod tests {
    use kontiki_api::object::{Encoded, Templates};
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    /// Each bit of `bits` varies one field.
    fn pod(bits: u16, templates: &mut Templates) -> Encoded {
        let pick = |bit: u16, options: [&'static str; 2]| options[usize::from((bits >> bit) & 1)];
        let pod = json!({
            "kind": "Pod",
            "apiVersion": "v1",
            "metadata": {
                "name": pick(0, ["a", "b"]),
                "uid": pick(0, ["1", "2"]),
                "namespace": "n",
                "labels": {"app": pick(1, ["x", "y"])},
                "ownerReferences": [{"uid": "set", "controller": true}],
                "creationTimestamp": "2026-01-01T00:00:00Z",
            },
            "spec": {
                "nodeName": pick(2, ["one", "two"]),
                "volumes": [{"name": "v", (pick(3, ["emptyDir", "ephemeral"])): {}}],
                "containers": [{
                    "name": "c",
                    "resources": {"requests": {"cpu": pick(4, ["1", "2"])}},
                }],
            },
            "status": {
                "startTime": pick(5, ["2026-01-01T00:00:01Z", "2026-01-01T00:00:02Z"]),
                "conditions": [{
                    "type": "PodResizePending",
                    "reason": pick(6, ["Deferred", "Infeasible"]),
                }],
                "containerStatuses": [{
                    "name": "c",
                    "allocatedResources": {"cpu": pick(7, ["1", "3"])},
                }],
            },
        });
        Encoded::from_value(&pod, bits.into()).unwrap().split(templates, None).unwrap()
    }

    proptest! {
        #[test]
        fn projection_from_sections_equals_deserialization(versions in prop::collection::vec(0..256_u16, 1..24)) {
            let mut templates = Templates::default();
            let mut history = Vec::<(Encoded, Pod)>::new();
            for bits in versions {
                let object = pod(bits, &mut templates);
                let previous = history.last().map(|last| (&last.0, &last.1));
                let projected = Pod::project(&Update { object: &object, previous }).unwrap();
                prop_assert_eq!(
                    &projected,
                    &serde_json::from_slice::<Pod>(&object.bytes()).unwrap(),
                );
                history.push((object, projected));
            }
        }
    }

    #[test]
    fn replicas_on_different_nodes_share_labels_and_specs() {
        let mut templates = Templates::default();
        let objects = [0, 0b101].map(|bits| pod(bits, &mut templates));
        let [a, b] = objects
            .each_ref()
            .map(|object| Pod::project(&Update { object, previous: None }).unwrap());
        assert!(
            std::ptr::eq(&*a.metadata.labels, &*b.metadata.labels)
                && std::ptr::eq(&*a.spec.containers, &*b.spec.containers)
        );
    }
}
