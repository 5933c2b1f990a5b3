//! Removes a stopped node's links, addresses, routes, nftables tables and iptables rules. The
//! functions that select what to remove do no I/O.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv4Addr},
};

use anyhow::{Context, Result, bail};
use kontiki_api::cidr::Cidr;
use kontiki_kubelet::network::routes::PROBE_LABEL;
use serde::{
    Deserialize, Deserializer,
    de::{IgnoredAny, MapAccess, Visitor},
};

use super::command;

const TABLES: [&str; 5] =
    ["kontiki", "kontiki-policies", "kontiki-host-ports", "kontiki-pods", "kontiki-resets"];
/// Marks the node's rules in the output of `iptables -S`.
const IPTABLES_COMMENT: &str = " --comment kontiki-pods ";
/// Number of cleanup passes. A deletion can fail if the kernel removes the object concurrently, for
/// example a link of a deleted network namespace.
const CLEANUP_ATTEMPTS: usize = 3;

/// A program and its arguments.
type Command = Vec<String>;

/// Identifiers of the node's network objects that have no fixed name.
pub(super) struct NetworkResources {
    pub links: Vec<String>,
    pub pod_cidrs: Vec<Cidr>,
    pub cluster_dns: Option<Ipv4Addr>,
    pub vip: Option<Ipv4Addr>,
    /// The addresses of the load balancer's pool that the node held.
    pub pool_addresses: BTreeSet<IpAddr>,
}

/// An element of `ip -json address`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Link {
    ifname: String,
    addr_info: Vec<Address>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Address {
    local: String,
    prefixlen: u8,
    label: String,
    /// Whether the address has a lifetime.
    dynamic: bool,
}

/// An element of `ip -json route`.
#[derive(Default)]
struct Route {
    kind: String,
    dst: String,
    gateway: Option<String>,
    protocol: String,
}

/// Implemented manually because iproute2 6.1 prints a second `dst`, the tunnel's endpoint, for a
/// route through a tunnel. A derived implementation would reject the duplicate key.
impl<'de> Deserialize<'de> for Route {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Route {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a route")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Self, A::Error> {
        while let Some(name) = fields.next_key::<String>()? {
            match name.as_str() {
                "type" => self.kind = fields.next_value()?,
                "dst" if self.dst.is_empty() => self.dst = fields.next_value()?,
                "gateway" => self.gateway = fields.next_value()?,
                "protocol" => self.protocol = fields.next_value()?,
                _ => fields.next_value::<IgnoredAny>().map(drop)?,
            }
        }
        Ok(self)
    }
}

pub(super) async fn remove(resources: &NetworkResources) -> Result<()> {
    let mut error = None;
    for _ in 0..CLEANUP_ATTEMPTS {
        let commands = plan(resources).await?;
        if commands.is_empty() {
            return Ok(());
        }
        for argv in &commands {
            let arguments: Vec<&str> = argv[1..].iter().map(String::as_str).collect();
            error = command::run(&argv[0], &arguments).await.err().or(error);
        }
    }
    match error {
        Some(error) => Err(error),
        None => bail!("another process keeps restoring the node's routes or firewall rules"),
    }
}

async fn plan(resources: &NetworkResources) -> Result<Vec<Command>> {
    let mut commands = table_commands(&command::run("nft", &["list", "tables"]).await?);
    for cidr in &resources.pod_cidrs {
        let (family, iptables) =
            if cidr.is_v6() { ("-6", "ip6tables") } else { ("-4", "iptables") };
        commands.extend(route_commands(&ip(&[family, "route"]).await?, *cidr));
        // If iptables is missing or does not work, the node has added no rules.
        commands.extend(rule_commands(
            iptables,
            &command::run(iptables, &["-w", "-S"]).await.unwrap_or_default(),
        ));
    }
    commands.extend(link_commands(&ip(&["address"]).await?, resources));
    Ok(commands)
}

async fn ip<T: serde::de::DeserializeOwned>(arguments: &[&str]) -> Result<Vec<T>> {
    let text = command::run("ip", &[&["-json"], arguments].concat()).await?;
    serde_json::from_str(&text)
        .with_context(|| format!("parse the output of ip -json {}", arguments.join(" ")))
}

fn split_command(line: &str) -> Command {
    line.split_whitespace().map(str::to_owned).collect()
}

fn table_commands(listing: &str) -> Vec<Command> {
    let is_kontiki_table =
        |line: &&str| line.splitn(3, ' ').nth(2).is_some_and(|name| TABLES.contains(&name));
    listing
        .lines()
        .filter(is_kontiki_table)
        .map(|line| split_command(&format!("nft delete {line}")))
        .collect()
}

fn rule_commands(program: &str, listing: &str) -> Vec<Command> {
    let rules = listing
        .lines()
        .filter_map(|line| line.strip_prefix("-A "))
        .filter(|rule| rule.contains(IPTABLES_COMMENT));
    rules.map(|rule| split_command(&format!("{program} -w -D {rule}"))).collect()
}

/// The commands that delete the routes to other nodes' pods and the `unreachable` route for the
/// node's unused pod addresses. The kernel removes all other routes together with their links.
fn route_commands(routes: &[Route], pods: Cidr) -> Vec<Command> {
    let command = |route: &Route| {
        let destination = Cidr::parse(&route.dst)
            .filter(|cidr| *cidr == pods || pods.strictly_contains(*cidr))?;
        match &route.gateway {
            _ if route.protocol != "static" => None,
            Some(gateway) => {
                Some(format!("ip route delete {destination} via {gateway} proto static"))
            }
            None => (route.kind == "unreachable")
                .then(|| format!("ip route delete unreachable {destination} proto static")),
        }
    };
    routes.iter().filter_map(command).map(|line| split_command(&line)).collect()
}

