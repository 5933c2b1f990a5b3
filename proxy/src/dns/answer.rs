//! Looks up the DNS records of names in the cluster domain. Pure.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use crate::{
    index::Index,
    model::{Endpoint, Service, Slice},
};

/// The query type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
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
pub enum Answer {
    /// The name exists. The list is empty if it has no records of the requested type (NODATA).
    Found(Vec<Record>),
    /// The name does not exist (NXDOMAIN).
    NoSuchName,
    /// The name was not found, but the index has not finished its initial sync.
    NotYetKnown,
    /// The name is outside the cluster's zone.
    Elsewhere,
}

/// Version of the Kubernetes DNS specification, served as the `dns-version` TXT record.
const VERSION: &str = "1.1.0";

/// The cluster's DNS zone.
pub struct Zone<'a> {
    /// The cluster domain, such as `cluster.local`.
    pub domain: &'a str,
    /// Address of the server itself.
    pub server: IpAddr,
    /// Services and endpoints.
    pub index: &'a Index,
}

fn is_of(kind: Kind, address: &IpAddr) -> bool {
    (kind == Kind::A && address.is_ipv4()) || (kind == Kind::Aaaa && address.is_ipv6())
}

pub(super) fn addresses(kind: Kind, all: impl Iterator<Item = IpAddr>) -> BTreeSet<Record> {
    all.filter(|address| is_of(kind, address)).map(Record::Address).collect()
}

