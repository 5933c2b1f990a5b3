//! Connects a pod's network namespace to the node.

use std::{
    fs::{self, File},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::fd::AsRawFd,
    path::PathBuf,
};

use anyhow::{Context, Result};
use rtnetlink::{LinkUnspec, LinkVeth, RouteMessageBuilder, packet_route::route::RouteScope};

use super::{
    load_balancers::LoopbackRange,
    namespace::{
        add_address, find_link_index, get_link_index, get_link_mtu, run_in_namespace,
        run_on_thread, set_default_route, set_link_up, with_netlink,
    },
};

/// The link-local gateway address of every pod, per IP family. It is assigned to each host-side
/// interface and visible only on that link.
const GATEWAY_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
const GATEWAY_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
/// Name of the interface inside the pod.
pub const INTERFACE: &str = "eth0";

/// Parameters for connecting one pod.
#[derive(Clone, Debug)]
pub struct Connection {
    /// Name of the interface on the node.
    pub host_interface: String,
    /// The pod's network namespace.
    pub namespace: PathBuf,
    /// Addresses of the pod: one, or one of each family.
    pub addresses: Vec<IpAddr>,
    /// The node's addresses, used as the source of traffic from the node to the pod.
    pub node_addresses: Vec<IpAddr>,
    /// The pod's MTU. `None` uses the MTU of the node's interface.
    pub mtu: Option<u32>,
    /// The loopback range of LoadBalancer addresses that the pod routes to the node.
    pub load_balancers: Option<LoopbackRange>,
}

/// The gateway for an address of a pod.
pub(super) fn gateway(address: IpAddr) -> IpAddr {
    if address.is_ipv4() { GATEWAY_V4.into() } else { GATEWAY_V6.into() }
}

