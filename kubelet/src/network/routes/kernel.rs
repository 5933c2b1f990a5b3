//! Programs the tunnel interfaces and the routes to other nodes' pods. The applied state is cached,
//! so a sync without changes is cheap.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use futures::TryStreamExt;
use rtnetlink::{
    Handle, LinkUnspec, LinkWireguard, RouteMessageBuilder,
    packet_route::{
        address::{AddressAttribute, AddressMessage, AddressScope},
        route::{RouteMessage, RouteType},
    },
};

use super::{Mode, mode::USE_VXLAN};
use crate::network::{
    host_ports,
    namespace::{add_address, find_link_index, get_link_index},
    route_table::{self, Destination},
    tunnel::{self, LocalEndpoint},
    wireguard,
};

/// Interval for reapplying everything, because a network manager may remove configuration that it
/// does not own.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// The metric of unreachable routes, which any other route overrides.
const UNREACHABLE_METRIC: u32 = 1 << 20;
/// The table of the tunnels' firewall rules.
const FIREWALL_TABLE: [&str; 2] = ["inet", tunnel::NAME];
/// Label of the address on `lo` that other nodes probe.
pub const PROBE_LABEL: &str = "lo:kontiki";

/// The mode and the peer's address for each pod CIDR. `None` installs an unreachable route, so that
/// traffic to the CIDR does not fall through to the default route.
pub type Routes = BTreeMap<Destination, Option<(Mode, IpAddr)>>;

/// A route that the kernel has accepted.
struct InstalledRoute {
    requested: Option<(Mode, IpAddr)>,
    /// The tunnel that the route uses.
    tunnel: Option<Mode>,
    message: RouteMessage,
    is_verified: bool,
}

pub struct Kernel {
    handle: Handle,
    endpoint: LocalEndpoint,
    resynced_at: Option<Instant>,
    routes: BTreeMap<Destination, InstalledRoute>,
    /// The index of each tunnel's interface that has been set up since the last resync.
    interfaces: BTreeMap<Mode, u32>,
    /// Whether the tunnels' firewall rules are installed for the current nodes.
    has_firewall: bool,
    public_key: Option<String>,
    wireguard_peers: Option<wireguard::Peers>,
}

impl Kernel {
    pub fn new(handle: Handle) -> Self {
        Self {
            handle,
            endpoint: LocalEndpoint::default(),
            resynced_at: None,
            routes: BTreeMap::new(),
            interfaces: BTreeMap::new(),
            has_firewall: false,
            public_key: None,
            wireguard_peers: None,
        }
    }

    pub fn public_key(&self) -> Option<String> {
        self.public_key.clone()
    }

    /// The tunnel of the route to `range`, if it has one.
    pub fn tunnel_to(&self, range: Destination) -> Option<Mode> {
        self.routes.get(&range)?.tunnel
    }

    /// The tunnels that installed routes use.
    pub fn tunnels_in_use(&self) -> BTreeSet<Mode> {
        self.routes.values().filter_map(|route| route.tunnel).collect()
    }

    /// Starts a sync with the new endpoint settings, and invalidates stale cached state.
    pub async fn update(&mut self, endpoint: LocalEndpoint) -> Result<()> {
        self.has_firewall &= endpoint.nodes == self.endpoint.nodes;
        let is_due = (&endpoint.sources, endpoint.mtu)
            != (&self.endpoint.sources, self.endpoint.mtu)
            || self.resynced_at.is_none_or(|at| at.elapsed() >= RESYNC_INTERVAL)
            || route_table::is_any_missing(self.routes.keys().copied());
        self.endpoint = endpoint;
        if is_due {
            self.resynced_at = Some(Instant::now());
            self.interfaces.clear();
            self.routes.values_mut().for_each(|route| route.is_verified = false);
            self.check_firewall().await;
            self.set_probe_address().await?;
        }
        Ok(())
    }

    /// Detects a flush of the tunnels' firewall rules.
    pub async fn check_firewall(&mut self) {
        let nodes = self.endpoint.nodes.clone();
        let check = move || host_ports::is_current(FIREWALL_TABLE, &tunnel::firewall_rules(&nodes));
        self.has_firewall =
            self.has_firewall && matches!(tokio::task::spawn_blocking(check).await, Ok(Ok(true)));
    }

