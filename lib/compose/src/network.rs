//! A service's names, published ports and resolver.

use std::{collections::BTreeSet, net::IpAddr, ops::RangeInclusive};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::{
    IMMUTABLE_ANNOTATION, dependencies,
    field::Field,
    service::{Builder, is_dns_label, object_name, push},
};

/// Each published port takes one of the cluster's node ports.
const RANGE_PORTS_MAX: usize = 100;

/// The Service names and published ports that the project uses so far.
pub struct Reservations {
    pub names: BTreeSet<String>,
    pub ports: BTreeSet<(u16, String)>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Port {
    /// `None` if the cluster chooses.
    published: Option<u16>,
    target: u16,
    protocol: String,
}

impl Port {
    fn to_service_port(&self, port: u16) -> Value {
        let name = format!("{}-{port}", self.protocol);
        json!({
            "name": name,
            "port": port,
            "targetPort": self.target,
            "protocol": self.protocol.to_ascii_uppercase(),
        })
    }
}

impl<'a> Builder<'a> {
    pub fn add_dns_config(&mut self) {
        let service = self.service;
        let pod = &mut self.pod["spec"];
        if service.get("network_mode").one_of(&["bridge", "default", "host"]) == Some("host") {
            service.get("network_mode").warn(
                "the host is the node; to reach a local cluster from this machine, use `ports`",
            );
            service.warn_ignored("hostname", "the container has the node's name");
            pod["hostNetwork"] = true.into();
            pod["dnsPolicy"] = "ClusterFirstWithHostNet".into();
        } else {
            let name = service.get("hostname").text().map(str::to_ascii_lowercase);
            match name.filter(|name| name.split('.').all(is_dns_label)) {
                Some(name) => pod["hostnameOverride"] = name.into(),
                None => service.warn_ignored("hostname", "it is not a valid host name"),
            }
        }
        service.warn_ignored(
            "dns",
            "the cluster DNS resolves all names; configure its upstreamNameservers",
        );
        pod["dnsConfig"]["searches"] = service.get("dns_search").texts().into();
        for option in service.get("dns_opt").texts() {
            let mut parts = option.splitn(2, ':');
            push(
                &mut pod["dnsConfig"]["options"],
                json!({"name": parts.next(), "value": parts.next()}),
            );
        }
        let mut hosts = Vec::new();
        for entry in service.get("extra_hosts").items() {
            if entry.text().is_some_and(|text| text.ends_with("host-gateway")) {
                entry.warn(
                    "has no effect: in a local cluster, the host is always host.docker.internal",
                );
                continue;
            }
            hosts.extend(entry.parse("NAME=ADDRESS", |text| {
                let (name, ip) = text.split_once(['=', ':'])?;
                Some((parse_address(ip)?, name.to_ascii_lowercase()))
            }));
        }
        hosts.sort();
        for group in hosts.chunk_by(|(left, _), (right, _)| left == right) {
            let names: Vec<&String> = group.iter().map(|(_, name)| name).collect();
            push(&mut pod["hostAliases"], json!({"ip": group[0].0, "hostnames": names}));
        }
    }

    /// Adds a Service for each name, and up to two for the published ports. Returns whether a port
    /// is meant for loopback only.
    pub fn add_services(&mut self, workload: &Value, reserved: &mut Reservations) -> bool {
        let name = object_name(self.name);
        let field = self.service.get("ports");
        let PortList { ports: published, needs_loopback } = parse_ports(&field);
        let exposed = parse_ports(&self.service.get("expose")).ports;
        let mut fixed = Vec::new();
        let mut ephemeral = Vec::new();
        for port in &published {
            match port.published {
                Some(number) if reserved.ports.insert((number, port.protocol.clone())) => {
                    fixed.push(port.to_service_port(number));
                }
                Some(number) => field.reject(format!("port {number} is published twice")),
                None => ephemeral.push(port.to_service_port(port.target)),
            }
        }
        for (suffix, kind, ports) in
            [("published", "LoadBalancer", fixed), ("ephemeral", "NodePort", ephemeral)]
        {
            if ports.is_empty() {
                continue;
            }
            let mut object = self.object("v1", "Service", &format!("{name}-{suffix}"));
            if !reserved.names.insert(format!("{name}-{suffix}")) {
                field.reject(format!("another service has the name {name}-{suffix}; rename it"));
            }
            object["metadata"]["annotations"]["kontiki.io/localhost"] =
                (kind == "LoadBalancer").then_some("true").into();
            object["spec"] = json!({"type": kind, "selector": self.labels(), "ports": ports});
            self.objects.push(object);
        }
        let targets = published
            .into_iter()
            .chain(exposed)
            .map(|port| Port { published: None, ..port })
            .collect();
        self.add_names(workload, &targets, reserved);
        needs_loopback
    }

