//! Static A, AAAA and PTR records in the format of `/etc/hosts`. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{
    answer::{Kind, Record, addresses, reverse},
    name::normalize,
};

/// A parsed hosts file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hosts {
    addresses: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The first host name listed for each address, used for PTR records.
    canonical_names: BTreeMap<IpAddr, String>,
}

impl Hosts {
    /// Parses lines of `ADDRESS NAME...`; `#` starts a comment. The error names the line.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut hosts = Self::default();
        for (index, line) in text.lines().enumerate() {
            hosts.add_line(line).map_err(|error| format!("line {}: {error}", index + 1))?;
        }
        Ok(hosts)
    }

    fn add_line(&mut self, line: &str) -> Result<(), String> {
        let mut fields = line.split('#').next().unwrap_or_default().split_whitespace().peekable();
        let Some(first) = fields.next() else { return Ok(()) };
        // DNS cannot carry the zone of an address such as `fe80::1%lo0`.
        let without_zone = first.split_once('%').map_or(first, |(address, _)| address);
        let address: IpAddr =
            without_zone.parse().map_err(|_| format!("{first:?} is not an IP address"))?;
        if fields.peek().is_none() {
            return Err(format!("{address} has no name"));
        }
        for field in fields {
            let name = normalize(field).ok_or_else(|| format!("{field:?} is not a host name"))?;
            self.canonical_names.entry(address).or_insert_with(|| name.clone());
            self.addresses.entry(name).or_default().insert(address);
        }
        Ok(())
    }

    /// The records of a listed name, which may be empty for this `kind`; `None` if the name is not
    /// listed.
    pub fn records(&self, name: &str, kind: Kind) -> Option<Vec<Record>> {
        Some(addresses(kind, self.addresses.get(name)?.iter().copied()).into_iter().collect())
    }

    /// Returns the records for a reverse lookup name under `in-addr.arpa` or `ip6.arpa`, or `None`
    /// if the address is not listed.
    pub fn reverse_records(&self, name: &str, kind: Kind) -> Option<Vec<Record>> {
        let host = self.canonical_names.get(&reverse(name)?)?;
        Some(if kind == Kind::Ptr { vec![Record::Ptr(host.clone())] } else { Vec::new() })
    }
}
