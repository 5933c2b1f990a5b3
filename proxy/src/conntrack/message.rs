//! Encodes and decodes ctnetlink messages for the kernel's conntrack table. Pure.
//!
//! A message consists of a header, an address family and attributes (length, type and value, padded
//! to four bytes), which can be nested. <https://docs.kernel.org/userspace-api/netlink/intro.html>

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::endpoints::Family;

/// Sizes in bytes of the netlink header and of the family header (`nfgenmsg`) that follows it.
const NLMSG_HEADER_BYTES: usize = 16;
const NFGENMSG_BYTES: usize = 4;
/// Standard netlink message types.
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// ctnetlink message types.
const CTNETLINK_SUBSYSTEM: u16 = 1 << 8;
const IPCTNL_MSG_CT_GET: u16 = CTNETLINK_SUBSYSTEM | 1;
const IPCTNL_MSG_CT_DELETE: u16 = CTNETLINK_SUBSYSTEM | 2;
/// Request flags.
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const NLM_F_DUMP: u16 = 0x300;
/// ctnetlink attribute types for a flow, a tuple, a tuple's addresses and a tuple's protocol.
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_STATUS_MASK: u16 = 26;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
/// Status bit: the flow has seen traffic in the reply direction.
const IPS_SEEN_REPLY: u32 = 1 << 1;
const NLA_F_NESTED: u16 = 0x8000;
/// Removes `NLA_F_NESTED` and the byte order flag from an attribute's type.
const NLA_TYPE_MASK: u16 = 0x3fff;

/// A conntrack entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flow {
    /// IP protocol number.
    pub protocol: u8,
    /// Original destination, before DNAT.
    pub destination: (IpAddr, u16),
    /// Source of the reply direction: the destination after DNAT.
    pub reply_source: (IpAddr, u16),
    /// Destination of the reply direction: the client after SNAT.
    pub reply_destination: (IpAddr, u16),
    pub has_seen_reply: bool,
    /// `None` for other protocols.
    pub tcp_state: Option<TcpState>,
    /// Raw attributes of the reply tuple, used to delete the entry. The original tuple could
    /// meanwhile belong to a new connection from the same port to another endpoint.
    pub tuple: Vec<u8>,
}

/// The phase of a tracked TCP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TcpState {
    Connecting,
    /// Established, or closed in only one direction.
    Open,
    Closed,
}

impl TcpState {
    /// Converts the kernel's `enum tcp_conntrack`.
    fn from_kernel(state: u8) -> Self {
        match state {
            // `SYN_SENT`
            1 => Self::Connecting,
            // `SYN_RECV`, `ESTABLISHED`, `FIN_WAIT` and `CLOSE_WAIT`
            2..=5 => Self::Open,
            _ => Self::Closed,
        }
    }
}

fn family_byte(family: Family) -> u8 {
    match family {
        Family::V4 => 2,
        Family::V6 => 10,
    }
}

fn encode_request(message_type: u16, flags: u16, family: Family, attributes: &[u8]) -> Vec<u8> {
    let length =
        u32::try_from(NLMSG_HEADER_BYTES + NFGENMSG_BYTES + attributes.len()).unwrap_or(u32::MAX);
    let mut bytes = Vec::with_capacity(NLMSG_HEADER_BYTES + NFGENMSG_BYTES + attributes.len());
    bytes.extend_from_slice(&length.to_ne_bytes());
    bytes.extend_from_slice(&message_type.to_ne_bytes());
    bytes.extend_from_slice(&(NLM_F_REQUEST | flags).to_ne_bytes());
    bytes.extend_from_slice(&[0; 8]);
    bytes.extend_from_slice(&[family_byte(family), 0, 0, 0]);
    bytes.extend_from_slice(attributes);
    bytes
}

