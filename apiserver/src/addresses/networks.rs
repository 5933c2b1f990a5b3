//! Service CIDRs and the choice of the next free cluster IP. Pure.
//!
//! The lower band of a range is reserved for Services that request a specific address.
//! <https://kubernetes.io/docs/concepts/services-networking/cluster-ip-allocation/>

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use anyhow::{Context, ensure};
use kontiki_api::object::meta;
use serde_json::Value;

/// Bounds on the number of addresses in the band reserved for static allocation.
const RESERVED_MIN: u64 = 16;
const RESERVED_MAX: u64 = 256;
/// Minimum number of addresses in the primary Service CIDR.
const SIZE_MIN: u64 = 8;
/// Minimum prefix length of an IPv6 Service CIDR.
const PREFIX_MIN_V6: u8 = 64;

/// `IPv4` or `IPv6`.
#[must_use]
pub fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// A Service CIDR.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceNetwork {
    /// The network address, which is never allocated.
    base: IpAddr,
    prefix_length: u8,
}

impl ServiceNetwork {
    fn parse(text: &str) -> Option<Self> {
        let (address, length) = text.split_once('/')?;
        let address: IpAddr = address.parse().ok()?;
        let prefix_length: u8 = length.parse().ok()?;
        let width: u32 = if address.is_ipv4() { 32 } else { 128 };
        let host_bits = width.checked_sub(u32::from(prefix_length))?;
        let mask = u128::MAX.checked_shl(host_bits).unwrap_or(0);
        Some(Self { base: with_bits(address, bits(address) & mask), prefix_length })
    }

    fn host_bits(self) -> u32 {
        (if self.base.is_ipv4() { 32 } else { 128 }) - u32::from(self.prefix_length)
    }

    /// Total number of addresses, saturating at `u64::MAX`.
    fn size(self) -> u64 {
        1_u64.checked_shl(self.host_bits()).unwrap_or(u64::MAX)
    }

    /// Number of allocatable addresses: excludes the network address and the IPv4 broadcast
    /// address.
    fn allocatable_count(self) -> u64 {
        if self.host_bits() >= u64::BITS {
            return u64::MAX;
        }
        self.size().saturating_sub(if self.base.is_ipv4() { 2 } else { 1 })
    }

    /// The address at offset `offset`. Offset 1 belongs to the `kubernetes` Service, offset 10 to
    /// cluster DNS.
    #[must_use]
    pub fn address(self, offset: u64) -> IpAddr {
        with_bits(self.base, bits(self.base) + u128::from(offset))
    }

    /// `IPv4` or `IPv6`.
    #[must_use]
    pub fn family(self) -> &'static str {
        family(self.base)
    }

    /// Whether `address` is an allocatable address of this range.
    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        let offset = bits(address).checked_sub(bits(self.base));
        address.is_ipv4() == self.base.is_ipv4()
            && offset
                .is_some_and(|offset| (1..=u128::from(self.allocatable_count())).contains(&offset))
    }

    /// Size of the band reserved for static allocation; zero if the range is too small for one.
    fn reserved_count(self) -> u64 {
        if self.size() <= RESERVED_MIN {
            0
        } else {
            (self.size() / 16).clamp(RESERVED_MIN, RESERVED_MAX)
        }
    }

    /// Picks a free address, using the static band only when the rest of the range is full.
    #[must_use]
    pub fn find_free(self, random: u64, is_allocated: &dyn Fn(IpAddr) -> bool) -> Option<IpAddr> {
        let first = self.reserved_count() + 1;
        let last = self.allocatable_count();
        let start =
            first + random.checked_rem(last.saturating_sub(self.reserved_count())).unwrap_or(0);
        let mut candidates =
            (start..=last).chain(first..start).chain(1..first).map(|offset| self.address(offset));
        candidates.find(|address| !is_allocated(*address))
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

/// Builds an address in the same family as `family_of`, truncating to 32 bits for IPv4.
fn with_bits(family_of: IpAddr, bits: u128) -> IpAddr {
    match family_of {
        IpAddr::V4(_) => {
            Ipv4Addr::from_bits(u32::try_from(bits & u128::from(u32::MAX)).unwrap_or(u32::MAX))
                .into()
        }
        IpAddr::V6(_) => Ipv6Addr::from_bits(bits).into(),
    }
}

/// The configured Service CIDRs: one, or one per IP family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceNetworks {
    /// The primary range, used by Services that specify no IP family.
    pub primary: ServiceNetwork,
    secondary: Option<ServiceNetwork>,
}