/// The prefix length of a single address.
fn host_prefix_length(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// An on-link route to a single address.
fn on_link_route(address: IpAddr, interface: u32) -> Result<RouteMessageBuilder<IpAddr>> {
    let route = RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(address, host_prefix_length(address));
    let route =
        route.with_context(|| format!("build the route to {address}"))?.output_interface(interface);
    // IPv6 routes have no scope.
    Ok(if address.is_ipv4() { route.scope(RouteScope::Link) } else { route })
}

/// Name of the interface on the node for a sandbox: `veth` and the first digits of its identifier.
pub fn host_interface(sandbox: &str) -> String {
    format!("veth{}", &sandbox[..sandbox.len().min(11)])
}

/// Connects a pod. Idempotent. Blocks.
pub fn connect(connection: Connection) -> Result<()> {
    let host = connection.clone();
    run_on_thread(move || with_netlink(async move |handle| connect_host(&handle, &host).await))?;
    run_in_namespace(&connection.namespace.clone(), async move |handle| {
        set_link_up(&handle, "lo").await?;
        let index = get_link_index(&handle, INTERFACE).await?;
        for address in &connection.addresses {
            add_address(&handle, index, *address, host_prefix_length(*address)).await?;
        }
        set_link_up(&handle, INTERFACE).await?;
        for gateway in connection.addresses.iter().copied().map(gateway) {
            let route = on_link_route(gateway, index)?.build();
            handle.route().add(route).replace().execute().await.context("route to the gateway")?;
            set_default_route(&handle, index, gateway).await?;
        }
        // The pod is usable without this route, which needs a writable /proc/sys.
        if let Some(range) =
            connection.load_balancers.filter(|_| connection.addresses.iter().any(IpAddr::is_ipv4))
            && let Err(error) = range.route_from_pod(&handle, INTERFACE, GATEWAY_V4).await
        {
            tracing::warn!(
                error = format!("{error:#}"),
                "a pod cannot reach LoadBalancer addresses"
            );
        }
        Ok(())
    })
}

async fn connect_host(handle: &rtnetlink::Handle, connection: &Connection) -> Result<()> {
    let name = &connection.host_interface;
    if let Some(index) = find_link_index(handle, name).await? {
        handle
            .link()
            .del(index)
            .execute()
            .await
            .with_context(|| format!("remove the old {name}"))?;
    }
    let namespace =
        File::open(&connection.namespace).context("open the pod's network namespace")?;
    // The peer gets a temporary name, to avoid a collision with a node interface before it is
    // moved.
    let peer_name = format!("p{}", &name[4..]);
    // Packets larger than the node's MTU are silently lost wherever ICMP is blocked.
    let mtu = match connection.mtu {
        Some(mtu) => mtu,
        None => get_link_mtu(handle, &connection.node_addresses).await?,
    };
    handle
        .link()
        .add(LinkVeth::new(name, &peer_name).mtu(mtu).build())
        .execute()
        .await
        .with_context(|| format!("create {name}"))?;
    let moved = LinkUnspec::new_with_index(get_link_index(handle, &peer_name).await?)
        .name(INTERFACE.to_owned())
        .mtu(mtu);
    let moved = moved.setns_by_fd(namespace.as_raw_fd()).build();
    handle.link().set(moved).execute().await.context("move the interface into the pod")?;
    let index = get_link_index(handle, name).await?;
    // Prevent source spoofing, which would bypass NetworkPolicies. Not permitted in some nested
    // containers; IPv6 has no equivalent.
    let _ = fs::write(format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"), "1");
    // A pod that sent router advertisements could capture the node's outbound traffic.
    let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{name}/accept_ra"), "0");
    for gateway in connection.addresses.iter().copied().map(gateway) {
        add_address(handle, index, gateway, host_prefix_length(gateway)).await?;
    }
    set_link_up(handle, name).await?;
    add_routes(handle, index, &connection.addresses, &connection.node_addresses).await
}

/// Adds the routes to a pod, with the node's address as the source. While that address is missing,
/// for example during a change, the source is the gateway address.
async fn add_routes(
    handle: &rtnetlink::Handle,
    interface: u32,
    addresses: &[IpAddr],
    node_addresses: &[IpAddr],
) -> Result<()> {
    for address in addresses {
        if let Some(node) = node_addresses.iter().find(|node| node.is_ipv4() == address.is_ipv4()) {
            let route = on_link_route(*address, interface)?
                .pref_source(*node)
                .context("set the route's source address")?;
            if handle.route().add(route.build()).replace().execute().await.is_ok() {
                continue;
            }
        }
        let route = on_link_route(*address, interface)?.build();
        handle.route().add(route).replace().execute().await.context("route to the pod")?;
    }
    Ok(())
}

/// Restores the routes to the given sandboxes' addresses. A route that fails does not affect the
/// other sandboxes. Blocks.
pub fn restore_routes(
    sandboxes: Vec<(String, Vec<IpAddr>)>,
    node_addresses: Vec<IpAddr>,
) -> Result<()> {
    run_on_thread(move || {
        with_netlink(async move |handle| {
            let mut result = Ok(());
            for (sandbox, addresses) in sandboxes {
                let name = host_interface(&sandbox);
                let Some(interface) = find_link_index(&handle, &name).await? else { continue };
                let routed = add_routes(&handle, interface, &addresses, &node_addresses).await;
                // Ignore the error if the sandbox has stopped and its interface is gone.
                if routed.is_err() && find_link_index(&handle, &name).await?.is_some() {
                    result = result.and(routed);
                }
            }
            result
        })
    })
}

/// Removes a pod's interface from the node, and its route with it. Blocks.
pub fn disconnect(host_interface: String) -> Result<()> {
    run_on_thread(move || {
        with_netlink(async move |handle| match find_link_index(&handle, &host_interface).await? {
            Some(index) => match handle.link().del(index).execute().await {
                // Already deleted along with the pod's namespace.
                Err(rtnetlink::Error::NetlinkError(error))
                    if error.raw_code() == -nix::libc::ENODEV =>
                {
                    Ok(())
                }
                other => other.with_context(|| format!("remove {host_interface}")),
            },
            None => Ok(()),
        })
    })
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{
        io::{BufRead, BufReader},
        process::{Command, Stdio},
    };

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    /// Runs a shell command and returns its stdout.
    pub fn run(command: &str) -> String {
        let output = Command::new("sh").args(["-ec", command]).output().unwrap();
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs `inspect` in the network namespace of a simulated node with one pod, passing the pod's
    /// PID. Requires root.
    pub fn in_node_namespace(inspect: impl FnOnce(u32) -> Result<()> + Send + 'static) {
        // The network namespace is destroyed when the thread exits.
        run_on_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            run("ip link add near type veth peer name far; ip link set near mtu 1400 up; ip \
                 address add 10.0.0.1/24 dev near");
            let mut pod = Command::new("unshare")
                .args(["--net", "sh", "-c", "echo; exec sleep 60"])
                .stdout(Stdio::piped())
                .spawn()?;
            BufReader::new(pod.stdout.take().unwrap()).read_line(&mut String::new())?;
            connect(Connection {
                host_interface: "veth0123".to_owned(),
                namespace: format!("/proc/{}/ns/net", pod.id()).into(),
                addresses: vec!["10.244.1.2".parse()?],
                node_addresses: vec!["10.0.0.1".parse()?],
                load_balancers: None,
                mtu: None,
            })?;
            let observed = inspect(pod.id());
            pod.kill()?;
            pod.wait()?;
            observed
        })
        .unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn pod_inherits_the_node_mtu() {
        in_node_namespace(|pod| {
            let inside = run(&format!("nsenter --net=/proc/{pod}/ns/net ip link show eth0"));
            let output =
                run("cat /proc/sys/net/ipv6/conf/veth0123/accept_ra 2> /dev/null || echo 0");
            assert!(
                inside.contains("mtu 1400") && run("ip link show veth0123").contains("mtu 1400"),
                "{inside}"
            );
            assert_eq!(output.trim(), "0", "the pod is no router of the node");
            Ok(())
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn pod_routes_are_restored_after_the_node_loses_its_address() {
        in_node_namespace(|_| {
            let route = || run("ip route show 10.244.1.2");
            let sandboxes = || vec![("0123".to_owned(), vec![IpAddr::from([10, 244, 1, 2])])];
            run("ip address delete 10.0.0.1/24 dev near");
            assert_eq!(route(), "", "the kernel has taken it along");
            restore_routes(sandboxes(), vec!["10.0.0.1".parse()?])?;
            assert!(route().contains("dev veth0123"), "{}", route());
            run("ip address add 10.0.0.1/24 dev near");
            restore_routes(sandboxes(), vec!["10.0.0.1".parse()?])?;
            assert!(
                route().contains("dev veth0123") && route().contains("src 10.0.0.1"),
                "{}",
                route()
            );
            Ok(())
        });
    }
}
