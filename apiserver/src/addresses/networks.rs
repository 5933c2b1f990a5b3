//! Service CIDRs and the choice of the next free cluster IP. Pure.
//!
//! The lower band of a range is reserved for Services that request a specific address.
//! <https://kubernetes.io/docs/concepts/services-networking/cluster-ip-allocation/>

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use kontiki_api::object::meta;
use serde_json::Value;

/// Addresses that are left at least to those who ask for one by name, and at most.
const RESERVED: (u64, u64) = (16, 256);
/// Addresses that a cluster's first network has at least.
const SIZE_MIN: u64 = 8;
/// The shortest prefix of a network of version 6.
const PREFIX_MIN_V6: u8 = 64;

/// `IPv4` or `IPv6`.
#[must_use]
pub fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// A network of Services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceNetwork {
    /// The network's own address, which nobody gets.
    base: IpAddr,
    prefix_length: u8,
}

impl ServiceNetwork {
    fn parse(text: &str) -> Option<Self> {
        let (address, length) = text.split_once('/')?;
        let (address, prefix_length): (IpAddr, u8) = (address.parse().ok()?, length.parse().ok()?);
        let width: u32 = if address.is_ipv4() { 32 } else { 128 };
        let host_bits = width.checked_sub(u32::from(prefix_length))?;
        let mask = u128::MAX.checked_shl(host_bits).unwrap_or(0);
        Some(Self { base: with_bits(address, bits(address) & mask), prefix_length })
    }

    fn host_bits(self) -> u32 {
        (if self.base.is_ipv4() { 32 } else { 128 }) - u32::from(self.prefix_length)
    }

    /// All addresses of it, or as many as a number can say.
    fn size(self) -> u64 {
        1_u64.checked_shl(self.host_bits()).unwrap_or(u64::MAX)
    }

    /// Those that can be given out: neither the network's own nor, in version 4, that of all.
    fn count(self) -> u64 {
        if self.host_bits() >= u64::BITS {
            return u64::MAX;
        }
        self.size().saturating_sub(if self.base.is_ipv4() { 2 } else { 1 })
    }

    /// An address by its number: the first is that of the `kubernetes` Service, the tenth that of DNS.
    #[must_use]
    pub fn address(self, number: u64) -> IpAddr {
        with_bits(self.base, bits(self.base) + u128::from(number))
    }

    /// `IPv4` or `IPv6`.
    #[must_use]
    pub fn family(self) -> &'static str {
        family(self.base)
    }

    /// Whether a Service may have an address of it.
    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        let number = bits(address).checked_sub(bits(self.base));
        address.is_ipv4() == self.base.is_ipv4() && number.is_some_and(|number| (1..=u128::from(self.count())).contains(&number))
    }

    /// Addresses up to this number are left to those who ask for one by name; a network that is too small for it has none.
    fn reserved(self) -> u64 {
        let (least, most) = RESERVED;
        if self.size() <= least { 0 } else { (self.size() / 16).clamp(least, most) }
    }

    /// An address that nobody has; one of those that are asked for by name only when no other is left.
    #[must_use]
    pub fn choose(self, random: u64, is_taken: &dyn Fn(IpAddr) -> bool) -> Option<IpAddr> {
        let (first, last) = (self.reserved() + 1, self.count());
        let start = first + random.checked_rem(last.saturating_sub(self.reserved())).unwrap_or(0);
        let mut all = (start..=last).chain(first..start).chain(1..first).map(|number| self.address(number));
        all.find(|address| !is_taken(*address))
    }
}

impl fmt::Display for ServiceNetwork {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.base, self.prefix_length)
    }
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(address.to_bits()),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// An address of the same version; a network of version 4 has none beyond its 32 bits.
fn with_bits(like: IpAddr, bits: u128) -> IpAddr {
    match like {
        IpAddr::V4(_) => Ipv4Addr::from_bits(u32::try_from(bits & u128::from(u32::MAX)).unwrap_or(u32::MAX)).into(),
        IpAddr::V6(_) => Ipv6Addr::from_bits(bits).into(),
    }
}

/// The networks of a cluster: one, or one of each version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceNetworks {
    /// Services that say nothing get an address of this one.
    pub first: ServiceNetwork,
    second: Option<ServiceNetwork>,
}

impl ServiceNetworks {
    /// Parses `10.96.0.0/16` or `10.96.0.0/16,fd00:10:96::/112`, for servers with an address like `advertise`.
    ///
    /// # Errors
    /// What kube-apiserver would say of its flag.
    pub fn parse(text: &str, advertise: IpAddr) -> Result<Self, String> {
        let flag = "service-cluster-ip-range";
        let mut entries = text.split(',').map(ServiceNetwork::parse);
        let first = entries.next().flatten().ok_or_else(|| format!("{flag}[0] is not a valid cidr"))?;
        let second = entries.next().map(|entry| entry.ok_or_else(|| format!("{flag}[1] is not an ip net"))).transpose()?;
        if entries.next().is_some() {
            return Err(format!("--{flag} must not contain more than two entries"));
        }
        if first.size() < SIZE_MIN {
            return Err(format!("the service cluster IP range must be at least {SIZE_MIN} IP addresses"));
        }
        if second.is_some_and(|second| second.family() == first.family()) {
            return Err(format!("--{flag}[0] and --{flag}[1] must be of different IP family"));
        }
        let all = Self { first, second };
        if let Some(wide) = all.iter().find(|network| !network.base.is_ipv4() && network.prefix_length < PREFIX_MIN_V6) {
            let length = wide.prefix_length;
            return Err(format!("shortest allowed prefix length for service CIDR is {PREFIX_MIN_V6}, got {length}"));
        }
        if first.family() != family(advertise) {
            return Err(format!("service IP family \"{first}\" must match public address family \"{advertise}\""));
        }
        Ok(all)
    }

