//! Encodes and decodes ctnetlink messages for the kernel's conntrack table. Pure.
//!
//! A message consists of a header, an address family and attributes (length, type and value, padded
//! to four bytes), which can be nested. <https://docs.kernel.org/userspace-api/netlink/intro.html>

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::endpoints::Family;

/// Sizes in bytes of the netlink header and of the family header (`nfgenmsg`) that follows it.
const HEADER: usize = 16;
const FAMILY: usize = 4;
/// Standard netlink message types.
const ERROR: u16 = 2;
const DONE: u16 = 3;
/// ctnetlink message types.
const SUBSYSTEM: u16 = 1 << 8;
const GET: u16 = SUBSYSTEM | 1;
const DELETE: u16 = SUBSYSTEM | 2;
/// Request flags.
const REQUEST: u16 = 1;
const ACKNOWLEDGE: u16 = 4;
const DUMP: u16 = 0x300;
/// ctnetlink attribute types for a flow, a tuple, a tuple's addresses and a tuple's protocol.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const STATUS_MASK: u16 = 26;
const ADDRESSES: u16 = 1;
const PROTOCOL: u16 = 2;
const V4_SOURCE: u16 = 1;
const V4_DESTINATION: u16 = 2;
const V6_SOURCE: u16 = 3;
const V6_DESTINATION: u16 = 4;
const NUMBER: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;
/// Status bit `IPS_SEEN_REPLY`: the flow has seen traffic in the reply direction.
const SEEN_REPLY: u32 = 1 << 1;
/// `NLA_F_NESTED`. The `TYPE` mask removes it and the byte order flag from an attribute's type.
const NESTED: u16 = 0x8000;
const TYPE: u16 = 0x3fff;

/// A conntrack entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flow {
    /// IP protocol number.
    pub protocol: u8,
    /// Original destination, before DNAT.
    pub destination: (IpAddr, u16),
    /// Source of the reply direction: the destination after DNAT.
    pub reply_source: (IpAddr, u16),
    /// Whether a reply has been seen.
    pub is_answered: bool,
    /// Raw attributes of the original tuple, used to delete the entry.
    pub tuple: Vec<u8>,
}

fn family_byte(family: Family) -> u8 {
    match family {
        Family::V4 => 2,
        Family::V6 => 10,
    }
}

fn message(kind: u16, flags: u16, family: Family, attributes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(HEADER + FAMILY + attributes.len()).unwrap_or(u32::MAX);
    let mut bytes = Vec::with_capacity(HEADER + FAMILY + attributes.len());
    bytes.extend_from_slice(&length.to_ne_bytes());
    bytes.extend_from_slice(&kind.to_ne_bytes());
    bytes.extend_from_slice(&(REQUEST | flags).to_ne_bytes());
    bytes.extend_from_slice(&[0; 8]);
    bytes.extend_from_slice(&[family_byte(family), 0, 0, 0]);
    bytes.extend_from_slice(attributes);
    bytes
}

/// Builds a dump request for all flows, or only unreplied ones. Kernels before 5.17 ignore the
/// filter.
pub fn dump(family: Family, only_unanswered: bool) -> Vec<u8> {
    if !only_unanswered {
        return message(GET, DUMP, family, &[]);
    }
    let number = |kind: u16, value: u32| {
        [&8_u16.to_ne_bytes()[..], &kind.to_ne_bytes(), &value.to_be_bytes()].concat()
    };
    message(GET, DUMP, family, &[number(STATUS, 0), number(STATUS_MASK, SEEN_REPLY)].concat())
}

/// Builds a request to delete a flow.
pub fn delete(family: Family, flow: &Flow) -> Vec<u8> {
    let length = u16::try_from(4 + flow.tuple.len()).unwrap_or(u16::MAX);
    let mut attribute = Vec::with_capacity(4 + flow.tuple.len());
    attribute.extend_from_slice(&length.to_ne_bytes());
    attribute.extend_from_slice(&(ORIGINAL | NESTED).to_ne_bytes());
    attribute.extend_from_slice(&flow.tuple);
    attribute.resize(attribute.len().next_multiple_of(4), 0);
    message(DELETE, ACKNOWLEDGE, family, &attribute)
}

/// A netlink response message.
#[derive(Debug, PartialEq, Eq)]
pub enum Answer {
    Flow(Flow),
    /// An irrelevant or unparsable message.
    Other,
    /// End of the response, with a negative errno or 0.
    End(i32),
}

fn two(bytes: &[u8]) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(..2)?.try_into().ok()?))
}

fn four(bytes: &[u8]) -> Option<[u8; 4]> {
    bytes.get(..4)?.try_into().ok()
}

