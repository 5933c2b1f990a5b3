//! The machine that a server or an agent runs on: its default name and address, and the checks
//! before it joins.

use std::{
    fs::{File, TryLockError},
    net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket},
    path::Path,
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_host::files::create_directory;
use kontiki_node::preflight;
use nix::ifaddrs::getifaddrs;

/// Longest node name: a node's name is also the value of its `kubernetes.io/hostname` label.
const NAME_LENGTH_MAX: usize = 63;
/// A documentation address (RFC 5737), used to select the default route.
const DEFAULT_ROUTE_PROBE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// The requested name, or else the host name in lower case.
pub(super) fn node_name(requested: Option<&str>) -> Result<String> {
    let name = match requested {
        Some(name) => name.to_owned(),
        None => nix::unistd::gethostname()
            .context("read the host name")?
            .to_string_lossy()
            .to_lowercase(),
    };
    check_name(&name)?;
    Ok(name)
}

pub(super) fn check_name(name: &str) -> Result<()> {
    let is_valid =
        name.len() <= NAME_LENGTH_MAX && kontiki_api::names::dns_subdomain(name).is_empty();
    ensure!(
        is_valid,
        "{name:?} is not a valid node name: use up to {NAME_LENGTH_MAX} lower-case letters, \
         digits, `-` and `.`"
    );
    Ok(())
}

/// Detects the machine's IPv4 address. Tries the source address of the route to `peer`, then the
/// source address of the default route, then the machine's only non-loopback address.
pub(super) fn default_address(peer: Option<IpAddr>, flag: &str) -> Result<IpAddr> {
    // Connecting a UDP socket selects a route and sends nothing.
    let source = |target: IpAddr| {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
        socket.connect((target, 9)).ok()?;
        Some(socket.local_addr().ok()?.ip()).filter(|address| !address.is_loopback())
    };
    if let Some(address) = peer.and_then(source).or_else(|| source(DEFAULT_ROUTE_PROBE)) {
        return Ok(address);
    }
    match local_addresses()?
        .into_iter()
        .filter(|address| address.is_ipv4() && !address.is_loopback())
        .collect::<Vec<_>>()[..]
    {
        [address] => Ok(address),
        _ => bail!("this machine has no default route, so its address is unknown: set {flag}"),
    }
}

/// Linux serves all of 127.0.0.0/8, although it lists only one such address.
pub(super) fn has_address(address: IpAddr) -> Result<bool> {
    Ok(address.is_loopback() || local_addresses()?.contains(&address))
}

pub(super) fn local_addresses() -> Result<Vec<IpAddr>> {
    let addresses = getifaddrs()
        .context("list the network interfaces")?
        .filter_map(|interface| interface.address);
    let ip = |address: nix::sys::socket::SockaddrStorage| {
        address
            .as_sockaddr_in()
            .map(|v4| v4.ip().into())
            .or_else(|| address.as_sockaddr_in6().map(|v6| v6.ip().into()))
    };
    Ok(addresses.filter_map(ip).collect())
}

/// Checks that the machine can run pods, and loads the kernel modules that they need.
pub(super) fn check_can_run_pods() -> Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "a node needs root, for namespaces, cgroups and nftables: run this command with sudo"
    );
    preflight::check()
}

/// Checks that each `(address, TCP port, purpose)` can be bound. The error lists every port that
/// cannot.
pub(super) fn check_ports(ports: &[(IpAddr, u16, &str)]) -> Result<()> {
    let describe = |&(address, port, purpose): &(IpAddr, u16, &str)| {
        Some(format!("{address}:{port} ({purpose}): {}", TcpListener::bind((address, port)).err()?))
    };
    let unusable: Vec<String> = ports.iter().filter_map(describe).collect();
    ensure!(unusable.is_empty(), "cannot listen on:\n  - {}", unusable.join("\n  - "));
    Ok(())
}

/// Creates a private data directory and locks it for as long as the returned file is open.
pub(super) fn lock_directory(directory: &Path) -> Result<File> {
    create_directory(directory)?;
    kontiki_node::files::restrict_to_owner(directory);
    let path = directory.join("node.lock");
    let file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            bail!("another kontiki process is using {}; stop it first", directory.display())
        }
        Err(TryLockError::Error(error)) => {
            Err(error).with_context(|| format!("lock {}", path.display()))
        }
    }
}
