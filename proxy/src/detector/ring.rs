//! The ring of nodes, ordered identically on every node. The order is pseudorandom, so that a
//! node's monitors are unlikely to be in the same rack as the node.

use std::{net::Ipv4Addr, sync::Arc};

use rand::{Rng, seq::IndexedRandom};

/// Node addresses in ring order. Cheap to clone.
#[derive(Clone, Default)]
pub struct Ring(Arc<[Ipv4Addr]>);

/// Hashes an address to its ring position. The hash is a bijection, so no two addresses have the
/// same position.
fn position(address: &Ipv4Addr) -> u32 {
    address.to_bits().rotate_right(8).wrapping_mul(0x9e37_79b1)
}

impl FromIterator<Ipv4Addr> for Ring {
    fn from_iter<I: IntoIterator<Item = Ipv4Addr>>(addresses: I) -> Self {
        let mut addresses = Vec::from_iter(addresses);
        addresses.sort_by_key(position);
        addresses.dedup();
        Self(addresses.into())
    }
}

impl Ring {
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        self.0.binary_search_by_key(&position(&address), position).is_ok()
    }

    /// All other members, beginning with the successor of `start`.
    pub fn after(&self, start: Ipv4Addr) -> impl Iterator<Item = Ipv4Addr> {
        let (before, after) =
            self.0.split_at(self.0.partition_point(|member| position(member) <= position(&start)));
        after.iter().chain(before).copied().filter(move |member| *member != start)
    }

    /// Up to `count` random members that are not `excluded`.
    pub fn sample(
        &self,
        rng: &mut impl Rng,
        count: usize,
        excluded: [Ipv4Addr; 2],
    ) -> Vec<Ipv4Addr> {
        let sampled = self.0.choose_multiple(rng, count + excluded.len()).copied();
        sampled.filter(|member| !excluded.contains(member)).take(count).collect()
    }
}
