//! A VXLAN tunnel to the pods of other nodes, and the firewall rules of all tunnels.
//!
//! One interface serves all nodes, because each route specifies its remote endpoint. It uses
//! VXLAN-GPE, which carries packets without Ethernet headers. Any host that can send such datagrams
//! can spoof any pod. Invariant: the firewall rules are installed before the interface is created.
//! They accept and forward tunnel datagrams only from nodes, never from pods.
//!
//! <https://docs.kernel.org/networking/vxlan.html>

use std::{
    fmt::Write as _,
    net::{IpAddr, UdpSocket},
};

use anyhow::{Result, bail};
use rtnetlink::{
    LinkVxlan, RouteMessageBuilder,
    packet_route::{
        link::LinkMessage,
        route::{RouteIp6Tunnel, RouteIp6TunnelFlags, RouteIpTunnel},
    },
};

use super::wireguard;

/// Name of the VXLAN interface and of its nftables table.
pub const NAME: &str = "kontiki-pods";
/// The tunnel's UDP port.
pub const PORT: u16 = 4790;
/// The VXLAN network identifier.
const VNI: u64 = 1;

/// The configuration of the local tunnel endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalEndpoint {
    /// Addresses of this node.
    pub addresses: Vec<IpAddr>,
    /// Source addresses for traffic from the node to remote pods, so that replies also use the
    /// tunnel.
    pub sources: Vec<IpAddr>,
    /// Addresses of all nodes.
    pub nodes: Vec<IpAddr>,
    /// The MTU of the tunnels' interfaces.
    pub mtu: u32,
}

impl LocalEndpoint {
    /// The source address for tunnel packets to `node`, whose firewall accepts only node addresses.
    fn source_address(&self, node: IpAddr) -> Option<IpAddr> {
        self.addresses.iter().copied().find(|source| source.is_ipv4() == node.is_ipv4())
    }

    /// Whether a tunnel is needed: the kernel rejected `node` as an off-link gateway, but it is
    /// routable. False while this node's address is missing, for example during a change, because
    /// every node is then off-link.
    pub fn needs_tunnel(&self, route_error: &rtnetlink::Error, node: IpAddr) -> bool {
        let (rtnetlink::Error::NetlinkError(error), Some(source)) =
            (route_error, self.source_address(node))
        else {
            return false;
        };
        let is_off_link =
            [-nix::libc::ENETUNREACH, -nix::libc::EHOSTUNREACH].contains(&error.raw_code());
        // Connecting a UDP socket only looks up the route and sends nothing.
        is_off_link
            && UdpSocket::bind((source, 0)).and_then(|socket| socket.connect((node, PORT))).is_ok()
    }
}

/// The request that creates the interface.
pub fn link() -> LinkMessage {
    LinkVxlan::new(NAME, 0).port(PORT).collect_metadata(true).gpe().learning(false).build()
}

/// Adds VXLAN encapsulation to a route, with `node` as the remote endpoint.
pub fn encapsulate(
    route: RouteMessageBuilder<IpAddr>,
    endpoint: &LocalEndpoint,
    node: IpAddr,
) -> Result<RouteMessageBuilder<IpAddr>> {
    Ok(match (endpoint.source_address(node), node) {
        (Some(IpAddr::V4(source)), IpAddr::V4(node)) => route.encap_ip(vec![
            RouteIpTunnel::Id(VNI),
            RouteIpTunnel::Destination(node),
            RouteIpTunnel::Source(source),
        ]),
        (Some(IpAddr::V6(source)), IpAddr::V6(node)) => {
            route.encap_ip6(vec![
                RouteIp6Tunnel::Id(VNI),
                RouteIp6Tunnel::Destination(node),
                RouteIp6Tunnel::Source(source),
                // IPv6 drops UDP datagrams without a checksum.
                RouteIp6Tunnel::Flags(RouteIp6TunnelFlags::Checksum),
            ])
        }
        _ => bail!("this node has no address from which it could reach {node}"),
    })
}

