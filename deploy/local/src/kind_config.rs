//! Translates kind's configuration (`kind.x-k8s.io/v1alpha4`) into the settings of a local cluster.
//!
//! Every setting has one of four outcomes:
//! - It is translated.
//! - It matches the built-in behaviour and is accepted.
//! - It does not affect the cluster's behaviour and is ignored with a note.
//! - It would change behaviour but is unsupported, and is rejected. All rejections are reported
//!   together.
//!
//! <https://kind.sigs.k8s.io/docs/user/configuration/>

mod cluster_configuration;
mod containerd;
mod extra_args;
mod features;
mod file;
mod kubelet;
mod networking;
mod node;
mod patches;
mod registration;
mod registry_files;
mod report;
#[cfg(test)]
mod tests;
pub mod yaml;

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde_json::Value;

pub use self::extra_args::{is_file_flag, server_flags};
use self::{
    file::{File, Node},
    patches::Documents,
    report::Report,
};
use crate::spec::{
    AGENTS_MAX, IpFamily, NodeExtras, Request, Role, SERVERS_MAX, Settings, node_name,
};

const API_VERSION: &str = "kind.x-k8s.io/v1alpha4";

/// The cluster that a kind configuration file describes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KindCluster {
    /// Name of the cluster, if the file has one.
    pub name: Option<String>,
    /// Number of servers.
    pub servers: u8,
    /// Number of agents.
    pub agents: u8,
    /// Port of the API on the host, if the file has one.
    pub port: Option<u16>,
    /// The IP family, if the file has one.
    pub ip_family: Option<IpFamily>,
    /// Per-node settings, by node name.
    pub extras: BTreeMap<String, NodeExtras>,
    /// Cluster-wide settings.
    pub settings: Settings,
    /// Registry settings in the format of k3s' `registries.yaml`, by node name. TLS files are named
    /// by their paths on the host.
    pub registries: BTreeMap<String, Value>,
    /// One line for each setting that is accepted without effect.
    pub notes: Vec<String>,
}

impl KindCluster {
    /// A request with the values that the file specifies.
    #[must_use]
    pub fn request(&self) -> Request {
        Request {
            listen: None,
            tls_sans: Vec::new(),
            servers: Some(self.servers),
            agents: Some(self.agents),
            max_agents: None,
            process_runtime: None,
            profile: None,
            gang_scheduling: None,
            disable_ingress: None,
            failover_after: None,
            disable_failure_detection: None,
            reset_connections: None,
            load_balancer_pool: None,
            port: self.port,
            runtime: None,
            ip_family: self.ip_family,
            offline: None,
            extras: Some(self.extras.clone()),
            settings: Some(self.settings.clone()),
        }
    }
}

/// The intermediate state of one node during translation.
struct NodeState {
    name: String,
    role: Role,
    extras: NodeExtras,
    /// The kubeadm documents with the cluster-wide and per-node patches applied.
    documents: Documents,
}

/// Translates a kind configuration file. As in kind, a file without `nodes` describes a single
/// server. Also reads the registry files that `extraMounts` provide.
pub fn parse(text: &str) -> Result<KindCluster> {
    let mut file: File = yaml::single_document(text)?;
    let kind = file.kind.take().unwrap_or_default();
    let api_version = file.api_version.take().unwrap_or_default();
    ensure!(
        kind == "Cluster" && api_version == API_VERSION,
        "kind {kind:?}, apiVersion {api_version:?}: expected kind Cluster and apiVersion \
         {API_VERSION}"
    );
    let mut report = Report::default();
    report.reject_unknown_fields("", &file.unknown_fields);
    let mut cluster = KindCluster {
        name: file.name.take().filter(|name| !name.is_empty()),
        ..KindCluster::default()
    };
    features::check_gates("featureGates", &file.feature_gates, &mut report);
    features::check_runtime_config("runtimeConfig", &file.runtime_config, &mut report);
    networking::translate(&file.networking.take().unwrap_or_default(), &mut cluster, &mut report);
    let mut nodes = translate_nodes(&mut file, &mut cluster, &mut report);
    node::check_port_conflicts(&nodes, &mut report);
    translate_kubeadm(&mut nodes, &mut cluster, &mut report);
    networking::validate(&cluster, &mut report);
    let containerd = containerd::translate(&file, &mut report);
    for node in nodes {
        let registries = containerd.registries(&node.extras.mounts, &mut report);
        cluster.registries.extend(registries.map(|registries| (node.name.clone(), registries)));
        if node.extras != NodeExtras::default() {
            cluster.extras.insert(node.name, node.extras);
        }
    }
    cluster.notes = report.finish()?;
    Ok(cluster)
}

/// Names and counts the nodes, and applies the kubeadm patches for each.
fn translate_nodes(
    file: &mut File,
    cluster: &mut KindCluster,
    report: &mut Report,
) -> Vec<NodeState> {
    let mut shared = Documents::default();
    shared.patch("", &file.kubeadm_config_patches, &file.kubeadm_json_patches, report);
    let configured =
        file.nodes.take().filter(|nodes| !nodes.is_empty()).unwrap_or_else(|| vec![None]);
    let mut nodes = Vec::new();
    for (index, node) in configured.into_iter().enumerate() {
        let node: Node = node.unwrap_or_default();
        let field = format!("nodes[{index}]");
        let (role, count, limit) = match node.role.as_deref().unwrap_or_default() {
            "control-plane" | "" => (Role::Server, &mut cluster.servers, SERVERS_MAX),
            "worker" => (Role::Agent, &mut cluster.agents, AGENTS_MAX),
            other => {
                report.reject(&format!("{field}.role {other}"), "use control-plane or worker");
                continue;
            }
        };
        if *count == limit {
            report.reject(&field, format!("at most {limit} nodes can have this role"));
            continue;
        }
        *count += 1;
        let mut documents = shared.clone();
        documents.patch(
            &format!("{field}."),
            &node.kubeadm_config_patches,
            &node.kubeadm_json_patches,
            report,
        );
        documents.note_unused(&shared, role == Role::Server && *count == 1, &field, report);
        nodes.push(NodeState {
            name: node_name(role, *count),
            role,
            extras: node::translate(node, &field, report),
            documents,
        });
    }
    if cluster.servers == 0 {
        report.reject("nodes", "at least one needs the role control-plane");
    }
    // The sort is stable, so the file's first control-plane node ends up at index 0.
    nodes.sort_by_key(|node| node.role != Role::Server);
    nodes
}

/// Translates the kubeadm documents. As with kubeadm, the first server's documents configure the
/// cluster and every kubelet.
fn translate_kubeadm(nodes: &mut [NodeState], cluster: &mut KindCluster, report: &mut Report) {
    let Some(first) = nodes.first().map(|node| node.documents.clone()) else { return };
    cluster_configuration::translate(&first.cluster, nodes, cluster, report);
    cluster_configuration::translate_kube_proxy(&first.kube_proxy, report);
    for (index, node) in nodes.iter_mut().enumerate() {
        let mut configuration = first.kubelet.clone();
        json_patch::merge(&mut configuration, &node.documents.node_kubelet_patch);
        let (kind, document) = if index == 0 {
            (patches::INIT, &node.documents.init)
        } else {
            (patches::JOIN, &node.documents.join)
        };
        registration::translate(
            kind,
            document,
            &mut node.extras,
            &mut cluster.settings,
            &mut configuration,
            report,
        );
        node.extras.schedulable &= node.role == Role::Server;
        kubelet::translate(&configuration, &cluster.settings, &mut node.extras, report);
    }
}
