//! Runs code inside a network namespace on a dedicated thread, leaving the rest of the process in
//! its own namespace.

use std::{
    fs::File,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::Path,
    pin::pin,
};

use anyhow::{Context, Result, anyhow};
use nix::sched::{CloneFlags, setns};
use rtnetlink::{
    Handle, LinkUnspec, RouteMessageBuilder,
    packet_route::{address::AddressHeaderFlags, link::LinkAttribute},
};

/// Runs `work` inside the network namespace at `path`, with an async runtime and a netlink
/// connection that belong to that namespace. Blocks.
pub fn run_in_namespace<T, F>(path: &Path, work: F) -> Result<T>
where
    T: Send + 'static,
    F: AsyncFnOnce(Handle) -> Result<T> + Send + 'static,
{
    let namespace =
        File::open(path).with_context(|| format!("open network namespace {}", path.display()))?;
    run_on_thread(move || {
        setns(&namespace, CloneFlags::CLONE_NEWNET).context("enter the network namespace")?;
        with_netlink(work)
    })
}

/// Runs blocking work on a temporary thread, so that per-thread state such as the namespace does
/// not leak.
pub fn run_on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let thread =
        std::thread::Builder::new().name("netns".into()).spawn(work).context("start a thread")?;
    thread.join().map_err(|_| anyhow!("the network namespace thread panicked"))?
}

/// Runs `work` with a netlink connection of the calling thread's namespace. Blocks.
pub fn with_netlink<T, F: AsyncFnOnce(Handle) -> Result<T>>(work: F) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start a runtime")?;
    runtime.block_on(async {
        let (connection, handle, _) = rtnetlink::new_connection().context("open netlink")?;
        let connection = tokio::spawn(connection);
        let result = work(handle).await;
        connection.abort();
        result
    })
}

/// Sets an interface up.
pub async fn set_link_up(handle: &Handle, name: &str) -> Result<()> {
    let index = get_link_index(handle, name).await?;
    let message = LinkUnspec::new_with_index(index).up().build();
    handle.link().set(message).execute().await.with_context(|| format!("set {name} up"))
}

/// Index of an interface.
pub async fn get_link_index(handle: &Handle, name: &str) -> Result<u32> {
    find_link_index(handle, name).await?.with_context(|| format!("no interface {name}"))
}

/// The index of an interface, if it exists.
pub async fn find_link_index(handle: &Handle, name: &str) -> Result<Option<u32>> {
    use futures::TryStreamExt;
    let mut links = handle.link().get().match_name(name.to_owned()).execute();
    match links.try_next().await {
        Ok(link) => Ok(link.map(|link| link.header.index)),
        Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -nix::libc::ENODEV => {
            Ok(None)
        }
        Err(error) => Err(error).with_context(|| format!("look up interface {name}")),
    }
}

const ETHERNET_MTU: u32 = 1500;

/// The MTU of the interface that has the first of `addresses`. Defaults to the Ethernet MTU.
pub async fn get_link_mtu(handle: &Handle, addresses: &[IpAddr]) -> Result<u32> {
    use futures::TryStreamExt;
    let Some(address) = addresses.first() else { return Ok(ETHERNET_MTU) };
    let mut matches = pin!(handle.address().get().set_address_filter(*address).execute());
    let Some(address_message) = matches.try_next().await.context("find the node's interface")?
    else {
        return Ok(ETHERNET_MTU);
    };
    let mut links = pin!(handle.link().get().match_index(address_message.header.index).execute());
    let link = links.try_next().await.context("look up the node's interface")?;
    let mtu =
        link.into_iter().flat_map(|link| link.attributes).find_map(|attribute| match attribute {
            LinkAttribute::Mtu(mtu) => Some(mtu),
            _ => None,
        });
    // Ignore the loopback MTU, which is too large for other interfaces.
    Ok(mtu.filter(|mtu| *mtu <= u16::MAX.into()).unwrap_or(ETHERNET_MTU))
}

/// Sets the default route of the gateway's family.
pub async fn set_default_route(handle: &Handle, interface: u32, gateway: IpAddr) -> Result<()> {
    let route = match gateway {
        IpAddr::V4(gateway) => RouteMessageBuilder::<Ipv4Addr>::new()
            .gateway(gateway)
            .output_interface(interface)
            .build(),
        IpAddr::V6(gateway) => RouteMessageBuilder::<Ipv6Addr>::new()
            .gateway(gateway)
            .output_interface(interface)
            .build(),
    };
    let result = handle.route().add(route).replace().execute().await;
    result.with_context(|| format!("set the default route via {gateway}"))
}

/// Adds an address to an interface. The caller guarantees that it is unique, so IPv6 duplicate
/// address detection and its one-second delay are skipped.
pub async fn add_address(handle: &Handle, index: u32, address: IpAddr, prefix: u8) -> Result<()> {
    let mut request = handle.address().add(index, address, prefix).replace();
    if address.is_ipv6() {
        request.message_mut().header.flags |= AddressHeaderFlags::Nodad;
    }
    let result = request.execute().await;
    result.with_context(|| format!("add the address {address}/{prefix} to an interface"))
}
