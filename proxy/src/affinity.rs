//! Preserves session affinity entries when a table is rebuilt.
//!
//! Converts the kernel's affinity sets, as `nft` lists them in JSON, to commands that restore each
//! client with its remaining timeout. Pure.

use std::fmt::Write;

use serde::{Deserialize, de::IgnoredAny};

/// Name prefix of session affinity sets.
pub const SET_PREFIX: &str = "clients-";

#[derive(Deserialize)]
struct Listing {
    nftables: Vec<Object>,
}

#[derive(Deserialize)]
struct Object {
    set: Option<Set>,
}

#[derive(Deserialize)]
struct Set {
    family: String,
    table: String,
    name: String,
    #[serde(default)]
    elem: Vec<Element>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Element {
    Client {
        elem: Client,
    },
    /// An element of a set that is not used for affinity.
    Other(IgnoredAny),
}

#[derive(Deserialize)]
struct Client {
    val: String,
    /// Remaining timeout in seconds.
    expires: u32,
}

/// Returns the commands that restore the affinity entries of `table` (such as `ip kontiki`) in the
/// sets for which `set_exists` is true. Empty if there are no entries.
#[must_use]
pub fn restore_script(table: &str, listing: &str, set_exists: impl Fn(&str) -> bool) -> String {
    let sets =
        serde_json::from_str(listing).map(|Listing { nftables }| nftables).unwrap_or_default();
    let mut script = String::new();
    for set in sets.into_iter().filter_map(|object| object.set) {
        if format!("{} {}", set.family, set.table) != table
            || !set.name.starts_with(SET_PREFIX)
            || !set_exists(&set.name)
        {
            continue;
        }
        for element in set.elem {
            if let Element::Client { elem: Client { val, expires: seconds @ 1.. } } = element {
                // Writing to a String cannot fail.
                let _ = writeln!(
                    script,
                    "add element {table} {} {{ {val} timeout {seconds}s }}",
                    set.name
                );
            }
        }
    }
    script
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn affinity_entries_are_restored_with_their_remaining_timeout() {
        let listing = r#"{"nftables": [{"metainfo": {"version": "1.0.6"}},
            {"set": {"family": "ip", "name": "clients-a", "table": "kontiki", "type": "ipv4_addr", "flags": ["timeout"], "elem": [
                {"elem": {"val": "10.0.0.8", "timeout": 60, "expires": 42}}, {"elem": {"val": "10.0.0.9", "expires": 0}}]}},
            {"set": {"family": "ip", "name": "clients-gone", "table": "kontiki", "elem": [{"elem": {"val": "10.0.0.8", "expires": 42}}]}},
            {"set": {"family": "ip6", "name": "clients-a", "table": "kontiki", "elem": [{"elem": {"val": "fd00::8", "expires": 42}}]}},
            {"set": {"family": "ip", "name": "hairpins", "table": "kontiki", "elem": [{"concat": ["10.0.0.1", "10.0.0.1"]}, "x"]}}]}"#;
        let script = restore_script("ip kontiki", listing, |set| set == "clients-a");
        assert_eq!(script, "add element ip kontiki clients-a { 10.0.0.8 timeout 42s }\n");
        assert_eq!(restore_script("ip kontiki", "no JSON", |_| true), "");
    }
}
