//! Sends and receives ARP and Neighbor Discovery packets on one interface.

use std::{
    io::{self, IoSliceMut},
    net::{IpAddr, Ipv6Addr, SocketAddrV6, UdpSocket},
    os::fd::AsRawFd,
};

use nix::sys::socket::{
    ControlMessageOwned, MsgFlags, SockaddrIn6, bind, recvmsg, setsockopt, sockopt,
};
use rustix::net::{AddressFamily, SocketFlags, SocketType, eth, ipproto};

use super::{
    interfaces::Interface,
    packets::{self, Mac},
};

/// The hop limit of Neighbor Discovery. A packet with a lower one has passed a router, as every
/// packet of a pod has.
const HOP_LIMIT: i32 = 255;
/// Bounds how long a packet flood can delay a tick.
const BATCH_MAX: usize = 4096;
const PACKET_BYTES_MAX: usize = 256;

/// A raw socket of one IP family. It is bound to its interface, so that a pod's packets on another
/// one are not taken for a machine's.
pub struct Socket {
    /// Wrapped in `UdpSocket`, which uses the same system calls to send and receive.
    socket: UdpSocket,
    is_ipv6: bool,
}

impl Socket {
    pub fn open(interface: &Interface, is_ipv6: bool) -> io::Result<Self> {
        let open = |family, protocol| {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            rustix::net::socket_with(family, SocketType::RAW, flags, Some(protocol))
                .map(UdpSocket::from)
        };
        let socket = if is_ipv6 {
            let socket = open(AddressFamily::INET6, ipproto::ICMPV6)?;
            setsockopt(&socket, sockopt::BindToDevice, &interface.name.clone().into())?;
            setsockopt(&socket, sockopt::Ipv6MulticastHops, &HOP_LIMIT)?;
            setsockopt(&socket, sockopt::Ipv6RecvHopLimit, &true)?;
            socket.set_multicast_loop_v6(false)?;
            socket
        } else {
            let socket = open(AddressFamily::PACKET, eth::ARP)?;
            bind(socket.as_raw_fd(), &interface.link)?;
            socket
        };
        let socket = Self { socket, is_ipv6 };
        // Packets of any interface may have arrived before the socket was bound.
        socket.receive(|_, _| {});
        Ok(socket)
    }

    pub fn probe(&self, interface: &Interface, address: IpAddr) -> io::Result<()> {
        match address {
            IpAddr::V4(address) => self.send_frame(&packets::arp_probe(interface.mac, address)),
            IpAddr::V6(address) => {
                let message = packets::neighbor_solicitation(interface.mac, address);
                self.send_to_group(interface, packets::solicited_node(address), &message)
            }
        }
    }

    /// Directs the address' clients to `holder`.
    pub fn announce(&self, interface: &Interface, address: IpAddr, holder: Mac) -> io::Result<()> {
        match address {
            IpAddr::V4(address) => {
                self.send_frame(&packets::arp_announcement(interface.mac, holder, address))
            }
            IpAddr::V6(address) => {
                let message = packets::neighbor_advertisement(holder, address);
                self.send_to_group(interface, packets::ALL_NODES, &message)
            }
        }
    }

    fn send_frame(&self, frame: &[u8]) -> io::Result<()> {
        self.socket.send(frame).map(drop)
    }

    fn send_to_group(
        &self,
        interface: &Interface,
        group: Ipv6Addr,
        message: &[u8],
    ) -> io::Result<()> {
        self.socket.send_to(message, SocketAddrV6::new(group, 0, 0, interface.index)).map(drop)
    }

    /// Delivers the address and the MAC address of each waiting packet whose sender claims one.
    pub fn receive(&self, mut deliver: impl FnMut(IpAddr, Mac)) {
        let mut packet = [0; PACKET_BYTES_MAX];
        let mut control = nix::cmsg_space!(i32);
        for _ in 0..BATCH_MAX {
            let mut buffers = [IoSliceMut::new(&mut packet)];
            let descriptor = self.socket.as_raw_fd();
            let flags = MsgFlags::empty();
            let Ok(message) =
                recvmsg::<SockaddrIn6>(descriptor, &mut buffers, Some(&mut control), flags)
            else {
                return;
            };
            let length = message.bytes;
            let is_from_link = message
                .cmsgs()
                .into_iter()
                .flatten()
                .any(|control| control == ControlMessageOwned::Ipv6HopLimit(HOP_LIMIT));
            if !self.is_ipv6 {
                if let Some((address, mac)) = packets::arp_sender(&packet[..length]) {
                    deliver(address.into(), mac);
                }
            } else if is_from_link
                && let Some((address, mac)) = packets::advertised_target(&packet[..length])
            {
                deliver(address.into(), mac);
            }
        }
    }
}
