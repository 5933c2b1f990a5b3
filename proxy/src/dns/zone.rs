//! Looks up the DNS records of names in the cluster domain. Pure.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use crate::{
    index::Index,
    model::{Endpoint, EndpointSlice, Service},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum QueryType {
    A,
    Aaaa,
    Srv,
    Ptr,
    Txt,
    Soa,
    Ns,
    /// Any other type, for which the zone has no records.
    Other,
}

/// Record data. Names are fully qualified, without the trailing dot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Record {
    /// An A or AAAA record.
    Address(IpAddr),
    Cname(String),
    /// Port and target name.
    Srv(u16, String),
    Ptr(String),
    Txt(String),
    Soa,
    Ns(String),
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The name exists. The list is empty if it has no records of the requested type (NODATA).
    Found(Vec<Record>),
    /// The name does not exist (NXDOMAIN).
    NxDomain,
    /// The name was not found, but the index has not finished its initial sync.
    NotSynced,
    /// The name is outside the cluster's zone.
    OutOfZone,
}

/// Version of the Kubernetes DNS specification, served as the `dns-version` TXT record.
const DNS_SCHEMA_VERSION: &str = "1.1.0";

/// The cluster's DNS zone.
pub struct Zone<'a> {
    /// The cluster domain, such as `cluster.local`.
    pub domain: &'a str,
    /// Address of the server itself.
    pub server: IpAddr,
    /// Services and endpoints.
    pub index: &'a Index,
}

/// An endpoint that has DNS records.
struct PublishedEndpoint<'a> {
    address: IpAddr,
    hostname: String,
    slice: &'a EndpointSlice,
}

fn matches_query_type(query_type: QueryType, address: &IpAddr) -> bool {
    (query_type == QueryType::A && address.is_ipv4())
        || (query_type == QueryType::Aaaa && address.is_ipv6())
}

pub(super) fn address_records(
    query_type: QueryType,
    addresses: impl Iterator<Item = IpAddr>,
) -> BTreeSet<Record> {
    addresses
        .filter(|address| matches_query_type(query_type, address))
        .map(Record::Address)
        .collect()
}