impl ServiceNetworks {
    /// Parses `10.96.0.0/16` or `10.96.0.0/16,fd00:10:96::/112`. The first range must have the IP
    /// family of `advertise`.
    ///
    /// # Errors
    /// Returns kube-apiserver's message for an invalid `--service-cluster-ip-range`.
    pub fn parse(text: &str, advertise: IpAddr) -> anyhow::Result<Self> {
        let flag = "service-cluster-ip-range";
        let mut entries = text.split(',').map(ServiceNetwork::parse);
        let first =
            entries.next().flatten().with_context(|| format!("{flag}[0] is not a valid cidr"))?;
        let second = entries
            .next()
            .map(|entry| entry.with_context(|| format!("{flag}[1] is not an ip net")))
            .transpose()?;
        ensure!(entries.next().is_none(), "--{flag} must not contain more than two entries");
        ensure!(
            first.size() >= SIZE_MIN,
            "the service cluster IP range must be at least {SIZE_MIN} IP addresses"
        );
        ensure!(
            second.is_none_or(|second| second.family() != first.family()),
            "--{flag}[0] and --{flag}[1] must be of different IP family"
        );
        let networks = Self { primary: first, secondary: second };
        for network in networks.iter().filter(|network| network.base.is_ipv6()) {
            let length = network.prefix_length;
            ensure!(
                length >= PREFIX_MIN_V6,
                "shortest allowed prefix length for service CIDR is {PREFIX_MIN_V6}, got {length}"
            );
        }
        ensure!(
            first.family() == family(advertise),
            "service IP family \"{first}\" must match public address family \"{advertise}\""
        );
        Ok(networks)
    }

    /// Iterates over the ranges, primary first.
    pub fn iter(&self) -> impl Iterator<Item = ServiceNetwork> + use<> {
        std::iter::once(self.primary).chain(self.secondary)
    }

    /// The range for `IPv4` or `IPv6`, if configured.
    #[must_use]
    pub fn for_family(&self, family: &str) -> Option<ServiceNetwork> {
        self.iter().find(|network| network.family() == family)
    }
}

/// The ranges of the cluster's ServiceCIDR objects, by their state.
#[derive(Default)]
pub struct CidrRanges {
    pub ready: Vec<ServiceNetwork>,
    pub terminating: Vec<ServiceNetwork>,
}

