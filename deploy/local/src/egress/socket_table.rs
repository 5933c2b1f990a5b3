//! Parses the kernel's socket tables, `/proc/net/{tcp,udp}{,6}`. No I/O.

use std::net::{IpAddr, SocketAddr};

/// A row of a socket table.
#[derive(Debug, PartialEq, Eq)]
pub struct Entry {
    pub local: SocketAddr,
    /// Port 0 if the socket is not connected.
    pub remote: SocketAddr,
    /// The number in the `socket:[N]` links of `/proc/PID/fd`; 0 once the socket is closed.
    pub inode: u64,
}

/// The sockets of a table. IPv4-mapped addresses are returned as IPv4.
pub fn parse(table: &str) -> impl Iterator<Item = Entry> {
    table.lines().filter_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        Some(Entry {
            local: parse_address(fields.next()?)?,
            remote: parse_address(fields.next()?)?,
            inode: fields.nth(6)?.parse().ok()?,
        })
    })
}

/// The kernel prints an address as 32-bit words in native byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::with_capacity(16);
    for start in (0..words.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(words.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    Some(SocketAddr::new(
        ip_from_bytes(&bytes)?.to_canonical(),
        u16::from_str_radix(port, 16).ok()?,
    ))
}

/// An address from its 4 or 16 bytes in network order.
pub fn ip_from_bytes(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

#[cfg(test)]
mod tests {
    use std::{fs, net::UdpSocket};

    use super::*;

    #[test]
    fn a_socket_is_found_in_the_kernels_table() {
        for (address, table) in [("127.0.0.1:0", "udp"), ("[::1]:0", "udp6")] {
            let socket = UdpSocket::bind(address).unwrap();
            let local = socket.local_addr().unwrap();
            socket.connect(local).unwrap();
            let expected =
                Entry { local, remote: local, inode: rustix::fs::fstat(&socket).unwrap().st_ino };
            let table = fs::read_to_string(format!("/proc/net/{table}")).unwrap();
            assert!(parse(&table).any(|entry| entry == expected), "{expected:?} in {table}");
        }
    }
}
