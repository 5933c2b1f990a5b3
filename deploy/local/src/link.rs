//! The link: the network between a local cluster's nodes, which is a bridge in its own network
//! namespace.
//!
//! Code that needs a socket or an interface on the link runs on a thread that has entered this
//! namespace ([`inside`]). The rest of the process stays in the host's network namespace.

use std::{
    fs::{self, File},
    net::{IpAddr, Ipv4Addr},
    os::fd::AsRawFd,
    path::Path,
};

use anyhow::{Context, Result, bail};
pub use kontiki_kubelet::network::namespace::run_in_namespace;
use kontiki_kubelet::network::namespace::{
    add_address, find_link_index, get_link_index, run_on_thread, set_default_route, set_link_up,
    with_netlink,
};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
    sys::statfs::{NSFS_MAGIC, statfs},
};
use rtnetlink::{LinkBridge, LinkUnspec, LinkVeth};

use crate::{
    mode,
    paths::Paths,
    spec::{IpFamily, LINK_ADDRESS, LINK_PREFIX_LENGTH, LINK_PREFIX_LENGTH_V6},
};

/// Name of the bridge in the link namespace.
pub const BRIDGE: &str = "nodes";
/// Name of a node's interface on the link.
pub const INTERFACE: &str = "eth0";
/// The kernel's limit on the length of an interface name.
const INTERFACE_NAME_MAX: usize = 15;

/// ARP and NDP retransmission interval in milliseconds; the kernel's default is 1000. Nodes that
/// start together send their first request before the neighbour is up, and packets are queued until
/// a retry succeeds.
const NEIGHBOUR_RETRY_MS: &str = "50";

/// Shortens the neighbour retransmission interval of an interface in this thread's namespace. A
/// failure, for example in a container with read-only sysctls, is only logged because it merely
/// slows down startup.
fn shorten_neighbour_retry(interface: &str, ip_family: IpFamily) {
    for address in ip_family.link_addresses(LINK_ADDRESS) {
        let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
        let setting = format!("/proc/sys/net/{family}/neigh/{interface}/retrans_time_ms");
        if let Err(error) = fs::write(&setting, NEIGHBOUR_RETRY_MS) {
            tracing::info!(
                setting,
                %error,
                "cannot shorten the ARP retry; nodes may take a second longer to connect",
            );
        }
    }
}

/// Runs `work` where it reaches the cluster's nodes: in the link namespace, or for a simulated
/// cluster on the host. Blocks.
pub fn run_on_node_network<T: Send + 'static>(
    paths: &Paths,
    work: impl AsyncFnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    if paths.is_simulated() {
        run_on_thread(move || {
            tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work())
        })
    } else {
        run_in_namespace(&paths.link(), async move |_| work().await)
    }
}

/// Whether [`run_on_node_network`] is possible.
pub fn is_up(paths: &Paths) -> bool {
    paths.is_simulated() || is_pinned(&paths.link())
}

/// Checks that the kernel supports the IP family.
pub fn check_ip_family(ip_family: IpFamily) -> Result<()> {
    if ip_family == IpFamily::Dual && !Path::new("/proc/net/if_inet6").exists() {
        bail!(
            "--ip-family dual: this machine's kernel was started without IPv6 (ipv6.disable=1); \
             use ipv4"
        );
    }
    Ok(())
}

/// Creates the link namespace and its bridge if they do not exist.
pub fn create(path: &Path, ip_family: IpFamily) -> Result<()> {
    if !is_pinned(path) {
        pin(path)?;
    }
    run_in_namespace(path, async move |handle| {
        if get_link_index(&handle, BRIDGE).await.is_ok() {
            return Ok(());
        }
        // Without a fixed MAC address, the bridge adopts the address of one of its ports, and drops
        // pending neighbour entries whenever that address changes.
        let bridge =
            LinkBridge::new(BRIDGE).address(hardware_address(LINK_ADDRESS).to_vec()).up().build();
        handle.link().add(bridge).execute().await.context("create the bridge")?;
        let bridge = get_link_index(&handle, BRIDGE).await?;
        for address in ip_family.link_addresses(LINK_ADDRESS) {
            add_address(&handle, bridge, address, prefix_length(address))
                .await
                .context("give the bridge its address")?;
        }
        shorten_neighbour_retry(BRIDGE, ip_family);
        set_link_up(&handle, "lo").await
    })
}

