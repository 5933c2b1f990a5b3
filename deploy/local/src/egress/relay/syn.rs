//! Parses and filters TCP SYN packets. No I/O.

use std::net::SocketAddr;

use nix::libc::{
    BPF_ABS, BPF_ALU, BPF_AND, BPF_B, BPF_IMM, BPF_IND, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_LDX,
    BPF_MSH, BPF_RET, BPF_W, SKF_AD_IFINDEX, SKF_AD_OFF,
};
use socket2::SockFilter;

use crate::egress::socket_table::ip_from_bytes;

/// Maximum size of a captured packet. It is larger than the link's MTU.
pub const PACKET_BYTES_MAX: usize = 2048;

const TCP: u8 = 6;
const IPV6_HEADER_BYTES: usize = 40;
/// Offsets in the TCP header.
const FLAGS_OFFSET: usize = 13;
const CHECKSUM_OFFSET: usize = 16;
const SYN: u8 = 0x02;
/// SYN, RST and ACK.
const HANDSHAKE_FLAGS: u8 = 0x16;
const LOOPBACK_INDEX: u32 = 1;

/// The client and server addresses of a connection, as they appear in packets on the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Endpoints {
    pub client: SocketAddr,
    pub server: SocketAddr,
}

/// A TCP SYN.
pub struct Syn {
    pub endpoints: Endpoints,
    /// The initial sequence number, which distinguishes a retransmission from a new connection
    /// between the same ports.
    pub sequence: u32,
    /// The IP packet with its TCP checksum recomputed. Because of checksum offloading, packets from
    /// a veth have only a partial checksum.
    pub packet: Vec<u8>,
}

impl Syn {
    /// Parses an IP packet. Returns `None` unless it is a TCP SYN that is unfragmented and has no
    /// IPv6 extension headers.
    pub fn parse(packet: &[u8]) -> Option<Self> {
        let read_u16 =
            |offset: usize| Some(u16::from_be_bytes(*packet.get(offset..)?.first_chunk()?));
        let (start, end, addresses) = match packet.first()? >> 4 {
            4 if *packet.get(9)? == TCP && read_u16(6)? & 0x3fff == 0 => {
                (usize::from(packet[0] & 0x0f) * 4, usize::from(read_u16(2)?), packet.get(12..20)?)
            }
            6 if *packet.get(6)? == TCP => (
                IPV6_HEADER_BYTES,
                IPV6_HEADER_BYTES + usize::from(read_u16(4)?),
                packet.get(8..40)?,
            ),
            _ => return None,
        };
        let header: &[u8; 20] = packet.get(start..end)?.first_chunk()?;
        if start < 20 || header[FLAGS_OFFSET] & HANDSHAKE_FLAGS != SYN {
            return None;
        }
        let (source, destination) = addresses.split_at(addresses.len() / 2);
        let client = SocketAddr::new(ip_from_bytes(source)?, read_u16(start)?);
        let server = SocketAddr::new(ip_from_bytes(destination)?, read_u16(start + 2)?);
        let mut packet = packet[..end].to_vec();
        let segment = &mut packet[start..];
        segment[CHECKSUM_OFFSET..CHECKSUM_OFFSET + 2].fill(0);
        let length = u16::try_from(segment.len()).ok()?.to_be_bytes();
        let sum = checksum(&[addresses, &[0, TCP], &length, segment].concat());
        segment[CHECKSUM_OFFSET..CHECKSUM_OFFSET + 2].copy_from_slice(&sum);
        Some(Self {
            endpoints: Endpoints { client, server },
            sequence: u32::from_be_bytes(*header[4..].first_chunk()?),
            packet,
        })
    }
}

/// The Internet checksum (RFC 1071).
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let words = bytes
        .chunks(2)
        .map(|pair| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    let sum = words.fold(0_u16, |sum, read_u16| {
        let (sum, carry) = sum.overflowing_add(read_u16);
        sum + u16::from(carry)
    });
    (!sum).to_be_bytes()
}

/// A classic BPF program that passes SYNs, except those that the relay resends through the loopback
/// interface.
pub fn filter(is_ipv4: bool) -> [SockFilter; 10] {
    let instruction = |code: u32, operand: u32| SockFilter::new(code as u16, 0, 0, operand);
    let if_equal = |operand: u32, skip: u8, otherwise_skip: u8| {
        SockFilter::new((BPF_JMP | BPF_JEQ | BPF_K) as u16, skip, otherwise_skip, operand)
    };
    let (protocol_offset, load_header_length) = if is_ipv4 {
        (9, instruction(BPF_LDX | BPF_B | BPF_MSH, 0))
    } else {
        (6, instruction(BPF_LDX | BPF_IMM, IPV6_HEADER_BYTES as u32))
    };
    [
        instruction(BPF_LD | BPF_W | BPF_ABS, (SKF_AD_OFF + SKF_AD_IFINDEX).cast_unsigned()),
        if_equal(LOOPBACK_INDEX, 7, 0),
        instruction(BPF_LD | BPF_B | BPF_ABS, protocol_offset),
        if_equal(TCP.into(), 0, 5),
        load_header_length,
        instruction(BPF_LD | BPF_B | BPF_IND, FLAGS_OFFSET as u32),
        instruction(BPF_ALU | BPF_AND | BPF_K, HANDSHAKE_FLAGS.into()),
        if_equal(SYN.into(), 0, 1),
        instruction(BPF_RET | BPF_K, PACKET_BYTES_MAX as u32),
        instruction(BPF_RET | BPF_K, 0),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 10.89.0.11:40000 to 192.0.2.1:80, sequence number 7.
    const PACKET: &str =
        "450000280000400040060000 0a59000b c0000201 9c400050 00000007 00000000 5002ffff 00000000";

    #[test]
    fn parse_accepts_only_complete_syn_packets() {
        let packet = hex::decode(PACKET.replace(' ', "")).unwrap();
        let syn = Syn::parse(&[packet.as_slice(), &[0; 6]].concat()).unwrap();
        let endpoints = Endpoints {
            client: "10.89.0.11:40000".parse().unwrap(),
            server: "192.0.2.1:80".parse().unwrap(),
        };
        assert_eq!((syn.endpoints, syn.sequence, syn.packet.len()), (endpoints, 7, 40));
        assert_eq!(syn.packet[36..38], [0x46, 0xe6]);
        for length in 0..packet.len() {
            assert!(Syn::parse(&packet[..length]).is_none(), "truncated to {length} bytes");
        }
        for (description, offset, value) in
            [("SYN-ACK", 33, 0x12), ("UDP", 9, 17), ("fragment", 7, 1), ("long header", 0, 0x4f)]
        {
            let mut other = packet.clone();
            other[offset] = value;
            assert!(Syn::parse(&other).is_none(), "{description}");
        }
    }
}
