//! The fields of kind's `v1alpha4` Cluster. Each field may be absent or null, and `unknown_fields`
//! collects unknown fields.

use std::{collections::BTreeMap, path::PathBuf};

use serde::Deserialize;
use serde_json::{Map, Value};

/// A list that may be null and may have null items.
pub type List<T> = Option<Vec<Option<T>>>;

/// The items of a list that are not null, with their indices.
pub fn items<T>(list: &List<T>) -> impl Iterator<Item = (usize, &T)> {
    list.iter().flatten().enumerate().filter_map(|(index, item)| Some((index, item.as_ref()?)))
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", expecting = "a Cluster of kind")]
pub struct File {
    pub kind: Option<String>,
    pub api_version: Option<String>,
    pub name: Option<String>,
    pub nodes: List<Node>,
    pub networking: Option<Networking>,
    pub feature_gates: Value,
    pub runtime_config: Value,
    pub kubeadm_config_patches: List<String>,
    #[serde(rename = "kubeadmConfigPatchesJSON6902")]
    pub kubeadm_json_patches: List<JsonPatch>,
    pub containerd_config_patches: List<String>,
    #[serde(rename = "containerdConfigPatchesJSON6902")]
    pub containerd_json_patches: List<String>,
    #[serde(flatten)]
    pub unknown_fields: Map<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", expecting = "a node")]
pub struct Node {
    pub role: Option<String>,
    pub image: Option<String>,
    pub labels: Option<BTreeMap<String, Option<String>>>,
    pub extra_mounts: List<ExtraMount>,
    pub extra_port_mappings: List<ExtraPort>,
    pub kubeadm_config_patches: List<String>,
    #[serde(rename = "kubeadmConfigPatchesJSON6902")]
    pub kubeadm_json_patches: List<JsonPatch>,
    #[serde(flatten)]
    pub unknown_fields: Map<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields, expecting = "a mount")]
pub struct ExtraMount {
    pub host_path: Option<PathBuf>,
    pub container_path: Option<PathBuf>,
    pub read_only: Value,
    pub selinux_relabel: Value,
    pub propagation: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields, expecting = "a port mapping")]
pub struct ExtraPort {
    pub container_port: Option<u16>,
    pub host_port: Option<i32>,
    pub listen_address: Option<String>,
    pub protocol: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", expecting = "a map of network settings")]
pub struct Networking {
    pub ip_family: Option<String>,
    pub api_server_port: Option<i32>,
    pub api_server_address: Option<String>,
    pub pod_subnet: Option<String>,
    pub service_subnet: Option<String>,
    #[serde(rename = "disableDefaultCNI")]
    pub disable_default_cni: Value,
    pub kube_proxy_mode: Option<String>,
    pub dns_search: List<String>,
    #[serde(flatten)]
    pub unknown_fields: Map<String, Value>,
}

/// An RFC 6902 patch for one kubeadm document.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map with group, version, kind and patch")]
pub struct JsonPatch {
    #[serde(rename = "group")]
    _group: Option<String>,
    #[serde(rename = "version")]
    _version: Option<String>,
    pub kind: Option<String>,
    pub patch: Option<String>,
}
