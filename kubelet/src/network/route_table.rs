//! Reads the kernel's IPv4 routing table. Removing an address from the node, even briefly, also
//! deletes the IPv4 routes that depend on it; IPv6 routes remain.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, Ipv4Addr},
};

/// The routing table of the calling thread's network namespace.
const TABLE: &str = "/proc/thread-self/net/route";

/// A route's destination: network address and prefix length.
pub type Destination = (IpAddr, u8);

/// Whether the route to any of the IPv4 ranges in `expected` is missing. Blocks briefly.
pub fn is_any_missing(expected: impl IntoIterator<Item = Destination>) -> bool {
    let Ok(text) = fs::read_to_string(TABLE) else { return false };
    let installed = parse_destinations(&text);
    expected.into_iter().any(|range| range.0.is_ipv4() && !installed.contains(&range))
}

/// Parses the table. Addresses and masks are hexadecimal numbers in native byte order.
fn parse_destinations(text: &str) -> BTreeSet<Destination> {
    let parse_hex =
        |field: Option<&&str>| u32::from_str_radix(field?, 16).ok().map(u32::to_ne_bytes);
    let range = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let prefix = u32::from_ne_bytes(parse_hex(fields.get(7))?).count_ones();
        Some((Ipv4Addr::from(parse_hex(fields.get(1))?).into(), u8::try_from(prefix).ok()?))
    };
    text.lines().filter_map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_net_route_is_parsed() {
        let field = |bytes: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(bytes));
        let line = |interface: &str, address, mask| {
            format!("{interface}\t{}\t0\t1\t0\t0\t0\t{}\t0\t0\t0\n", field(address), field(mask))
        };
        let text =
            "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n"
                .to_owned()
                + &line("eth0", [0; 4], [0; 4])
                + &line("*", [10, 244, 1, 0], [255, 255, 255, 0])
                + &line("veth0", [10, 244, 1, 2], [255; 4]);
        let parsed: Vec<_> = parse_destinations(&text)
            .into_iter()
            .map(|(address, prefix)| format!("{address}/{prefix}"))
            .collect();
        assert_eq!(parsed, ["0.0.0.0/0", "10.244.1.0/24", "10.244.1.2/32"]);
    }
}