    /// Sets up a tunnel's interface and returns its index; `None` for a mode without one.
    pub async fn open_tunnel(&mut self, mode: Mode) -> Result<Option<u32>> {
        let Some((name, port)) = mode.interface().zip(mode.port()) else { return Ok(None) };
        if !self.has_firewall {
            let rules = tunnel::firewall_rules(&self.endpoint.nodes);
            tokio::task::spawn_blocking(move || {
                host_ports::apply_with_digest(FIREWALL_TABLE, &rules)
            })
            .await?
            .context("install the tunnel's firewall rules")?;
            self.has_firewall = true;
        }
        if let Some(index) = self.interfaces.get(&mode) {
            return Ok(Some(*index));
        }
        if find_link_index(&self.handle, name).await?.is_none() {
            let link = if mode == Mode::Wireguard {
                LinkWireguard::new(name).build()
            } else {
                tunnel::link()
            };
            let created = self.handle.link().add(link).execute().await;
            created
                .with_context(|| format!("create {name}, which needs the kernel module {mode}"))?;
            self.wireguard_peers = None;
        }
        if mode == Mode::Wireguard {
            self.public_key = Some(wireguard::initialize().await?);
        }
        let index = get_link_index(&self.handle, name).await?;
        let up = self
            .handle
            .link()
            .set(LinkUnspec::new_with_index(index).mtu(self.endpoint.mtu).up().build())
            .execute()
            .await;
        up.with_context(|| format!("start {name} on UDP port {port}"))?;
        for source in &self.endpoint.sources {
            add_address(&self.handle, index, *source, if source.is_ipv4() { 32 } else { 128 })
                .await?;
        }
        self.remove_former_addresses(index, |address| {
            address.header.scope == AddressScope::Universe
        })
        .await?;
        self.interfaces.insert(mode, index);
        Ok(Some(index))
    }

    /// Deletes a tunnel's interface, so that it accepts no more traffic.
    pub async fn close_tunnel(&mut self, mode: Mode) -> Result<()> {
        if let Some(name) = mode.interface()
            && let Some(index) = find_link_index(&self.handle, name).await?
        {
            self.handle
                .link()
                .del(index)
                .execute()
                .await
                .with_context(|| format!("delete {name}"))?;
        }
        self.interfaces.remove(&mode);
        self.public_key.take_if(|_| mode == Mode::Wireguard);
        Ok(())
    }

    pub async fn set_wireguard_peers(&mut self, peers: wireguard::Peers) -> Result<()> {
        if self.interfaces.contains_key(&Mode::Wireguard)
            && self.wireguard_peers.as_ref() != Some(&peers)
        {
            wireguard::set_peers(&peers, &self.wireguard_peers.take().unwrap_or_default()).await?;
            self.wireguard_peers = Some(peers);
        }
        Ok(())
    }

    /// Reconciles the installed routes with `desired`. Tries every route and returns the first
    /// error. If replacing a route fails, the old route remains.
    pub async fn set_routes(&mut self, desired: &Routes) -> Result<()> {
        // Unreachable and ordinary routes have different metrics and do not replace each other, so
        // delete a route whose type changes.
        let is_obsolete = |range: &Destination, route: &mut InstalledRoute| {
            desired.get(range).is_none_or(|path| path.is_some() != route.requested.is_some())
        };
        for (_, route) in self.routes.extract_if(.., is_obsolete).collect::<Vec<_>>() {
            // The route may have been deleted along with its interface.
            drop(self.handle.route().del(route.message).execute().await);
        }
        let mut result = Ok(());
        let mut tunneled = Vec::new();
        for (range, path) in desired {
            if self
                .routes
                .get(range)
                .is_none_or(|route| !route.is_verified || route.requested != *path)
            {
                match self.add_plain_route(*range, *path).await {
                    Ok(tunnel) => tunneled
                        .extend(tunnel.zip(*path).map(|(tunnel, path)| (tunnel, *range, path))),
                    Err(error) => result = result.and(Err(error)),
                }
            }
        }
        for tunnel in tunneled
            .iter()
            .map(|(tunnel, ..)| *tunnel)
            .chain(self.tunnels_in_use())
            .collect::<BTreeSet<_>>()
        {
            result = result.and(self.open_tunnel(tunnel).await.map(drop));
        }
        for (tunnel, range, path) in tunneled {
            result = result.and(self.add_tunnel_route(tunnel, range, path).await);
        }
        result
    }

