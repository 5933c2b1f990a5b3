//! Routes to the pods of other nodes: via the node itself if it is on the same link, otherwise through a [`tunnel`].
//!
//! Maintains one route per node and address family, from the nodes' addresses and pod CIDRs. Computing the changes is pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use kontiki_api::resources::NODES;
use kontiki_client::{
    Client,
    reflector::{Reflector, ReflectorOptions},
};
use rtnetlink::{
    Handle, RouteMessageBuilder,
    packet_route::route::{RouteMessage, RouteType},
};
use serde::Deserialize;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::{
    addresses::PodRange,
    forwarding, route_table,
    tunnel::{self, End, TunnelRoute},
};

/// After an error the routes are tried again at least this often.
const RETRY: Duration = Duration::from_secs(2);
/// How often all of them are set again: whatever manages the node's own network takes those away that it does not know.
const AGAIN: Duration = Duration::from_secs(30);
/// Where anybody has a route to the same addresses, that one counts.
const LAST: u32 = 1 << 20;

/// Whether Kontiki programs the routes and tunnels to other nodes' pod CIDRs: the value of `--pod-routes`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PodRoutes {
    /// Only for the built-in pod network.
    #[default]
    Auto,
    /// Also for CNI plugins that connect pods only within a node, such as `ptp` and `bridge`.
    Always,
    /// Something else connects the nodes' pod CIDRs.
    Never,
}

impl PodRoutes {
    /// `is_network_external` is true if CNI plugins or a CRI runtime set up the pods' network.
    pub fn is_enabled(self, is_network_external: bool) -> bool {
        self == Self::Always || (self == Self::Auto && !is_network_external)
    }
}

/// What matters of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct NodeProjection {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Metadata {
    name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Spec {
    #[serde(rename = "podCIDRs")]
    pod_cidrs: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Status {
    addresses: Vec<Address>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Address {
    #[serde(rename = "type")]
    kind: String,
    address: String,
}

impl NodeProjection {
    /// At which other nodes reach it.
    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let internal = self.status.addresses.iter().filter(|address| address.kind == "InternalIP");
        internal.filter_map(|address| address.address.parse().ok())
    }
}

/// Destination and prefix, with the node that is the way there. There is none to addresses of this node that no pod has: who
/// calls a pod that is gone is told so, and nothing is sent to whoever knows the way to the rest of the world.
pub type Routes = BTreeMap<(IpAddr, u8), Option<IpAddr>>;

/// This node, as it was told.
#[derive(Clone, Debug)]
pub struct Own {
    /// Its name.
    pub name: String,
    /// Its addresses: families that it has none of are left alone.
    pub addresses: Vec<IpAddr>,
}

impl Own {
    /// A node's ranges of pod addresses that this one can reach.
    fn ranges(&self, node: &NodeProjection) -> Vec<PodRange> {
        let ranges = node.spec.pod_cidrs.iter().filter_map(|range| PodRange::parse(range));
        ranges.filter(|range| self.addresses.iter().any(|address| range.is_like(address))).collect()
    }

    /// This node's end of the ways to nodes on other links.
    fn end<'a>(&self, nodes: impl Iterator<Item = &'a NodeProjection> + Clone) -> End {
        let this = nodes.clone().filter(|node| node.metadata.name == self.name);
        let sources = this.flat_map(|node| self.ranges(node)).map(|range| range.network().0).collect();
        let others: BTreeSet<IpAddr> = nodes.flat_map(NodeProjection::addresses).collect();
        End { own: self.addresses.clone(), sources, nodes: others.into_iter().collect() }
    }

    /// The routes that this node needs.
    fn wanted<'a>(&self, nodes: impl Iterator<Item = &'a NodeProjection>) -> Routes {
        let mut routes = Routes::new();
        for node in nodes {
            if node.metadata.name == self.name {
                routes.extend(self.ranges(node).into_iter().map(|range| (range.network(), None)));
                continue;
            }
            let addresses: Vec<IpAddr> = node.addresses().collect();
            for range in self.ranges(node) {
                let via = addresses.iter().find(|address| range.is_like(address));
                routes.extend(via.map(|via| (range.network(), Some(*via))));
            }
        }
        routes
    }
}

