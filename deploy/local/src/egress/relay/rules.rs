//! The routes and nftables rules of the link namespace that deliver outbound traffic to the relay.

use std::{
    fs, io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

use anyhow::{Context, Result, bail};
use kontiki_kubelet::network::{
    host_ports,
    namespace::{add_address, get_link_index},
};
use rtnetlink::{
    Handle, RouteMessageBuilder,
    packet_route::route::{RouteScope, RouteType},
};

use crate::{
    egress::destination::{HOST_ADDRESS, Networks, link_networks},
    link::BRIDGE,
};

/// Packet mark of a SYN that the relay resends to have it accepted.
pub const ACCEPT_MARK: u32 = 1;
/// Packet mark of a SYN that the relay resends to have it answered with a reset.
pub const RESET_MARK: u32 = 2;

/// The relay's listening addresses in one IP family.
pub struct Listeners {
    pub tcp: SocketAddr,
    pub udp: SocketAddr,
}

/// Configures the calling thread's namespace. Idempotent.
pub async fn install(handle: &Handle, networks: &Networks, listeners: &[Listeners]) -> Result<()> {
    if let Err(error) = host_ports::apply(&ruleset(networks, listeners)) {
        // Join nft's multi-line error into one line, because `kontiki up` prints only the last line
        // of the supervisor's log.
        bail!(
            "add rules that need the kernel module nft_tproxy: {}",
            format!("{error:#}").replace('\n', " ")
        );
    }
    let added =
        add_address(handle, get_link_index(handle, BRIDGE).await?, HOST_ADDRESS.into(), 32).await;
    added.context("add the host's address to the link")?;
    let loopback = get_link_index(handle, "lo").await?;
    for family in listeners {
        // `local default dev lo`, in the main table so that the bridge's more specific route wins.
        let route = if family.tcp.is_ipv4() {
            RouteMessageBuilder::<Ipv4Addr>::new()
                .kind(RouteType::Local)
                .scope(RouteScope::Host)
                .output_interface(loopback)
                .build()
        } else {
            RouteMessageBuilder::<Ipv6Addr>::new()
                .kind(RouteType::Local)
                .output_interface(loopback)
                .build()
        };
        handle
            .route()
            .add(route)
            .replace()
            .execute()
            .await
            .context("add the link's local default route")?;
    }
    Ok(())
}

/// Disables `br_netfilter`, which Docker loads, in the calling thread's network namespace. The
/// module runs the prerouting hook inside the bridge, and the socket that `tproxy` assigns at that
/// point is lost before the packet reaches the IP layer.
pub fn disable_bridge_netfilter() -> io::Result<()> {
    for path in [
        "/proc/sys/net/bridge/bridge-nf-call-iptables",
        "/proc/sys/net/bridge/bridge-nf-call-ip6tables",
    ] {
        if fs::read_to_string(path).is_ok_and(|value| value.trim() != "0") {
            fs::write(path, "0")
                .map_err(|error| io::Error::new(error.kind(), format!("write {path}: {error}")))?;
        }
    }
    Ok(())
}

fn ruleset(networks: &Networks, listeners: &[Listeners]) -> String {
    let family = |is_ipv4: bool| if is_ipv4 { "ip" } else { "ip6" };
    let for_cluster = |verdict: &str| -> String {
        networks
            .cidrs()
            .iter()
            .map(|cidr| format!("{} daddr {cidr} {verdict}\n", family(cidr.addr().is_ipv4())))
            .collect()
    };
    let tproxy = |selector: &str, address: fn(&Listeners) -> SocketAddr| -> String {
        listeners
            .iter()
            .map(address)
            .map(|to| format!("{selector} tproxy {} to {to} accept\n", family(to.is_ipv4())))
            .collect()
    };
    let [link_v4, link_v6] = link_networks();
    let skip_link = format!(
        "iifname != \"{BRIDGE}\" accept
         meta pkttype != host accept
         ip daddr != {HOST_ADDRESS} ip daddr {link_v4} accept
         ip6 daddr {{ {link_v6}, fe80::/10 }} accept"
    );
    let skip_cluster = for_cluster("accept");
    let drop_cluster = for_cluster("drop");
    let to_tcp =
        tproxy(&format!("iifname \"lo\" meta mark {ACCEPT_MARK} meta l4proto tcp"), |family| {
            family.tcp
        });
    let to_udp = tproxy("meta l4proto udp", |family| family.udp);
    format!(
        "table inet kontiki-egress {{}}
         delete table inet kontiki-egress
         table inet kontiki-egress {{
           chain intercept {{
             type filter hook prerouting priority mangle
             {to_tcp}
             {skip_link}
             {skip_cluster}
             {to_udp}
           }}
           chain input {{
             type filter hook input priority filter
             iifname \"lo\" meta mark {RESET_MARK} reject with tcp reset
             {skip_link}
             # Dropped, not rejected: a retransmission succeeds once the node has its route or Service rule.
             {drop_cluster}
             # The relay has captured the SYN and resends it with a mark.
             tcp flags & (syn | ack) == syn drop
             meta l4proto {{ tcp, udp }} accept
             ip daddr {HOST_ADDRESS} accept
             icmp type destination-unreachable accept
             icmpv6 type packet-too-big accept
             # Otherwise this namespace would answer a ping to any address.
             reject with icmpx type admin-prohibited
           }}
         }}\n"
    )
}