impl Zone<'_> {
    /// Looks up a name, which must be in lower case and without the trailing dot.
    #[must_use]
    pub fn answer(&self, name: &str, kind: Kind) -> Answer {
        match self.look_up(name, kind) {
            Answer::NoSuchName if !self.index.is_complete() => Answer::NotYetKnown,
            answer => answer,
        }
    }

    fn look_up(&self, name: &str, kind: Kind) -> Answer {
        if let Some(address) = reverse(name) {
            return self.names_of(address, kind);
        }
        let Some(inner) = name.strip_suffix(self.domain) else { return Answer::Elsewhere };
        let inner = match (inner.is_empty(), inner.strip_suffix('.')) {
            (true, _) => return self.apex(kind),
            (_, Some(inner)) => inner,
            // A different domain with the same suffix, such as `notcluster.local`.
            _ => return Answer::Elsewhere,
        };
        let labels: Vec<&str> = inner.split('.').collect();
        match labels.as_slice() {
            ["dns-version"] => Answer::Found(if kind == Kind::Txt {
                vec![Record::Txt(VERSION.to_owned())]
            } else {
                Vec::new()
            }),
            ["ns", "dns"] => {
                Answer::Found(addresses(kind, std::iter::once(self.server)).into_iter().collect())
            }
            ["dns"] => Answer::Found(Vec::new()),
            [.., "pod"] => pod(&labels, kind),
            ["svc"] => Answer::Found(Vec::new()),
            [rest @ .., namespace, "svc"] => self.service(rest, namespace, kind),
            _ => Answer::NoSuchName,
        }
    }

    fn apex(&self, kind: Kind) -> Answer {
        Answer::Found(match kind {
            Kind::Soa => vec![Record::Soa],
            Kind::Ns => vec![Record::Ns(format!("ns.dns.{}", self.domain))],
            _ => Vec::new(),
        })
    }

    fn service(&self, rest: &[&str], namespace: &str, kind: Kind) -> Answer {
        let find = |name: &str| self.index.service(&(namespace.to_owned(), name.to_owned()));
        // The name of a Compose service may contain underscores, which its Service has as hyphens.
        let find_composed = |name: &str| {
            find(&name.replace('_', "-")).filter(|service| {
                service.metadata.labels.contains_key("compose.kontiki.io/project")
            })
        };
        match rest {
            [] if self.index.has_namespace(namespace) => Answer::Found(Vec::new()),
            [] => Answer::NoSuchName,
            [name] => find(name)
                .or_else(|| find_composed(name))
                .map_or(Answer::NoSuchName, |service| self.of_service(service, kind)),
            // `_protocol.service` is an empty non-terminal: it exists but has no records.
            [protocol, name] if protocol.starts_with('_') => find(name)
                .map_or(Answer::NoSuchName, |service| of_protocol(service, &protocol[1..])),
            [port, protocol, name] if port.starts_with('_') && protocol.starts_with('_') => {
                find(name).map_or(Answer::NoSuchName, |service| {
                    self.of_port(service, &port[1..], &protocol[1..], kind)
                })
            }
            [host, name] => find(name)
                .map_or(Answer::NoSuchName, |service| self.of_endpoint(service, host, kind)),
            _ => Answer::NoSuchName,
        }
    }

    fn fqdn(&self, service: &Service) -> String {
        format!("{}.{}.svc.{}", service.metadata.name, service.metadata.namespace, self.domain)
    }

    /// Returns the address, hostname and EndpointSlice of each published endpoint of a Service.
    fn endpoints(&self, service: &Service) -> Vec<(IpAddr, String, &Slice)> {
        self.endpoints_where(service, |_| true)
    }

    /// Returns a Service's endpoints, omitting endpoints on unreachable nodes unless that would
    /// leave none. A Service with `publishNotReadyAddresses` is used for peer discovery, so all its
    /// endpoints are returned.
    fn reachable_endpoints(&self, service: &Service) -> Vec<(IpAddr, String, &Slice)> {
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
    ) -> Vec<(IpAddr, String, &Slice)> {
        let key = (service.metadata.namespace.clone(), service.metadata.name.clone());
        let mut found = Vec::new();
        for slice in self.index.slices_of(&key) {
            let published = slice
                .endpoints
                .iter()
                .filter(|one| one.is_ready() || service.spec.publish_not_ready_addresses);
            for (endpoint, address) in
                published.filter(&keep).filter_map(|endpoint| Some((endpoint, endpoint.address()?)))
            {
                let made = || address.to_string().replace(['.', ':'], "-");
                let host =
                    if endpoint.hostname.is_empty() { made() } else { endpoint.hostname.clone() };
                found.push((address, host, slice.as_ref()));
            }
        }
        found
    }

    fn of_service(&self, service: &Service, kind: Kind) -> Answer {
        if service.spec.r#type == "ExternalName" {
            return Answer::Found(vec![Record::Cname(
                service.spec.external_name.trim_end_matches('.').to_lowercase(),
            )]);
        }
        let own = service.addresses();
        let endpoints =
            if service.is_headless() { self.reachable_endpoints(service) } else { Vec::new() };
        if own.is_empty() && endpoints.is_empty() {
            return Answer::NoSuchName;
        }
        let all = own.iter().copied().chain(endpoints.iter().map(|(address, _, _)| *address));
        let records = match kind {
            Kind::A | Kind::Aaaa => addresses(kind, all),
            Kind::Srv if service.is_headless() => self.ports_of(service, &endpoints, |_, _| true),
            Kind::Srv => service
                .spec
                .ports
                .iter()
                .map(|port| Record::Srv(port.port, self.fqdn(service)))
                .collect(),
            _ => BTreeSet::new(),
        };
        Answer::Found(records.into_iter().collect())
    }

    fn ports_of(
        &self,
        service: &Service,
        endpoints: &[(IpAddr, String, &Slice)],
        wanted: impl Fn(&str, &str) -> bool,
    ) -> BTreeSet<Record> {
        let whole = self.fqdn(service);
        let mut records = BTreeSet::new();
        for (_, host, slice) in endpoints {
            let ports = slice
                .ports
                .iter()
                .filter(|port| wanted(&port.name, &port.protocol))
                .filter_map(|port| port.port);
            records.extend(ports.map(|port| Record::Srv(port, format!("{host}.{whole}"))));
        }
        records
    }

    /// Resolves a name of the form `_port._protocol.service`.
    fn of_port(&self, service: &Service, name: &str, protocol: &str, kind: Kind) -> Answer {
        let matches = |own: &str, own_protocol: &str| {
            own == name && own_protocol.eq_ignore_ascii_case(protocol)
        };
        let named = || service.spec.ports.iter().filter(|port| matches(&port.name, &port.protocol));
        let of_endpoints = if service.is_headless() {
            self.ports_of(service, &self.reachable_endpoints(service), matches)
        } else {
            BTreeSet::new()
        };
        if named().next().is_none() && of_endpoints.is_empty() {
            return Answer::NoSuchName;
        }
        Answer::Found(match kind {
            Kind::Srv if service.is_headless() => of_endpoints.into_iter().collect(),
            Kind::Srv => named().map(|port| Record::Srv(port.port, self.fqdn(service))).collect(),
            _ => {
                let of_endpoints = self
                    .additional_addresses(&Vec::from_iter(of_endpoints))
                    .into_iter()
                    .map(|(_, address)| address);
                addresses(kind, service.addresses().into_iter().chain(of_endpoints))
                    .into_iter()
                    .collect()
            }
        })
    }

    /// Resolves a name of the form `host.service`.
    fn of_endpoint(&self, service: &Service, host: &str, kind: Kind) -> Answer {
        let endpoints = self.endpoints(service);
        let named = || endpoints.iter().filter(|(_, own, _)| own == host);
        if named().next().is_none() {
            return Answer::NoSuchName;
        }
        Answer::Found(
            addresses(kind, named().map(|(address, _, _)| *address)).into_iter().collect(),
        )
    }

    fn names_of(&self, address: IpAddr, kind: Kind) -> Answer {
        let mut names = BTreeSet::new();
        for service in self.index.with_address(address) {
            let whole = self.fqdn(service);
            if service.addresses().contains(&address) {
                names.insert(whole);
            } else {
                let own = self.endpoints(service).into_iter().filter(|(own, _, _)| *own == address);
                names.extend(own.map(|(_, host, _)| format!("{host}.{whole}")));
            }
        }
        if names.is_empty() {
            return Answer::Elsewhere;
        }
        Answer::Found(if kind == Kind::Ptr {
            names.into_iter().map(Record::Ptr).collect()
        } else {
            Vec::new()
        })
    }

    /// Returns the Service that a fully qualified name belongs to.
    fn service_of(&self, name: &str) -> Option<&Service> {
        let inner = name.strip_suffix(self.domain)?.strip_suffix(".svc.")?;
        let mut labels = inner.rsplit('.');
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
        let Some(service) = names.first().and_then(|name| self.service_of(name)) else {
            return BTreeSet::new();
        };
        let whole = self.fqdn(service);
        let endpoints = if service.is_headless() { self.endpoints(service) } else { Vec::new() };
        let of_endpoints =
            endpoints.into_iter().map(|(address, host, _)| (format!("{host}.{whole}"), address));
        let own = service.addresses().into_iter().map(|address| (whole.clone(), address));
        own.chain(of_endpoints).filter(|(name, _)| names.contains(name.as_str())).collect()
    }
}

