//! Serves the nodes' ingress ports on the host's 127.0.0.1, to which `NAME.localhost` resolves.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use anyhow::Result;
use kontiki_api::resources::NODES;
use kontiki_client::{
    Client,
    reflector::{Reflector, ReflectorOptions},
};
use kontiki_host::files::write_atomically;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    AcceptedConnection, Target, accept, backends::Backends, bind_listener, services::ForwardedPorts,
};
use crate::paths::Paths;

/// A port that is in use is replaced with one from this offset on: 18080 for 80. Development
/// servers often use 8080.
const FALLBACK_OFFSET: u16 = 18_000;
const FALLBACK_COUNT: u16 = 20;

/// The nodes that serve each port.
pub type NodesByPort = BTreeMap<u16, Vec<Ipv4Addr>>;

/// The ingress ports of a Node, each with its address.
#[derive(Deserialize)]
#[serde(from = "Value")]
struct Node(Vec<(u16, Ipv4Addr)>);

impl From<Value> for Node {
    fn from(node: Value) -> Self {
        let addresses = node["status"]["addresses"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|entry| entry["type"] == "InternalIP");
        let address = addresses
            .filter_map(|entry| entry["address"].as_str())
            .find_map(|text| text.parse::<Ipv4Addr>().ok());
        let ports = node["metadata"]["annotations"][kontiki_routes::PORTS_ANNOTATION]
            .as_str()
            .unwrap_or_default();
        Self(ports.split(',').filter_map(|port| port.parse::<u16>().ok().zip(address)).collect())
    }
}

/// Keeps `ingress_nodes` current until `cancel`.
pub(super) async fn watch_nodes(
    client: Client,
    ingress_nodes: watch::Sender<NodesByPort>,
    cancel: CancellationToken,
) {
    let changed = Arc::new(Notify::new());
    let notify = Arc::clone(&changed);
    let nodes: Reflector<Node> = Reflector::start(
        client,
        NODES,
        ReflectorOptions::default(),
        move |_| notify.notify_one(),
        cancel.clone(),
    );
    while cancel.run_until_cancelled(changed.notified()).await.is_some() {
        let mut current = NodesByPort::new();
        for (port, address) in nodes.list().iter().flat_map(|node| &node.0) {
            current.entry(*port).or_default().push(*address);
        }
        ingress_nodes
            .send_if_modified(|published| std::mem::replace(published, current) != *published);
    }
}

pub(super) fn backends(ingress_nodes: &NodesByPort, port: u16) -> Arc<Backends> {
    Arc::new(Backends {
        nodes: ingress_nodes.get(&port).cloned().unwrap_or_default(),
        ..Backends::default()
    })
}

/// Keeps a host port for each served port until one of the channels closes. It yields the host
/// ports in `services`. Each port is also opened on the `public` addresses.
pub(super) async fn listen(
    paths: Paths,
    public: Vec<IpAddr>,
    mut ingress_nodes: watch::Receiver<NodesByPort>,
    mut services: watch::Receiver<ForwardedPorts>,
    connections: mpsc::Sender<AcceptedConnection>,
) {
    let mut listeners = BTreeMap::<u16, (SocketAddr, DropGuard)>::new();
    // Until the Services are known, any port may belong to one.
    if services.changed().await.is_err() {
        return;
    }
    loop {
        let desired = ingress_nodes.borrow_and_update().clone();
        let service_ports = services.borrow_and_update().ports.clone();
        let is_free =
            |address: &SocketAddr| service_ports.iter().all(|port| port.address != *address);
        listeners.retain(|port, (address, _)| desired.contains_key(port) && is_free(address));
        for port in
            desired.into_keys().filter(|port| !listeners.contains_key(port)).collect::<Vec<_>>()
        {
            let listener =
                candidates(port).filter(is_free).find_map(|address| bind_listener(address).ok());
            if let Some(listener) = listener
                && let Ok(address) = listener.local_addr()
            {
                let stop = CancellationToken::new();
                tokio::spawn(accept(
                    listener,
                    Target::Ingress(port),
                    connections.clone(),
                    stop.clone(),
                ));
                for public in public.iter().map(|public| SocketAddr::new(*public, address.port())) {
                    match bind_listener(public) {
                        Ok(listener) => {
                            tokio::spawn(accept(
                                listener,
                                Target::Ingress(port),
                                connections.clone(),
                                stop.clone(),
                            ));
                        }
                        Err(error) => {
                            tracing::warn!(
                                address = %public,
                                %error,
                                "cannot listen for the ingress",
                            );
                        }
                    }
                }
                listeners.insert(port, (address, stop.drop_guard()));
            }
        }
        if let Err(error) = save(
            &paths,
            &listeners.iter().map(|(port, (address, _))| (*port, address.port())).collect(),
        ) {
            tracing::warn!("`kontiki status` cannot show the ingress ports: {error:#}");
        }
        tokio::select! {
            changed = ingress_nodes.changed() => if changed.is_err() { return },
            changed = services.changed() => if changed.is_err() { return },
        }
    }
}

/// The host addresses to try for a port. The kernel selects the port of the last one.
fn candidates(port: u16) -> impl Iterator<Item = SocketAddr> {
    let fallbacks =
        (0..FALLBACK_COUNT).filter_map(move |step| port.checked_add(FALLBACK_OFFSET + step));
    [port]
        .into_iter()
        .chain(fallbacks)
        .chain([0])
        .map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
}

fn save(paths: &Paths, ports: &BTreeMap<u16, u16>) -> Result<()> {
    if *ports == host_ports(paths) {
        Ok(())
    } else {
        write_atomically(&paths.ingress_ports(), &serde_json::to_vec(ports)?, 0o644)
    }
}

/// The host port of each ingress port, as the supervisor last saved them.
pub fn host_ports(paths: &Paths) -> BTreeMap<u16, u16> {
    std::fs::read(paths.ingress_ports())
        .ok()
        .and_then(|json| serde_json::from_slice(&json).ok())
        .unwrap_or_default()
}
