//! Builds and sends the TCP segments that make an idle client send an ACK.
//!
//! A probe has the addresses of the connection's reply direction, so conntrack translates it like a
//! packet from the pod, and firewalls see an established connection. It has no data and random
//! sequence numbers, so the client discards it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    os::fd::OwnedFd,
};

use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, ipproto};

use crate::{conntrack::Flow, endpoints::Family};

const TCP: u8 = 6;
const TCP_HEADER_BYTES: u8 = 20;
const HOP_LIMIT: u8 = 64;
/// Holds a batch of probes, including those that wait for the ARP reply of a client that is gone.
const SEND_BUFFER_BYTES: usize = 8 << 20;

/// The TCP flags of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// Causes a challenge ACK (RFC 5961, section 4). Conntrack, here and in a NAT router, passes a
    /// SYN-ACK without checking its sequence number.
    SynAck = 0x12,
    /// Causes the ACK for a segment outside the window, which `tcp_challenge_ack_limit` does not
    /// limit.
    Ack = 0x10,
}

/// A raw socket for each IP family.
pub struct ProbeSockets(BTreeMap<Family, OwnedFd>);

impl ProbeSockets {
    pub fn open(families: &BTreeSet<Family>) -> io::Result<Self> {
        let mut sockets = BTreeMap::new();
        for family in families {
            let domain = match family {
                Family::V4 => AddressFamily::INET,
                Family::V6 => AddressFamily::INET6,
            };
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            // With `IPPROTO_RAW` the socket takes the IP header from the caller and receives
            // nothing.
            let socket =
                rustix::net::socket_with(domain, SocketType::RAW, flags, Some(ipproto::RAW))?;
            // Forcing the size fails in a user namespace, in which case the default applies.
            let _ = setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER_BYTES);
            sockets.insert(*family, socket);
        }
        Ok(Self(sockets))
    }

    pub fn send(&self, probe: Probe, flow: &Flow) -> io::Result<()> {
        let client = flow.reply_destination.0;
        let socket =
            self.0.get(&Family::from_address(&client)).ok_or(io::ErrorKind::Unsupported)?;
        let packet = packet(probe, flow.reply_source, flow.reply_destination, rand::random());
        rustix::net::sendto(socket, &packet, SendFlags::empty(), &SocketAddr::new(client, 0))?;
        Ok(())
    }
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// Builds an IP packet. `numbers` holds the sequence number and the acknowledgment number.
fn packet(
    probe: Probe,
    source: (IpAddr, u16),
    destination: (IpAddr, u16),
    numbers: [u8; 8],
) -> Vec<u8> {
    let addresses = [octets(source.0), octets(destination.0)].concat();
    let data_offset = (TCP_HEADER_BYTES / 4) << 4;
    let segment = |checksum: u16| {
        [
            &source.1.to_be_bytes()[..],
            &destination.1.to_be_bytes(),
            &numbers,
            &[data_offset, probe as u8],
            // The window.
            &u16::MAX.to_be_bytes(),
            &checksum.to_be_bytes(),
            // The urgent pointer.
            &[0, 0],
        ]
        .concat()
    };
    // The pseudo-headers of both families have the same sum.
    let checksum =
        checksum(&[&addresses[..], &[0, TCP, 0, TCP_HEADER_BYTES], &segment(0)].concat());
    // The kernel fills in the length, identification and checksum of an IPv4 header.
    let header: &[u8] = if source.0.is_ipv4() {
        &[0x45, 0, 0, 0, 0, 0, 0, 0, HOP_LIMIT, TCP, 0, 0]
    } else {
        &[0x60, 0, 0, 0, 0, TCP_HEADER_BYTES, TCP, HOP_LIMIT]
    };
    [header, &addresses, &segment(checksum)].concat()
}

/// The Internet checksum of an even number of bytes.
fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes.as_chunks::<2>().0.iter().map(|word| u16::from_be_bytes(*word));
    !words.fold(0, |sum: u16, word| {
        let (sum, has_carry) = sum.overflowing_add(word);
        sum + u16::from(has_carry)
    })
}
