//! Parses the host's `/etc/resolv.conf` and generates the nodes' `resolv.conf` from it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};

use super::{PORT, host_files};
use crate::spec::LINK_ADDRESS;

pub const PATH: &str = "/etc/resolv.conf";
/// The C library uses at most this many nameservers.
const NAMESERVERS_MAX: usize = 3;

/// The `resolv.conf` settings that a cluster uses.
#[derive(Debug, PartialEq, Eq)]
pub struct ResolvConf {
    /// Never empty: the default is 127.0.0.1, as in the C library.
    pub nameservers: Vec<SocketAddr>,
    search: Vec<String>,
    ndots: Option<u8>,
}

impl ResolvConf {
    /// Reads the host's file.
    pub fn read_host_file() -> Self {
        Self::parse(&host_files::read(PATH.as_ref()))
    }

    /// Ignores invalid and unknown entries, as the C library does.
    pub fn parse(text: &str) -> Self {
        let mut parsed = Self { nameservers: Vec::new(), search: Vec::new(), ndots: None };
        for mut fields in host_files::split_fields(text) {
            match fields.next() {
                Some("nameserver") => {
                    parsed.nameservers.extend(fields.next().and_then(parse_nameserver));
                }
                Some("search" | "domain") => {
                    let domains = fields
                        .map(|domain| domain.trim_end_matches('.'))
                        .filter(|domain| !domain.is_empty());
                    parsed.search = domains.map(str::to_owned).collect();
                }
                Some("options") => {
                    parsed.ndots = fields
                        .filter_map(|option| option.strip_prefix("ndots:")?.parse().ok())
                        .last()
                        .or(parsed.ndots);
                }
                _ => {}
            }
        }
        parsed.nameservers.truncate(NAMESERVERS_MAX);
        if parsed.nameservers.is_empty() {
            parsed.nameservers.push((Ipv4Addr::LOCALHOST, PORT).into());
        }
        parsed
    }

    /// Renders a node's `resolv.conf`.
    pub fn for_nodes(&self) -> String {
        let search = if self.search.is_empty() {
            String::new()
        } else {
            format!("search {}\n", self.search.join(" "))
        };
        let options =
            self.ndots.map(|ndots| format!("options ndots:{ndots}\n")).unwrap_or_default();
        format!("nameserver {LINK_ADDRESS}\n{search}{options}")
    }
}

/// Parses an address with an optional zone, as in `fe80::1%wlan0`. Never looks up a name.
fn parse_nameserver(text: &str) -> Option<SocketAddr> {
    text.split('%').next()?.parse::<IpAddr>().ok()?;
    (text, PORT).to_socket_addrs().ok()?.next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_get_the_links_nameserver_and_the_hosts_search_domains() {
        for (host, expected) in [
            ("", ""),
            ("nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch .\n", ""),
            (
                "search old.test\nsearch a.test. b.test # VPN\noptions ndots:2 rotate",
                "search a.test b.test\noptions ndots:2\n",
            ),
            ("\u{feff}domain corp.test\r\n; search other.test\r\n", "search corp.test\n"),
        ] {
            assert_eq!(
                ResolvConf::parse(host).for_nodes(),
                format!("nameserver 10.89.0.1\n{expected}"),
                "{host}"
            );
        }
    }

    #[test]
    fn nameservers_are_parsed_as_in_libc() {
        let nameservers = |text: &str| format!("{:?}", ResolvConf::parse(text).nameservers);
        assert_eq!(
            nameservers("# nameserver 192.0.2.1\nnameserver\nnameserver dns.test\n"),
            "[127.0.0.1:53]"
        );
        let four = "nameserver 192.0.2.1\r\n\
                    \tnameserver\tfe80::1%lo\n\
                    nameserver ::1#local\n\
                    nameserver 192.0.2.4";
        assert_eq!(nameservers(four), "[192.0.2.1:53, [fe80::1%1]:53, [::1]:53]");
    }
}
