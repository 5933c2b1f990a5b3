//! Parsing and validation of the CIDRs and IP addresses that several kinds contain, following
//! Kubernetes' rules.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use crate::check::{At, Errors};

/// The error messages specific to strict validation. Values that an object already has are exempt,
/// because they may predate these rules.
const STRICT_ERRORS: [&str; 3] = [
    "must not have leading 0s in IP or prefix length",
    "must not have an IPv4-mapped IPv6 address",
    "must not have bits set beyond the prefix length",
];

/// An address range. `Display` prints the canonical network address, regardless of how the input
/// was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cidr {
    address: IpAddr,
    prefix_len: u8,
}

impl Cidr {
    /// Parses `10.0.0.0/8`. Also accepts `010.0.0.0/08`, which objects that predate strict
    /// validation may contain.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (address, length) = text.split_once('/')?;
        let cidr = Self {
            address: parse_decimal_ipv4(address).or_else(|| address.parse().ok())?,
            prefix_len: parse_digits(length)?,
        };
        (cidr.prefix_len <= cidr.address_bits()).then_some(cidr)
    }

    fn address_bits(self) -> u8 {
        if self.address.is_ipv4() { 32 } else { 128 }
    }

    fn bits(self) -> u128 {
        match self.address {
            IpAddr::V4(address) => u128::from(u32::from(address)) << 96,
            IpAddr::V6(address) => u128::from(address),
        }
    }

    fn mask(self) -> u128 {
        if self.prefix_len == 0 { 0 } else { u128::MAX << (128 - u32::from(self.prefix_len)) }
    }

    /// Length of the prefix.
    #[must_use]
    pub fn prefix_len(self) -> u8 {
        self.prefix_len
    }

    /// The first address.
    #[must_use]
    pub fn network(self) -> IpAddr {
        self.with_bits(self.bits() & self.mask())
    }

    /// Number of bits after the prefix. The range has 2^n addresses.
    #[must_use]
    pub fn host_bits(self) -> u8 {
        self.address_bits() - self.prefix_len
    }

    /// The address at a zero-based offset; `None` if that is out of range.
    #[must_use]
    pub fn address_at(self, offset: u128) -> Option<IpAddr> {
        let is_inside = self.host_bits() == 128 || offset >> self.host_bits() == 0;
        is_inside.then(|| {
            self.with_bits((self.bits() & self.mask()) | (offset << (128 - self.address_bits())))
        })
    }

    /// The offset of an address; `None` if it is out of range.
    #[must_use]
    pub fn offset_of(self, address: IpAddr) -> Option<u128> {
        let other = Self { address, prefix_len: self.prefix_len };
        let is_inside =
            self.is_v6() == address.is_ipv6() && (self.bits() ^ other.bits()) & self.mask() == 0;
        is_inside.then(|| (other.bits() & !self.mask()) >> (128 - self.address_bits()))
    }

    /// Converts left-aligned bits to an address of this range's family.
    fn with_bits(self, bits: u128) -> IpAddr {
        match self.address {
            IpAddr::V4(_) => Ipv4Addr::from(u32::try_from(bits >> 96).unwrap_or_default()).into(),
            IpAddr::V6(_) => Ipv6Addr::from(bits).into(),
        }
    }

    #[must_use]
    pub fn is_v6(self) -> bool {
        self.address.is_ipv6()
    }

    /// Whether `other` is a strict subset of this range.
    #[must_use]
    pub fn strictly_contains(self, other: Self) -> bool {
        self.is_v6() == other.is_v6()
            && self.prefix_len < other.prefix_len
            && (self.bits() ^ other.bits()) & self.mask() == 0
    }

    /// Whether all host bits are zero.
    fn is_network(self) -> bool {
        self.bits() & !self.mask() == 0
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.network(), self.prefix_len)
    }
}

/// Parses digits only; `str::parse` would also accept a sign.
fn parse_digits(text: &str) -> Option<u8> {
    text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok())?
}

/// Parses an IPv4 address, treating octets with leading zeros as decimal.
pub(crate) fn parse_decimal_ipv4(text: &str) -> Option<IpAddr> {
    let parts: Vec<u8> = text.split('.').map(parse_digits).collect::<Option<_>>()?;
    Some(IpAddr::from(<[u8; 4]>::try_from(parts).ok()?))
}

/// The strict validation error for a CIDR, if any.
#[must_use]
pub fn cidr_error(text: &str) -> Option<&'static str> {
    let Some(cidr) = Cidr::parse(text) else {
        return Some("must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)");
    };
    let (address, length) = text.split_once('/')?;
    let [zeros, mapped, bits] = STRICT_ERRORS;
    match address.parse() {
        Err(_) => Some(zeros),
        Ok(_) if length.len() > 1 && length.starts_with('0') => Some(zeros),
        Ok(IpAddr::V6(address)) if address.to_ipv4_mapped().is_some() => Some(mapped),
        Ok(_) => (!cidr.is_network()).then_some(bits),
    }
}

