//! The fields of a pod's spec as the API has them, before they are reduced to a `PodSpec`.

use std::collections::BTreeMap;

use kontiki_api::taint::Toleration;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

use super::{Disk, HostPort};
use crate::model::{
    affinity::{RawAffinity, RawSpreadConstraint},
    decode::lenient,
};

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RawSpec {
    #[serde(deserialize_with = "lenient")]
    pub node_name: String,
    #[serde(deserialize_with = "lenient")]
    pub scheduler_name: String,
    #[serde(deserialize_with = "lenient")]
    pub scheduling_group: SchedulingGroup,
    #[serde(deserialize_with = "lenient")]
    pub priority: i64,
    #[serde(deserialize_with = "lenient")]
    pub preemption_policy: PreemptionPolicy,
    #[serde(deserialize_with = "lenient")]
    pub scheduling_gates: Vec<IgnoredAny>,
    #[serde(deserialize_with = "lenient")]
    pub(in crate::model) affinity: RawAffinity,
    #[serde(deserialize_with = "lenient")]
    pub(in crate::model) topology_spread_constraints: Vec<RawSpreadConstraint>,
    #[serde(deserialize_with = "lenient")]
    pub tolerations: Vec<Toleration>,
    #[serde(deserialize_with = "lenient")]
    pub containers: Vec<Container>,
    #[serde(deserialize_with = "lenient")]
    pub init_containers: Vec<Container>,
    #[serde(deserialize_with = "lenient")]
    pub volumes: Vec<Volume>,
    #[serde(deserialize_with = "lenient")]
    pub resource_claims: Vec<PodResourceClaim>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SchedulingGroup {
    #[serde(deserialize_with = "lenient")]
    pub pod_group_name: Option<String>,
}

#[derive(Default, PartialEq, Deserialize)]
pub enum PreemptionPolicy {
    Never,
    #[default]
    #[serde(other)]
    PreemptLowerPriority,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodResourceClaim {
    #[serde(deserialize_with = "lenient")]
    pub name: String,
    /// `None` if the claim is generated from a template.
    #[serde(deserialize_with = "lenient")]
    pub resource_claim_name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Container {
    #[serde(deserialize_with = "lenient")]
    pub name: String,
    #[serde(deserialize_with = "lenient")]
    pub image: Option<String>,
    #[serde(deserialize_with = "lenient")]
    restart_policy: RestartPolicy,
    #[serde(deserialize_with = "lenient")]
    pub ports: Vec<ContainerPort>,
    #[serde(deserialize_with = "lenient")]
    pub resources: Resources,
}

impl Container {
    /// Whether an init container keeps running beside the regular containers.
    pub fn is_sidecar(&self) -> bool {
        self.restart_policy == RestartPolicy::Always
    }
}

#[derive(Default, PartialEq, Deserialize)]
enum RestartPolicy {
    Always,
    #[default]
    #[serde(other)]
    Other,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Resources {
    /// Unparsed quantities by resource name.
    #[serde(deserialize_with = "lenient")]
    pub requests: BTreeMap<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerPort {
    #[serde(deserialize_with = "lenient")]
    host_port: u64,
    #[serde(rename = "hostIP", deserialize_with = "lenient")]
    host_ip: String,
    #[serde(deserialize_with = "lenient")]
    protocol: Option<String>,
}

impl ContainerPort {
    pub fn host_port(&self) -> Option<HostPort> {
        let address = if self.host_ip.is_empty() { HostPort::ANY_ADDRESS } else { &self.host_ip };
        (self.host_port > 0).then(|| HostPort {
            protocol: self.protocol.as_deref().unwrap_or("TCP").to_owned(),
            address: address.to_owned(),
            port: self.host_port,
        })
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Volume {
    #[serde(deserialize_with = "lenient")]
    name: Option<String>,
    #[serde(deserialize_with = "lenient")]
    pub image: ImageSource,
    #[serde(deserialize_with = "lenient")]
    persistent_volume_claim: ClaimSource,
    ephemeral: Option<IgnoredAny>,
    host_path: Option<IgnoredAny>,
    #[serde(deserialize_with = "lenient")]
    empty_dir: Option<EmptyDirSource>,
    #[serde(deserialize_with = "lenient")]
    gce_persistent_disk: Option<Box<DiskSource>>,
    #[serde(deserialize_with = "lenient")]
    aws_elastic_block_store: Option<Box<DiskSource>>,
    #[serde(deserialize_with = "lenient")]
    iscsi: Option<Box<DiskSource>>,
    #[serde(deserialize_with = "lenient")]
    rbd: Option<Box<DiskSource>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageSource {
    #[serde(deserialize_with = "lenient")]
    pub reference: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClaimSource {
    #[serde(deserialize_with = "lenient")]
    claim_name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct EmptyDirSource {
    #[serde(deserialize_with = "lenient")]
    medium: StorageMedium,
}

#[derive(Default, PartialEq, Deserialize)]
enum StorageMedium {
    Memory,
    #[default]
    #[serde(other)]
    Other,
}

/// The fields of all in-tree disk types. Each type sets only its own.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DiskSource {
    #[serde(deserialize_with = "lenient")]
    pd_name: String,
    #[serde(rename = "volumeID", deserialize_with = "lenient")]
    volume_id: String,
    #[serde(deserialize_with = "lenient")]
    iqn: String,
    #[serde(deserialize_with = "lenient")]
    pool: String,
    #[serde(deserialize_with = "lenient")]
    image: String,
    #[serde(deserialize_with = "lenient")]
    monitors: Vec<String>,
    #[serde(deserialize_with = "lenient")]
    read_only: bool,
}

impl Volume {
    /// The name of the PVC that the volume references or generates.
    pub fn claim_name(&self, pod_name: &str) -> Option<String> {
        self.ephemeral_claim_name(pod_name)
            .or_else(|| self.persistent_volume_claim.claim_name.clone())
    }

    /// The name of the PVC generated for a generic ephemeral volume.
    pub fn ephemeral_claim_name(&self, pod_name: &str) -> Option<String> {
        self.ephemeral.and(self.name.as_ref()).map(|name| format!("{pod_name}-{name}"))
    }

    /// The volume's name if it is a `hostPath` or a disk-backed `emptyDir`.
    pub fn local_volume_name(&self) -> Option<String> {
        let is_local = self.host_path.is_some()
            || self.empty_dir.as_ref().is_some_and(|source| source.medium != StorageMedium::Memory);
        self.name.as_ref().filter(|_| is_local).cloned()
    }

    pub fn disk(&self) -> Option<Disk> {
        let disk = |name: String, source: &DiskSource| Disk {
            name,
            monitors: source.monitors.clone(),
            read_only: source.read_only,
            exclusive: false,
        };
        if let Some(source) = &self.gce_persistent_disk {
            Some(disk(format!("gcePersistentDisk/{:?}", source.pd_name), source))
        } else if let Some(source) = &self.aws_elastic_block_store {
            let name = format!("awsElasticBlockStore/{:?}", source.volume_id);
            Some(Disk { exclusive: true, ..disk(name, source) })
        } else if let Some(source) = &self.iscsi {
            Some(disk(format!("iscsi/{:?}", source.iqn), source))
        } else {
            let source = self.rbd.as_ref()?;
            Some(disk(format!("rbd/{:?}/{:?}", source.pool, source.image), source))
        }
    }
}
