//! Reads a cluster's state. It tries every known server, so that it works without a quorum and
//! without the VIP.

use std::time::Duration;

use anyhow::{Context, Error, Result};
use bytes::Bytes;
use futures::future::join_all;
use jiff::Timestamp;
use kontiki_api::{
    node_volume::NodeVolume,
    resources::{JOBS, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, ResourceKey},
};
use kontiki_client::{Client, ListParams};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{
    Report, diagnosis,
    objects::{Object, Objects},
};
use crate::{
    operator::members,
    protocol::{self, ClusterInfo, Member},
    records,
    status::HostStatus,
};

/// Must be longer than the time that a server waits for the other members' statuses.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for listing a large cluster's objects, once the API is known to respond.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster to observe.
pub struct Target<'a> {
    /// The URL that clients use.
    pub url: String,
    /// URLs of individual servers, which are tried if `url` is unreachable or reports no leader.
    pub servers: Vec<String>,
    /// Creates a client for the given URL.
    pub connect: &'a (dyn Fn(&str) -> Result<Client> + Sync),
}

/// The input of the diagnosis.
#[derive(Default)]
pub struct Observation {
    pub url: String,
    /// The error from `url`, if it does not respond.
    pub url_error: Option<String>,
    /// Set for a local cluster.
    pub host: Option<HostStatus>,
    /// Empty if the members could not be listed.
    pub members: Vec<Member>,
    /// `None` if the Nodes could not be read.
    pub(super) objects: Option<Objects>,
    /// The resources that could not be read, each with its error.
    pub read_errors: Vec<(&'static str, String)>,
}

/// Observes and diagnoses a cluster through its API.
pub async fn report(target: &Target<'_>) -> Result<Report> {
    Ok(diagnosis::diagnose(&observe(target).await?, Timestamp::now()))
}

/// Node and pod state read from the API server.
#[derive(Clone, Debug)]
pub struct ApiState {
    /// The name of each Node, and whether it is Ready.
    pub nodes: Vec<(String, bool)>,
    /// Pods that have not terminated and are not Ready.
    pub unready: usize,
    /// Number of pods that `kontiki status` reports as failing.
    pub failing: usize,
}

/// A quick summary of the nodes and pods.
pub async fn sample_api_state(client: &Client) -> Result<ApiState> {
    let nodes: Vec<Object> = list(client, NODES, REQUEST_TIMEOUT).await?;
    let pods: Vec<Object> = list(client, PODS, REQUEST_TIMEOUT).await?;
    Ok(ApiState {
        nodes: nodes.iter().map(|node| (node.metadata.name.clone(), node.is_ready())).collect(),
        unready: pods.iter().filter(|pod| !pod.is_ready() && !pod.has_terminated()).count(),
        failing: pods.iter().filter_map(|pod| pod.pod_failure(Timestamp::now())).count(),
    })
}

async fn with_timeout<T>(timeout: Duration, read: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(timeout, read).await.context("timed out")?
}

async fn get<T: DeserializeOwned>(client: &Client, path: &str, timeout: Duration) -> Result<T> {
    let request = client.request(http::Method::GET, path.to_owned(), "", Bytes::new());
    with_timeout(timeout, async { Ok(serde_json::from_slice(&request.await?)?) }).await
}

pub(super) async fn list<T: DeserializeOwned>(
    client: &Client,
    key: ResourceKey,
    timeout: Duration,
) -> Result<Vec<T>> {
    with_timeout(timeout, async { Ok(client.list(key, "", &ListParams::default()).await?.items) })
        .await
}

/// The HTTP status code, if a server responded.
fn status_code(error: &Error) -> Option<u16> {
    Some(error.downcast_ref::<kontiki_client::Error>()?.status()?.code)
}

pub async fn observe(target: &Target<'_>) -> Result<Observation> {
    let mut observed = Observation { url: target.url.clone(), ..Observation::default() };
    let mut client = (target.connect)(&target.url)?;
    match get(&client, protocol::MEMBERS, REQUEST_TIMEOUT).await {
        Ok(members) => observed.members = members,
        Err(error) if status_code(&error).is_none() => {
            observed.url_error = Some(format!("{error:#}"));
        }
        // Servers that were configured with explicit certificate flags do not serve the
        // `/kontiki/v1/` routes, so fall back to `/readyz`.
        Err(error) if status_code(&error) == Some(404) => {
            let ready = client.request(http::Method::GET, "/readyz".to_owned(), "", Bytes::new());
            observed.url_error = with_timeout(REQUEST_TIMEOUT, async { Ok(ready.await?) })
                .await
                .err()
                .map(|error| format!("{error:#}"));
        }
        Err(error) => observed.read_errors.push(("servers", format!("{error:#}"))),
    }
    if members::leader(&observed.members).is_none() && observed.read_errors.is_empty() {
        client = query_each_server(target, &mut observed.members).await.unwrap_or(client);
    }
    let may_have_quorum = if observed.members.is_empty() {
        observed.url_error.is_none()
    } else {
        members::leader(&observed.members).is_some()
    };
    if may_have_quorum {
        observed.objects = Box::pin(read_objects(
            &client,
            !observed.members.is_empty(),
            &mut observed.read_errors,
        ))
        .await;
    }
    Ok(observed)
}

/// Merges the member lists of all servers, which may be partitioned. Returns a client of the server
/// with the highest epoch, preferring one that reports a leader.
async fn query_each_server(target: &Target<'_>, members: &mut Vec<Member>) -> Option<Client> {
    let mut urls: Vec<String> = target
        .servers
        .iter()
        .cloned()
        .chain(members.iter().map(|member| member.url.clone()))
        .collect();
    urls.sort();
    urls.dedup();
    let query = |url: String| async move {
        let client = (target.connect)(&url).ok()?;
        let epoch = get::<ClusterInfo>(&client, protocol::INFO, PROBE_TIMEOUT).await.ok()?.epoch;
        Some((
            epoch,
            get::<Vec<Member>>(&client, protocol::MEMBERS, REQUEST_TIMEOUT).await.ok()?,
            client,
        ))
    };
    let mut views: Vec<_> =
        join_all(urls.into_iter().map(query)).await.into_iter().flatten().collect();
    views.sort_by_key(|(epoch, view, _)| (*epoch, members::leader(view).is_some()));
    let (_, best_view, client) = views.pop()?;
    *members = best_view;
    for member in members.iter_mut().filter(|member| member.status.is_none()) {
        let same_member =
            views.iter().flat_map(|(_, view, _)| view).filter(|other| other.id == member.id);
        member.status = same_member.into_iter().find_map(|other| other.status.clone());
    }
    Some(client)
}

async fn read_objects(
    client: &Client,
    has_records: bool,
    read_errors: &mut Vec<(&'static str, String)>,
) -> Option<Objects> {
    let mut record_error =
        |resource: &'static str, error: Error| read_errors.push((resource, format!("{error:#}")));
    let nodes = list(client, NODES, REQUEST_TIMEOUT * 2)
        .await
        .map_err(|error| record_error("nodes", error))
        .ok()?;
    let (pods, jobs, claims, volumes, records, autoscaler) = tokio::join!(
        list(client, PODS, LIST_TIMEOUT),
        list(client, JOBS, LIST_TIMEOUT),
        list(client, PERSISTENT_VOLUME_CLAIMS, LIST_TIMEOUT),
        list::<Value>(client, PERSISTENT_VOLUMES, LIST_TIMEOUT),
        with_timeout(LIST_TIMEOUT, async {
            if has_records { records::list(client).await.map(Some) } else { Ok(None) }
        }),
        with_timeout(LIST_TIMEOUT, kontiki_autoscaler::status(client)),
    );
    let pods = pods.map_err(|error| record_error("pods", error)).ok();
    let jobs = jobs.map_err(|error| record_error("Jobs", error)).unwrap_or_default();
    let claims = claims.map_err(|error| record_error("claims", error)).unwrap_or_default();
    let volumes = volumes
        .map_err(|error| record_error("volumes", error))
        .iter()
        .flatten()
        .filter_map(NodeVolume::from_persistent_volume)
        .collect();
    let records = records.map_err(|error| record_error("certificates", error)).unwrap_or_default();
    let kontiki_autoscaler::Summary { groups: node_groups, problems: autoscaler_problems } =
        autoscaler.map_err(|error| record_error("node groups", error)).unwrap_or_default();
    Some(Objects { nodes, pods, jobs, claims, volumes, records, node_groups, autoscaler_problems })
}
