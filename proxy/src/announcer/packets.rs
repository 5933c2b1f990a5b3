//! The ARP (RFC 826, RFC 5227) and Neighbor Discovery (RFC 4861) packets that probe and announce an
//! address. Pure.

use std::{
    fmt,
    net::{Ipv4Addr, Ipv6Addr},
};

/// EtherType ARP, hardware type Ethernet, protocol type IPv4, and address lengths 6 and 4.
const ARP_HEADER: [u8; 8] = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];
/// The destination and source of an Ethernet frame.
const ETHERNET_ADDRESS_BYTES: usize = 12;

const NEIGHBOR_SOLICITATION: u8 = 135;
const NEIGHBOR_ADVERTISEMENT: u8 = 136;
/// Makes an advertisement replace a cached MAC address.
const OVERRIDE_FLAG: u8 = 0x20;
const SOURCE_MAC_OPTION: u8 = 1;
const TARGET_MAC_OPTION: u8 = 2;
/// The unit of an option's length.
const OPTION_UNIT_BYTES: usize = 8;
pub const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mac(pub [u8; 6]);

impl fmt::Display for Mac {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

fn arp_request(source: Mac, sender_mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let ethernet = [[0xff; 6], source.0].concat();
    let addresses = [&sender_mac.0[..], &sender.octets(), &[0; 6], &target.octets()].concat();
    [&ethernet[..], &ARP_HEADER, &ARP_REQUEST, &addresses].concat()
}

/// An Ethernet frame to which the address' holder replies. It changes no ARP cache.
pub fn arp_probe(source: Mac, address: Ipv4Addr) -> Vec<u8> {
    arp_request(source, source, Ipv4Addr::UNSPECIFIED, address)
}

/// An Ethernet frame with a gratuitous ARP request, which directs the address' clients to `holder`.
#[must_use]
pub fn arp_announcement(source: Mac, holder: Mac, address: Ipv4Addr) -> Vec<u8> {
    arp_request(source, holder, address, address)
}

/// The sender of an ARP request or reply.
pub fn arp_sender(frame: &[u8]) -> Option<(Ipv4Addr, Mac)> {
    let packet = frame.get(ETHERNET_ADDRESS_BYTES..)?.strip_prefix(&ARP_HEADER)?;
    let (mac, rest) = packet.get(ARP_REQUEST.len()..)?.split_first_chunk()?;
    Some((Ipv4Addr::from(*rest.first_chunk::<4>()?), Mac(*mac)))
}

/// An ICMPv6 message. The kernel fills in the checksum.
fn neighbor_message(kind: u8, flags: u8, target: Ipv6Addr, option: u8, mac: Mac) -> Vec<u8> {
    [&[kind, 0, 0, 0, flags, 0, 0, 0][..], &target.octets(), &[option, 1], &mac.0].concat()
}

/// To be sent to the [`solicited_node`] group.
pub fn neighbor_solicitation(source: Mac, address: Ipv6Addr) -> Vec<u8> {
    neighbor_message(NEIGHBOR_SOLICITATION, 0, address, SOURCE_MAC_OPTION, source)
}

/// To be sent to [`ALL_NODES`].
pub fn neighbor_advertisement(holder: Mac, address: Ipv6Addr) -> Vec<u8> {
    neighbor_message(NEIGHBOR_ADVERTISEMENT, OVERRIDE_FLAG, address, TARGET_MAC_OPTION, holder)
}

/// The multicast group that the address' holder has joined.
pub fn solicited_node(address: Ipv6Addr) -> Ipv6Addr {
    let prefix = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
    Ipv6Addr::from_bits(prefix.to_bits() | (address.to_bits() & 0xff_ffff))
}

/// The target of a neighbor advertisement. The reply to a multicast solicitation always has its
/// MAC address.
pub fn advertised_target(message: &[u8]) -> Option<(Ipv6Addr, Mac)> {
    let ([NEIGHBOR_ADVERTISEMENT, 0, ..], body) = message.split_first_chunk::<8>()? else {
        return None;
    };
    let (target, mut options) = body.split_first_chunk::<16>()?;
    while let [kind, length @ 1..=u8::MAX, value @ ..] = options {
        if *kind == TARGET_MAC_OPTION {
            return Some((Ipv6Addr::from(*target), Mac(*value.first_chunk()?)));
        }
        options = options.get(usize::from(*length) * OPTION_UNIT_BYTES..)?;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Linux's replies to a probe and to a solicitation.
    const ARP_REPLY: &str =
        "4e261483674696995e6c271d0806000108000604000296995e6c271dc00002324e261483674600000000";
    const ADVERTISEMENT: &str = "8800d7fd6000000020010db8000000000000000000000050020196995e6c271d";
    const MAC: Mac = Mac([0x96, 0x99, 0x5e, 0x6c, 0x27, 0x1d]);

    #[test]
    fn replies_and_announcements_name_the_holder() {
        let other = Mac([2; 6]);
        let v4 = Ipv4Addr::new(192, 0, 2, 50);
        let v6: Ipv6Addr = "2001:db8::50".parse().unwrap();
        assert_eq!(arp_sender(&hex::decode(ARP_REPLY).unwrap()), Some((v4, MAC)));
        assert_eq!(arp_sender(&arp_announcement(other, MAC, v4)), Some((v4, MAC)));
        assert_eq!(arp_sender(&arp_probe(MAC, v4)), Some((Ipv4Addr::UNSPECIFIED, MAC)));
        assert_eq!(advertised_target(&hex::decode(ADVERTISEMENT).unwrap()), Some((v6, MAC)));
        assert_eq!(advertised_target(&neighbor_advertisement(MAC, v6)), Some((v6, MAC)));
        assert_eq!(advertised_target(&neighbor_solicitation(MAC, v6)), None);
        assert_eq!(solicited_node(v6).to_string(), "ff02::1:ff00:50");
    }

    #[test]
    fn truncated_packets_and_empty_options_are_ignored() {
        let reply = hex::decode(ARP_REPLY).unwrap();
        let mut advertisement = hex::decode(ADVERTISEMENT).unwrap();
        for length in 0..advertisement.len() {
            assert_eq!(arp_sender(&reply[..length]), None);
            assert_eq!(advertised_target(&advertisement[..length]), None);
        }
        advertisement[24..26].copy_from_slice(&[14, 0]);
        assert_eq!(advertised_target(&advertisement), None);
    }
}
