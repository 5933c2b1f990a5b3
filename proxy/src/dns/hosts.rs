//! Static A, AAAA and PTR records in the format of `/etc/hosts`. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use anyhow::{Context, Result, anyhow, bail};

use super::{
    name::normalize,
    zone::{QueryType, Record, address_records, parse_reverse_name},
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
    pub fn parse(text: &str) -> Result<Self> {
        let mut hosts = Self::default();
        for (index, line) in text.lines().enumerate() {
            hosts.add_line(line).with_context(|| format!("line {}", index + 1))?;
        }
        Ok(hosts)
    }

    fn add_line(&mut self, line: &str) -> Result<()> {
        let mut fields = line.split('#').next().unwrap_or_default().split_whitespace().peekable();
        let Some(address_text) = fields.next() else { return Ok(()) };
        // DNS cannot carry the zone of an address such as `fe80::1%lo0`.
        let without_zone =
            address_text.split_once('%').map_or(address_text, |(address, _)| address);
        let address: IpAddr =
            without_zone.parse().map_err(|_| anyhow!("{address_text:?} is not an IP address"))?;
        if fields.peek().is_none() {
            bail!("{address} has no name");
        }
        for field in fields {
            let name = normalize(field).with_context(|| format!("{field:?} is not a host name"))?;
            self.canonical_names.entry(address).or_insert_with(|| name.clone());
            self.addresses.entry(name).or_default().insert(address);
        }
        Ok(())
    }

    /// The records of a listed name, which may be empty for this `query_type`; `None` if the name
    /// is not listed.
    pub fn records(&self, name: &str, query_type: QueryType) -> Option<Vec<Record>> {
        Some(
            address_records(query_type, self.addresses.get(name)?.iter().copied())
                .into_iter()
                .collect(),
        )
    }

    /// Returns the records for a reverse lookup name under `in-addr.arpa` or `ip6.arpa`, or `None`
    /// if the address is not listed.
    pub fn reverse_records(&self, name: &str, query_type: QueryType) -> Option<Vec<Record>> {
        let host = self.canonical_names.get(&parse_reverse_name(name)?)?;
        Some(if query_type == QueryType::Ptr {
            vec![Record::Ptr(host.clone())]
        } else {
            Vec::new()
        })
    }
}