impl Zone<'_> {
    /// Looks up a name, which must be in lower case and without the trailing dot.
    #[must_use]
    pub fn lookup(&self, name: &str, query_type: QueryType) -> Lookup {
        match self.find_records(name, query_type) {
            Lookup::NxDomain if !self.index.is_complete() => Lookup::NotSynced,
            lookup => lookup,
        }
    }

    fn find_records(&self, name: &str, query_type: QueryType) -> Lookup {
        if let Some(address) = parse_reverse_name(name) {
            return self.lookup_ptr(address, query_type);
        }
        let Some(relative_name) = name.strip_suffix(self.domain) else { return Lookup::OutOfZone };
        let relative_name = match (relative_name.is_empty(), relative_name.strip_suffix('.')) {
            (true, _) => return self.lookup_apex(query_type),
            (_, Some(relative_name)) => relative_name,
            // A different domain with the same suffix, such as `notcluster.local`.
            _ => return Lookup::OutOfZone,
        };
        let labels: Vec<&str> = relative_name.split('.').collect();
        match labels.as_slice() {
            ["dns-version"] => Lookup::Found(if query_type == QueryType::Txt {
                vec![Record::Txt(DNS_SCHEMA_VERSION.to_owned())]
            } else {
                Vec::new()
            }),
            ["ns", "dns"] => Lookup::Found(
                address_records(query_type, std::iter::once(self.server)).into_iter().collect(),
            ),
            ["dns"] => Lookup::Found(Vec::new()),
            [.., "pod"] => lookup_pod(&labels, query_type),
            ["svc"] => Lookup::Found(Vec::new()),
            [rest @ .., namespace, "svc"] => self.lookup_in_namespace(rest, namespace, query_type),
            _ => Lookup::NxDomain,
        }
    }

    fn lookup_apex(&self, query_type: QueryType) -> Lookup {
        Lookup::Found(match query_type {
            QueryType::Soa => vec![Record::Soa],
            QueryType::Ns => vec![Record::Ns(format!("ns.dns.{}", self.domain))],
            _ => Vec::new(),
        })
    }

    fn lookup_in_namespace(&self, rest: &[&str], namespace: &str, query_type: QueryType) -> Lookup {
        let find = |name: &str| self.index.service(&(namespace.to_owned(), name.to_owned()));
        // The name of a Compose service may contain underscores, which its Service has as hyphens.
        let find_compose_service = |name: &str| {
            find(&name.replace('_', "-")).filter(|service| {
                service.metadata.labels.contains_key("compose.kontiki.io/project")
            })
        };
        match rest {
            [] if self.index.has_namespace(namespace) => Lookup::Found(Vec::new()),
            [] => Lookup::NxDomain,
            [name] => find(name)
                .or_else(|| find_compose_service(name))
                .map_or(Lookup::NxDomain, |service| self.lookup_service(service, query_type)),
            // `_protocol.service` is an empty non-terminal: it exists but has no records.
            [protocol, name] if protocol.starts_with('_') => find(name)
                .map_or(Lookup::NxDomain, |service| lookup_protocol(service, &protocol[1..])),
            [port, protocol, name] if port.starts_with('_') && protocol.starts_with('_') => {
                find(name).map_or(Lookup::NxDomain, |service| {
                    self.lookup_port(service, &port[1..], &protocol[1..], query_type)
                })
            }
            [host, name] => find(name).map_or(Lookup::NxDomain, |service| {
                self.lookup_endpoint(service, host, query_type)
            }),
            _ => Lookup::NxDomain,
        }
    }

    fn fqdn(&self, service: &Service) -> String {
        format!("{}.{}.svc.{}", service.metadata.name, service.metadata.namespace, self.domain)
    }

    fn endpoints(&self, service: &Service) -> Vec<PublishedEndpoint<'_>> {
        self.endpoints_where(service, |_| true)
    }

    /// Returns a Service's endpoints, omitting endpoints on unreachable nodes unless that would
    /// leave none. A Service with `publishNotReadyAddresses` is used for peer discovery, so all its
    /// endpoints are returned.
    fn reachable_endpoints(&self, service: &Service) -> Vec<PublishedEndpoint<'_>> {
        let keeps_all = service.spec.publish_not_ready_addresses;
        let reachable = self.endpoints_where(service, |endpoint| {
            keeps_all || !self.index.unreachable().includes(endpoint)
        });
        if reachable.is_empty() { self.endpoints(service) } else { reachable }
    }

    fn endpoints_where(
        &self,
        service: &Service,
        keep: impl Fn(&&Endpoint) -> bool,
    ) -> Vec<PublishedEndpoint<'_>> {
        let key = (service.metadata.namespace.clone(), service.metadata.name.clone());
        let mut endpoints = Vec::new();
        for slice in self.index.service_slices(&key) {
            let published = slice
                .endpoints
                .iter()
                .filter(|endpoint| endpoint.is_ready() || service.spec.publish_not_ready_addresses);
            for (endpoint, address) in
                published.filter(&keep).filter_map(|endpoint| Some((endpoint, endpoint.address()?)))
            {
                let default_hostname = || address.to_string().replace(['.', ':'], "-");
                let hostname = if endpoint.hostname.is_empty() {
                    default_hostname()
                } else {
                    endpoint.hostname.clone()
                };
                endpoints.push(PublishedEndpoint { address, hostname, slice });
            }
        }
        endpoints
    }

    fn lookup_service(&self, service: &Service, query_type: QueryType) -> Lookup {
        if service.spec.r#type == "ExternalName" {
            return Lookup::Found(vec![Record::Cname(
                service.spec.external_name.trim_end_matches('.').to_lowercase(),
            )]);
        }
        let cluster_ips = service.cluster_ips();
        let endpoints =
            if service.is_headless() { self.reachable_endpoints(service) } else { Vec::new() };
        if cluster_ips.is_empty() && endpoints.is_empty() {
            return Lookup::NxDomain;
        }
        let addresses =
            cluster_ips.iter().copied().chain(endpoints.iter().map(|endpoint| endpoint.address));
        let records = match query_type {
            QueryType::A | QueryType::Aaaa => address_records(query_type, addresses),
            QueryType::Srv if service.is_headless() => {
                self.endpoint_srv_records(service, &endpoints, |_, _| true)
            }
            QueryType::Srv => service
                .spec
                .ports
                .iter()
                .map(|port| Record::Srv(port.port, self.fqdn(service)))
                .collect(),
            _ => BTreeSet::new(),
        };
        Lookup::Found(records.into_iter().collect())
    }

    fn endpoint_srv_records(
        &self,
        service: &Service,
        endpoints: &[PublishedEndpoint<'_>],
        matches_port: impl Fn(&str, &str) -> bool,
    ) -> BTreeSet<Record> {
        let service_fqdn = self.fqdn(service);
        let mut records = BTreeSet::new();
        for PublishedEndpoint { hostname, slice, .. } in endpoints {
            let ports = slice
                .ports
                .iter()
                .filter(|port| matches_port(&port.name, &port.protocol))
                .filter_map(|port| port.port);
            records
                .extend(ports.map(|port| Record::Srv(port, format!("{hostname}.{service_fqdn}"))));
        }
        records
    }

    /// Resolves a name of the form `_port._protocol.service`.
    fn lookup_port(
        &self,
        service: &Service,
        name: &str,
        protocol: &str,
        query_type: QueryType,
    ) -> Lookup {
        let matches = |port_name: &str, port_protocol: &str| {
            port_name == name && port_protocol.eq_ignore_ascii_case(protocol)
        };
        let matching_ports =
            || service.spec.ports.iter().filter(|port| matches(&port.name, &port.protocol));
        let endpoint_records = if service.is_headless() {
            self.endpoint_srv_records(service, &self.reachable_endpoints(service), matches)
        } else {
            BTreeSet::new()
        };
        if matching_ports().next().is_none() && endpoint_records.is_empty() {
            return Lookup::NxDomain;
        }
        Lookup::Found(match query_type {
            QueryType::Srv if service.is_headless() => endpoint_records.into_iter().collect(),
            QueryType::Srv => {
                matching_ports().map(|port| Record::Srv(port.port, self.fqdn(service))).collect()
            }
            _ => {
                let target_addresses = self
                    .additional_addresses(&Vec::from_iter(endpoint_records))
                    .into_iter()
                    .map(|(_, address)| address);
                address_records(
                    query_type,
                    service.cluster_ips().into_iter().chain(target_addresses),
                )
                .into_iter()
                .collect()
            }
        })
    }

    /// Resolves a name of the form `host.service`.
    fn lookup_endpoint(&self, service: &Service, host: &str, query_type: QueryType) -> Lookup {
        let endpoints = self.endpoints(service);
        let matching = || endpoints.iter().filter(|endpoint| endpoint.hostname == host);
        if matching().next().is_none() {
            return Lookup::NxDomain;
        }
        Lookup::Found(
            address_records(query_type, matching().map(|endpoint| endpoint.address))
                .into_iter()
                .collect(),
        )
    }

    fn lookup_ptr(&self, address: IpAddr, query_type: QueryType) -> Lookup {
        let mut names = BTreeSet::new();
        for service in self.index.with_address(address) {
            let service_fqdn = self.fqdn(service);
            if service.cluster_ips().contains(&address) {
                names.insert(service_fqdn);
            } else {
                let matching = self
                    .endpoints(service)
                    .into_iter()
                    .filter(|endpoint| endpoint.address == address);
                names.extend(
                    matching.map(|endpoint| format!("{}.{service_fqdn}", endpoint.hostname)),
                );
            }
        }
        if names.is_empty() {
            return Lookup::OutOfZone;
        }
        Lookup::Found(if query_type == QueryType::Ptr {
            names.into_iter().map(Record::Ptr).collect()
        } else {
            Vec::new()
        })
    }

    /// Returns the Service that a fully qualified name belongs to.
    fn service_for_name(&self, name: &str) -> Option<&Service> {
        let relative_name = name.strip_suffix(self.domain)?.strip_suffix(".svc.")?;
        let mut labels = relative_name.rsplit('.');
        let namespace = labels.next()?.to_owned();
        let name = labels.next()?.to_owned();
        self.index.service(&(namespace, name)).map(AsRef::as_ref)
    }

    /// Returns the addresses of SRV targets, for the additional section. All records must belong to
    /// one Service.
    #[must_use]
    pub fn additional_addresses(&self, records: &[Record]) -> BTreeSet<(String, IpAddr)> {
        let mut names = BTreeSet::new();
        for record in records {
            if let Record::Srv(_, target) = record {
                names.insert(target.as_str());
            }
        }
        let Some(service) = names.first().and_then(|name| self.service_for_name(name)) else {
            return BTreeSet::new();
        };
        let service_fqdn = self.fqdn(service);
        let endpoints = if service.is_headless() { self.endpoints(service) } else { Vec::new() };
        let endpoint_addresses = endpoints
            .into_iter()
            .map(|endpoint| (format!("{}.{service_fqdn}", endpoint.hostname), endpoint.address));
        let service_addresses =
            service.cluster_ips().into_iter().map(|address| (service_fqdn.clone(), address));
        service_addresses
            .chain(endpoint_addresses)
            .filter(|(name, _)| names.contains(name.as_str()))
            .collect()
    }
}

