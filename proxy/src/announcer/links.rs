//! This node's presence on the pool's subnets: its sockets there, and the addresses that it has
//! added to its interfaces.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use anyhow::{Context, Result};
use kontiki_routes::pool::{AddressRange, Pool};

use super::{
    holder::Action,
    interfaces::{Interface, Interfaces, Netlink},
    packets::Mac,
    sockets::Socket,
};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// An address that this agent, or the previous one, has added to an interface.
struct Installed {
    index: u32,
    renew_at: Duration,
}

#[derive(Default)]
pub struct Links {
    interfaces: Interfaces,
    /// The subnets that overlap the pool, each with its position in `interfaces.ethernet`.
    subnets: BTreeMap<AddressRange, usize>,
    /// By interface index, and by whether the socket is for IPv6.
    sockets: BTreeMap<(u32, bool), Socket>,
    installed: BTreeMap<IpAddr, Installed>,
    netlink: Option<Netlink>,
}

impl Links {
    /// Reads the interfaces, and opens the sockets on the pool's subnets. A subnet without a socket
    /// is left out.
    pub fn refresh(&mut self, pool: &Pool, has_ipv6: bool) -> Result<()> {
        self.interfaces = Interfaces::read().context("list the network interfaces")?;
        self.subnets.clear();
        let mut result = Ok(());
        let mut previous = std::mem::take(&mut self.sockets);
        for (position, interface) in self.interfaces.ethernet.iter().enumerate() {
            for subnet in interface.subnets.iter().filter(|subnet| pool.overlaps(**subnet)) {
                let is_ipv6 = subnet.is_ipv6();
                // Of two interfaces on one subnet, the first one with a carrier is used.
                let is_served = self.subnets.get(subnet).is_some_and(|other| {
                    self.interfaces.ethernet[*other].has_carrier || !interface.has_carrier
                });
                if is_served || (is_ipv6 && !has_ipv6) {
                    continue;
                }
                let key = (interface.index, is_ipv6);
                let socket = self.sockets.remove(&key).or_else(|| previous.remove(&key));
                match socket.map_or_else(|| Socket::open(interface, is_ipv6), Ok) {
                    Ok(socket) => {
                        self.sockets.insert(key, socket);
                        self.subnets.insert(*subnet, position);
                    }
                    Err(error) => {
                        let name = &interface.name;
                        result = Err(error).context(format!("open a raw socket on {name}"));
                    }
                }
            }
        }
        for (address, installed) in &mut self.installed {
            // A network manager may have flushed the interface.
            if !self.interfaces.addresses.contains_key(address) {
                installed.renew_at = Duration::ZERO;
            }
        }
        result
    }

    /// Takes over those of the previous agent's addresses that are still on an interface.
    pub fn adopt(&mut self, addresses: &BTreeSet<IpAddr>) {
        for address in addresses {
            let name = self.interfaces.addresses.get(address);
            let mut interfaces = self.interfaces.ethernet.iter();
            if let Some(interface) = interfaces.find(|interface| Some(&interface.name) == name) {
                let installed = Installed { index: interface.index, renew_at: Duration::ZERO };
                self.installed.insert(*address, installed);
            }
        }
    }

    pub fn subnets(&self) -> Vec<AddressRange> {
        self.subnets.keys().copied().collect()
    }

    /// The MAC addresses with which this machine may answer on an address.
    pub fn macs(&self) -> BTreeSet<String> {
        let uplinks = self.interfaces.ethernet.iter().filter(|interface| interface.is_uplink());
        uplinks.map(|interface| interface.mac.to_string()).collect()
    }

    pub fn installed(&self) -> impl Iterator<Item = IpAddr> {
        self.installed.keys().copied()
    }

    pub fn is_installed(&self, address: IpAddr) -> bool {
        self.installed.contains_key(&address)
    }

    /// Whether the machine has the address for another purpose.
    pub fn is_used_by_machine(&self, address: IpAddr) -> bool {
        self.interfaces.addresses.contains_key(&address) && !self.is_installed(address)
    }

    /// The interface on the address' subnet.
    pub fn interface(&self, address: IpAddr) -> Option<&Interface> {
        let (_, position) = self.subnets.iter().find(|(subnet, _)| subnet.contains(address))?;
        self.interfaces.ethernet.get(*position)
    }

    /// Delivers each waiting packet in which another machine claims an address on its subnet.
    pub fn receive(&self, mut deliver: impl FnMut(IpAddr, Mac)) {
        for ((index, _), socket) in &self.sockets {
            socket.receive(|address, mac| {
                if self.interface(address).is_some_and(|interface| interface.index == *index)
                    && self.interfaces.ethernet.iter().all(|own| own.mac != mac)
                {
                    deliver(address, mac);
                }
            });
        }
    }

    /// Sends the packets of an action.
    pub fn send(&self, address: IpAddr, action: Action) -> Result<()> {
        let Some(interface) = self.interface(address).filter(|interface| interface.has_carrier)
        else {
            return Ok(());
        };
        let Some(socket) = self.sockets.get(&(interface.index, address.is_ipv6())) else {
            return Ok(());
        };
        let announce = |holder| socket.announce(interface, address, holder);
        let result = match action {
            Action::Probe => socket.probe(interface, address),
            Action::Take | Action::Announce => announce(interface.mac),
            Action::Defend => announce(interface.mac).and(socket.probe(interface, address)),
            Action::YieldTo(holder) => announce(holder),
            Action::Release => Ok(()),
        };
        result.with_context(|| format!("probe or announce {address} on {}", interface.name))
    }

    fn netlink(&mut self) -> Result<&Netlink> {
        let netlink = self.netlink.take().map_or_else(Netlink::open, Ok)?;
        Ok(self.netlink.insert(netlink))
    }

    /// Adds the address to its interface, or renews it if that is due.
    pub async fn install(&mut self, address: IpAddr, now: Duration) -> Result<()> {
        let interface = self.interface(address);
        let index = interface.with_context(|| format!("find the subnet of {address}"))?.index;
        match self.installed.get(&address) {
            Some(installed) if installed.index != index => self.remove(address).await?,
            Some(installed) if now < installed.renew_at => return Ok(()),
            _ => {}
        }
        // Recorded first, because a request that times out may still take effect.
        self.installed.insert(address, Installed { index, renew_at: now + RENEWAL_INTERVAL });
        self.netlink()?.add(index, address).await.with_context(|| format!("add {address}"))
    }

    pub async fn remove(&mut self, address: IpAddr) -> Result<()> {
        let Some(&Installed { index, .. }) = self.installed.get(&address) else { return Ok(()) };
        self.netlink()?
            .remove(index, address)
            .await
            .with_context(|| format!("remove {address}"))?;
        self.installed.remove(&address);
        self.interfaces.addresses.remove(&address);
        Ok(())
    }
}
