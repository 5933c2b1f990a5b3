//! The provider for the Kubernetes cluster autoscaler's `externalgrpc` protocol.
//!
//! The gRPC server keeps a target size for each group and names its own machines, called instances.
//! An instance's ID is its Node's `spec.providerID` or name.

mod config;
mod convert;

#[allow(clippy::all, clippy::pedantic)]
mod pb {
    tonic::include_proto!("clusterautoscaler.cloudprovider.v1.externalgrpc");
}

use std::{
    collections::{HashMap, HashSet},
    error::Error,
    sync::Arc,
};

use anyhow::{Context, Result, anyhow, ensure};
use async_trait::async_trait;
use futures::{StreamExt, TryStreamExt, stream};
use kontiki_api::resources::NODES;
use kontiki_client::{Client, ListParams};
use serde::Deserialize;
use tonic::{Code, Response, Status, transport::Channel};

pub use self::config::Config;
use self::pb::{cloud_provider_client::CloudProviderClient, instance_status::InstanceState};
use super::{Enrollment, Group, Node, Provider, Removal, random_names};
use crate::GroupSettings;

/// Concurrent `NodeGroupForNode` calls.
const LOOKUPS_MAX: usize = 16;

type Connection = CloudProviderClient<Channel>;

/// Calls the server that a [`Config`] names.
pub struct GrpcProvider {
    config: Config,
    client: Client,
    enrollment: Arc<dyn Enrollment>,
    /// Serializes changes of target sizes, because a deletion reads the target size before lowering
    /// it.
    resizing: tokio::sync::Mutex<()>,
}

