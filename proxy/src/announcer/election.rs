//! The order in which nodes take an address. Pure.
//!
//! Nodes are ordered by their [`Fitness`], and then by rendezvous hashing, which spreads the
//! addresses over the nodes. Every node derives the order by itself, so it needs no quorum.

use std::{cmp::Reverse, collections::BTreeSet, net::IpAddr};

use sha2::{Digest, Sha256};

/// Bounds the memory for an address in a large cluster. A node that is not among the first is
/// still chosen if all of those are unreachable.
const RANKING_MAX: usize = 64;

/// A hash of a node's name. It and [`Self::priority`] must be equal in all releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeId(u64);

impl NodeId {
    pub fn from_name(name: &str) -> Self {
        Self(Sha256::digest(name).iter().take(8).fold(0, |id, byte| (id << 8) | u64::from(*byte)))
    }

    /// Of two equally fit nodes, the one with the higher priority comes first.
    pub fn priority(self, address: IpAddr) -> u64 {
        let bits = match address {
            IpAddr::V4(address) => address.to_bits().into(),
            IpAddr::V6(address) => address.to_bits() as u64,
        };
        // The finalizer of SplitMix64. It is a bijection, so two nodes never tie.
        let mut hash = self.0 ^ bits;
        hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        hash ^ (hash >> 31)
    }
}

/// How well a node can serve an address; greater is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fitness {
    pub is_ready: bool,
    /// Depends on the address' owner, such as the number of ingress ports that the node serves.
    pub level: usize,
}

/// A node's place in the order for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The node cannot serve the address.
    Unfit,
    /// A reachable node is fitter.
    Outclassed,
    /// The number of reachable nodes that come first.
    Position(usize),
}

/// The first nodes that can serve an address, whether or not they are reachable.
#[derive(Clone, Debug)]
pub struct Ranking {
    address: IpAddr,
    nodes: Vec<(NodeId, Fitness)>,
}

impl Ranking {
    pub fn new(address: IpAddr, candidates: impl Iterator<Item = (NodeId, Fitness)>) -> Self {
        let order = |(id, fitness): &(NodeId, Fitness)| Reverse((*fitness, id.priority(address)));
        let mut nodes: Vec<_> = candidates.collect();
        if nodes.len() > RANKING_MAX {
            nodes.select_nth_unstable_by_key(RANKING_MAX, order);
            nodes.truncate(RANKING_MAX);
            nodes.shrink_to_fit();
        }
        nodes.sort_unstable_by_key(order);
        Self { address, nodes }
    }

    /// The position is counted up to `position_max`.
    pub fn standing(
        &self,
        node: NodeId,
        fitness: Option<Fitness>,
        unreachable: &BTreeSet<NodeId>,
        position_max: usize,
    ) -> Standing {
        let Some(fitness) = fitness else { return Standing::Unfit };
        let mut others = self
            .nodes
            .iter()
            .filter(|(other, _)| *other != node && !unreachable.contains(other))
            .peekable();
        if others.peek().is_some_and(|(_, best)| *best > fitness) {
            return Standing::Outclassed;
        }
        let own = (fitness, node.priority(self.address));
        let ahead =
            others.take_while(|(other, fitness)| (*fitness, other.priority(self.address)) > own);
        Standing::Position(ahead.take(position_max).count())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIT: Fitness = Fitness { is_ready: true, level: 1 };

    fn nodes(count: usize) -> Vec<NodeId> {
        (0..count).map(|number| NodeId::from_name(&format!("node-{number}"))).collect()
    }

    #[test]
    fn addresses_are_spread_over_the_nodes() {
        let nodes = nodes(5);
        let first = |octet| {
            let address = IpAddr::from([192, 0, 2, octet]);
            Ranking::new(address, nodes.iter().map(|id| (*id, FIT))).nodes[0].0
        };
        let holders: Vec<_> = (0..250).map(first).collect();
        for node in &nodes {
            let share = holders.iter().filter(|holder| *holder == node).count();
            assert!((30..70).contains(&share), "{share}");
        }
    }

    #[test]
    fn less_fit_node_comes_first_only_if_the_fitter_ones_are_unreachable() {
        let nodes = nodes(2);
        let not_ready = Fitness { is_ready: false, level: 9 };
        let candidates = [(nodes[0], FIT), (nodes[1], not_ready)];
        let ranking = Ranking::new([192, 0, 2, 9].into(), candidates.into_iter());
        let standing = |fitness, unreachable| ranking.standing(nodes[1], fitness, &unreachable, 4);
        assert_eq!(standing(Some(not_ready), [].into()), Standing::Outclassed);
        assert_eq!(standing(Some(not_ready), [nodes[0]].into()), Standing::Position(0));
        assert_eq!(standing(None, [nodes[0]].into()), Standing::Unfit);
    }
}