fn of_protocol(service: &Service, protocol: &str) -> Answer {
    let known = service.spec.ports.iter().any(|port| port.protocol.eq_ignore_ascii_case(protocol));
    if known { Answer::Found(Vec::new()) } else { Answer::NoSuchName }
}

/// Resolves a name of the form `1-2-3-4.namespace.pod`.
fn pod(labels: &[&str], kind: Kind) -> Answer {
    match labels {
        ["pod"] | [_, "pod"] => Answer::Found(Vec::new()),
        [address, _, _] => {
            let v4 = address.replace('-', ".").parse::<Ipv4Addr>().map(IpAddr::from);
            let v6 = || address.replace('-', ":").parse::<Ipv6Addr>().map(IpAddr::from);
            match v4.or_else(|_| v6()) {
                Ok(address) => {
                    Answer::Found(addresses(kind, std::iter::once(address)).into_iter().collect())
                }
                Err(_) => Answer::NoSuchName,
            }
        }
        _ => Answer::NoSuchName,
    }
}

/// Parses the IP address from a reverse lookup name: `4.3.2.1.in-addr.arpa`, or 32 hexadecimal
/// digits under `ip6.arpa`.
pub(super) fn reverse(name: &str) -> Option<IpAddr> {
    if let Some(digits) = name.strip_suffix(".ip6.arpa") {
        let digits: Vec<&str> = digits.split('.').collect();
        if digits.len() != 32 || digits.iter().any(|digit| digit.len() != 1) {
            return None;
        }
        let text: String = digits.into_iter().rev().collect();
        return u128::from_str_radix(&text, 16).ok().map(|number| Ipv6Addr::from(number).into());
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

    fn ask(name: &str, kind: Kind) -> Answer {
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
            .answer(name, kind)
    }

    fn address(last: u8) -> Record {
        Record::Address(Ipv4Addr::new(10, 244, 0, last).into())
    }

    #[test]
    fn services_resolve_to_cluster_ip_and_headless_services_to_endpoints() {
        assert_eq!(
            ask("web.n.svc.cluster.local", Kind::A),
            Answer::Found(vec![Record::Address(Ipv4Addr::new(10, 96, 0, 7).into())])
        );
        assert_eq!(
            ask("db.n.svc.cluster.local", Kind::A),
            Answer::Found(vec![address(2), address(3)])
        );
        assert_eq!(ask("db-0.db.n.svc.cluster.local", Kind::A), Answer::Found(vec![address(2)]));
        assert_eq!(
            ask("10-244-0-3.db.n.svc.cluster.local", Kind::A),
            Answer::Found(vec![address(3)])
        );
        assert_eq!(
            ask("out.n.svc.cluster.local", Kind::A),
            Answer::Found(vec![Record::Cname("example.org".into())])
        );
    }

    #[test]
    fn named_ports_have_srv_records() {
        let web = Record::Srv(80, "web.n.svc.cluster.local".into());
        assert_eq!(ask("_http._tcp.web.n.svc.cluster.local", Kind::Srv), Answer::Found(vec![web]));
        let Answer::Found(records) = ask("_http._tcp.db.n.svc.cluster.local", Kind::Srv) else {
            panic!()
        };
        assert!(records.contains(&Record::Srv(8080, "db-0.db.n.svc.cluster.local".into())));
        assert_eq!(ask("_ftp._tcp.web.n.svc.cluster.local", Kind::Srv), Answer::NoSuchName);
        // An A query for a port's name returns the addresses of its SRV targets.
        assert_eq!(
            ask("_http._tcp.db.n.svc.cluster.local", Kind::A),
            Answer::Found(vec![address(2), address(3)])
        );
        assert_eq!(
            ask("_http._tcp.web.n.svc.cluster.local", Kind::A),
            ask("web.n.svc.cluster.local", Kind::A)
        );
        assert_eq!(ask("_http._tcp.web.n.svc.cluster.local", Kind::Txt), Answer::Found(vec![]));
    }

    #[test]
    fn nodata_is_distinguished_from_nxdomain() {
        assert_eq!(ask("web.n.svc.cluster.local", Kind::Other), Answer::Found(vec![]));
        assert_eq!(ask("n.svc.cluster.local", Kind::A), Answer::Found(vec![]));
        for name in [
            "nothing.n.svc.cluster.local",
            "web.other.svc.cluster.local",
            "x.cluster.local",
            "a.b.c.d.n.svc.cluster.local",
        ] {
            assert_eq!(ask(name, Kind::A), Answer::NoSuchName, "{name}");
        }
        assert_eq!(ask("example.org", Kind::A), Answer::Elsewhere);
        assert_eq!(ask("notcluster.local", Kind::A), Answer::Elsewhere);
    }

    #[test]
    fn pod_ptr_and_dns_version_records_resolve() {
        assert_eq!(ask("10-244-0-9.n.pod.cluster.local", Kind::A), Answer::Found(vec![address(9)]));
        assert_eq!(
            ask("7.0.96.10.in-addr.arpa", Kind::Ptr),
            Answer::Found(vec![Record::Ptr("web.n.svc.cluster.local".into())])
        );
        assert_eq!(
            ask("2.0.244.10.in-addr.arpa", Kind::Ptr),
            Answer::Found(vec![Record::Ptr("db-0.db.n.svc.cluster.local".into())])
        );
        let behind = Record::Ptr("10-244-0-5.web.n.svc.cluster.local".into());
        assert_eq!(ask("5.0.244.10.in-addr.arpa", Kind::Ptr), Answer::Found(vec![behind]));
        assert_eq!(ask("1.1.1.1.in-addr.arpa", Kind::Ptr), Answer::Elsewhere);
        assert_eq!(
            ask("dns-version.cluster.local", Kind::Txt),
            Answer::Found(vec![Record::Txt("1.1.0".into())])
        );
    }

    #[test]
    fn ipv6_and_zone_apex_records_resolve() {
        assert_eq!(
            ask("web.n.svc.cluster.local", Kind::Aaaa),
            Answer::Found(vec![Record::Address("fd00::7".parse().unwrap())])
        );
        assert_eq!(ask("db.n.svc.cluster.local", Kind::Aaaa), Answer::Found(vec![]));
        let reversed = "7.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa";
        assert_eq!(
            ask(reversed, Kind::Ptr),
            Answer::Found(vec![Record::Ptr("web.n.svc.cluster.local".into())])
        );
        assert_eq!(ask("cluster.local", Kind::Soa), Answer::Found(vec![Record::Soa]));
        assert_eq!(
            ask("cluster.local", Kind::Ns),
            Answer::Found(vec![Record::Ns("ns.dns.cluster.local".into())])
        );
        assert_eq!(
            ask("ns.dns.cluster.local", Kind::A),
            Answer::Found(vec![Record::Address("10.96.0.10".parse().unwrap())])
        );
        assert_eq!(ask("_tcp.web.n.svc.cluster.local", Kind::Srv), Answer::Found(vec![]));
        assert_eq!(ask("_udp.web.n.svc.cluster.local", Kind::Srv), Answer::NoSuchName);
    }
}
