//! Traffic counters of network interfaces.

use std::collections::BTreeMap;

use crate::runtime::{NetworkStats, Traffic};

/// Parses `/proc/net/dev` into counters by interface name.
pub fn parse_counters<'a>(text: &'a str) -> BTreeMap<&'a str, NetworkStats> {
    let parse_line = |line: &'a str| {
        let (name, counters) = line.split_once(':')?;
        let counters: Vec<u64> =
            counters.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        let traffic = |offset: usize| match counters.get(offset..offset + 4)? {
            [bytes, packets, errors, dropped] => Some(Traffic {
                bytes: *bytes,
                packets: *packets,
                errors: *errors,
                dropped: *dropped,
            }),
            _ => None,
        };
        Some((name.trim(), NetworkStats { received: traffic(0)?, sent: traffic(8)? }))
    };
    text.lines().filter_map(parse_line).collect()
}

/// Like [`parse_counters`], without the loopback and the interfaces of pods.
pub fn parse_node_counters(text: &str) -> Vec<(&str, NetworkStats)> {
    parse_counters(text)
        .into_iter()
        .filter(|(name, _)| *name != "lo" && !name.starts_with("veth"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_net_dev_is_parsed() {
        let text = "Inter-|   Receive\n face |bytes\n    lo: 1 2 3 0 0 0 0 0 4 5 6 0 0 0 0 0\n  \
                    eth0: 100 9 1 3 0 0 0 0 200 8 2 4 0 0 0 0\n";
        let received = Traffic { bytes: 100, packets: 9, errors: 1, dropped: 3 };
        let sent = Traffic { bytes: 200, packets: 8, errors: 2, dropped: 4 };
        let parsed = parse_counters(text);
        assert_eq!(parsed.get("eth0"), Some(&NetworkStats { received, sent }));
        assert_eq!(parsed.into_keys().collect::<Vec<_>>(), ["eth0", "lo"]);
    }
}
