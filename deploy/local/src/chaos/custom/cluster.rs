//! The cluster queries that a scenario makes. Each query blocks, runs in the link namespace and has
//! a timeout.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use http::Uri;
use kontiki_api::resources::{ENDPOINT_SLICES, PODS, SERVICES};
use kontiki_client::{Client, DeleteOptions, ListParams};
use serde_json::Value;
use tokio::{net::TcpStream, time::timeout};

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

pub struct ReadyPod {
    pub name: String,
    pub uid: String,
    pub node: String,
    /// The runtime's ID of the container that `kubectl exec` would choose.
    pub container_id: String,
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

    /// Returns the Ready pods that match `selector`, excluding pods on `victim`. Fails if there is
    /// no such pod.
    pub fn ready_pods(&self, selector: &str, victim: Option<&str>) -> Result<Vec<ReadyPod>> {
        let namespace = self.namespace.clone();
        let params = ListParams { label_selector: selector.to_owned(), ..ListParams::default() };
        let pods = self.query(victim, async move |client| {
            Ok(client.list::<Value>(PODS, &namespace, &params).await?.items)
        })?;
        let pods: Vec<_> = pods
            .iter()
            .filter_map(ReadyPod::from_object)
            .filter(|pod| Some(pod.node.as_str()) != victim)
            .collect();
        ensure!(
            !pods.is_empty(),
            "no Ready pod matches {selector} in namespace {}{}",
            self.namespace,
            victim.map(|victim| format!(" on a node other than {victim}")).unwrap_or_default()
        );
        Ok(pods)
    }

    pub fn create_pod(&self, pod: Value) -> Result<()> {
        let namespace = self.namespace.clone();
        self.query(None, async move |client| {
            client.create::<Value>(PODS, &namespace, &pod).await?;
            Ok(())
        })
    }

    /// Deletes the pods of every namespace that have this label.
    pub fn delete_pods(&self, label: &'static str) -> Result<()> {
        let params = ListParams { label_selector: label.to_owned(), ..ListParams::default() };
        self.query(None, async move |client| {
            for pod in client.list::<Value>(PODS, "", &params).await?.items {
                let field = |name: &str| pod["metadata"][name].as_str().unwrap_or_default();
                let options = DeleteOptions::default();
                client.delete(PODS, field("namespace"), field("name"), &options).await?;
            }
            Ok(())
        })
    }

    /// The name and namespace of the Service that is the host of `uri`.
    fn service_name(&self, uri: &Uri) -> Result<(String, String)> {
        let host = uri.host().unwrap_or_default();
        match host.split('.').collect::<Vec<_>>()[..] {
            [name] => Ok((name.to_owned(), self.namespace.clone())),
            [name, namespace] | [name, namespace, "svc", ..] => {
                Ok((name.to_owned(), namespace.to_owned()))
            }
            _ => bail!("{host} is not SERVICE or SERVICE.NAMESPACE"),
        }
    }

    /// The number of a Service's endpoints in the family of its `cluster_ip`.
    pub fn count_endpoints(&self, uri: &Uri, cluster_ip: IpAddr) -> Result<usize> {
        let (name, namespace) = self.service_name(uri)?;
        let label_selector = format!("kubernetes.io/service-name={name}");
        let params = ListParams { label_selector, ..ListParams::default() };
        let slices = self.query(None, async move |client| {
            Ok(client.list::<Value>(ENDPOINT_SLICES, &namespace, &params).await?.items)
        })?;
        let family = if cluster_ip.is_ipv4() { "IPv4" } else { "IPv6" };
        let slices = slices.iter().filter(|slice| slice["addressType"] == family);
        Ok(slices.filter_map(|slice| slice["endpoints"].as_array()).map(Vec::len).sum())
    }

    /// The cluster IP and port that the requests for `uri` go to.
    pub fn service_address(&self, uri: &Uri) -> Result<SocketAddr> {
        let host = uri.host().unwrap_or_default();
        let port = uri.port_u16().unwrap_or(80);
        let (name, namespace) = self.service_name(uri)?;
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

impl ReadyPod {
    /// `None` unless the pod is Ready and not terminating.
    fn from_object(pod: &Value) -> Option<Self> {
        let metadata = &pod["metadata"];
        let is_ready = pod["status"]["conditions"]
            .as_array()?
            .iter()
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
        let container = metadata["annotations"]["kubectl.kubernetes.io/default-container"]
            .as_str()
            .or(pod["spec"]["containers"][0]["name"].as_str())?;
        let mut statuses = pod["status"]["containerStatuses"].as_array().into_iter().flatten();
        let container_id = statuses
            .find(|status| status["name"] == container)
            .and_then(|status| Some(status["containerID"].as_str()?.split_once("://")?.1));
        let pod = Self {
            name: metadata["name"].as_str()?.to_owned(),
            uid: metadata["uid"].as_str()?.to_owned(),
            node: pod["spec"]["nodeName"].as_str()?.to_owned(),
            container_id: container_id.unwrap_or_default().to_owned(),
        };
        (is_ready && metadata["deletionTimestamp"].is_null()).then_some(pod)
    }
}
