//! With default settings, small and large pod and Service traffic passes in every topology.

use anyhow::Result;
use kontiki_chaos_tests::{host::Host, suites::Case};

use super::{Pair, drop_packets, on_router};

/// Scripts that reshape the flat network before the cluster starts.
struct Topology {
    name: &'static str,
    router: &'static str,
    server: &'static str,
    agent: &'static str,
    /// Matches the packets that the switch drops.
    dropped: Option<&'static str>,
}

const FLAT: Topology = Topology { name: "flat", router: "", server: "", agent: "", dropped: None };
const ROUTED: Topology = Topology {
    name: "routed",
    router: "ip address add 198.51.100.254/24 dev lan",
    agent: "ip address flush eth0; ip address add 198.51.100.2/24 dev eth0; ip route add default \
            via 198.51.100.254",
    ..FLAT
};
const FORWARDING: &str = "cd /proc/sys/net/ipv4; echo 1 >ip_forward; echo 0 \
                          >conf/all/send_redirects; echo 0 >conf/lan/send_redirects";

const TOPOLOGIES: &[Topology] = &[
    FLAT,
    Topology {
        name: "address_checking",
        dropped: Some("ip saddr != 192.0.2.0/24 drop; ip daddr != 192.0.2.0/24"),
        ..FLAT
    },
    ROUTED,
    Topology {
        name: "host_prefixes",
        server: "ip address flush eth0; ip address add 192.0.2.1/32 dev eth0; ip route add \
                 default via 192.0.2.254 dev eth0 onlink",
        agent: "ip address flush eth0; ip address add 192.0.2.2/32 dev eth0; ip route add default \
                via 192.0.2.254 dev eth0 onlink",
        ..FLAT
    },
    // Asymmetric: the agent is on-link for the server, but reaches the server through the router.
    Topology {
        name: "several_interfaces",
        router:
            "ip address add 198.51.100.254/24 dev lan; server=$(ip link | grep -om1 'port[0-9]*')
                 ip link add second up master lan type veth peer name eth1 netns ${server#port}",
        server: "echo 2 >/proc/sys/net/ipv4/conf/all/rp_filter; ip address add 198.51.100.1/24 \
                 dev eth1; ip link set eth1 up",
        ..ROUTED
    },
    Topology {
        name: "small_mtu_without_icmp",
        router: "ip link set lan mtu 1400; ip address add 198.51.100.254/24 dev lan",
        server: "ip link set eth0 mtu 1400",
        agent: "ip link set eth0 mtu 1400; ip address flush eth0
                ip address add 198.51.100.2/24 dev eth0; ip route add default via 198.51.100.254",
        dropped: Some("ip protocol icmp"),
    },
];

pub fn cases() -> impl Iterator<Item = Case> {
    TOPOLOGIES.iter().map(|topology| {
        Case::new(format!("topologies::{}", topology.name), move |host| check(host, topology))
    })
}

fn check(host: &Host, topology: &Topology) -> Result<()> {
    let pair = Pair::boot(host)?;
    on_router(FORWARDING).and(on_router(topology.router))?;
    pair.server.shell(topology.server).and(pair.agent.shell(topology.agent))?;
    topology.dropped.map_or(Ok(()), drop_packets)?;
    let pair = pair.start("", "")?;
    pair.check_traffic()?;
    pair.wait_healthy()
}
