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
const NUMBER: u64 = 1;

/// The configuration of the local tunnel endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalEndpoint {
    /// Addresses of this node.
    pub own: Vec<IpAddr>,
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
    fn own(&self, node: IpAddr) -> Option<IpAddr> {
        self.own.iter().copied().find(|own| own.is_ipv4() == node.is_ipv4())
    }

    /// Whether a tunnel is needed: the kernel rejected `node` as an off-link gateway, but it is
    /// routable. False while this node's address is missing, for example during a change, because
    /// every node is then off-link.
    pub fn is_needed(&self, refusal: &rtnetlink::Error, node: IpAddr) -> bool {
        let (rtnetlink::Error::NetlinkError(error), Some(own)) = (refusal, self.own(node)) else {
            return false;
        };
        let is_no_neighbour =
            [-nix::libc::ENETUNREACH, -nix::libc::EHOSTUNREACH].contains(&error.raw_code());
        // Connecting a UDP socket only looks up the route and sends nothing.
        is_no_neighbour
            && UdpSocket::bind((own, 0)).and_then(|socket| socket.connect((node, PORT))).is_ok()
    }
}

/// The request that creates the interface.
pub fn link() -> LinkMessage {
    LinkVxlan::new(NAME, 0).port(PORT).collect_metadata(true).gpe().learning(false).build()
}

/// Adds VXLAN encapsulation to a route, with `node` as the remote endpoint.
pub fn encapsulate(
    route: RouteMessageBuilder<IpAddr>,
    end: &LocalEndpoint,
    node: IpAddr,
) -> Result<RouteMessageBuilder<IpAddr>> {
    Ok(match (end.own(node), node) {
        (Some(IpAddr::V4(own)), IpAddr::V4(node)) => route.encap_ip(vec![
            RouteIpTunnel::Id(NUMBER),
            RouteIpTunnel::Destination(node),
            RouteIpTunnel::Source(own),
        ]),
        (Some(IpAddr::V6(own)), IpAddr::V6(node)) => {
            route.encap_ip6(vec![
                RouteIp6Tunnel::Id(NUMBER),
                RouteIp6Tunnel::Destination(node),
                RouteIp6Tunnel::Source(own),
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
pub(super) fn guard(nodes: &[IpAddr]) -> String {
    // A packet that a Service has DNATed can have a node's source address although a pod sent it.
    let led = format!("udp dport {PORT} ct status dnat");
    let mut arriving = format!("    {led} drop\n");
    let mut passing = String::new();
    for (ip, family, is_v4) in [("ip", "ipv4", true), ("ip6", "ipv6", false)] {
        let own: Vec<String> =
            nodes.iter().filter(|node| node.is_ipv4() == is_v4).map(ToString::to_string).collect();
        let own = own.join(", ");
        // Writing to a String cannot fail.
        if own.is_empty() {
            let _ = writeln!(arriving, "    udp dport {PORT} meta nfproto {family} drop");
        } else {
            let _ = writeln!(arriving, "    udp dport {PORT} {ip} saddr != {{ {own} }} drop");
            // Forward another node's tunnel packets only if they pass a reverse path check, because
            // a pod can spoof its source address.
            let elsewhere =
                format!("udp dport {PORT} {ip} daddr {{ {own} }} fib daddr type != local");
            let _ = writeln!(passing, "    {led} {ip} daddr {{ {own} }} drop");
            let _ = writeln!(passing, "    {elsewhere} {ip} saddr != {{ {own} }} drop");
            let _ = writeln!(passing, "    {elsewhere} fib saddr . iif oif missing drop");
        }
    }
    let tunnels = format!("{{ {NAME}, {} }}", wireguard::NAME);
    let clamp = "tcp flags & syn == syn tcp option maxseg size set rt mtu";
    format!(
        "table inet {NAME}\n\
         delete table inet {NAME}\n\
         table inet {NAME} {{\n\
         \x20 chain arriving {{\n    type filter hook input priority -5; policy accept;\n\
         {arriving}  }}\n\
         \x20 chain passing {{\n    type filter hook prerouting priority -5; policy accept;\n\
         {passing}  }}\n\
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
        let of = |nodes: &[&str]| {
            guard(&nodes.iter().map(|node| node.parse().unwrap()).collect::<Vec<_>>())
        };
        let four = of(&["10.1.0.5", "10.2.0.5"]);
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
            assert!(four.contains(rule), "{four}");
        }
        let both = of(&["10.1.0.5", "fd00::5"]);
        assert!(
            both.contains("ip6 saddr != { fd00::5 } drop") && !both.contains("nfproto"),
            "{both}"
        );
    }
}
