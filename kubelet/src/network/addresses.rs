//! Allocates pod IP addresses from the node's pod CIDR. Pure.
//!
//! Allocation is round-robin, starting after the last allocated address. The set of used addresses
//! is rebuilt from the sandboxes on disk, so no address leaks if the kubelet crashes.

use std::{collections::BTreeMap, net::IpAddr};

use kontiki_api::cidr::Cidr;

/// A range of pod addresses, such as `10.244.1.0/24` or `fd00:10:244:1::/64`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodCidr(Cidr);

impl PodCidr {
    /// Parses `address/prefix`. The range must have at least four addresses.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Cidr::parse(text).filter(|range| range.prefix_len() > 0 && range.host_bits() >= 2).map(Self)
    }

    /// The next free address after `last`, wrapping around, so that a released address is reused as
    /// late as possible. The network address, the first host address and the last address are never
    /// allocated.
    #[must_use]
    fn next_free(&self, is_allocated: impl Fn(&IpAddr) -> bool, last: &[IpAddr]) -> Option<IpAddr> {
        let size = 1_u128 << self.0.host_bits();
        let usable = 2..size - 1;
        let start =
            last.iter().find_map(|last| self.0.offset_of(*last)).map_or(2, |offset| offset + 1);
        let in_order = (start..usable.end).chain(usable.start..start.min(usable.end));
        in_order
            .filter(|offset| usable.contains(offset))
            .filter_map(|offset| self.0.address_at(offset))
            .find(|address| !is_allocated(address))
    }

    /// Address and prefix of the whole range.
    #[must_use]
    pub fn network(&self) -> (IpAddr, u8) {
        (self.0.network(), self.0.prefix_len())
    }

    /// Whether the address is in the range.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.offset_of(address).is_some()
    }

    /// Whether the range and `address` have the same IP family.
    #[must_use]
    pub fn has_same_family(&self, address: &IpAddr) -> bool {
        self.0.is_v6() == address.is_ipv6()
    }
}

/// Allocated addresses and the sandboxes that own them.
#[derive(Debug, Default)]
pub struct IpAllocator {
    owners: BTreeMap<IpAddr, String>,
    /// The most recent allocation.
    last: Vec<IpAddr>,
}

impl IpAllocator {
    /// Allocates one address from each range to a sandbox. Returns `None` if any range is
    /// exhausted.
    pub fn allocate(&mut self, ranges: &[PodCidr], sandbox: &str) -> Option<Vec<IpAddr>> {
        let allocated: Vec<IpAddr> = ranges
            .iter()
            .map(|range| range.next_free(|address| self.owners.contains_key(address), &self.last))
            .collect::<Option<_>>()?;
        self.mark_allocated(&allocated, sandbox);
        self.last.clone_from(&allocated);
        Some(allocated)
    }

    /// Records existing addresses of a sandbox, for example after a kubelet restart.
    pub fn mark_allocated(&mut self, addresses: &[IpAddr], sandbox: &str) {
        self.owners.extend(addresses.iter().map(|address| (*address, sandbox.to_owned())));
    }

    /// Releases the addresses that the sandbox still owns. They are first released when it stops,
    /// so they may have been reassigned by the time it is removed.
    pub fn release(&mut self, addresses: impl Iterator<Item = IpAddr>, sandbox: &str) {
        for address in addresses {
            if self.owners.get(&address).is_some_and(|owner| owner == sandbox) {
                self.owners.remove(&address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn allocation_wraps_around_and_never_duplicates_an_address() {
        for (range, first) in [("10.244.1.0/29", "10.244.1."), ("fd00::1:0/125", "fd00::1:")] {
            let range = [PodCidr::parse(range).unwrap()];
            let mut addresses = IpAllocator::default();
            let mut allocated = Vec::new();
            while let Some(address) = addresses.allocate(&range, &format!("s{}", allocated.len())) {
                allocated.extend(address);
            }
            assert_eq!(
                allocated.iter().map(IpAddr::to_string).collect::<Vec<_>>(),
                [2, 3, 4, 5, 6].map(|number| format!("{first}{number}"))
            );
            let second = allocated[1];
            addresses.release([second].into_iter(), "s1");
            assert_eq!(addresses.allocate(&range, "next"), Some(vec![second]));
            // The previous owner releases the address again when it is removed.
            addresses.release([second].into_iter(), "s1");
            assert_eq!(
                addresses.allocate(&range, "third"),
                None,
                "the address still belongs to its new owner"
            );
        }
    }

    #[test]
    fn allocation_continues_after_the_last_address() {
        let [first, second] =
            ["10.244.1.0/24", "fd00:1::/64"].map(|range| PodCidr::parse(range).unwrap());
        for (last, next) in [("10.244.1.9", "10.244.1.10"), ("10.244.1.254", "10.244.1.2")] {
            let last = ["fd00:1::7", last].map(|address| address.parse().unwrap());
            assert_eq!(first.next_free(|_| false, &last), Some(next.parse().unwrap()));
            assert_eq!(second.next_free(|_| false, &last), Some("fd00:1::8".parse().unwrap()));
        }
    }

    #[test]
    fn invalid_ranges_are_rejected() {
        for text in ["", "10.0.0.0", "10.0.0.0/31", "10.0.0.0/0", "x/24"] {
            assert_eq!(PodCidr::parse(text), None, "{text}");
        }
    }
}