/// Parses the messages in a received buffer.
pub fn parse(mut bytes: &[u8]) -> Vec<Answer> {
    let mut answers = Vec::new();
    while let Some(length) = four(bytes).map(|length| u32::from_ne_bytes(length) as usize) {
        if length < HEADER || length > bytes.len() {
            break;
        }
        let (whole, rest) = bytes.split_at(length);
        bytes = rest.get(length.next_multiple_of(4) - length..).unwrap_or(&[]);
        answers.push(answer(whole));
    }
    answers
}

fn answer(message: &[u8]) -> Answer {
    match two(&message[4..]) {
        Some(DONE) => Answer::End(0),
        Some(ERROR) => Answer::End(four(&message[HEADER..]).map_or(0, i32::from_ne_bytes)),
        _ => message.get(HEADER + FAMILY..).and_then(flow).map_or(Answer::Other, Answer::Flow),
    }
}

/// Iterates over netlink attributes as (type, value) pairs.
fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(two(bytes)?);
        let kind = two(bytes.get(2..)?)?;
        let value = bytes.get(4..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or(&[]);
        Some((kind & TYPE, value))
    })
}

fn inside(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(kind, _)| *kind == wanted).map(|(_, value)| value)
}

fn address(addresses: &[u8], v4: u16, v6: u16) -> Option<IpAddr> {
    if let Some(value) = inside(addresses, v4) {
        return Some(Ipv4Addr::from(four(value)?).into());
    }
    let value: [u8; 16] = inside(addresses, v6)?.get(..16)?.try_into().ok()?;
    Some(Ipv6Addr::from(value).into())
}

fn flow(bytes: &[u8]) -> Option<Flow> {
    let original = inside(bytes, ORIGINAL)?;
    let reply = inside(bytes, REPLY)?;
    let protocol = inside(original, PROTOCOL)?;
    let port = |protocol, which| {
        Some(u16::from_be_bytes(inside(protocol, which)?.get(..2)?.try_into().ok()?))
    };
    Some(Flow {
        protocol: *inside(protocol, NUMBER)?.first()?,
        destination: (
            address(inside(original, ADDRESSES)?, V4_DESTINATION, V6_DESTINATION)?,
            port(protocol, DESTINATION_PORT)?,
        ),
        reply_source: (
            address(inside(reply, ADDRESSES)?, V4_SOURCE, V6_SOURCE)?,
            port(inside(reply, PROTOCOL)?, SOURCE_PORT)?,
        ),
        is_answered: inside(bytes, STATUS)
            .and_then(four)
            .is_some_and(|status| u32::from_be_bytes(status) & SEEN_REPLY != 0),
        tuple: original.to_vec(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
        let mut bytes = u16::try_from(4 + value.len()).unwrap().to_ne_bytes().to_vec();
        bytes.extend_from_slice(&kind.to_ne_bytes());
        bytes.extend_from_slice(value);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    fn tuple((source, from): ([u8; 4], u16), (destination, to): ([u8; 4], u16)) -> Vec<u8> {
        let addresses =
            [attribute(V4_SOURCE, &source), attribute(V4_DESTINATION, &destination)].concat();
        let protocol = [
            (NUMBER, &[17][..]),
            (SOURCE_PORT, &from.to_be_bytes()),
            (DESTINATION_PORT, &to.to_be_bytes()),
        ];
        let protocol = protocol.map(|(kind, value)| attribute(kind, value)).concat();
        [attribute(ADDRESSES | NESTED, &addresses), attribute(PROTOCOL | NESTED, &protocol)]
            .concat()
    }

    #[test]
    fn parsed_flow_is_deleted_by_its_original_tuple() {
        let original = tuple(([10, 244, 0, 9], 4000), ([10, 96, 0, 7], 53));
        let reply = tuple(([10, 244, 0, 2], 5353), ([10, 244, 0, 9], 4000));
        let body =
            [attribute(ORIGINAL | NESTED, &original), attribute(REPLY | NESTED, &reply)].concat();
        let mut bytes = message(SUBSYSTEM, 0, Family::V4, &body);
        bytes.extend(message(DONE, 0, Family::V4, &[]));
        let answers = parse(&bytes);
        let [Answer::Flow(flow), Answer::End(0)] = answers.as_slice() else {
            panic!("{answers:?}")
        };
        assert_eq!(flow.destination, ("10.96.0.7".parse().unwrap(), 53));
        assert_eq!(flow.reply_source, ("10.244.0.2".parse().unwrap(), 5353));
        let request = delete(Family::V4, flow);
        assert_eq!(inside(&request[HEADER + FAMILY..], ORIGINAL).unwrap(), original);
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            parse(&bytes);
        }
    }
}
