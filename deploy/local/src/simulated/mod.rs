//! A cluster that needs no privileges: its servers are real, and run as plain processes on loopback
//! addresses. In place of each agent, a simulated one registers the node and reports its pods as
//! Ready.

mod kubelet_api;
mod node;
mod pods;

use std::net::{Ipv4Addr, TcpListener};

use anyhow::{Context, Result, bail};
use kontiki_client::Client;
use tokio_util::sync::CancellationToken;

use crate::{
    forwarder::services,
    paths::Paths,
    provision,
    spec::{ClusterSpec, IpFamily, Loopback, Ports, Runtime},
};

/// The subcommand of a simulated agent.
pub(crate) const SUBCOMMAND: &str = "node-simulate";
/// The ports to choose from: below those of outgoing connections, and below the node ports of other
/// clusters.
const PORT_RANGE: std::ops::Range<u16> = 20_000..30_000;
const PORT_ATTEMPTS: usize = 1000;

/// Rejects the settings that only real nodes can honour.
pub(crate) fn check(spec: &ClusterSpec) -> Result<()> {
    let settings = [
        ("--runtime", spec.runtime != Runtime::Embedded),
        ("--ip-family", spec.ip_family != IpFamily::Ipv4),
        ("--max-agents", spec.max_agents.is_some()),
        ("--enable-process-runtime", spec.process_runtime == Some(true)),
        ("--load-balancer-pool", !spec.load_balancer_pool.is_empty()),
        ("--reset-connections", spec.reset_connections == Some(true)),
        ("--failover-after", spec.failover_after.as_ref().is_some_and(|delay| delay != "never")),
    ];
    match settings.into_iter().find(|(_, is_set)| *is_set) {
        Some((flag, _)) => {
            bail!("{flag} needs real nodes, and those of cluster {} are simulated", spec.name)
        }
        None => Ok(()),
    }
}

/// Chooses the addresses and free ports of a new cluster. With `has_port`, it keeps the API's port
/// on the host.
pub(crate) fn allocate(spec: &mut ClusterSpec, has_port: bool) -> Result<()> {
    // The sockets stay open until all ports are chosen, so that none is chosen twice.
    let mut listeners = Vec::new();
    let mut free_port = || {
        let mut candidates = (0..PORT_ATTEMPTS).map(|_| rand::random_range(PORT_RANGE));
        let bind = |port: u16| Some((port, TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).ok()?));
        let (port, listener) =
            candidates.find_map(bind).context("this machine has no free port")?;
        listeners.push(listener);
        anyhow::Ok(port)
    };
    let ports = Ports {
        api: free_port()?,
        store_client: free_port()?,
        store_peer: free_port()?,
        kubelet: free_port()?,
    };
    if !has_port {
        spec.port = free_port()?;
    }
    // LoadBalancer addresses have a second octet below 128 as long as their cluster's API port is
    // below 32768.
    spec.loopback =
        Some(Loopback { prefix: [127, rand::random_range(128..255), rand::random()], ports });
    Ok(())
}

/// Runs a simulated agent until `cancel`.
pub async fn run(cluster: &str, name: &str, cancel: CancellationToken) -> Result<()> {
    let paths = Paths::new(cluster)?;
    let spec = provision::read_spec(&paths)?;
    let node = spec.find_node(name)?;
    tracing::info!("{name} is simulated: its pods become Ready and run nothing");
    let transport = services::transport(&paths, spec.api_servers())?;
    let client = Client::new(transport.clone(), "kontiki-simulated-node");
    let work = async {
        let report = node::run_heartbeats(&client, &transport, &paths, &spec, &node);
        let serve = kubelet_api::serve(&paths, &node, spec.ports().kubelet);
        tokio::try_join!(
            Box::pin(report),
            Box::pin(serve),
            Box::pin(pods::run(&client, &node, &cancel))
        )
        .map(drop)
    };
    cancel.run_until_cancelled(work).await.unwrap_or(Ok(()))
}

/// The current time as a `metav1.Time`.
fn now() -> String {
    format!("{:.0}", jiff::Timestamp::now())
}
