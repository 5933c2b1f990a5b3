//! The interface between the autoscaler and a source of machines, and two implementations:
//! [`command`] and [`grpc`].
//!
//! A provider either creates machines under names that the autoscaler passes in, or has a
//! [`Group::target_size`] and names its own machines. In the second case, the autoscaler matches
//! each new node to the oldest pending request.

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

/// Label with the name of a node's group, for providers that do not track group membership
/// themselves.
pub const GROUP_LABEL: &str = "kontiki.io/node-group";
/// Maximum number of machines added to a group between two polls of its provider.
const NEW_NAMES_MAX: usize = 100;

/// A source of machines. Each call has a deadline, at which its future is dropped.
#[async_trait]
pub trait Provider: Send + Sync {
    /// Lists the node groups, and determines which of the cluster's `nodes` belong to each.
    async fn groups(&self, nodes: &[Arc<Node>], defaults: &GroupSettings) -> Result<Vec<Group>>;

    /// Creates machines, and may return before they have joined. Called at most once per ID, and
    /// with a single ID unless the group has a target size. After an error, [`Provider::delete`] is
    /// called for each ID.
    async fn create(&self, group: &Group, ids: &[String]) -> Result<()>;

    /// Deletes a machine and its Node. Must be idempotent, because the call is retried after an
    /// error or a leader change.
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
    /// Names of the group's Nodes.
    pub nodes: BTreeSet<String>,
    /// The subset of `nodes` that is never removed or used as a template.
    pub fixed_nodes: BTreeSet<String>,
    /// Unused IDs for new machines, in order of preference.
    pub new_names: Vec<String>,
    /// The provider's desired number of machines. Set only by providers that name machines
    /// themselves.
    pub target_size: Option<usize>,
    /// One error for each instance that the provider failed to create.
    pub instance_errors: Vec<String>,
    /// Template of a new node. Without it, a scale-up for pending pods needs an existing node as a
    /// sample.
    pub template: Option<Node>,
    /// Labels that are added to a new Node if it registers without them.
    pub labels: Labels,
    /// Why the group is not scaled at all.
    pub problem: Option<String>,
    /// The group's timings and thresholds.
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
    /// The ID passed to [`Provider::create`], or the name of the machine's Node.
    pub id: String,
    /// Name of its Node, which may not exist. `None` if the group has a target size and the machine
    /// never registered.
    pub node: Option<String>,
    /// In a group with a target size, the number of other machines that are still expected to
    /// register.
    pub expected_machines: usize,
}

/// What a new machine needs in order to join the cluster.
pub struct JoinCredentials {
    /// The URL of one of the servers.
    pub server_url: String,
    /// A join token for a single use.
    pub token: String,
}

/// Issues join tokens for new machines, and cleans up the API objects of deleted machines.
#[async_trait]
pub trait Enrollment: Send + Sync {
    /// Issues a token with which one machine can join under the name `node`.
    async fn issue_token(&self, node: &str, valid_for: Duration) -> Result<JoinCredentials>;

    /// Deletes the Node, the pods and the join token of a machine that is gone.
    async fn release(&self, node: &str) -> Result<()>;
}

fn random_names(prefix: &str) -> Vec<String> {
    (0..NEW_NAMES_MAX).map(|_| format!("{prefix}-{:08x}", rand::random::<u32>())).collect()
}

/// Builds a template node. Defaults to Linux, this server's architecture and a capacity of 110
/// pods.
fn template_node(
    mut labels: Labels,
    taints: &[Taint],
    mut allocatable: BTreeMap<String, String>,
) -> Result<Node> {
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    labels.entry("kubernetes.io/os".to_owned()).or_insert_with(|| "linux".to_owned());
    labels.entry("kubernetes.io/arch".to_owned()).or_insert_with(|| architecture.to_owned());
    allocatable.entry("pods".to_owned()).or_insert_with(|| "110".to_owned());
    let node = json!({
        "metadata": { "labels": labels },
        "spec": { "taints": taints },
        "status": { "allocatable": allocatable },
    });
    Ok(serde_json::from_value(node)?)
}

/// Parses a YAML or JSON configuration file.
fn parse_yaml<T: DeserializeOwned>(contents: &[u8]) -> Result<T> {
    let document = kontiki_yaml::decode(contents).map_err(anyhow::Error::msg)?;
    if let Some(repeated) = document.duplicate_keys.first() {
        bail!("{repeated}");
    }
    if !document.value.is_object() {
        bail!("expected a YAML mapping");
    }
    Ok(serde_json::from_value(document.value)?)
}

/// Reads a configuration file. `parse` also receives its directory, against which relative paths
/// are resolved.
fn read_config<T>(path: &Path, parse: impl FnOnce(&[u8], &Path) -> Result<T>) -> Result<T> {
    let read = || {
        let path = std::path::absolute(path)?;
        parse(&std::fs::read(&path)?, path.parent().unwrap_or(&path))
    };
    read().with_context(|| path.display().to_string())
}
