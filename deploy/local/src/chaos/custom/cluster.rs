//! The cluster queries that a scenario makes. Each query blocks, runs in the link namespace and has
//! a timeout.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_api::resources::{PODS, SERVICES};
use kontiki_client::{Client, ListParams};
use serde_json::Value;
use tokio::{net::TcpStream, time::timeout};

use super::scenario::Protocol;
use crate::{
    forwarder::services,
    link,
    paths::Paths,
    spec::{ClusterSpec, KUBELET_PORT, Node},
};

const TIMEOUT: Duration = Duration::from_secs(5);

pub struct Cluster {
    pub paths: Paths,
    pub spec: ClusterSpec,
    pub namespace: String,
}

impl Cluster {
    /// Runs `read` with an API client that tries the victim's API server last.
    fn query<T: Send + 'static>(
        &self,
        victim: Option<&str>,
        read: impl AsyncFnOnce(Client) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let mut servers = self.spec.server_nodes();
        servers.sort_by_key(|server| Some(server.name.as_str()) == victim);
        let client = services::client_for_servers(
            &self.paths,
            servers.iter().map(Node::api_server).collect(),
        )?;
        link::run_in_namespace(&self.paths.link(), async move |_| {
            timeout(TIMEOUT, read(client)).await.context("the API did not respond")?
        })
    }

    /// Returns the node name of each Ready pod that matches `selector`, excluding pods on `victim`.
    /// Fails if there is no such pod.
    pub fn nodes_of_ready_pods(&self, selector: &str, victim: Option<&str>) -> Result<Vec<String>> {
        let namespace = self.namespace.clone();
        let params = ListParams { label_selector: selector.to_owned(), ..ListParams::default() };
        let pods = self.query(victim, async move |client| {
            Ok(client.list::<Value>(PODS, &namespace, &params).await?.items)
        })?;
        let nodes: Vec<_> = pods
            .iter()
            .filter_map(node_if_ready)
            .filter(|node| Some(*node) != victim)
            .map(str::to_owned)
            .collect();
        ensure!(
            !nodes.is_empty(),
            "no Ready pod matches {selector} in namespace {}",
            self.namespace
        );
        Ok(nodes)
    }

    /// The cluster IP and port that a probe's requests go to.
    pub fn resolve_address(&self, protocol: &Protocol) -> Result<SocketAddr> {
        let (Protocol::Http(uri) | Protocol::Tcp(uri)) = protocol else {
            return Ok(SocketAddr::from((self.spec.cluster_dns(), 53)));
        };
        let host = uri.host().unwrap_or_default();
        let port = uri.port_u16().unwrap_or(80);
        let (name, namespace) = match host.split('.').collect::<Vec<_>>()[..] {
            [name] => (name.to_owned(), self.namespace.clone()),
            [name, namespace] | [name, namespace, "svc", ..] => {
                (name.to_owned(), namespace.to_owned())
            }
            _ => bail!("{host} is not SERVICE or SERVICE.NAMESPACE"),
        };
        let service = self.query(None, async move |client| {
            Ok(client.get::<Value>(SERVICES, &namespace, &name).await?)
        })?;
        let mut ports = service["spec"]["ports"].as_array().into_iter().flatten();
        ensure!(
            ports
                .any(|service_port| service_port["port"] == port
                    && service_port["protocol"] == "TCP"),
            "Service {host} has no TCP port {port}"
        );
        let ip = service["spec"]["clusterIP"].as_str().and_then(|ip| ip.parse::<IpAddr>().ok());
        Ok(SocketAddr::new(ip.with_context(|| format!("Service {host} has no cluster IP"))?, port))
    }

    /// Whether a node's kubelet accepts connections. The Node's Ready condition is not used,
    /// because it is stale after a short fault.
    pub fn is_kubelet_listening(&self, node: &Node) -> bool {
        let address = (node.address, KUBELET_PORT);
        link::run_in_namespace(&self.paths.link(), async move |_| {
            Ok(timeout(TIMEOUT, TcpStream::connect(address)).await?.is_ok())
        })
        .unwrap_or(false)
    }
}

fn node_if_ready(pod: &Value) -> Option<&str> {
    let is_ready = pod["status"]["conditions"]
        .as_array()?
        .iter()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
    pod["spec"]["nodeName"]
        .as_str()
        .filter(|_| is_ready && pod["metadata"]["deletionTimestamp"].is_null())
}