/// Lets the node forward packets, and keeps routes and the node's own ranges true until `cancel`. The own ranges, one of each
/// family, go to `ranges` as soon as the node has some. Without `programs_routes` no route is added or removed.
pub async fn run(
    client: Client,
    own: Own,
    programs_routes: bool,
    ranges: watch::Sender<Vec<PodRange>>,
    cancel: CancellationToken,
) -> Result<()> {
    if let Err(error) = forwarding::allow(forwarding::SETTINGS.as_ref(), &own.addresses) {
        tracing::warn!(%error, "cannot enable IP forwarding; pods cannot reach anything beyond their node");
    }
    let changed = Arc::new(Notify::new());
    let notify = Arc::clone(&changed);
    let nodes: Reflector<NodeProjection> =
        Reflector::start(client, NODES, ReflectorOptions::default(), move |_| notify.notify_one(), cancel.clone());
    let (connection, handle, _) = rtnetlink::new_connection().context("open netlink")?;
    let connection = tokio::spawn(connection);
    let (mut set, mut since, mut told) = (Routes::new(), Instant::now(), None);
    while !cancel.is_cancelled() {
        let again = since.elapsed() >= AGAIN || route_table::lacks(set.keys().copied());
        if again {
            since = Instant::now();
        }
        let seen = nodes.list();
        let given = seen.iter().find(|seen| seen.metadata.name == own.name).map(|seen| own.ranges(seen)).unwrap_or_default();
        ranges.send_if_modified(|current| {
            let is_new = !given.is_empty() && given != *current;
            if is_new {
                *current = given;
            }
            is_new
        });
        if programs_routes && nodes.is_synced() {
            let nodes = seen.iter().map(|node| &**node);
            let done = apply(&handle, &mut set, own.wanted(nodes.clone()), &own.end(nodes), again).await;
            let error = done.err().map(|error| format!("{error:#}"));
            if error.is_some() && error != told {
                tracing::warn!(error, "cannot set a route to a node's pods; retrying");
            }
            told = error;
        }
        tokio::select! {
            () = changed.notified() => {}
            () = tokio::time::sleep(RETRY) => {}
            () = cancel.cancelled() => {}
        }
    }
    connection.abort();
    Ok(())
}

/// Sets what is missing, or everything `again`, and removes what is too much; `set` follows what is done. A node that cannot be
/// reached keeps no other from being so.
async fn apply(handle: &Handle, set: &mut Routes, wanted: Routes, end: &End, again: bool) -> Result<()> {
    let gone: Vec<_> = set.iter().filter(|(range, _)| !wanted.contains_key(*range)).map(|(range, via)| (*range, *via)).collect();
    for (range, via) in gone {
        // Gone already if the link was.
        if handle.route().del(message(range.0, range.1, via)?).execute().await.is_err() {
            tunnel::forget(handle, range).await?;
        }
        set.remove(&range);
    }
    let (mut done, mut elsewhere) = (Ok(()), Vec::new());
    for ((network, prefix), via) in wanted {
        if again || set.get(&(network, prefix)) != Some(&via) {
            match (handle.route().add(message(network, prefix, via)?).replace().execute().await, via) {
                (Ok(()), _) => drop(set.insert((network, prefix), via)),
                (Err(error), Some(node)) if end.is_needed(&error, node) => elsewhere.push(((network, prefix), node)),
                (Err(error), _) => {
                    set.remove(&(network, prefix));
                    done = done.and(Err(error).with_context(|| format!("route {network}/{prefix} via {via:?}")));
                }
            }
        }
    }
    if elsewhere.is_empty() { done } else { done.and(route_through_tunnel(handle, set, end, elsewhere).await) }
}

/// Leads to the pods of nodes that are no neighbours.
async fn route_through_tunnel(handle: &Handle, set: &mut Routes, end: &End, ways: Vec<TunnelRoute>) -> Result<()> {
    for (range, _) in &ways {
        set.remove(range);
    }
    let interface = tunnel::open(handle, end).await?;
    let mut done = Ok(());
    for (range, node) in ways {
        match tunnel::add_route(handle, interface, end, (range, node)).await {
            Ok(()) => drop(set.insert(range, Some(node))),
            Err(error) => done = done.and(Err(error)),
        }
    }
    done
}