impl CidrRanges {
    /// Collects the ranges of `cidrs`, skipping those that are not ready.
    pub fn new(cidrs: impl Iterator<Item = Value>) -> Self {
        let mut ranges = Self::default();
        for cidr in cidrs {
            let mut conditions = cidr["status"]["conditions"].as_array().into_iter().flatten();
            let cidr_strings =
                cidr["spec"]["cidrs"].as_array().into_iter().flatten().filter_map(Value::as_str);
            let networks = cidr_strings.filter_map(ServiceNetwork::parse);
            if meta::is_deleting(&cidr) {
                ranges.terminating.extend(networks);
            } else if conditions
                .all(|condition| condition["type"] != "Ready" || condition["status"] == "True")
            {
                // A ServiceCIDR without a Ready condition counts as ready.
                ranges.ready.extend(networks);
            }
        }
        ranges
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parse_ranges(text: &str, advertise: &str) -> Result<Vec<String>, String> {
        let networks = ServiceNetworks::parse(text, advertise.parse().unwrap())
            .map_err(|error| error.to_string())?;
        Ok(networks.iter().map(|network| network.to_string()).collect())
    }

    #[test]
    fn parse_accepts_one_cidr_or_one_per_family() {
        for (text, expected) in [
            ("10.96.0.0/16", Ok("10.96.0.0/16")),
            ("10.96.3.0/16,fd00:10:96::/112", Ok("10.96.0.0/16 fd00:10:96::/112")),
            ("10.96.0.0", Err("service-cluster-ip-range[0] is not a valid cidr")),
            ("10.96.0.0/16,", Err("service-cluster-ip-range[1] is not an ip net")),
            (
                "10.96.0.0/16,fd00::/112,fd01::/112",
                Err("--service-cluster-ip-range must not contain more than two entries"),
            ),
            (
                "10.96.0.0/16,10.97.0.0/16",
                Err("--service-cluster-ip-range[0] and --service-cluster-ip-range[1] must be of \
                     different IP family"),
            ),
            ("10.96.0.0/30", Err("the service cluster IP range must be at least 8 IP addresses")),
            (
                "10.96.0.0/16,fd00::/48",
                Err("shortest allowed prefix length for service CIDR is 64, got 48"),
            ),
            (
                "fd00::/112,10.96.0.0/16",
                Err("service IP family \"fd00::/112\" must match public address family \
                     \"10.0.0.1\""),
            ),
        ] {
            let expected = expected
                .map(|list| list.split(' ').map(str::to_owned).collect())
                .map_err(str::to_owned);
            assert_eq!(parse_ranges(text, "10.0.0.1"), expected, "{text}");
        }
        assert_eq!(
            parse_ranges("fd00::/112,10.96.0.0/16", "fd01::1").unwrap(),
            ["fd00::/112", "10.96.0.0/16"]
        );
    }

    #[test]
    fn static_band_is_allocated_last() {
        for (network, random, first, last_free) in [
            // A sixteenth of the range is reserved, clamped to between 16 and 256 addresses.
            ("10.0.0.0/16", 0, "10.0.1.1", "10.0.0.1"),
            ("10.0.0.0/24", 0, "10.0.0.17", "10.0.0.254"),
            ("10.0.0.0/28", 0, "10.0.0.1", "10.0.0.14"),
            ("fd00::/112", 0, "fd00::101", "fd00::ffff"),
            ("fd00::/112", 65_279, "fd00::101", "fd00::1"),
            ("fd00::/64", u64::MAX - 255, "fd00::102", "fd00::ffff:ffff:ffff:ffff"),
        ] {
            let range = ServiceNetwork::parse(network).unwrap();
            assert_eq!(
                range.find_free(random, &|_| false),
                Some(first.parse().unwrap()),
                "{network}"
            );
            assert!(range.contains(last_free.parse().unwrap()), "{network}");
            if range.host_bits() <= 16 {
                let last_free = last_free.parse().unwrap();
                assert_eq!(
                    range.find_free(random, &|address| address != last_free),
                    Some(last_free),
                    "{network}"
                );
                assert_eq!(range.find_free(random, &|_| true), None, "{network}");
            }
        }
    }

    #[test]
    fn network_and_broadcast_addresses_are_not_allocatable() {
        for (network, address, expected) in [
            ("10.0.0.0/24", "10.0.0.0", false),
            ("10.0.0.0/24", "10.0.0.255", false),
            ("10.0.0.0/24", "10.0.1.1", false),
            ("10.0.0.0/24", "fd00::1", false),
            ("fd00::/112", "fd00::", false),
            ("fd00::/112", "fd00::ffff", true),
            ("fd00::/112", "fd00::1:0", false),
        ] {
            let range = ServiceNetwork::parse(network).unwrap();
            assert_eq!(range.contains(address.parse().unwrap()), expected, "{network} {address}");
        }
    }
}