/// Builds the nftables table that accepts VXLAN traffic only from `nodes`, and masquerades this
/// node's traffic to an address that remote pods can reply to. It also clamps the TCP MSS of pods
/// whose MTU is larger than the tunnel's. Pure.
pub(super) fn firewall_rules(nodes: &[IpAddr]) -> String {
    // A packet that a Service has DNATed can have a node's source address although a pod sent it.
    let dnat_match = format!("udp dport {PORT} ct status dnat");
    let mut input_rules = format!("    {dnat_match} drop\n");
    let mut prerouting_rules = String::new();
    for (ip, family, is_v4) in [("ip", "ipv4", true), ("ip6", "ipv6", false)] {
        let node_set: Vec<String> =
            nodes.iter().filter(|node| node.is_ipv4() == is_v4).map(ToString::to_string).collect();
        let node_set = node_set.join(", ");
        // Writing to a String cannot fail.
        if node_set.is_empty() {
            let _ = writeln!(input_rules, "    udp dport {PORT} meta nfproto {family} drop");
        } else {
            let _ =
                writeln!(input_rules, "    udp dport {PORT} {ip} saddr != {{ {node_set} }} drop");
            // Forward another node's tunnel packets only if they pass a reverse path check, because
            // a pod can spoof its source address.
            let forwarded_match =
                format!("udp dport {PORT} {ip} daddr {{ {node_set} }} fib daddr type != local");
            let _ = writeln!(prerouting_rules, "    {dnat_match} {ip} daddr {{ {node_set} }} drop");
            let _ = writeln!(
                prerouting_rules,
                "    {forwarded_match} {ip} saddr != {{ {node_set} }} drop"
            );
            let _ = writeln!(
                prerouting_rules,
                "    {forwarded_match} fib saddr . iif oif missing drop"
            );
        }
    }
    let tunnels = format!("{{ {NAME}, {} }}", wireguard::NAME);
    let clamp = "tcp flags & syn == syn tcp option maxseg size set rt mtu";
    format!(
        "table inet {NAME}\n\
         delete table inet {NAME}\n\
         table inet {NAME} {{\n\
         \x20 chain arriving {{\n    type filter hook input priority -5; policy accept;\n\
         {input_rules}  }}\n\
         \x20 chain passing {{\n    type filter hook prerouting priority -5; policy accept;\n\
         {prerouting_rules}  }}\n\
         \x20 chain clamp {{\n    type filter hook forward priority mangle; policy accept;\n\
         \x20   iifname {tunnels} {clamp}\n    oifname {tunnels} {clamp}\n  }}\n\
         \x20 chain leaving {{\n    type nat hook postrouting priority 90; policy accept;\n\
         \x20   oifname {tunnels} fib saddr type local masquerade\n  }}\n\
         }}\n"
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn firewall_accepts_vxlan_only_from_nodes() {
        let rules_for = |nodes: &[&str]| {
            firewall_rules(&nodes.iter().map(|node| node.parse().unwrap()).collect::<Vec<_>>())
        };
        let ipv4_only = rules_for(&["10.1.0.5", "10.2.0.5"]);
        for rule in [
            "udp dport 4790 ct status dnat drop",
            "udp dport 4790 ct status dnat ip daddr { 10.1.0.5, 10.2.0.5 } drop",
            "udp dport 4790 ip saddr != { 10.1.0.5, 10.2.0.5 } drop",
            "udp dport 4790 meta nfproto ipv6 drop",
            "udp dport 4790 ip daddr { 10.1.0.5, 10.2.0.5 } fib daddr type != local ip saddr != { \
             10.1.0.5, 10.2.0.5 } drop",
            "udp dport 4790 ip daddr { 10.1.0.5, 10.2.0.5 } fib daddr type != local fib saddr . \
             iif oif missing drop",
        ] {
            assert!(ipv4_only.contains(rule), "{ipv4_only}");
        }
        let dual_stack = rules_for(&["10.1.0.5", "fd00::5"]);
        assert!(
            dual_stack.contains("ip6 saddr != { fd00::5 } drop") && !dual_stack.contains("nfproto"),
            "{dual_stack}"
        );
    }
}