    fn add_names(
        &mut self,
        workload: &Value,
        targets: &BTreeSet<Port>,
        reserved: &mut Reservations,
    ) {
        let field = self.service.get("deploy.endpoint_mode");
        let mut mode = field.one_of(&["vip", "dnsrr"]).unwrap_or("dnsrr");
        if mode == "vip" && targets.is_empty() {
            field.warn("has no effect: a virtual IP needs `expose` or `ports`");
            mode = "dnsrr";
        }
        let ports: Value = targets.iter().map(|port| port.to_service_port(port.target)).collect();
        let is_single_instance =
            workload["kind"] == "Job" || workload["spec"]["strategy"]["type"] == "Recreate";
        let spec = json!({
            "selector": self.labels(),
            // A headless Service resolves to the pods, so undeclared ports work too.
            "clusterIP": (mode == "dnsrr").then_some("None"),
            "ports": ports,
            // As with Compose, a single container has its name before it is healthy.
            "publishNotReadyAddresses": is_single_instance.then_some(true),
        });
        let mut names = BTreeSet::from([object_name(self.name)]);
        for alias in self.aliases() {
            let name = object_name(alias);
            if !alias.contains('.')
                && is_dns_label(&name)
                && (names.contains(&name) || reserved.names.insert(name.clone()))
            {
                names.insert(name);
            } else {
                self.service.warn(format!(
                    "{alias:?} does not resolve to it: the name is taken, or not a single DNS label"
                ));
            }
        }
        for name in names {
            let mut object = self.object("v1", "Service", &name);
            object["metadata"]["annotations"][IMMUTABLE_ANNOTATION] = mode.into();
            object["spec"] = spec.clone();
            self.objects.push(object);
        }
    }

    fn aliases(&self) -> Vec<&'a str> {
        let mut aliases: Vec<&str> = self
            .service
            .get_present("container_name hostname")
            .iter()
            .filter_map(Field::text)
            .collect();
        for (name, network) in self.service.get("networks").entries() {
            if name != "default" && self.root.value["networks"].get(name).is_none() {
                network.reject("is not defined in the top-level `networks`");
            }
            network.reject_unsupported(
                "ipv4_address ipv6_address link_local_ips",
                "remove it, and connect by the service's name",
            );
            network.warn_ignored(
                "driver_opts gw_priority interface_name mac_address priority",
                "a pod has one interface",
            );
            aliases.extend(network.get("aliases").texts());
        }
        let links =
            self.enabled_services.iter().flat_map(|other| dependencies::links(&other.field));
        aliases.extend(links.filter(|(service, _)| *service == self.name).map(|(_, alias)| alias));
        aliases
    }
}

fn parse_address(text: &str) -> Option<IpAddr> {
    text.trim_matches(['[', ']']).parse().ok()
}

/// The entries of `ports` or `expose`.
struct PortList {
    ports: BTreeSet<Port>,
    /// Whether an entry has a loopback address.
    needs_loopback: bool,
}

fn parse_ports(list: &Field<'_>) -> PortList {
    let mut ports = BTreeSet::new();
    let mut needs_loopback = false;
    for entry in list.items() {
        let parts = if let Some(short) = entry.value.as_str() {
            let (rest, protocol) = short.split_once('/').unwrap_or((short, ""));
            let mut parts = rest.rsplitn(3, ':');
            [parts.next(), parts.next(), parts.next(), Some(protocol)]
        } else {
            entry.warn_ignored("name app_protocol", "ports are named by their number");
            if entry.get("mode").one_of(&["ingress", "host"]) == Some("host") {
                entry.warn_ignored("mode", "every node serves the port");
            }
            ["target", "published", "host_ip", "protocol"].map(|key| entry.get(key).text())
        };
        let [target, published, host, protocol] = parts.map(Option::unwrap_or_default);
        if parse_address(host).is_some_and(|ip| ip.is_loopback()) {
            needs_loopback = true;
        } else if !host.is_empty() && !parse_address(host).is_some_and(|ip| ip.is_unspecified()) {
            entry.reject(format!(
                "a port cannot be limited to the address {host}; remove the address"
            ));
        }
        ports.extend(entry.check(pair_ranges(target, published, protocol)).unwrap_or_default());
    }
    PortList { ports, needs_loopback }
}

/// Pairs two ranges. A single target takes the first port of a published range.
fn pair_ranges(target: &str, published: &str, protocol: &str) -> Result<Vec<Port>> {
    let protocol =
        if protocol.is_empty() { "tcp".to_owned() } else { protocol.to_ascii_lowercase() };
    ensure!(matches!(protocol.as_str(), "tcp" | "udp" | "sctp"), "unknown protocol {protocol:?}");
    let targets = parse_range(target)?;
    ensure!(
        targets.len() <= RANGE_PORTS_MAX,
        "a range has at most {RANGE_PORTS_MAX} ports; use `network_mode: host`"
    );
    let mut published =
        if matches!(published, "" | "0") { None } else { Some(parse_range(published)?) };
    ensure!(
        targets.len() == 1 || published.as_ref().is_none_or(|range| range.len() == targets.len()),
        "the ranges differ in length"
    );
    let port = |target| Port {
        published: published.as_mut().and_then(Iterator::next),
        target,
        protocol: protocol.clone(),
    };
    Ok(targets.map(port).collect())
}

fn parse_range(text: &str) -> Result<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let bounds = first
        .parse::<u16>()
        .ok()
        .zip(last.parse::<u16>().ok())
        .filter(|(first, last)| (1..=*last).contains(first));
    bounds
        .map(|(first, last)| first..=last)
        .with_context(|| format!("expected a port from 1 to 65535 or a range, found {text:?}"))
}