fn lookup_protocol(service: &Service, protocol: &str) -> Lookup {
    let has_protocol =
        service.spec.ports.iter().any(|port| port.protocol.eq_ignore_ascii_case(protocol));
    if has_protocol { Lookup::Found(Vec::new()) } else { Lookup::NxDomain }
}

/// Resolves a name of the form `1-2-3-4.namespace.pod`.
fn lookup_pod(labels: &[&str], query_type: QueryType) -> Lookup {
    match labels {
        ["pod"] | [_, "pod"] => Lookup::Found(Vec::new()),
        [address, _, _] => {
            let v4 = address.replace('-', ".").parse::<Ipv4Addr>().map(IpAddr::from);
            let v6 = || address.replace('-', ":").parse::<Ipv6Addr>().map(IpAddr::from);
            match v4.or_else(|_| v6()) {
                Ok(address) => Lookup::Found(
                    address_records(query_type, std::iter::once(address)).into_iter().collect(),
                ),
                Err(_) => Lookup::NxDomain,
            }
        }
        _ => Lookup::NxDomain,
    }
}

/// Parses the IP address from a reverse lookup name: `4.3.2.1.in-addr.arpa`, or 32 hexadecimal
/// digits under `ip6.arpa`.
pub(super) fn parse_reverse_name(name: &str) -> Option<IpAddr> {
    if let Some(digits) = name.strip_suffix(".ip6.arpa") {
        let digits: Vec<&str> = digits.split('.').collect();
        if digits.len() != 32 || digits.iter().any(|digit| digit.len() != 1) {
            return None;
        }
        let text: String = digits.into_iter().rev().collect();
        return u128::from_str_radix(&text, 16).ok().map(|bits| Ipv6Addr::from(bits).into());
    }
    let mut parts: Vec<&str> = name.strip_suffix(".in-addr.arpa")?.split('.').collect();
    parts.reverse();
    parts.join(".").parse::<Ipv4Addr>().ok().map(IpAddr::from)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::index::tests::index;

    fn query(name: &str, query_type: QueryType) -> Lookup {
        let port = json!({"name": "http", "protocol": "TCP", "port": 80});
        let services = [
            json!({
                "metadata": {"name": "web", "namespace": "n"},
                "spec": {
                    "clusterIP": "10.96.0.7",
                    "ports": [port],
                    "clusterIPs": ["10.96.0.7", "fd00::7"],
                },
            }),
            json!({
                "metadata": {"name": "db", "namespace": "n"},
                "spec": {"clusterIP": "None", "ports": [port]},
            }),
            json!({
                "metadata": {"name": "out", "namespace": "n"},
                "spec": {"type": "ExternalName", "externalName": "Example.org."},
            }),
        ];
        let slice = json!({
            "endpoints": [
                {"addresses": ["10.244.0.2"], "hostname": "db-0"}, {"addresses": ["10.244.0.3"]},
                {"addresses": ["10.244.0.4"], "conditions": {"ready": false}},
            ],
            "ports": [{"name": "http", "protocol": "TCP", "port": 8080}],
        });
        let index = index(
            &services,
            &[("db", slice), ("web", json!({"endpoints": [{"addresses": ["10.244.0.5"]}]}))],
        );
        Zone { domain: "cluster.local", server: "10.96.0.10".parse().unwrap(), index: &index }
            .lookup(name, query_type)
    }

    fn address(last_octet: u8) -> Record {
        Record::Address(Ipv4Addr::new(10, 244, 0, last_octet).into())
    }

    #[test]
    fn services_resolve_to_cluster_ip_and_headless_services_to_endpoints() {
        assert_eq!(
            query("web.n.svc.cluster.local", QueryType::A),
            Lookup::Found(vec![Record::Address(Ipv4Addr::new(10, 96, 0, 7).into())])
        );
        assert_eq!(
            query("db.n.svc.cluster.local", QueryType::A),
            Lookup::Found(vec![address(2), address(3)])
        );
        assert_eq!(
            query("db-0.db.n.svc.cluster.local", QueryType::A),
            Lookup::Found(vec![address(2)])
        );
        assert_eq!(
            query("10-244-0-3.db.n.svc.cluster.local", QueryType::A),
            Lookup::Found(vec![address(3)])
        );
        assert_eq!(
            query("out.n.svc.cluster.local", QueryType::A),
            Lookup::Found(vec![Record::Cname("example.org".into())])
        );
    }

    #[test]
    fn named_ports_have_srv_records() {
        let web = Record::Srv(80, "web.n.svc.cluster.local".into());
        assert_eq!(
            query("_http._tcp.web.n.svc.cluster.local", QueryType::Srv),
            Lookup::Found(vec![web])
        );
        let Lookup::Found(records) = query("_http._tcp.db.n.svc.cluster.local", QueryType::Srv)
        else {
            panic!()
        };
        assert!(records.contains(&Record::Srv(8080, "db-0.db.n.svc.cluster.local".into())));
        assert_eq!(query("_ftp._tcp.web.n.svc.cluster.local", QueryType::Srv), Lookup::NxDomain);
        // An A query for a port's name returns the addresses of its SRV targets.
        assert_eq!(
            query("_http._tcp.db.n.svc.cluster.local", QueryType::A),
            Lookup::Found(vec![address(2), address(3)])
        );
        assert_eq!(
            query("_http._tcp.web.n.svc.cluster.local", QueryType::A),
            query("web.n.svc.cluster.local", QueryType::A)
        );
        assert_eq!(
            query("_http._tcp.web.n.svc.cluster.local", QueryType::Txt),
            Lookup::Found(vec![])
        );
    }

    #[test]
    fn nodata_is_distinguished_from_nxdomain() {
        assert_eq!(query("web.n.svc.cluster.local", QueryType::Other), Lookup::Found(vec![]));
        assert_eq!(query("n.svc.cluster.local", QueryType::A), Lookup::Found(vec![]));
        for name in [
            "nothing.n.svc.cluster.local",
            "web.other.svc.cluster.local",
            "x.cluster.local",
            "a.b.c.d.n.svc.cluster.local",
        ] {
            assert_eq!(query(name, QueryType::A), Lookup::NxDomain, "{name}");
        }
        assert_eq!(query("example.org", QueryType::A), Lookup::OutOfZone);
        assert_eq!(query("notcluster.local", QueryType::A), Lookup::OutOfZone);
    }

    #[test]
    fn pod_ptr_and_dns_version_records_resolve() {
        assert_eq!(
            query("10-244-0-9.n.pod.cluster.local", QueryType::A),
            Lookup::Found(vec![address(9)])
        );
        assert_eq!(
            query("7.0.96.10.in-addr.arpa", QueryType::Ptr),
            Lookup::Found(vec![Record::Ptr("web.n.svc.cluster.local".into())])
        );
        assert_eq!(
            query("2.0.244.10.in-addr.arpa", QueryType::Ptr),
            Lookup::Found(vec![Record::Ptr("db-0.db.n.svc.cluster.local".into())])
        );
        let endpoint_ptr = Record::Ptr("10-244-0-5.web.n.svc.cluster.local".into());
        assert_eq!(
            query("5.0.244.10.in-addr.arpa", QueryType::Ptr),
            Lookup::Found(vec![endpoint_ptr])
        );
        assert_eq!(query("1.1.1.1.in-addr.arpa", QueryType::Ptr), Lookup::OutOfZone);
        assert_eq!(
            query("dns-version.cluster.local", QueryType::Txt),
            Lookup::Found(vec![Record::Txt("1.1.0".into())])
        );
    }

    #[test]
    fn ipv6_and_zone_apex_records_resolve() {
        assert_eq!(
            query("web.n.svc.cluster.local", QueryType::Aaaa),
            Lookup::Found(vec![Record::Address("fd00::7".parse().unwrap())])
        );
        assert_eq!(query("db.n.svc.cluster.local", QueryType::Aaaa), Lookup::Found(vec![]));
        let reversed = "7.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa";
        assert_eq!(
            query(reversed, QueryType::Ptr),
            Lookup::Found(vec![Record::Ptr("web.n.svc.cluster.local".into())])
        );
        assert_eq!(query("cluster.local", QueryType::Soa), Lookup::Found(vec![Record::Soa]));
        assert_eq!(
            query("cluster.local", QueryType::Ns),
            Lookup::Found(vec![Record::Ns("ns.dns.cluster.local".into())])
        );
        assert_eq!(
            query("ns.dns.cluster.local", QueryType::A),
            Lookup::Found(vec![Record::Address("10.96.0.10".parse().unwrap())])
        );
        assert_eq!(query("_tcp.web.n.svc.cluster.local", QueryType::Srv), Lookup::Found(vec![]));
        assert_eq!(query("_udp.web.n.svc.cluster.local", QueryType::Srv), Lookup::NxDomain);
    }
}