/// Builds a dump request for all flows, or only unreplied ones. Kernels before 5.17 ignore the
/// filter.
pub fn dump_request(family: Family, only_unreplied: bool) -> Vec<u8> {
    if !only_unreplied {
        return encode_request(IPCTNL_MSG_CT_GET, NLM_F_DUMP, family, &[]);
    }
    let u32_attribute = |attribute_type: u16, value: u32| {
        [&8_u16.to_ne_bytes()[..], &attribute_type.to_ne_bytes(), &value.to_be_bytes()].concat()
    };
    encode_request(
        IPCTNL_MSG_CT_GET,
        NLM_F_DUMP,
        family,
        &[u32_attribute(CTA_STATUS, 0), u32_attribute(CTA_STATUS_MASK, IPS_SEEN_REPLY)].concat(),
    )
}

/// Builds a request to delete a flow.
pub fn delete_request(family: Family, flow: &Flow) -> Vec<u8> {
    let length = u16::try_from(4 + flow.tuple.len()).unwrap_or(u16::MAX);
    let mut attribute = Vec::with_capacity(4 + flow.tuple.len());
    attribute.extend_from_slice(&length.to_ne_bytes());
    attribute.extend_from_slice(&(CTA_TUPLE_REPLY | NLA_F_NESTED).to_ne_bytes());
    attribute.extend_from_slice(&flow.tuple);
    attribute.resize(attribute.len().next_multiple_of(4), 0);
    encode_request(IPCTNL_MSG_CT_DELETE, NLM_F_ACK, family, &attribute)
}

/// A netlink response message.
#[derive(Debug, PartialEq, Eq)]
pub enum Response {
    Flow(Flow),
    /// An irrelevant or unparsable message.
    Other,
    /// End of the response, with a negative errno or 0.
    Done(i32),
}

fn read_u16(bytes: &[u8]) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(..2)?.try_into().ok()?))
}

fn first_four_bytes(bytes: &[u8]) -> Option<[u8; 4]> {
    bytes.get(..4)?.try_into().ok()
}

/// Parses the messages in a received buffer.
pub fn parse(mut bytes: &[u8]) -> Vec<Response> {
    let mut responses = Vec::new();
    while let Some(length) =
        first_four_bytes(bytes).map(|length| u32::from_ne_bytes(length) as usize)
    {
        if length < NLMSG_HEADER_BYTES || length > bytes.len() {
            break;
        }
        let (message, rest) = bytes.split_at(length);
        bytes = rest.get(length.next_multiple_of(4) - length..).unwrap_or(&[]);
        responses.push(parse_message(message));
    }
    responses
}

fn parse_message(message: &[u8]) -> Response {
    match read_u16(&message[4..]) {
        Some(NLMSG_DONE) => Response::Done(0),
        Some(NLMSG_ERROR) => Response::Done(
            first_four_bytes(&message[NLMSG_HEADER_BYTES..]).map_or(0, i32::from_ne_bytes),
        ),
        _ => message
            .get(NLMSG_HEADER_BYTES + NFGENMSG_BYTES..)
            .and_then(parse_flow)
            .map_or(Response::Other, Response::Flow),
    }
}

/// Iterates over netlink attributes as (type, value) pairs.
fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(read_u16(bytes)?);
        let attribute_type = read_u16(bytes.get(2..)?)?;
        let value = bytes.get(4..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or(&[]);
        Some((attribute_type & NLA_TYPE_MASK, value))
    })
}

fn find_attribute(bytes: &[u8], attribute_type: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(kind, _)| *kind == attribute_type).map(|(_, value)| value)
}

fn parse_address(addresses: &[u8], v4: u16, v6: u16) -> Option<IpAddr> {
    if let Some(value) = find_attribute(addresses, v4) {
        return Some(Ipv4Addr::from(first_four_bytes(value)?).into());
    }
    let value: [u8; 16] = find_attribute(addresses, v6)?.get(..16)?.try_into().ok()?;
    Some(Ipv6Addr::from(value).into())
}