    /// Installs a direct or unreachable route. If the path needs a tunnel, returns the tunnel's
    /// mode instead.
    async fn add_plain_route(
        &mut self,
        range: Destination,
        path: Option<(Mode, IpAddr)>,
    ) -> Result<Option<Mode>> {
        let route = RouteMessageBuilder::<IpAddr>::new().destination_prefix(range.0, range.1)?;
        let route = match path {
            None => route.kind(RouteType::Unreachable).priority(UNREACHABLE_METRIC),
            Some((Mode::Auto | Mode::Direct, node)) => route.gateway(node)?,
            Some((tunnel, _)) => return Ok(Some(tunnel)),
        };
        match (self.install(range, path, None, route.build()).await, path) {
            (Err(error), Some((Mode::Auto, node))) if self.endpoint.needs_tunnel(&error, node) => {
                Ok(Some(Mode::Vxlan))
            }
            (Err(error), Some((_, node))) if self.endpoint.needs_tunnel(&error, node) => {
                bail!("the mode is direct, but {node} is not on this node's link; {USE_VXLAN}")
            }
            (result, _) => result
                .map(|()| None)
                .with_context(|| format!("add the route to {}/{}", range.0, range.1)),
        }
    }

    async fn add_tunnel_route(
        &mut self,
        tunnel: Mode,
        range: Destination,
        path: (Mode, IpAddr),
    ) -> Result<()> {
        let interface = *self.interfaces.get(&tunnel).context("the tunnel has no interface")?;
        let mut route = RouteMessageBuilder::<IpAddr>::new()
            .destination_prefix(range.0, range.1)?
            .output_interface(interface);
        if let Some(source) =
            self.endpoint.sources.iter().find(|source| source.is_ipv4() == range.0.is_ipv4())
        {
            route = route.pref_source(*source)?;
        }
        if tunnel == Mode::Vxlan {
            route = tunnel::encapsulate(route, &self.endpoint, path.1)?;
        }
        let installed = self.install(range, Some(path), Some(tunnel), route.build()).await;
        installed.with_context(|| {
            format!("route {}/{} through the tunnel to {}", range.0, range.1, path.1)
        })
    }

    async fn install(
        &mut self,
        range: Destination,
        requested: Option<(Mode, IpAddr)>,
        tunnel: Option<Mode>,
        message: RouteMessage,
    ) -> Result<(), rtnetlink::Error> {
        self.handle.route().add(message.clone()).replace().execute().await?;
        self.routes.insert(range, InstalledRoute { requested, tunnel, message, is_verified: true });
        Ok(())
    }

    /// Adds the address that other nodes probe to `lo`. Host scope keeps the kernel from choosing
    /// it as the source of other traffic.
    async fn set_probe_address(&self) -> Result<()> {
        let loopback = get_link_index(&self.handle, "lo").await?;
        let label = AddressAttribute::Label(PROBE_LABEL.to_owned());
        if let Some(source) = self.endpoint.sources.iter().find(|source| source.is_ipv4()) {
            let mut request = self.handle.address().add(loopback, *source, 32).replace();
            request.message_mut().header.scope = AddressScope::Host;
            request.message_mut().attributes.push(label.clone());
            request.execute().await.with_context(|| format!("add the address {source}"))?;
        }
        self.remove_former_addresses(loopback, |address| address.attributes.contains(&label)).await
    }

