//! Cluster-wide settings: the first server chooses them, and every other machine receives them when
//! it joins.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result, bail, ensure};
use kontiki_api::cidr::Cidr;
use kontiki_controllers::load_balancer::pool::{AddressRange, Pool};
use serde::{Deserialize, Serialize};

/// Position of the cluster DNS in the Service CIDR.
const DNS_OFFSET: u128 = 10;
/// The unspecified, loopback, link-local, multicast and IPv4-mapped addresses.
const SPECIAL_CIDRS: &str =
    "0.0.0.0/8,127.0.0.0/8,169.254.0.0/16,224.0.0.0/3,::/64,fe80::/10,ff00::/8";

/// Cluster-wide settings. The CIDRs, the domain and the port are immutable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Pod CIDRs, comma-separated.
    pub cluster_cidr: String,
    /// Service CIDRs, comma-separated, IPv4 first.
    pub service_cidr: String,
    /// DNS suffix of Services and pods.
    pub cluster_domain: String,
    /// Every server's API port.
    pub api_port: u16,
    /// The control-plane VIP, which the store's leader holds in addition to its own address.
    pub vip: Option<Ipv4Addr>,
    /// Whether LoadBalancer Services get addresses from the built-in load balancer.
    pub load_balancer: bool,
    /// Whether the servers share one machine, each on its own loopback address, as in a cluster
    /// with simulated nodes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub loopback_only: bool,
}

/// The immutable settings that are set explicitly on the command line. A field is `None` if its
/// flag is not given.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RequestedSettings {
    /// `--cluster-cidr`.
    pub cluster_cidr: Option<String>,
    /// `--service-cluster-ip-range`.
    pub service_cidr: Option<String>,
    /// `--cluster-domain`.
    pub cluster_domain: Option<String>,
    /// `--secure-port`.
    pub api_port: Option<u16>,
    /// `--cluster-dns`.
    pub cluster_dns: Option<Ipv4Addr>,
}

impl Settings {
    /// Where the API of the server at `address` listens. On a machine of its own, it is also
    /// reachable at the VIP and 127.0.0.1.
    #[must_use]
    pub fn listen_address(&self, address: IpAddr) -> IpAddr {
        if self.loopback_only { address } else { Ipv4Addr::UNSPECIFIED.into() }
    }

    /// The address of the `kubernetes` Service.
    pub fn kubernetes_service(&self) -> Result<Ipv4Addr> {
        self.service_address(1)
    }

    /// The address of the cluster DNS.
    pub fn cluster_dns(&self) -> Result<Ipv4Addr> {
        self.service_address(DNS_OFFSET)
    }

    fn service_address(&self, offset: u128) -> Result<Ipv4Addr> {
        match cidrs(&self.service_cidr).next().and_then(|cidr| cidr.address_at(offset)) {
            Some(IpAddr::V4(address)) => Ok(address),
            _ => bail!(
                "--service-cluster-ip-range {}: must start with an IPv4 CIDR of 16 addresses or \
                 more",
                self.service_cidr
            ),
        }
    }

    /// Fails if a machine's address is inside the pod or Service CIDRs.
    pub fn check_address(&self, address: IpAddr) -> Result<()> {
        for (flag, list) in [
            ("--cluster-cidr", &self.cluster_cidr),
            ("--service-cluster-ip-range", &self.service_cidr),
        ] {
            ensure!(
                cidrs(list).all(|cidr| cidr.offset_of(address).is_none()),
                "the address {address} is inside {flag} {list}"
            );
        }
        Ok(())
    }

    /// Fails if the load balancer's pool has addresses that a Service cannot have.
    pub fn check_pool(&self, pool: &Pool) -> Result<()> {
        for (name, list) in [
            ("the pod CIDR", self.cluster_cidr.as_str()),
            ("the Service CIDR", self.service_cidr.as_str()),
            ("the reserved range", SPECIAL_CIDRS),
        ] {
            for cidr in cidrs(list) {
                let range = AddressRange::from_cidr(cidr.network(), cidr.prefix_len());
                ensure!(
                    !range.is_some_and(|range| pool.overlaps(range)),
                    "it overlaps {name} {cidr}"
                );
            }
        }
        ensure!(
            cidrs(&self.service_cidr).any(Cidr::is_v6)
                || !pool.ranges().iter().any(|range| range.is_ipv6()),
            "it has an IPv6 range, but the cluster is not dual-stack"
        );
        Ok(())
    }

    /// Fails if a flag differs from the cluster's setting.
    pub fn check(&self, requested: &RequestedSettings) -> Result<()> {
        fn check_flag<T: PartialEq + std::fmt::Display>(
            flag: &str,
            requested: Option<&T>,
            actual: &T,
        ) -> Result<()> {
            match requested.filter(|requested| *requested != actual) {
                Some(requested) => bail!(
                    "--{flag} is {requested}, but the cluster was created with {actual}; omit the \
                     flag"
                ),
                None => Ok(()),
            }
        }
        check_flag("cluster-cidr", requested.cluster_cidr.as_ref(), &self.cluster_cidr)?;
        check_flag(
            "service-cluster-ip-range",
            requested.service_cidr.as_ref(),
            &self.service_cidr,
        )?;
        check_flag("cluster-domain", requested.cluster_domain.as_ref(), &self.cluster_domain)?;
        check_flag("secure-port", requested.api_port.as_ref(), &self.api_port)?;
        check_flag(
            "cluster-dns",
            requested.cluster_dns.as_ref(),
            &self.cluster_dns().context("find the cluster DNS")?,
        )
    }
}

pub(super) fn cidrs(list: &str) -> impl Iterator<Item = Cidr> {
    list.split(',').filter_map(|cidr| Cidr::parse(cidr.trim()))
}

#[cfg(test)]
pub(super) fn example() -> Settings {
    Settings {
        cluster_cidr: "10.244.0.0/16".to_owned(),
        service_cidr: "10.43.0.0/16".to_owned(),
        cluster_domain: "cluster.local".to_owned(),
        api_port: 6443,
        vip: Some(Ipv4Addr::new(192, 0, 2, 100)),
        load_balancer: true,
        loopback_only: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_with_addresses_that_no_service_can_have_is_refused() {
        let check = |pool: &str| example().check_pool(&pool.parse().unwrap());
        check("192.0.2.200-192.0.2.220").unwrap();
        for (pool, cause) in [
            ("10.0.0.0/8", "the pod CIDR 10.244.0.0/16"),
            ("192.0.2.9,10.43.0.7", "the Service CIDR"),
            ("127.0.0.9", "the reserved range"),
            ("2001:db8::/120", "not dual-stack"),
        ] {
            let error = check(pool).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn conflicting_flag_is_named_in_the_error() {
        let settings = example();
        settings
            .check(&RequestedSettings {
                cluster_dns: Some(Ipv4Addr::new(10, 43, 0, 10)),
                ..RequestedSettings::default()
            })
            .unwrap();
        let error = settings
            .check(&RequestedSettings {
                cluster_domain: Some("corp".to_owned()),
                ..RequestedSettings::default()
            })
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            "--cluster-domain is corp, but the cluster was created with cluster.local; omit the \
             flag"
        );
    }
}
