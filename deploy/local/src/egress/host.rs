//! Maps `host.kontiki.internal` to an address of the host, without exposing servers that are bound
//! to loopback.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use futures::TryStreamExt;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use tokio::net::TcpStream;

use super::{destination::is_routable, socket_table};
use crate::spec::LINK_PREFIX;

/// The address used if the host's only IPv4 address is loopback. No server binds to this address
/// explicitly, so connections to it reach only wildcard listeners.
pub const FALLBACK_ADDRESS: IpAddr =
    IpAddr::V4(Ipv4Addr::new(127, LINK_PREFIX[1], LINK_PREFIX[2], 254));

/// Tries `port` on each of the host's addresses and returns the first successful connection.
pub async fn connect(port: u16) -> io::Result<TcpStream> {
    let candidates: Vec<SocketAddr> =
        addresses().await?.into_iter().map(|address| (address, port).into()).collect();
    TcpStream::connect(candidates.as_slice()).await
}

/// The host address on which a UDP server is bound to `port`, or else the host's first address.
pub async fn udp_target(port: u16) -> io::Result<SocketAddr> {
    let addresses = addresses().await?;
    let mut tables = tokio::fs::read_to_string("/proc/net/udp").await?;
    // This file is missing on a kernel without IPv6.
    tables += &tokio::fs::read_to_string("/proc/net/udp6").await.unwrap_or_default();
    let mut bound = socket_table::parse(&tables)
        .filter(|entry| entry.remote.port() == 0)
        .map(|entry| entry.local);
    let server = bound.find(|local| local.port() == port && addresses.contains(&local.ip()));
    Ok(server
        .unwrap_or_else(|| (addresses.first().copied().unwrap_or(FALLBACK_ADDRESS), port).into()))
}

/// The host's current addresses, in the order in which they are tried.
async fn addresses() -> io::Result<Vec<IpAddr>> {
    let (connection, handle, _) = rtnetlink::new_connection()?;
    let messages: Vec<AddressMessage> = tokio::select! {
        messages = handle.address().get().execute().try_collect() => messages.map_err(io::Error::other)?,
        () = connection => return Err(io::Error::other("netlink closed while listing the host's addresses")),
    };
    Ok(order_candidates(messages.iter().filter_map(local_address)))
}

fn local_address(message: &AddressMessage) -> Option<IpAddr> {
    // On a point-to-point interface, `Address` is the peer and `Local` is this end.
    let local = message.attributes.iter().find_map(|attribute| {
        if let AddressAttribute::Local(ip) = attribute { Some(*ip) } else { None }
    });
    let address = message.attributes.iter().find_map(|attribute| {
        if let AddressAttribute::Address(ip) = attribute { Some(*ip) } else { None }
    });
    local.or(address).filter(|_| !message.header.flags.contains(AddressHeaderFlags::Tentative))
}

fn order_candidates(addresses: impl Iterator<Item = IpAddr>) -> Vec<IpAddr> {
    let (mut v4, v6): (Vec<_>, Vec<_>) =
        addresses.filter(|address| is_routable(*address)).partition(IpAddr::is_ipv4);
    if v4.is_empty() {
        v4.push(FALLBACK_ADDRESS);
    }
    [v4, v6].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_usual_loopback_addresses_are_never_candidates() {
        let list = |text: &str| {
            text.split(' ').map(|address| address.parse().unwrap()).collect::<Vec<IpAddr>>()
        };
        for (addresses, expected) in [
            ("127.0.0.1 ::1", "127.89.0.254"),
            ("127.0.0.1 ::1 fe80::1 2001:db8::1", "127.89.0.254 2001:db8::1"),
            ("127.0.0.1 2001:db8::1 192.0.2.1 172.17.0.1", "192.0.2.1 172.17.0.1 2001:db8::1"),
        ] {
            assert_eq!(order_candidates(list(addresses).into_iter()), list(expected));
        }
    }
}