/// The fields of a Node that a provider receives.
#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeObject {
    metadata: NodeMetadata,
    spec: NodeSpec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeMetadata {
    name: String,
    labels: HashMap<String, String>,
    annotations: HashMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeSpec {
    #[serde(rename = "providerID")]
    provider_id: String,
}

impl pb::Instance {
    fn is_deleting(&self) -> bool {
        self.status
            .as_ref()
            .is_some_and(|status| status.instance_state() == InstanceState::InstanceDeleting)
    }

    fn error(&self) -> Option<String> {
        let error = self
            .status
            .as_ref()?
            .error_info
            .as_ref()
            .filter(|error| !error.error_code.is_empty())?;
        Some(format!("instance {}: {}: {}", self.id, error.error_code, error.error_message))
    }

    fn matches(&self, node: &pb::ExternalGrpcNode) -> bool {
        self.id == node.provider_id || self.id == node.name
    }
}

/// The message of a response, or an error that names the call.
fn into_message<T>(call: &str, response: Result<Response<T>, Status>) -> Result<T> {
    response.map(Response::into_inner).map_err(|status| {
        let cause = std::iter::successors(status.source(), |error| (*error).source()).last();
        anyhow!(
            "{call}: {:?}: {}",
            status.code(),
            cause.map_or_else(|| status.message().to_owned(), ToString::to_string)
        )
    })
}

/// Like `into_message`, but returns `None` if the provider does not implement the call.
fn into_optional_message<T>(
    call: &str,
    response: Result<Response<T>, Status>,
) -> Result<Option<T>> {
    match response {
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        response => into_message(call, response).map(Some),
    }
}

fn group_request(group: &str) -> pb::GroupRequest {
    pb::GroupRequest { id: group.to_owned() }
}

fn to_size(number: i32) -> usize {
    usize::try_from(number).unwrap_or(0)
}

async fn target_size(connection: &mut Connection, group: &str) -> Result<usize> {
    Ok(to_size(
        into_message(
            "NodeGroupTargetSize",
            connection.node_group_target_size(group_request(group)).await,
        )?
        .target_size,
    ))
}

async fn list_instances(connection: &mut Connection, group: &str) -> Result<Vec<pb::Instance>> {
    Ok(into_message("NodeGroupNodes", connection.node_group_nodes(group_request(group)).await)?
        .instances)
}

async fn delete_nodes(
    connection: &mut Connection,
    group: &str,
    nodes: Vec<pb::ExternalGrpcNode>,
) -> Result<()> {
    let request = pb::NodeGroupDeleteNodesRequest { nodes, id: group.to_owned() };
    into_message("NodeGroupDeleteNodes", connection.node_group_delete_nodes(request).await)
        .map(drop)
}

/// The nodes of each group, by the group's ID.
async fn nodes_by_group(
    connection: &Connection,
    nodes: Vec<pb::ExternalGrpcNode>,
) -> Result<HashMap<String, Vec<pb::ExternalGrpcNode>>> {
    let mut lookups = Vec::new();
    for node in nodes {
        let mut connection = connection.clone();
        lookups.push(async move {
            let response = connection
                .node_group_for_node(pb::NodeGroupForNodeRequest { node: Some(node.clone()) })
                .await;
            match response {
                // Some providers return an error for nodes that they do not manage, such as
                // control-plane nodes.
                Err(status)
                    if status.code() == Code::NotFound
                        || status.code() == Code::InvalidArgument =>
                {
                    Ok((String::new(), node))
                }
                response => anyhow::Ok((
                    into_message("NodeGroupForNode", response)?.node_group.unwrap_or_default().id,
                    node,
                )),
            }
        });
    }
    let mut members: HashMap<String, Vec<pb::ExternalGrpcNode>> = HashMap::new();
    let mut lookups = stream::iter(lookups).buffer_unordered(LOOKUPS_MAX);
    while let Some((group, node)) = lookups.try_next().await? {
        members.entry(group).or_default().push(node);
    }
    Ok(members)
}

async fn describe_group(
    connection: &mut Connection,
    node_group: &pb::NodeGroup,
    nodes: &[pb::ExternalGrpcNode],
    defaults: &GroupSettings,
) -> Result<Group> {
    let id = &node_group.id;
    let mut group =
        Group::new(id, to_size(node_group.min_size), to_size(node_group.max_size), *defaults);
    group.nodes = nodes.iter().map(|node| node.name.clone()).collect();
    group.new_names = random_names("instance");
    let target = target_size(connection, id).await?;
    group.target_size = Some(target);
    if target > nodes.len() {
        let is_unregistered = |instance: &&pb::Instance| {
            !instance.is_deleting() && !nodes.iter().any(|node| instance.matches(node))
        };
        group.instance_errors = list_instances(connection, id)
            .await?
            .iter()
            .filter(is_unregistered)
            .filter_map(pb::Instance::error)
            .collect();
    }
    // As upstream does, fall back to an existing node if the template cannot be read, and to the
    // defaults if the options cannot be read.
    let template = into_optional_message(
        "NodeGroupTemplateNodeInfo",
        connection.node_group_template_node_info(group_request(id)).await,
    );
    match template.and_then(|response| response.map_or(Ok(None), convert::decode_template)) {
        Ok(template) => group.template = template,
        Err(error) => tracing::debug!(group = id, "{error:#}"),
    }
    let options = pb::NodeGroupAutoscalingOptionsRequest {
        id: id.clone(),
        defaults: Some(convert::encode_options(defaults)),
    };
    let options = connection.node_group_get_options(options).await.ok();
    if let Some(options) =
        options.and_then(|response| response.into_inner().node_group_autoscaling_options)
    {
        group.settings = convert::decode_settings(&options, defaults);
        group.problem = options
            .zero_or_max_node_scaling
            .then(|| "zeroOrMaxNodeScaling is not supported".to_owned());
    }
    Ok(group)
}

impl GrpcProvider {
    /// A provider that connects when it is first used.
    pub fn new(config: Config, client: Client, enrollment: Arc<dyn Enrollment>) -> Self {
        Self { config, client, enrollment, resizing: tokio::sync::Mutex::default() }
    }

    /// Opens a new connection for each operation. Operations are rare, and this avoids reusing a
    /// dead connection.
    async fn connect(&self) -> Result<Connection> {
        let channel = self
            .config
            .endpoint()?
            .connect()
            .await
            .map_err(|error| anyhow!("{}", anyhow!(error).root_cause()));
        Ok(CloudProviderClient::new(
            channel.with_context(|| format!("connect to {}", self.config.address))?,
        ))
    }

    /// Lists all Nodes from the API server, because the scheduler's cache does not keep all their
    /// annotations.
    async fn nodes(&self) -> Result<Vec<pb::ExternalGrpcNode>> {
        let nodes = self.client.list::<NodeObject>(NODES, "", &ListParams::default()).await?.items;
        let convert =
            |NodeObject { metadata: NodeMetadata { name, labels, annotations }, spec }| {
                pb::ExternalGrpcNode { provider_id: spec.provider_id, name, labels, annotations }
            };
        Ok(nodes.into_iter().map(convert).collect())
    }
}

#[async_trait]
impl Provider for GrpcProvider {
    async fn groups(&self, _: &[Arc<Node>], defaults: &GroupSettings) -> Result<Vec<Group>> {
        let mut connection = self.connect().await?;
        into_optional_message("Refresh", connection.refresh(pb::Empty {}).await)?;
        let node_groups =
            into_message("NodeGroups", connection.node_groups(pb::Empty {}).await)?.node_groups;
        let members = nodes_by_group(&connection, self.nodes().await?).await?;
        let mut groups = Vec::new();
        let mut seen = HashSet::new();
        for group in &node_groups {
            ensure!(
                !group.id.is_empty() && seen.insert(&group.id),
                "NodeGroups: the ID {:?} is empty or repeated",
                group.id
            );
            let nodes = members.get(&group.id).map_or(&[][..], Vec::as_slice);
            groups.push(
                describe_group(&mut connection, group, nodes, defaults)
                    .await
                    .with_context(|| format!("group {}", group.id))?,
            );
        }
        Ok(groups)
    }

    async fn create(&self, group: &Group, ids: &[String]) -> Result<()> {
        let _resizing = self.resizing.lock().await;
        let request =
            pb::ResizeRequest { delta: i32::try_from(ids.len())?, id: group.name.clone() };
        let mut connection = self.connect().await?;
        into_message("NodeGroupIncreaseSize", connection.node_group_increase_size(request).await)
            .map(drop)
    }

    async fn delete(&self, group: &Group, removal: &Removal) -> Result<()> {
        let _resizing = self.resizing.lock().await;
        let mut connection = self.connect().await?;
        let id = &group.name;
        into_optional_message("Refresh", connection.refresh(pb::Empty {}).await)?;
        let nodes = self.nodes().await?;
        let members =
            nodes_by_group(&connection, nodes.clone()).await?.remove(id).unwrap_or_default();
        let mut instances = list_instances(&mut connection, id).await?;
        instances.retain(|instance| !instance.is_deleting());
        if let Some(node) = nodes.iter().find(|node| Some(&node.name) == removal.node.as_ref()) {
            // A retried deletion must not lower the target size again, so delete only if the
            // instance still exists. If instance IDs cannot be matched to Nodes, compare the
            // instance and Node counts instead.
            let is_member = members.iter().any(|member| member.name == node.name);
            let matches_ids = instances
                .iter()
                .any(|instance| members.iter().any(|member| instance.matches(member)));
            let is_unmatched = is_member && !matches_ids && instances.len() >= members.len();
            if is_unmatched || instances.iter().any(|instance| instance.matches(node)) {
                delete_nodes(&mut connection, id, vec![node.clone()]).await?;
            }
        } else {
            let excess = target_size(&mut connection, id)
                .await?
                .saturating_sub(members.len() + removal.expected_machines);
            let has_unmatched = members
                .iter()
                .any(|member| !instances.iter().any(|instance| instance.matches(member)));
            shrink(&mut connection, id, excess, &instances, &nodes, has_unmatched).await?;
        }
        match &removal.node {
            Some(node) => self.enrollment.release(node).await,
            None => Ok(()),
        }
    }
}

/// Lowers a target size by `excess` machines that have no Node: failed instances first, then
/// unfulfilled requests, then other unregistered instances. If `has_unmatched` is set, some Node
/// could not be matched to its instance, so no instance is safe to delete.
async fn shrink(
    connection: &mut Connection,
    group: &str,
    excess: usize,
    instances: &[pb::Instance],
    nodes: &[pb::ExternalGrpcNode],
    has_unmatched: bool,
) -> Result<()> {
    if excess == 0 {
        return Ok(());
    }
    let mut unregistered: Vec<&pb::Instance> = Vec::new();
    if !has_unmatched {
        unregistered.extend(
            instances.iter().filter(|instance| !nodes.iter().any(|node| instance.matches(node))),
        );
    }
    unregistered.sort_by_key(|instance| instance.error().is_none());
    let failed =
        unregistered.iter().filter(|instance| instance.error().is_some()).count().min(excess);
    let unfulfilled =
        target_size(connection, group).await?.saturating_sub(instances.len()).min(excess - failed);
    if unfulfilled > 0 {
        let request =
            pb::ResizeRequest { delta: -i32::try_from(unfulfilled)?, id: group.to_owned() };
        into_message(
            "NodeGroupDecreaseTargetSize",
            connection.node_group_decrease_target_size(request).await,
        )?;
    }
    let to_delete = unregistered.get(..excess - unfulfilled);
    let to_delete = to_delete.context(
        "cannot tell which instance has no Node: each Node's spec.providerID must be its \
         instance's ID",
    )?;
    if to_delete.is_empty() {
        return Ok(());
    }
    let placeholder_node = |id: &String| pb::ExternalGrpcNode {
        provider_id: id.clone(),
        name: id.clone(),
        ..Default::default()
    };
    delete_nodes(
        connection,
        group,
        to_delete.iter().map(|instance| placeholder_node(&instance.id)).collect(),
    )
    .await
}