    /// Removes the addresses of former pod CIDRs, which may have been reassigned to another node.
    async fn remove_former_addresses(
        &self,
        interface: u32,
        is_managed: impl Fn(&AddressMessage) -> bool,
    ) -> Result<()> {
        let addresses: Vec<_> = self
            .handle
            .address()
            .get()
            .set_link_index_filter(interface)
            .execute()
            .try_collect()
            .await?;
        for address in addresses.into_iter().filter(is_managed) {
            if !self
                .endpoint
                .sources
                .iter()
                .any(|source| address.attributes.contains(&AddressAttribute::Address(*source)))
            {
                self.handle
                    .address()
                    .del(address)
                    .execute()
                    .await
                    .context("remove the address of a former pod CIDR")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader},
        process::{Command, Stdio},
    };

    use nix::sched::{CloneFlags, unshare};

    use super::*;
    use crate::network::{
        addresses::PodCidr,
        namespace::{run_in_namespace, run_on_thread, with_netlink},
    };

    #[test]
    #[ignore = "needs root"]
    fn flushed_routes_are_restored_despite_an_unreachable_peer() {
        let ip = |arguments: &str| -> String {
            let output = Command::new("ip").args(arguments.split(' ')).output().unwrap();
            assert!(
                output.status.success(),
                "ip {arguments}: {}",
                String::from_utf8_lossy(&output.stderr)
            );
            String::from_utf8(output.stdout).unwrap()
        };
        // The network namespace is destroyed when the thread exits.
        run_on_thread(move || {
            unshare(CloneFlags::CLONE_NEWNET)?;
            for step in [
                "link add near type veth peer name far",
                "address add 10.0.0.1/24 dev near",
                "link set near up",
            ] {
                ip(step);
            }
            with_netlink(async |handle| {
                let route = |range: &str, via: Option<&str>| {
                    (
                        PodCidr::parse(range).unwrap().network(),
                        via.map(|via| (Mode::Auto, via.parse::<IpAddr>().unwrap())),
                    )
                };
                let elsewhere = route("10.243.1.0/24", Some("192.168.7.2"));
                let desired = Routes::from([
                    elsewhere,
                    route("10.244.0.0/24", None),
                    route("10.244.1.0/24", Some("10.0.0.2")),
                ]);
                let mut kernel = Kernel::new(handle);
                for _ in 0..2 {
                    kernel.update(LocalEndpoint::default()).await?;
                    let result = kernel.set_routes(&desired).await;
                    assert!(result.is_err(), "one peer is unreachable");
                    let found = ip("route show");
                    assert!(
                        found.contains("unreachable 10.244.0.0/24")
                            && found.contains("10.244.1.0/24 via 10.0.0.2"),
                        "{found}"
                    );
                    ip("route flush root 10.244.0.0/16");
                }
                Ok(())
            })
        })
        .unwrap();
    }

    /// Sets up two links, each with one node, and a router between them. The arguments are the
    /// nodes' PIDs.
    const SETUP_SCRIPT: &str = r#"
        ip link set lo up; echo 1 > /proc/sys/net/ipv4/ip_forward; link=1
        for node; do
            ip link add to$link type veth peer name eth0 netns $node
            ip address add 10.$link.0.1/24 dev to$link; ip link set to$link up
            nsenter --net=/proc/$node/ns/net sh -ec "ip link set lo up; ip link set eth0 up
                ip address add 10.$link.0.5/24 dev eth0; ip route add default via 10.$link.0.1"
            link=$((link + 1))
        done"#;
    /// The router sends the second node a VXLAN packet with a spoofed pod address, then the first
    /// node sends a legitimate one.
    const PROBE_SCRIPT: &str = r#"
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
    fn tunnel_reaches_nodes_on_other_links_and_drops_spoofed_packets() {
        // The network namespace is destroyed when the thread exits.
        run_on_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            let node = || {
                Command::new("unshare")
                    .args(["--net", "sh", "-c", "echo; exec sleep 60"])
                    .stdout(Stdio::piped())
                    .spawn()
            };
            let mut nodes = [node()?, node()?];
            for node in &mut nodes {
                BufReader::new(node.stdout.take().unwrap()).read_line(&mut String::new())?;
            }
            let ids = [&nodes[0], &nodes[1]].map(|node| node.id().to_string());
            let run = |program: &[&str]| {
                let output =
                    Command::new(program[0]).args(&program[1..]).args(&ids).output().unwrap();
                assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
                String::from_utf8(output.stdout).unwrap().trim().to_owned()
            };
            run(&["sh", "-ec", SETUP_SCRIPT, "sh"]);
            let address = |text: String| text.parse::<IpAddr>().unwrap();
            for (local, other) in [(1, 2), (2, 1)] {
                let endpoint = LocalEndpoint {
                    addresses: vec![address(format!("10.{local}.0.5"))],
                    sources: vec![address(format!("10.244.{local}.0"))],
                    nodes: [1, 2].map(|link| address(format!("10.{link}.0.5"))).into(),
                    mtu: 1444,
                };
                let peer_route = (
                    (address(format!("10.244.{other}.0")), 24),
                    Some((Mode::Auto, address(format!("10.{other}.0.5")))),
                );
                let namespace_path = format!("/proc/{}/ns/net", ids[local - 1]);
                run_in_namespace(namespace_path.as_ref(), async move |handle| {
                    let mut kernel = Kernel::new(handle);
                    kernel.update(endpoint).await?;
                    kernel.set_routes(&Routes::from([peer_route])).await
                })?;
            }
            // Install the firewall rules on the router too, because a router can itself be a
            // cluster node.
            host_ports::apply(&tunnel::firewall_rules(
                &[1, 2].map(|link| address(format!("10.{link}.0.5"))),
            ))?;
            let stdout = run(&["python3", "-c", PROBE_SCRIPT]);
            for node in &mut nodes {
                node.kill()?;
                node.wait()?;
            }
            assert_eq!(stdout, "node 10.244.1.0");
            Ok(())
        })
        .unwrap();
    }
}
