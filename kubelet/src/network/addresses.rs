//! Allocates pod IP addresses from the node's pod CIDR. Pure.
//!
//! The next free address follows from the range, the addresses in use and the last one allocated. The addresses in use are those
//! of the sandboxes on disk, so none leaks if the kubelet crashes.

use std::{collections::BTreeMap, net::IpAddr};

use kontiki_api::cidr::Cidr;

/// A range of pod addresses, such as `10.244.1.0/24` or `fd00:10:244:1::/64`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodRange(Cidr);

impl PodRange {
    /// Reads `address/prefix`; a range has at least four addresses.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Cidr::parse(text).filter(|range| range.prefix() > 0 && range.host_bits() >= 2).map(Self)
    }

    /// The next address that is not taken after that of `last`, in a circle: one that was just given back is used
    /// again as late as possible. The network's own address, its first and its last are never given.
    #[must_use]
    fn next(&self, is_taken: impl Fn(&IpAddr) -> bool, last: &[IpAddr]) -> Option<IpAddr> {
        let size = 1_u128 << self.0.host_bits();
        let usable = 2..size - 1;
        let start = last.iter().find_map(|last| self.0.place(*last)).map_or(2, |place| place + 1);
        let in_order = (start..usable.end).chain(usable.start..start.min(usable.end));
        in_order
            .filter(|place| usable.contains(place))
            .filter_map(|place| self.0.address(place))
            .find(|address| !is_taken(address))
    }

    /// Address and prefix of the whole range.
    #[must_use]
    pub fn network(&self) -> (IpAddr, u8) {
        (self.0.network(), self.0.prefix())
    }

    /// Whether the address is in the range.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.place(address).is_some()
    }

    /// Whether its addresses are of this one's family.
    #[must_use]
    pub fn is_like(&self, address: &IpAddr) -> bool {
        self.0.is_v6() == address.is_ipv6()
    }
}

/// Addresses in use, each with the sandbox that has it.
#[derive(Debug, Default)]
pub struct Addresses {
    owners: BTreeMap<IpAddr, String>,
    /// What was given last.
    last: Vec<IpAddr>,
}

impl Addresses {
    /// Gives a sandbox an address of each range, if all have a free one.
    pub fn take(&mut self, ranges: &[PodRange], sandbox: &str) -> Option<Vec<IpAddr>> {
        let given: Vec<IpAddr> = ranges
            .iter()
            .map(|range| range.next(|address| self.owners.contains_key(address), &self.last))
            .collect::<Option<_>>()?;
        self.note(&given, sandbox);
        self.last.clone_from(&given);
        Some(given)
    }

    /// Notes what a sandbox has had since before this kubelet began.
    pub fn note(&mut self, addresses: &[IpAddr], sandbox: &str) {
        self.owners.extend(addresses.iter().map(|address| (*address, sandbox.to_owned())));
    }

    /// Takes back what is still the sandbox's. It gives its addresses back when it ends; when it is removed, perhaps much later, they may
    /// be somebody else's.
    pub fn give_back(&mut self, addresses: impl Iterator<Item = IpAddr>, sandbox: &str) {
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
    fn addresses_go_round_and_are_never_given_twice() {
        for (range, first) in [("10.244.1.0/29", "10.244.1."), ("fd00::1:0/125", "fd00::1:")] {
            let (range, mut addresses, mut given) = ([PodRange::parse(range).unwrap()], Addresses::default(), Vec::new());
            while let Some(address) = addresses.take(&range, &format!("s{}", given.len())) {
                given.extend(address);
            }
            assert_eq!(
                given.iter().map(IpAddr::to_string).collect::<Vec<_>>(),
                [2, 3, 4, 5, 6].map(|number| format!("{first}{number}"))
            );
            let second = given[1];
            addresses.give_back([second].into_iter(), "s1");
            assert_eq!(addresses.take(&range, "next"), Some(vec![second]));
            // The sandbox that had it is removed after it has ended.
            addresses.give_back([second].into_iter(), "s1");
            assert_eq!(addresses.take(&range, "third"), None, "it has an owner");
        }
    }

    #[test]
    fn an_address_that_was_given_back_rests() {
        let [first, second] = ["10.244.1.0/24", "fd00:1::/64"].map(|range| PodRange::parse(range).unwrap());
        for (last, next) in [("10.244.1.9", "10.244.1.10"), ("10.244.1.254", "10.244.1.2")] {
            let last = ["fd00:1::7", last].map(|address| address.parse().unwrap());
            assert_eq!(first.next(|_| false, &last), Some(next.parse().unwrap()));
            assert_eq!(second.next(|_| false, &last), Some("fd00:1::8".parse().unwrap()));
        }
    }

    #[test]
    fn what_is_no_range_is_refused() {
        for text in ["", "10.0.0.0", "10.0.0.0/31", "10.0.0.0/0", "x/24"] {
            assert_eq!(PodRange::parse(text), None, "{text}");
        }
    }
}
