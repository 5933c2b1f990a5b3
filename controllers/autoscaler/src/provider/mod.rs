//! The interface between the autoscaler and a source of machines, and two implementations: [`command`] and [`grpc`].
//!
//! There are two kinds of provider. One creates a machine under the name that it is given. The other only has a
//! [`Group::target_size`] and names its machines itself; the autoscaler then assigns each new node to its oldest open request.

pub mod command;
pub mod grpc;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use kontiki_api::taint::Taint;
pub use kontiki_scheduler::model::{Labels, Node};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::GroupSettings;

/// Label with the name of a node's group, for the providers that have no other record of it.
pub const GROUP_LABEL: &str = "kontiki.io/node-group";
/// Maximum number of machines added to a group between two polls of its provider.
const NEW_NAMES: usize = 100;

/// A source of machines. Each call has a deadline, at which its future is dropped.
#[async_trait]
pub trait Provider: Send + Sync {
    /// The node groups, with the members that each has among the cluster's `nodes`.
    async fn groups(&self, nodes: &[Arc<Node>], defaults: &GroupSettings) -> Result<Vec<Group>>;

    /// Creates machines, and may return before they have joined. It is called at most once for an ID, and with a single ID
    /// unless the group has a target size. After an error, [`Provider::delete`] is called for each.
    async fn create(&self, group: &Group, ids: &[String]) -> Result<()>;

    /// Deletes a machine and its Node. It is repeated after an error or a change of leader, so it must succeed if they are gone.
    async fn delete(&self, group: &Group, removal: &Removal) -> Result<()>;
}

/// A node group: interchangeable nodes with a minimum and maximum size.
#[derive(Clone, Debug)]
pub struct Group {
    /// Unique among the provider's groups.
    pub name: String,
    /// The group is grown to this size even without pending pods.
    pub min_size: usize,
    /// Includes machines that are starting or being deleted.
    pub max_size: usize,
    /// Names of its Nodes.
    pub nodes: BTreeSet<String>,
    /// The subset of `nodes` that is never removed or used as a template.
    pub fixed_nodes: BTreeSet<String>,
    /// Unused IDs for new machines, in order of preference.
    pub new_names: Vec<String>,
    /// The provider's desired number of machines. Set only by providers that name machines themselves.
    pub target_size: Option<usize>,
    /// One error for each instance that the provider failed to create.
    pub instance_errors: Vec<String>,
    /// Template of a new node. Without it, a scale-up for pending pods needs an existing node as a sample.
    pub template: Option<Node>,
    /// Labels that are added to a new Node if it registers without them.
    pub labels: Labels,
    /// Why the group is not scaled at all.
    pub problem: Option<String>,
    /// Its timings and thresholds.
    pub settings: GroupSettings,
}

impl Group {
    /// A group without nodes, template or new names.
    #[must_use]
    pub fn new(name: &str, min_size: usize, max_size: usize, settings: GroupSettings) -> Self {
        Self {
            name: name.to_owned(),
            min_size,
            max_size,
            nodes: BTreeSet::new(),
            fixed_nodes: BTreeSet::new(),
            new_names: Vec::new(),
            target_size: None,
            instance_errors: Vec::new(),
            template: None,
            labels: Labels::new(),
            problem: None,
            settings,
        }
    }
}

/// A machine to delete.
#[derive(Clone, Debug)]
pub struct Removal {
    /// The ID under which it was created, or the name of its Node.
    pub id: String,
    /// Name of its Node, which may not exist. `None` if the group has a target size and the machine never registered.
    pub node: Option<String>,
    /// In a group with a target size, the number of other machines that are still expected to register.
    pub expected: usize,
}

/// The cluster's side of adding and removing a machine.
#[async_trait]
pub trait Enrollment: Send + Sync {
    /// The URL of a server, and a token with which one machine can join under the name `node`.
    async fn invite(&self, node: &str, valid_for: Duration) -> Result<(String, String)>;

    /// Deletes the Node, the pods and the join token of a machine that is gone.
    async fn release(&self, node: &str) -> Result<()>;
}

fn random_names(prefix: &str) -> Vec<String> {
    (0..NEW_NAMES).map(|_| format!("{prefix}-{:08x}", rand::random::<u32>())).collect()
}

/// A template node. It runs Linux on this server's architecture and takes 110 pods, unless it specifies otherwise.
fn template_node(mut labels: Labels, taints: &[Taint], mut allocatable: BTreeMap<String, String>) -> Result<Node> {
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    labels.entry("kubernetes.io/os".to_owned()).or_insert_with(|| "linux".to_owned());
    labels.entry("kubernetes.io/arch".to_owned()).or_insert_with(|| architecture.to_owned());
    allocatable.entry("pods".to_owned()).or_insert_with(|| "110".to_owned());
    let node =
        json!({ "metadata": { "labels": labels }, "spec": { "taints": taints }, "status": { "allocatable": allocatable } });
    Ok(serde_json::from_value(node)?)
}

/// Parses a YAML or JSON configuration file.
fn parse_yaml<T: DeserializeOwned>(contents: &[u8]) -> Result<T> {
    let document = kontiki_yaml::decode(contents).map_err(anyhow::Error::msg)?;
    if let Some(repeated) = document.repeated.first() {
        bail!("{repeated}");
    }
    if !document.value.is_object() {
        bail!("expected a YAML mapping");
    }
    Ok(serde_json::from_value(document.value)?)
}

/// Reads a configuration file. `parse` also receives its directory, against which relative paths are resolved.
fn read_config<T>(path: &Path, parse: impl FnOnce(&[u8], &Path) -> Result<T>) -> Result<T> {
    let read = || {
        let path = std::path::absolute(path)?;
        parse(&std::fs::read(&path)?, path.parent().unwrap_or(&path))
    };
    read().with_context(|| path.display().to_string())
}