fn message(network: IpAddr, prefix: u8, via: Option<IpAddr>) -> Result<RouteMessage> {
    let route = RouteMessageBuilder::<IpAddr>::new().destination_prefix(network, prefix);
    let route = route.and_then(|route| match via {
        Some(via) => route.gateway(via),
        None => Ok(route.kind(RouteType::Unreachable).priority(LAST)),
    });
    Ok(route.context("build the route to a node's pods")?.build())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{
        io::{BufRead, BufReader},
        process::{Command, Stdio},
    };

    use nix::sched::{CloneFlags, unshare};

    use super::*;
    use crate::network::{
        host_ports,
        namespace::{inside, on_thread, with_netlink},
    };

    #[test]
    fn a_route_for_each_other_node_that_has_pods_and_each_family_that_both_have() {
        let node = |name: &str, ranges: &[&str], addresses: &[&str]| -> NodeProjection {
            let mut all = vec![serde_json::json!({"type": "Hostname", "address": name})];
            all.extend(addresses.iter().map(|address| serde_json::json!({"type": "InternalIP", "address": address})));
            let node =
                serde_json::json!({"metadata": {"name": name}, "spec": {"podCIDRs": ranges}, "status": {"addresses": all}});
            serde_json::from_value(node).unwrap()
        };
        let nodes = [
            node("a", &["10.244.0.0/24", "fd00:1::/64"], &["10.0.0.1", "fd00::1"]),
            node("b", &["10.244.1.0/24", "fd00:1:0:1::/64"], &["10.0.0.2", "fd00::2"]),
            node("c", &[], &["10.0.0.3"]),
            node("d", &["10.244.3.0/24", "fd00:1:0:3::/64"], &["10.0.0.4"]),
        ];
        let routes = |addresses: &[&str]| -> Vec<String> {
            let own = Own { name: "a".into(), addresses: addresses.iter().map(|address| address.parse().unwrap()).collect() };
            let text = |via: Option<IpAddr>| via.map_or("nowhere".to_owned(), |via| via.to_string());
            let line = |((network, prefix), via)| format!("{network}/{prefix} {}", text(via));
            own.wanted(nodes.iter()).into_iter().map(line).collect()
        };
        let first = ["10.244.0.0/24 nowhere", "10.244.1.0/24 10.0.0.2", "10.244.3.0/24 10.0.0.4"];
        assert_eq!(routes(&["10.0.0.1"]), first);
        let second = ["fd00:1::/64 nowhere", "fd00:1:0:1::/64 fd00::2"];
        assert_eq!(routes(&["10.0.0.1", "fd00::1"]), [first.as_slice(), &second].concat());
    }

    #[test]
    #[ignore = "needs root"]
    fn routes_come_back_and_do_without_each_other() {
        let ip = |arguments: &str| -> String {
            let output = Command::new("ip").args(arguments.split(' ')).output().unwrap();
            assert!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
            String::from_utf8(output.stdout).unwrap()
        };
        // The thread's namespace, which ends with it.
        on_thread(move || {
            unshare(CloneFlags::CLONE_NEWNET)?;
            for step in ["link add near type veth peer name far", "address add 10.0.0.1/24 dev near", "link set near up"] {
                ip(step);
            }
            with_netlink(async |handle| {
                let route = |range: &str, via: Option<&str>| {
                    (PodRange::parse(range).unwrap().network(), via.map(|via| via.parse::<IpAddr>().unwrap()))
                };
                let elsewhere = route("10.243.1.0/24", Some("192.168.7.2"));
                let wanted = Routes::from([elsewhere, route("10.244.0.0/24", None), route("10.244.1.0/24", Some("10.0.0.2"))]);
                let mut set = Routes::new();
                for again in [false, true] {
                    let done = apply(&handle, &mut set, wanted.clone(), &End::default(), again).await;
                    assert!(done.is_err(), "there is no way to one");
                    let found = ip("route show");
                    assert!(
                        found.contains("unreachable 10.244.0.0/24") && found.contains("10.244.1.0/24 via 10.0.0.2"),
                        "{found}"
                    );
                    ip("route flush root 10.244.0.0/16");
                }
                Ok(())
            })
        })
        .unwrap();
    }

    /// Two links with a node on each, whose processes are the arguments, and a router between them.
    const LINKS: &str = r#"
        ip link set lo up; echo 1 > /proc/sys/net/ipv4/ip_forward; link=1
        for node; do
            ip link add to$link type veth peer name eth0 netns $node
            ip address add 10.$link.0.1/24 dev to$link; ip link set to$link up
            nsenter --net=/proc/$node/ns/net sh -ec "ip link set lo up; ip link set eth0 up
                ip address add 10.$link.0.5/24 dev eth0; ip route add default via 10.$link.0.1"
            link=$((link + 1))
        done"#;
    /// The router speaks to the second node in the name of a pod; then the first node does in its own.
    const TALK: &str = r#"
import ctypes, os, socket, struct, sys
here = os.open("/proc/self/ns/net", os.O_RDONLY)
def at(node):
    assert ctypes.CDLL(None).setns(os.open(f"/proc/{node}/ns/net", os.O_RDONLY) if node else here, 0) == 0
def total(data):
    found = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while found >> 16: found = (found & 0xffff) + (found >> 16)
    return ~found & 0xffff
first, second = sys.argv[1:]
at(second); heard = socket.socket(type=socket.SOCK_DGRAM); heard.settimeout(10); heard.bind(("10.244.2.0", 99))
ends = socket.inet_aton("10.244.1.7") + socket.inet_aton("10.244.2.0")
header = lambda check: struct.pack("!BBHHHBBH", 0x45, 0, 34, 1, 0, 64, 17, check) + ends
false = header(total(header(0))) + struct.pack("!HHHH", 99, 99, 14, 0) + b"router"
at(None); socket.socket(type=socket.SOCK_DGRAM).sendto(b"\x0c\0\0\1\0\0\1\0" + false, ("10.2.0.5", 4790))
at(first); socket.socket(type=socket.SOCK_DGRAM).sendto(b"node", ("10.244.2.0", 99))
data, (address, _) = heard.recvfrom(99); print(data.decode(), address)"#;

    #[test]
    #[ignore = "needs root"]
    fn nodes_on_other_links_are_reached_and_nobody_speaks_in_their_name() {
        // The thread's namespace, which ends with it.
        on_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            let node =
                || Command::new("unshare").args(["--net", "sh", "-c", "echo; exec sleep 60"]).stdout(Stdio::piped()).spawn();
            let mut nodes = [node()?, node()?];
            for node in &mut nodes {
                BufReader::new(node.stdout.take().unwrap()).read_line(&mut String::new())?;
            }
            let ids = [&nodes[0], &nodes[1]].map(|node| node.id().to_string());
            let run = |program: &[&str]| {
                let output = Command::new(program[0]).args(&program[1..]).args(&ids).output().unwrap();
                assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
                String::from_utf8(output.stdout).unwrap().trim().to_owned()
            };
            run(&["sh", "-ec", LINKS, "sh"]);
            let address = |text: String| text.parse::<IpAddr>().unwrap();
            for (own, other) in [(1, 2), (2, 1)] {
                let end = End {
                    own: vec![address(format!("10.{own}.0.5"))],
                    sources: vec![address(format!("10.244.{own}.0"))],
                    nodes: [1, 2].map(|link| address(format!("10.{link}.0.5"))).into(),
                };
                let way = ((address(format!("10.244.{other}.0")), 24), Some(address(format!("10.{other}.0.5"))));
                let place = format!("/proc/{}/ns/net", ids[own - 1]);
                inside(place.as_ref(), async move |handle| {
                    apply(&handle, &mut Routes::new(), Routes::from([way]), &end, false).await
                })?;
            }
            // The router may be a node as well.
            host_ports::apply(&tunnel::guard(&[1, 2].map(|link| address(format!("10.{link}.0.5")))))?;
            let said = run(&["python3", "-c", TALK]);
            for node in &mut nodes {
                node.kill()?;
                node.wait()?;
            }
            assert_eq!(said, "node 10.244.1.0");
            Ok(())
        })
        .unwrap();
    }
}
