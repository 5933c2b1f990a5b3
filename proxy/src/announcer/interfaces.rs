//! Lists the machine's Ethernet interfaces, and adds and removes the pool's addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result};
use kontiki_routes::pool::AddressRange;
use nix::{
    errno::Errno,
    ifaddrs::getifaddrs,
    net::if_::InterfaceFlags,
    sys::socket::{LinkAddr, SockaddrStorage},
};
use rtnetlink::{
    AddressAddRequest,
    packet_route::address::{AddressAttribute, AddressFlags, CacheInfo},
};
use tokio_util::task::AbortOnDropHandle;

use super::packets::Mac;

/// The kernel answers on an address for this long after its last renewal. That outlasts a restart
/// of the agent, and frees the address of an agent that stays stopped.
const LIFETIME_SECONDS: u32 = 60;
const NETLINK_TIMEOUT: Duration = Duration::from_secs(5);
const ARPHRD_ETHER: u16 = 1;

/// An Ethernet interface that is up.
#[derive(Clone, Debug)]
pub struct Interface {
    pub name: String,
    pub index: u32,
    pub link: LinkAddr,
    pub mac: Mac,
    pub has_carrier: bool,
    /// Without link-local ones.
    pub subnets: BTreeSet<AddressRange>,
}

impl Interface {
    /// Whether the interface may be on another machine's segment, unlike that of a pod. Linux
    /// answers ARP requests for any of its addresses on all such interfaces.
    pub fn is_uplink(&self) -> bool {
        !self.subnets.is_empty()
            || Path::new("/sys/class/net").join(&self.name).join("device").exists()
    }
}

#[derive(Default)]
pub struct Interfaces {
    pub ethernet: Vec<Interface>,
    /// The addresses of all interfaces, each with its interface's name.
    pub addresses: BTreeMap<IpAddr, String>,
}

fn ip_address(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|address| address.ip().into());
    v4.or_else(|| address.as_sockaddr_in6().map(|address| address.ip().into()))
}

fn subnet(address: IpAddr, netmask: IpAddr) -> Option<AddressRange> {
    let prefix_len = match (address, netmask) {
        (IpAddr::V4(address), _) if address.is_link_local() => return None,
        (IpAddr::V6(address), _) if address.is_unicast_link_local() => return None,
        (_, IpAddr::V4(netmask)) => netmask.to_bits().count_ones(),
        (_, IpAddr::V6(netmask)) => netmask.to_bits().count_ones(),
    };
    AddressRange::subnet_hosts(address, prefix_len.try_into().ok()?)
}

impl Interfaces {
    pub fn read() -> io::Result<Self> {
        let mut interfaces = Self::default();
        let mut subnets = BTreeMap::<String, BTreeSet<_>>::new();
        for entry in getifaddrs()? {
            // An IPv4 address is listed under its label, such as `eth0:1`.
            let name = entry.interface_name.split(':').next().unwrap_or_default().to_owned();
            let Some(address) = entry.address else { continue };
            if let Some(address) = ip_address(&address) {
                let netmask = entry.netmask.as_ref().and_then(ip_address);
                let subnet = netmask.and_then(|netmask| subnet(address, netmask));
                subnets.entry(name.clone()).or_default().extend(subnet);
                interfaces.addresses.insert(address, name);
            } else if let Some(link) = address.as_link_addr()
                && let (Some(mac), Ok(index)) = (link.addr(), u32::try_from(link.ifindex()))
                && link.hatype() == ARPHRD_ETHER
                && entry.flags.contains(InterfaceFlags::IFF_UP)
                && !entry.flags.contains(InterfaceFlags::IFF_NOARP)
            {
                interfaces.ethernet.push(Interface {
                    name,
                    index,
                    link: *link,
                    mac: Mac(mac),
                    has_carrier: entry.flags.contains(InterfaceFlags::IFF_RUNNING),
                    subnets: BTreeSet::new(),
                });
            }
        }
        for interface in &mut interfaces.ethernet {
            interface.subnets = subnets.remove(&interface.name).unwrap_or_default();
        }
        Ok(interfaces)
    }
}

pub struct Netlink {
    handle: rtnetlink::Handle,
    _connection: AbortOnDropHandle<()>,
}

impl Netlink {
    pub fn open() -> Result<Self> {
        let (connection, handle, _) = rtnetlink::new_connection().context("open netlink")?;
        Ok(Self { handle, _connection: AbortOnDropHandle::new(tokio::spawn(connection)) })
    }

    fn request(&self, index: u32, address: IpAddr) -> AddressAddRequest {
        self.handle.address().add(index, address, if address.is_ipv4() { 32 } else { 128 })
    }

    /// Adds the address, or renews its lifetime.
    pub async fn add(&self, index: u32, address: IpAddr) -> Result<()> {
        // The preferred lifetime stays zero, so that the machine's own IPv6 connections do not use
        // the address as their source.
        let mut lifetime = CacheInfo::default();
        lifetime.ifa_valid = LIFETIME_SECONDS;
        let mut request = self.request(index, address).replace();
        request.message_mut().attributes.extend([
            AddressAttribute::CacheInfo(lifetime),
            AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::Noprefixroute),
        ]);
        Ok(tokio::time::timeout(NETLINK_TIMEOUT, request.execute()).await??)
    }

    /// Succeeds if the address or the interface does not exist.
    pub async fn remove(&self, index: u32, address: IpAddr) -> Result<()> {
        let message = self.request(index, address).message_mut().clone();
        let request = self.handle.address().del(message).execute();
        match tokio::time::timeout(NETLINK_TIMEOUT, request).await? {
            Err(rtnetlink::Error::NetlinkError(error))
                if matches!(
                    Errno::from_raw(-error.raw_code()),
                    Errno::EADDRNOTAVAIL | Errno::ENODEV | Errno::ENXIO
                ) =>
            {
                Ok(())
            }
            result => Ok(result?),
        }
    }
}