/// Removes the link namespace and with it the bridge.
pub fn remove(path: &Path) -> Result<()> {
    // An exiting supervisor may unmount it concurrently.
    if is_pinned(path)
        && let Err(error) = umount2(path, MntFlags::MNT_DETACH)
        && is_pinned(path)
    {
        return Err(error).with_context(|| format!("unmount {}", path.display()));
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Whether the link namespace is mounted at `path`. Uses `statfs`, because the mount table also
/// lists shadowed mounts.
pub fn is_pinned(path: &Path) -> bool {
    statfs(path).is_ok_and(|stats| stats.filesystem_type() == NSFS_MAGIC)
}

/// Makes the network namespace directory a shared mount point. Otherwise a later `ip netns add`
/// would bind-mount the directory over itself and shadow the namespaces pinned in it.
fn make_shared_mount(directory: &Path) -> Result<()> {
    let none = None::<&str>;
    let shared = || mount(none, directory, none, MsFlags::MS_SHARED | MsFlags::MS_REC, none);
    if shared().is_ok() {
        return Ok(());
    }
    mount(Some(directory), directory, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)
        .and_then(|()| shared())
        .with_context(|| format!("make {} a shared mount (needs root)", directory.display()))
}

/// Creates a network namespace and bind-mounts it at `path`, as `ip netns add` does.
fn pin(path: &Path) -> Result<()> {
    let directory = path.parent().context("the namespace's path has no directory")?;
    fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
    if mode::rootless_uid().is_none() {
        make_shared_mount(directory)?;
    }
    File::create(path).with_context(|| format!("create {}", path.display()))?;
    let path = path.to_owned();
    run_on_thread(move || {
        unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace (needs root)")?;
        mount(Some("/proc/thread-self/ns/net"), &path, None::<&str>, MsFlags::MS_BIND, None::<&str>)
            .with_context(|| format!("pin a network namespace at {}", path.display()))
    })
}

/// Length of the link's prefix in an address's family.
fn prefix_length(address: IpAddr) -> u8 {
    if address.is_ipv4() { LINK_PREFIX_LENGTH } else { LINK_PREFIX_LENGTH_V6 }
}

/// A locally administered MAC address derived from the IP address. It is stable across restarts,
/// because stale ARP entries would make the node unreachable for half a minute.
fn hardware_address(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [0x02, 0x00, a, b, c, d]
}

/// Name of a node's port on the bridge.
fn port_name(node: &str) -> String {
    node.chars().take(INTERFACE_NAME_MAX).collect()
}

/// Takes a node's port off the bridge, so that no frame passes until the node's next [`attach`].
pub fn detach(path: &Path, node: &str) -> Result<()> {
    let name = port_name(node);
    run_in_namespace(path, async move |handle| {
        let Some(port) = find_link_index(&handle, &name).await? else { return Ok(()) };
        let port = LinkUnspec::new_with_index(port).nocontroller().build();
        handle
            .link()
            .set(port)
            .execute()
            .await
            .with_context(|| format!("detach {name} from the bridge"))
    })
}

/// Connects this process's network namespace to the link: called by a node's init.
pub fn attach(path: &Path, node: &str, address: Ipv4Addr, ip_family: IpFamily) -> Result<()> {
    let node_namespace = File::open("/proc/self/ns/net").context("open this network namespace")?;
    let name = port_name(node);
    // Nodes start concurrently, so the peer interface needs a unique name until it is moved into
    // the node.
    let peer_name = format!("to-{:08x}", u32::from(address));
    run_in_namespace(path, async move |handle| {
        // Delete the interface from the node's previous run, which may still exist because the
        // kernel removes it asynchronously.
        if let Ok(stale_index) = get_link_index(&handle, &name).await {
            drop(handle.link().del(stale_index).execute().await);
        }
        let pair = LinkVeth::new(&name, &peer_name).build();
        handle
            .link()
            .add(pair)
            .execute()
            .await
            .with_context(|| format!("create interface {name}"))?;
        let bridge = get_link_index(&handle, BRIDGE).await?;
        let port_index = get_link_index(&handle, &name).await?;
        let peer_index = get_link_index(&handle, &peer_name).await?;
        let bridge_port = LinkUnspec::new_with_index(port_index).controller(bridge).up().build();
        handle.link().set(bridge_port).execute().await.context("attach to the bridge")?;
        let node_interface = LinkUnspec::new_with_index(peer_index)
            .name(INTERFACE.to_owned())
            .address(hardware_address(address).to_vec())
            .setns_by_fd(node_namespace.as_raw_fd())
            .build();
        handle
            .link()
            .set(node_interface)
            .execute()
            .await
            .context("move the interface into the node")
    })?;
    run_on_thread(move || {
        with_netlink(async |handle| {
            let interface = get_link_index(&handle, INTERFACE).await?;
            for address in ip_family.link_addresses(address) {
                add_address(&handle, interface, address, prefix_length(address))
                    .await
                    .context("give the node its address")?;
            }
            shorten_neighbour_retry(INTERFACE, ip_family);
            set_link_up(&handle, INTERFACE).await?;
            set_link_up(&handle, "lo").await?;
            for gateway in ip_family.link_addresses(LINK_ADDRESS) {
                set_default_route(&handle, interface, gateway).await?;
            }
            Ok(())
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mac_addresses_are_unique_unicast_and_locally_administered() {
        let [first, second] = [11, 12].map(|last| hardware_address(Ipv4Addr::new(10, 89, 0, last)));
        assert_ne!(first, second);
        assert_eq!(first[0] & 0b11, 0b10);
    }
}