fn parse_flow(bytes: &[u8]) -> Option<Flow> {
    let original = find_attribute(bytes, CTA_TUPLE_ORIG)?;
    let reply = find_attribute(bytes, CTA_TUPLE_REPLY)?;
    let protocol = find_attribute(original, CTA_TUPLE_PROTO)?;
    let port = |protocol, attribute_type| {
        Some(u16::from_be_bytes(
            find_attribute(protocol, attribute_type)?.get(..2)?.try_into().ok()?,
        ))
    };
    Some(Flow {
        protocol: *find_attribute(protocol, CTA_PROTO_NUM)?.first()?,
        destination: (
            parse_address(find_attribute(original, CTA_TUPLE_IP)?, CTA_IP_V4_DST, CTA_IP_V6_DST)?,
            port(protocol, CTA_PROTO_DST_PORT)?,
        ),
        reply_source: (
            parse_address(find_attribute(reply, CTA_TUPLE_IP)?, CTA_IP_V4_SRC, CTA_IP_V6_SRC)?,
            port(find_attribute(reply, CTA_TUPLE_PROTO)?, CTA_PROTO_SRC_PORT)?,
        ),
        reply_destination: (
            parse_address(find_attribute(reply, CTA_TUPLE_IP)?, CTA_IP_V4_DST, CTA_IP_V6_DST)?,
            port(find_attribute(reply, CTA_TUPLE_PROTO)?, CTA_PROTO_DST_PORT)?,
        ),
        tcp_state: [CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_PROTOINFO_TCP_STATE]
            .into_iter()
            .try_fold(bytes, find_attribute)
            .and_then(|state| state.first().copied())
            .map(TcpState::from_kernel),
        has_seen_reply: find_attribute(bytes, CTA_STATUS)
            .and_then(first_four_bytes)
            .is_some_and(|status| u32::from_be_bytes(status) & IPS_SEEN_REPLY != 0),
        tuple: reply.to_vec(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    fn attribute(attribute_type: u16, value: &[u8]) -> Vec<u8> {
        let mut bytes = u16::try_from(4 + value.len()).unwrap().to_ne_bytes().to_vec();
        bytes.extend_from_slice(&attribute_type.to_ne_bytes());
        bytes.extend_from_slice(value);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    fn tuple(
        (source, source_port): ([u8; 4], u16),
        (destination, destination_port): ([u8; 4], u16),
    ) -> Vec<u8> {
        let addresses =
            [attribute(CTA_IP_V4_SRC, &source), attribute(CTA_IP_V4_DST, &destination)].concat();
        let protocol = [
            (CTA_PROTO_NUM, &[17][..]),
            (CTA_PROTO_SRC_PORT, &source_port.to_be_bytes()),
            (CTA_PROTO_DST_PORT, &destination_port.to_be_bytes()),
        ];
        let protocol = protocol.map(|(kind, value)| attribute(kind, value)).concat();
        [
            attribute(CTA_TUPLE_IP | NLA_F_NESTED, &addresses),
            attribute(CTA_TUPLE_PROTO | NLA_F_NESTED, &protocol),
        ]
        .concat()
    }

    #[test]
    fn parsed_flow_is_deleted_by_its_reply_tuple() {
        let original = tuple(([10, 244, 0, 9], 4000), ([10, 96, 0, 7], 53));
        let reply = tuple(([10, 244, 0, 2], 5353), ([10, 244, 0, 9], 4000));
        let body = [
            attribute(CTA_TUPLE_ORIG | NLA_F_NESTED, &original),
            attribute(CTA_TUPLE_REPLY | NLA_F_NESTED, &reply),
        ]
        .concat();
        let mut bytes = encode_request(CTNETLINK_SUBSYSTEM, 0, Family::V4, &body);
        bytes.extend(encode_request(NLMSG_DONE, 0, Family::V4, &[]));
        let responses = parse(&bytes);
        let [Response::Flow(flow), Response::Done(0)] = responses.as_slice() else {
            panic!("{responses:?}")
        };
        assert_eq!(flow.destination, ("10.96.0.7".parse().unwrap(), 53));
        assert_eq!(flow.reply_source, ("10.244.0.2".parse().unwrap(), 5353));
        let request = delete_request(Family::V4, flow);
        assert_eq!(
            find_attribute(&request[NLMSG_HEADER_BYTES + NFGENMSG_BYTES..], CTA_TUPLE_REPLY)
                .unwrap(),
            reply
        );
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            parse(&bytes);
        }
    }
}