    /// The networks, the first one first.
    pub fn iter(&self) -> impl Iterator<Item = ServiceNetwork> + use<> {
        std::iter::once(self.first).chain(self.second)
    }

    /// The network of a family.
    #[must_use]
    pub fn of(&self, family: &str) -> Option<ServiceNetwork> {
        self.iter().find(|network| network.family() == family)
    }
}

/// Networks that ServiceCIDRs name: of those that are ready and stay, and of those that are to go.
#[must_use]
pub fn declared(cidrs: impl Iterator<Item = Value>) -> (Vec<ServiceNetwork>, Vec<ServiceNetwork>) {
    let (mut added, mut closed) = (Vec::new(), Vec::new());
    for cidr in cidrs {
        let mut conditions = cidr["status"]["conditions"].as_array().into_iter().flatten();
        let texts = cidr["spec"]["cidrs"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let networks = texts.filter_map(ServiceNetwork::parse);
        if meta::is_deleting(&cidr) {
            closed.extend(networks);
        } else if conditions.all(|condition| condition["type"] != "Ready" || condition["status"] == "True") {
            // One that no controller has looked at yet counts as ready.
            added.extend(networks);
        }
    }
    (added, closed)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parsed(text: &str, advertise: &str) -> Result<Vec<String>, String> {
        let networks = ServiceNetworks::parse(text, advertise.parse().unwrap())?;
        Ok(networks.iter().map(|network| network.to_string()).collect())
    }

    #[test]
    fn one_network_or_one_of_each_family() {
        for (text, expected) in [
            ("10.96.0.0/16", Ok("10.96.0.0/16")),
            ("10.96.3.0/16,fd00:10:96::/112", Ok("10.96.0.0/16 fd00:10:96::/112")),
            ("10.96.0.0", Err("service-cluster-ip-range[0] is not a valid cidr")),
            ("10.96.0.0/16,", Err("service-cluster-ip-range[1] is not an ip net")),
            ("10.96.0.0/16,fd00::/112,fd01::/112", Err("--service-cluster-ip-range must not contain more than two entries")),
            (
                "10.96.0.0/16,10.97.0.0/16",
                Err("--service-cluster-ip-range[0] and --service-cluster-ip-range[1] must be of different IP family"),
            ),
            ("10.96.0.0/30", Err("the service cluster IP range must be at least 8 IP addresses")),
            ("10.96.0.0/16,fd00::/48", Err("shortest allowed prefix length for service CIDR is 64, got 48")),
            ("fd00::/112,10.96.0.0/16", Err("service IP family \"fd00::/112\" must match public address family \"10.0.0.1\"")),
        ] {
            let expected = expected.map(|list| list.split(' ').map(str::to_owned).collect()).map_err(str::to_owned);
            assert_eq!(parsed(text, "10.0.0.1"), expected, "{text}");
        }
        assert_eq!(parsed("fd00::/112,10.96.0.0/16", "fd01::1").unwrap(), ["fd00::/112", "10.96.0.0/16"]);
    }

    #[test]
    fn addresses_are_given_above_the_reserved_ones_and_only_at_last_of_them() {
        for (network, random, first, only) in [
            // A sixteenth is reserved, but 16 at least and 256 at most.
            ("10.0.0.0/16", 0, "10.0.1.1", "10.0.0.1"),
            ("10.0.0.0/24", 0, "10.0.0.17", "10.0.0.254"),
            ("10.0.0.0/28", 0, "10.0.0.1", "10.0.0.14"),
            ("fd00::/112", 0, "fd00::101", "fd00::ffff"),
            ("fd00::/112", 65_279, "fd00::101", "fd00::1"),
            ("fd00::/64", u64::MAX - 255, "fd00::102", "fd00::ffff:ffff:ffff:ffff"),
        ] {
            let own = ServiceNetwork::parse(network).unwrap();
            assert_eq!(own.choose(random, &|_| false), Some(first.parse().unwrap()), "{network}");
            assert!(own.contains(only.parse().unwrap()), "{network}");
            if own.host_bits() <= 16 {
                let only = only.parse().unwrap();
                assert_eq!(own.choose(random, &|address| address != only), Some(only), "{network}");
                assert_eq!(own.choose(random, &|_| true), None, "{network}");
            }
        }
    }

    #[test]
    fn what_the_network_itself_needs_is_nobodys() {
        for (network, address, expected) in [
            ("10.0.0.0/24", "10.0.0.0", false),
            ("10.0.0.0/24", "10.0.0.255", false),
            ("10.0.0.0/24", "10.0.1.1", false),
            ("10.0.0.0/24", "fd00::1", false),
            ("fd00::/112", "fd00::", false),
            ("fd00::/112", "fd00::ffff", true),
            ("fd00::/112", "fd00::1:0", false),
        ] {
            let own = ServiceNetwork::parse(network).unwrap();
            assert_eq!(own.contains(address.parse().unwrap()), expected, "{network} {address}");
        }
    }
}
