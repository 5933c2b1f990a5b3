//! Wire format of the detector's packets: probes are ICMP echo messages, and all other packets are
//! seven-byte UDP datagrams.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    os::fd::AsFd,
    time::Duration,
};

use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::socket::{setsockopt, sockopt},
};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto};

use super::state_machine::Packet;

/// The UDP port of reports and indirect probes, on the probed address.
pub const PORT: u16 = 10247;
const VERSION: u8 = 1;
const IP_HEADER_BYTES: usize = 20;
/// The size of a packet with only an IP and an ICMP header.
const SMALL_PROBE_BYTES: usize = IP_HEADER_BYTES + 8;
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
/// Socket buffer size. Packets that wait for a dead neighbour's ARP reply count against the send
/// buffer, so it must be large enough that they do not block probes of other peers.
const BUFFER_BYTES: usize = 8 << 20;
/// Maximum number of packets read from each socket per call, which bounds how long a packet flood
/// can delay a tick.
const BATCH_MAX: usize = 4096;

pub struct Sockets {
    /// A raw ICMP socket. It is wrapped in `UdpSocket` because it uses the same system calls to
    /// send and receive.
    icmp: UdpSocket,
    udp: UdpSocket,
}

impl Sockets {
    pub fn bind(address: Ipv4Addr) -> io::Result<Self> {
        let raw = rustix::net::socket_with(
            AddressFamily::INET,
            SocketType::RAW,
            SocketFlags::CLOEXEC,
            Some(ipproto::ICMP),
        )?;
        rustix::net::bind(&raw, &SocketAddr::from((address, 0)))?;
        let sockets = Self { icmp: raw.into(), udp: UdpSocket::bind((address, PORT))? };
        for socket in [&sockets.icmp, &sockets.udp] {
            socket.set_nonblocking(true)?;
            // Forcing the buffer sizes fails in a user namespace, in which case the default sizes
            // apply.
            let _ = setsockopt(socket, sockopt::SndBufForce, &BUFFER_BYTES);
            let _ = setsockopt(socket, sockopt::RcvBufForce, &BUFFER_BYTES);
        }
        Ok(sockets)
    }

    /// Sends a packet. A send error, such as a missing route, is treated as packet loss.
    pub fn send(&self, destination: Ipv4Addr, packet: Packet, mtu: usize) {
        let send_echo = |size: usize| {
            // All other bytes of the message are zero, so the checksum depends only on the ICMP
            // type.
            let mut request = vec![ECHO_REQUEST, 0, !ECHO_REQUEST, !0];
            request.resize(size - IP_HEADER_BYTES, 0);
            self.icmp.send_to(&request, (destination, 0))
        };
        let send_message = |kind, hops, subject: Ipv4Addr| {
            self.udp.send_to(
                &[&[VERSION, kind, hops][..], &subject.octets()].concat(),
                (destination, PORT),
            )
        };
        drop(match packet {
            Packet::Probe => send_echo(SMALL_PROBE_BYTES),
            Packet::FullSizeProbe => send_echo(mtu),
            Packet::Report(subject, hops) => send_message(1, hops, subject),
            Packet::IndirectProbe(subject) => send_message(2, 0, subject),
            Packet::IndirectAck(subject) => send_message(3, 0, subject),
            Packet::Booting => send_message(4, 0, Ipv4Addr::UNSPECIFIED),
        });
    }

    /// Waits up to `timeout` for a packet, and delivers all that have arrived.
    pub fn receive(&self, timeout: Duration, mut deliver: impl FnMut(Ipv4Addr, Packet)) {
        let mut sockets =
            [&self.icmp, &self.udp].map(|socket| PollFd::new(socket.as_fd(), PollFlags::POLLIN));
        // Ignore errors: an interrupted `poll` just returns early.
        let _ = poll(
            &mut sockets,
            PollTimeout::try_from(timeout.as_micros().div_ceil(1000)).unwrap_or(PollTimeout::MAX),
        );
        let mut bytes = [0; SMALL_PROBE_BYTES];
        for (socket, decode) in
            [(&self.icmp, decode_echo as fn(&[u8]) -> _), (&self.udp, decode_message)]
        {
            for _ in 0..BATCH_MAX {
                let Ok((length, sender)) = socket.recv_from(&mut bytes) else { break };
                if let (IpAddr::V4(sender), Some(packet)) = (sender.ip(), decode(&bytes[..length]))
                {
                    deliver(sender, packet);
                }
            }
        }
    }
}

fn decode_echo(headers: &[u8]) -> Option<Packet> {
    // The identifier and the sequence number distinguish a probe from another program's ping.
    let [ECHO_REPLY, _, _, _, 0, 0, 0, 0] = headers.get(IP_HEADER_BYTES..)? else { return None };
    let is_small = usize::from(u16::from_be_bytes([headers[2], headers[3]])) == SMALL_PROBE_BYTES;
    Some(if is_small { Packet::Probe } else { Packet::FullSizeProbe })
}

fn decode_message(bytes: &[u8]) -> Option<Packet> {
    let [VERSION, kind, hops, subject @ ..] = *bytes.first_chunk::<7>()? else { return None };
    match kind {
        1 => Some(Packet::Report(subject.into(), hops)),
        2 => Some(Packet::IndirectProbe(subject.into())),
        3 => Some(Packet::IndirectAck(subject.into())),
        4 => Some(Packet::Booting),
        _ => None,
    }
}