/// The commands that delete the node's links and addresses. A stopped node leaves the cluster DNS
/// address and the pool's addresses behind, and a killed node may also leave the VIP.
fn link_commands(links: &[Link], resources: &NetworkResources) -> Vec<Command> {
    let mut commands = Vec::new();
    for Link { ifname, addr_info } in links {
        if resources.links.contains(ifname) {
            commands.push(split_command(&format!("ip link delete {ifname}")));
            continue;
        }
        for Address { local, prefixlen, .. } in addr_info.iter().filter(|address| address.dynamic) {
            if local.parse().is_ok_and(|local| resources.pool_addresses.contains(&local)) {
                let line = format!("ip address delete {local}/{prefixlen} dev {ifname}");
                commands.push(split_command(&line));
            }
        }
        for address in addr_info.iter().filter(|address| address.prefixlen == 32) {
            let Ok(local) = address.local.parse::<Ipv4Addr>() else { continue };
            if address.label == PROBE_LABEL
                || (resources.cluster_dns == Some(local) && ifname == "lo")
                || (resources.vip == Some(local) && address.dynamic)
            {
                commands.push(split_command(&format!("ip address delete {local}/32 dev {ifname}")));
            }
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn lines(commands: &[Command]) -> Vec<String> {
        commands.iter().map(|argv| argv.join(" ")).collect()
    }

    #[test]
    fn tunnel_route_with_duplicate_dst_is_parsed_with_the_first_dst() {
        let text = r#"{"dst":"10.244.2.0/24","encap":"ip","id":0,"dst":"198.51.100.7","dev":"kontiki-pods","flags":[]}"#;
        assert_eq!(serde_json::from_str::<Route>(text).unwrap().dst, "10.244.2.0/24");
    }

    #[test]
    fn foreign_tables_and_rules_are_not_deleted() {
        let tables = "table ip filter\n\
                      table ip6 kontiki\n\
                      table inet kontiki-egress\n\
                      table inet kontiki-pods\n";
        assert_eq!(
            lines(&table_commands(tables)),
            ["nft delete table ip6 kontiki", "nft delete table inet kontiki-pods"]
        );
        let kontiki_rule = "FORWARD -s 10.244.0.0/16 -m comment --comment kontiki-pods -j ACCEPT";
        let rules =
            format!("-P FORWARD DROP\n-A FORWARD -s 10.244.0.0/16 -j ACCEPT\n-A {kontiki_rule}\n");
        assert_eq!(
            lines(&rule_commands("iptables", &rules)),
            [format!("iptables -w -D {kontiki_rule}")]
        );
    }

    #[test]
    fn only_static_routes_into_the_pod_cidr_are_deleted() {
        let routes: Vec<Route> = from_value(json!([
            { "dst": "default", "gateway": "192.0.2.1", "protocol": "static" },
            { "dst": "10.0.0.0/8", "gateway": "192.0.2.1", "protocol": "static" },
            { "dst": "10.244.0.0/24", "type": "unreachable", "protocol": "static" },
            { "dst": "10.244.1.0/24", "gateway": "192.0.2.3", "protocol": "static" },
            { "dst": "10.244.9.0/24", "gateway": "192.0.2.9", "protocol": "bird" },
        ]))
        .unwrap();
        assert_eq!(
            lines(&route_commands(&routes, Cidr::parse("10.244.0.0/16").unwrap())),
            [
                "ip route delete unreachable 10.244.0.0/24 proto static",
                "ip route delete 10.244.1.0/24 via 192.0.2.3 proto static"
            ]
        );
    }

    #[test]
    fn foreign_links_and_addresses_are_not_deleted() {
        let links: Vec<Link> = from_value(json!([
            {
                "ifname": "lo",
                "addr_info": [
                    { "local": "127.0.0.1", "prefixlen": 8 },
                    { "local": "10.96.0.10", "prefixlen": 32 },
                ],
            },
            {
                "ifname": "eth0",
                "addr_info": [{ "local": "192.0.2.10", "prefixlen": 32, "dynamic": true }],
            },
            { "ifname": "eth1", "addr_info": [{ "local": "192.0.2.10", "prefixlen": 32 }] },
            {
                "ifname": "eth2",
                "addr_info": [{ "local": "2001:db8::200", "prefixlen": 128, "dynamic": true }],
            },
            { "ifname": "veth0123" },
            { "ifname": "veth4567" },
        ]))
        .unwrap();
        let cluster_dns = "10.96.0.10".parse().ok();
        let vip = "192.0.2.10".parse().ok();
        let resources = NetworkResources {
            links: vec!["veth0123".to_owned()],
            pod_cidrs: Vec::new(),
            cluster_dns,
            vip,
            pool_addresses: ["2001:db8::200".parse().unwrap()].into(),
        };
        assert_eq!(
            lines(&link_commands(&links, &resources)),
            [
                "ip address delete 10.96.0.10/32 dev lo",
                "ip address delete 192.0.2.10/32 dev eth0",
                "ip address delete 2001:db8::200/128 dev eth2",
                "ip link delete veth0123"
            ]
        );
    }
}
