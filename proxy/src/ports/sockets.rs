//! Finds the TCP and UDP ports on which the machine's programs listen.
//! <https://www.kernel.org/doc/html/latest/networking/proc_net_tcp.html>

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, BufRead, BufReader},
    net::{IpAddr, UdpSocket},
};

use super::claims::{Claim, Port, Scope};

const TCP_LISTEN: &str = "0A";
/// The state of a UDP socket that is not connected.
const UDP_UNCONNECTED: &str = "07";
const TABLES: [(&str, &str); 4] = [
    ("TCP", "/proc/net/tcp"),
    ("TCP", "/proc/net/tcp6"),
    ("UDP", "/proc/net/udp"),
    ("UDP", "/proc/net/udp6"),
];

/// The sockets that listen on one of `ports`. Blocks.
pub fn find_listeners(ports: &BTreeSet<Port>) -> io::Result<Vec<Claim>> {
    let mut claims = Vec::new();
    for (protocol, path) in TABLES
        .into_iter()
        .filter(|(protocol, _)| ports.iter().any(|port| port.protocol == *protocol))
    {
        match File::open(path) {
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound && path.ends_with('6') => {}
            file => claims.extend(parse(protocol, BufReader::new(file?))?),
        }
    }
    claims.retain(|claim| ports.contains(&claim.port));
    Ok(claims)
}

fn parse(protocol: &str, table: impl BufRead) -> io::Result<Vec<Claim>> {
    let mut claims = Vec::new();
    for line in table.lines().skip(1) {
        let line = line?;
        let [_, local, _, state, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            continue;
        };
        match (protocol, state) {
            ("TCP", TCP_LISTEN) | ("UDP", UDP_UNCONNECTED) => {
                claims.extend(parse_socket(protocol, local));
            }
            // The listeners come first, and a busy machine has very many connections.
            ("TCP", _) => break,
            _ => {}
        }
    }
    Ok(claims)
}

/// Parses `ADDRESS:PORT` in hexadecimal. The address consists of 32-bit words in the machine's byte
/// order.
fn parse_socket(protocol: &str, text: &str) -> Option<Claim> {
    let (address, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some(Claim::for_program(
        Port::new(protocol, u16::from_str_radix(port, 16).ok()?),
        Scope::from_address(address),
    ))
}

/// Whether the address is on one of the machine's interfaces.
pub fn is_local(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn listening_sockets_are_found_and_connected_ones_are_not() {
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let client = TcpStream::connect(tcp.local_addr().unwrap()).unwrap();
        let listeners = [
            Port::new("TCP", tcp.local_addr().unwrap().port()),
            Port::new("UDP", udp.local_addr().unwrap().port()),
        ];
        let ports = listeners
            .iter()
            .cloned()
            .chain([Port::new("TCP", client.local_addr().unwrap().port())])
            .collect();
        let loopback = Scope::Address(Ipv4Addr::LOCALHOST.into());
        let mut found = find_listeners(&ports).unwrap();
        found.retain(|claim| claim.scope == loopback);
        assert_eq!(found, listeners.map(|port| Claim::for_program(port, loopback)));
    }

    #[test]
    fn ipv6_wildcard_covers_all_addresses() {
        let claim = parse_socket("TCP", "00000000000000000000000000000000:0016");
        assert_eq!(claim, Some(Claim::for_program(Port::new("TCP", 22), Scope::All)));
    }
}
