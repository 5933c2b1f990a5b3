//! Cluster-wide settings that only a configuration file changes: networking, DNS, and the API
//! server's address, names and flags.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use kontiki_api::cidr::Cidr;
use serde::{Deserialize, Serialize};

use super::{CLUSTER_DOMAIN, POD_CIDR, POD_CIDR_V6, SERVICE_CIDR, SERVICE_CIDR_V6};

/// Fields missing from `cluster.json` take their default, so the defaults must never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// IPv4 CIDR of pods.
    pub pod_cidr: String,
    /// IPv6 CIDR of pods; used by dual-stack clusters only.
    pub pod_cidr_v6: String,
    /// IPv4 CIDR of Services.
    pub service_cidr: String,
    /// IPv6 CIDR of Services; used by dual-stack clusters only.
    pub service_cidr_v6: String,
    /// Whether the user installs a CNI network, which replaces the built-in pod network and its
    /// NetworkPolicies.
    pub disable_default_cni: bool,
    /// Whether the built-in Service proxy is switched off.
    pub disable_service_proxy: bool,
    /// Whether the built-in DNS server is switched off.
    pub disable_cluster_dns: bool,
    /// DNS domain of Services and pods.
    pub dns_domain: String,
    /// Search domains of the nodes, if they replace the default ones.
    pub dns_search: Option<Vec<String>>,
    /// Host address on which the API port listens.
    pub api_address: IpAddr,
    /// Additional names and addresses in the API servers' certificates.
    pub cert_sans: BTreeSet<String>,
    /// Additional flags of `kontiki server`, without leading dashes. File paths refer to the node's
    /// file system.
    pub server_flags: BTreeMap<String, String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            pod_cidr: POD_CIDR.to_owned(),
            pod_cidr_v6: POD_CIDR_V6.to_owned(),
            service_cidr: SERVICE_CIDR.to_owned(),
            service_cidr_v6: SERVICE_CIDR_V6.to_owned(),
            disable_default_cni: false,
            disable_service_proxy: false,
            disable_cluster_dns: false,
            dns_domain: CLUSTER_DOMAIN.to_owned(),
            dns_search: None,
            api_address: Ipv4Addr::LOCALHOST.into(),
            cert_sans: BTreeSet::new(),
            server_flags: BTreeMap::new(),
        }
    }
}

impl Settings {
    /// The address at `offset` in the IPv4 Service CIDR, if the CIDR is large enough.
    #[must_use]
    pub fn service_address(&self, offset: u128) -> Option<Ipv4Addr> {
        match Cidr::parse(&self.service_cidr)?.address_at(offset)? {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        }
    }

    /// Replaces the search domains of a `resolv.conf` with the configured ones, if there are any.
    #[must_use]
    pub fn with_dns_search(&self, resolv_conf: String) -> String {
        let Some(domains) = &self.dns_search else { return resolv_conf };
        let other_lines = resolv_conf
            .lines()
            .filter(|line| !matches!(line.split_whitespace().next(), Some("search" | "domain")));
        let search = (!domains.is_empty()).then(|| format!("search {}", domains.join(" ")));
        other_lines.chain(search.as_deref()).flat_map(|line| [line, "\n"]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_search_replaces_the_search_domains_only() {
        let with = |domains: Option<&[&str]>| {
            let dns_search =
                domains.map(|domains| domains.iter().map(ToString::to_string).collect());
            Settings { dns_search, ..Settings::default() }
                .with_dns_search("search lan\nnameserver 10.89.0.1\n".to_owned())
        };
        assert_eq!(with(None), "search lan\nnameserver 10.89.0.1\n");
        assert_eq!(with(Some(&[])), "nameserver 10.89.0.1\n");
        assert_eq!(
            with(Some(&["a.test", "b.test"])),
            "nameserver 10.89.0.1\nsearch a.test b.test\n"
        );
    }
}
