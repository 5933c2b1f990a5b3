//! The ports that Kontiki listens on, which no Service may take.

use kontiki_kubelet::network::routes::Mode;
use kontiki_proxy::reserved::{Port, ReservedPorts};

use super::{HEALTH_PORT, Options};
use crate::server::{CONTROLLERS_PORT, SCHEDULER_PORT};

/// The kubelet's default port, and the service proxy's metrics and health check ports.
const AGENT_PORTS: [u16; 3] = [10250, 10249, 10256];
/// The store's default client and peer ports. An agent has no access to the ports that the servers
/// are configured with.
const STORE_PORTS: [u16; 2] = [2379, 2380];

/// Returns Kontiki's fixed TCP and UDP ports plus the given TCP ports.
pub fn fixed_ports_with(tcp: impl IntoIterator<Item = u16>) -> Vec<Port> {
    let tcp = tcp.into_iter().chain(AGENT_PORTS).chain(STORE_PORTS).chain([
        HEALTH_PORT,
        CONTROLLERS_PORT,
        SCHEDULER_PORT,
    ]);
    let udp =
        Mode::TUNNELS.into_iter().filter_map(Mode::port).chain([kontiki_proxy::detector::PORT]);
    tcp.map(|port| ("TCP", port)).chain(udp.map(|port| ("UDP", port))).collect()
}

pub(super) fn reserved(options: &Options) -> ReservedPorts {
    let mut reserved = options.reserved.clone();
    // Take the API port from the first URL, because the last URL may point to a load balancer on a
    // common port such as 443.
    let api_port =
        options.servers.first().and_then(|url| url.parse::<http::Uri>().ok()?.port_u16());
    reserved.ports.extend(fixed_ports_with(api_port.into_iter().chain([options.port])));
    reserved.servers.extend(&options.node_ips);
    reserved
}