/// The strict validation error for an IP address, if any. Forms that parsers interpret differently
/// are rejected.
#[must_use]
pub fn address_error(text: &str) -> Option<&'static str> {
    match text.parse::<IpAddr>() {
        Ok(IpAddr::V6(address)) if address.to_ipv4_mapped().is_some() => {
            Some("must not be an IPv4-mapped IPv6 address")
        }
        Ok(_) => None,
        Err(_) if parse_decimal_ipv4(text).is_some() => Some("must not have leading 0s"),
        Err(_) => Some("must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)"),
    }
}

/// Validates an IP address field.
pub(crate) fn check_address(at: &At<'_>, errors: &mut Errors) {
    address_error(at.text()).into_iter().for_each(|error| at.invalid_string(error, errors));
}

/// Drops the strict validation errors for CIDRs that the old object already had.
pub fn ratchet<'a>(errors: &mut Errors, old_cidrs: impl Iterator<Item = &'a str>) {
    let old_cidrs: Vec<String> = old_cidrs.map(|text| format!("{text:?}")).collect();
    errors.retain(|error| {
        !STRICT_ERRORS.contains(&error.detail.as_str()) || !old_cidrs.contains(&error.value)
    });
}

/// Like `address_error`, but also requires the canonical form.
#[must_use]
pub fn canonical_address_error(text: &str) -> Option<String> {
    let canonical_form = || {
        text.parse::<IpAddr>()
            .ok()
            .map(|address| address.to_string())
            .filter(|canonical| canonical != text)
    };
    let non_canonical_error =
        || canonical_form().map(|canonical| format!("must be in canonical form ({canonical:?})"));
    address_error(text).map(str::to_owned).or_else(non_canonical_error)
}

/// Validates a CIDR field. A parsable CIDR is returned even if strict validation fails, so that it
/// can be compared with others.
pub(crate) fn check(at: &At<'_>, errors: &mut Errors) -> Option<Cidr> {
    if let Some(error) = cidr_error(at.text()) {
        at.invalid(error, errors);
    }
    Cidr::parse(at.text())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn cidr_strictly_contains_only_smaller_subnets() {
        let cidr = |text: &str| Cidr::parse(text).unwrap();
        assert!(cidr("10.0.0.0/8").strictly_contains(cidr("10.1.0.0/16")));
        assert!(!cidr("10.0.0.0/8").strictly_contains(cidr("10.0.0.0/8")));
        assert!(!cidr("10.0.0.0/8").strictly_contains(cidr("11.0.0.0/16")));
        assert!(
            cidr("::/0").strictly_contains(cidr("fd00::/8"))
                && !cidr("::/0").strictly_contains(cidr("10.0.0.0/8"))
        );
        assert!(cidr("10.0.0.0/8").is_network() && !cidr("10.0.0.1/8").is_network());
        assert!(Cidr::parse("10.0.0.0/33").is_none() && Cidr::parse("10.0.0.0").is_none());
    }

    #[test]
    fn addresses_and_offsets_round_trip() {
        for (range, offset, address) in
            [("10.244.0.0/16", 258, "10.244.1.2"), ("fd00:1::/64", 0x1_0002, "fd00:1::1:2")]
        {
            let range = Cidr::parse(range).unwrap();
            let address = address.parse().unwrap();
            assert_eq!(
                (range.address_at(offset), range.offset_of(address)),
                (Some(address), Some(offset))
            );
            assert_eq!(
                (range.address_at(1 << range.host_bits()), range.offset_of("::1".parse().unwrap())),
                (None, None)
            );
        }
    }

    #[test]
    fn cidr_displays_as_canonical_network() {
        for (text, network) in [
            ("10.0.0.0/08", "10.0.0.0/8"),
            ("010.1.2.3/016", "10.1.0.0/16"),
            ("0.0.0.0/0", "0.0.0.0/0"),
            ("2001:0DB8::1/32", "2001:db8::/32"),
        ] {
            assert_eq!(Cidr::parse(text).unwrap().to_string(), network);
        }
        assert!(
            ["10.0.0.0/+8", "10.0.0/8", "10.0.0.0.0/8", "10.0.0.0/"]
                .iter()
                .all(|text| Cidr::parse(text).is_none())
        );
    }

    #[test]
    fn strict_validation_rejects_ambiguous_addresses() {
        for (text, expected) in [
            ("10.0.0.010", "leading 0s"),
            ("::ffff:10.0.0.1", "mapped"),
            ("10.0.0", "valid IP"),
            ("", "valid IP"),
        ] {
            assert!(address_error(text).unwrap().contains(expected), "{text}");
        }
        assert_eq!((address_error("10.0.0.1"), address_error("2001:DB8::1")), (None, None));
    }

    #[test]
    fn strict_validation_rejects_ambiguous_cidrs() {
        for (text, expected) in [
            ("10.0.0.0/08", "leading"),
            ("010.0.0.0/8", "leading"),
            ("::ffff:10.0.0.0/104", "mapped"),
            ("10.0.0.1/8", "bits"),
        ] {
            assert!(cidr_error(text).unwrap().contains(expected), "{text}");
        }
        assert_eq!((cidr_error("10.0.0.0/8"), cidr_error("2001:DB8::/32")), (None, None));
    }
}
