//! Decides which destination addresses are relayed to the host's network. No I/O.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use crate::spec::{
    ClusterSpec, LINK_ADDRESS, LINK_NETWORK_V6, LINK_PREFIX, LINK_PREFIX_LENGTH,
    LINK_PREFIX_LENGTH_V6,
};

/// The link address at which pods and nodes reach the host. It differs from [`LINK_ADDRESS`], where
/// the egress DNS server and proxy listen, so that ports 53 and 3128 of the host stay reachable.
pub const HOST_ADDRESS: Ipv4Addr =
    Ipv4Addr::new(LINK_PREFIX[0], LINK_PREFIX[1], LINK_PREFIX[2], 254);
/// The names of [`HOST_ADDRESS`].
pub const HOST_NAMES: [&str; 2] = ["host.kontiki.internal", "host.docker.internal"];

/// Where the relay sends traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// To one of the host's own addresses.
    Host,
    /// To the requested address, through the host's routes.
    External,
}

/// The IPv4 and IPv6 networks of the link.
pub fn link_networks() -> [IpNet; 2] {
    let v4 = Ipv4Net::new_assert(LINK_ADDRESS, LINK_PREFIX_LENGTH).trunc();
    [v4.into(), Ipv6Net::new_assert(LINK_NETWORK_V6, LINK_PREFIX_LENGTH_V6).into()]
}

/// Whether an address belongs to the link.
pub fn is_on_link(address: IpAddr) -> bool {
    link_networks().iter().any(|network| network.contains(&address))
}

/// The pod and Service CIDRs of a cluster.
#[derive(Clone, Debug)]
pub struct Networks(Vec<IpNet>);

impl Networks {
    /// Fails if a CIDR of the spec is invalid.
    pub fn from_spec(spec: &ClusterSpec) -> Result<Self> {
        let cidrs = format!("{},{}", spec.pod_cidrs(), spec.service_cidrs());
        let parse = |cidr: &str| {
            cidr.trim().parse::<IpNet>().with_context(|| format!("the cluster's CIDR {cidr:?}"))
        };
        cidrs.split(',').map(|cidr| Ok(parse(cidr)?.trunc())).collect::<Result<_>>().map(Self)
    }

    /// Pod CIDRs, then Service CIDRs.
    pub fn cidrs(&self) -> &[IpNet] {
        &self.0
    }

    /// Whether an address belongs to a pod, a Service or the link.
    pub fn contains(&self, address: IpAddr) -> bool {
        is_on_link(address) || self.0.iter().any(|network| network.contains(&address))
    }

    /// Returns `None` for an address that must not be contacted from the host's namespace.
    pub fn destination(&self, address: IpAddr) -> Option<Destination> {
        if address == HOST_ADDRESS {
            return Some(Destination::Host);
        }
        (is_routable(address) && !self.contains(address)).then_some(Destination::External)
    }
}

/// Whether an address is routable unicast. Excludes every form that could reach loopback, such as
/// 0.0.0.0 and IPv4-mapped addresses.
pub fn is_routable(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => {
            v4.octets()[0] != 0 && !v4.is_loopback() && !v4.is_multicast() && !v4.is_broadcast()
        }
        // `to_ipv4` matches `::`, `::1`, and IPv4-mapped and IPv4-compatible addresses.
        IpAddr::V6(v6) => {
            v6.to_ipv4().is_none() && !v6.is_multicast() && !v6.is_unicast_link_local()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::IpFamily;

    #[test]
    fn loopback_and_the_clusters_own_networks_are_never_relayed() {
        let networks = Networks::from_spec(&ClusterSpec {
            ip_family: IpFamily::Dual,
            ..ClusterSpec::new("c", 1, 0, 1)
        })
        .unwrap();
        let destination = |address: &str| networks.destination(address.parse().unwrap());
        let loopback = "127.0.0.1 127.0.0.53 0.0.0.0 0.1.2.3 :: ::1 ::ffff:127.0.0.1 \
                        ::ffff:0.0.0.0 ::127.0.0.1";
        let cluster = "10.89.0.1 10.89.0.11 10.244.3.4 10.96.0.1 ::ffff:10.96.0.1 fd00:10:89::1 \
                       fd00:10:244::1 fd00:10:96::1";
        for address in
            [loopback, cluster, "224.0.0.251 255.255.255.255 ff02::1 fe80::1"].join(" ").split(' ')
        {
            assert_eq!(destination(address), None, "{address}");
        }
        for address in ["192.0.2.1", "10.89.1.1", "10.97.0.1", "2001:db8::1", "fd00:1::1"] {
            assert_eq!(destination(address), Some(Destination::External), "{address}");
        }
        assert_eq!(destination("10.89.0.254"), Some(Destination::Host));
    }
}
