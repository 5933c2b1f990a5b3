//! The node IPAM controller: allocates each node a pod CIDR from the cluster CIDR, one per IP
//! family in a dual-stack cluster.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use kontiki_api::{cidr::Cidr, resources::NODES};
use kontiki_client::{
    Patch,
    events::{EventType, ObjectReference},
    reflector::ObjectKey,
};
use parking_lot::Mutex;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::{
    context::context,
    node_lifecycle::Node,
    run::{self, Queue, ReconcileResult},
};

context!(Context reads nodes);

/// Maximum difference between the node mask size and the prefix length of an IPv6 cluster CIDR, as
/// in Kubernetes.
const SUBNET_BITS_MAX: u8 = 16;

/// The cluster CIDR of one IP family, and its node mask size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterCidr {
    cidr: Cidr,
    mask: u8,
}

type Subnets = Box<dyn Iterator<Item = String> + Send>;

impl ClusterCidr {
    /// Parses `address/prefix`. The node mask must fit the CIDR and leave at least four addresses
    /// per node.
    fn parse(cidr: &str, masks: NodeMaskSizes) -> Option<Self> {
        let cidr = Cidr::parse(cidr)?;
        let (mask, mask_max, bits_max) =
            if cidr.is_v6() { (masks.v6, 126, SUBNET_BITS_MAX) } else { (masks.v4, 30, 30) };
        let is_valid = cidr.prefix_len() > 0 && cidr.prefix_len() <= mask && mask <= mask_max;
        (is_valid && mask - cidr.prefix_len() <= bits_max).then_some(Self { cidr, mask })
    }

    /// The offsets of the first and last address of `range` within the cluster CIDR; `None` if they
    /// do not overlap.
    fn offset_range(&self, range: Cidr) -> Option<(u128, u128)> {
        let range = if range.strictly_contains(self.cidr) { self.cidr } else { range };
        let first = self.cidr.offset_of(range.network())?;
        Some((first, first + (1_u128 << range.host_bits()) - 1))
    }

    /// The subnets that overlap nothing in `used`, in order. Existing pod CIDRs may have other
    /// sizes, if set manually or with another mask.
    fn free_subnets(self, used: &BTreeSet<String>) -> Subnets {
        let subnet_bits = self.mask - self.cidr.prefix_len();
        let host_bits = self.cidr.host_bits() - subnet_bits;
        let mut spans: BTreeSet<(u128, u128)> =
            used.iter().filter_map(|range| self.offset_range(Cidr::parse(range)?)).collect();
        let mut index = 0_u128;
        Box::new(std::iter::from_fn(move || {
            while spans.first().is_some_and(|(first, _)| (*first >> host_bits) <= index) {
                index = index.max((spans.pop_first()?.1 >> host_bits) + 1);
            }
            let address = self.cidr.address_at(index << host_bits)?;
            index += 1;
            Some(format!("{address}/{}", self.mask))
        }))
    }
}

/// Prefix lengths of the nodes' pod CIDRs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeMaskSizes {
    pub v4: u8,
    pub v6: u8,
}

/// An invalid `--cluster-cidr`.
#[derive(Debug, thiserror::Error)]
pub enum ClusterCidrError {
    #[error(
        "--cluster-cidr {cidr:?}: expected a CIDR such as 10.244.0.0/16 or fd00:10:244::/56 that \
         fits the node mask size (/{} for IPv4, /{} for IPv6), which may be at most {} bits longer \
         than the CIDR's prefix",
        masks.v4,
        masks.v6,
        SUBNET_BITS_MAX
    )]
    InvalidCidr { cidr: String, masks: NodeMaskSizes },
    #[error("--cluster-cidr {0:?}: expected one CIDR, or one per IP family")]
    NotOnePerFamily(String),
}

/// Parses `--cluster-cidr`: one CIDR, or two of different families separated by a comma.
pub fn parse_cluster_cidrs(
    cidrs: &str,
    masks: NodeMaskSizes,
) -> Result<Vec<ClusterCidr>, ClusterCidrError> {
    let parse_one = |cidr: &str| {
        ClusterCidr::parse(cidr.trim(), masks)
            .ok_or_else(|| ClusterCidrError::InvalidCidr { cidr: cidr.to_owned(), masks })
    };
    let networks = cidrs.split(',').map(parse_one).collect::<Result<Vec<_>, _>>()?;
    match networks.as_slice() {
        [_] => Ok(networks),
        [first, second] if first.cidr.is_v6() != second.cidr.is_v6() => Ok(networks),
        _ => Err(ClusterCidrError::NotOnePerFamily(cidrs.to_owned())),
    }
}

#[derive(Default)]
struct Allocator {
    /// Pod CIDRs that are reserved but not in the cache yet, by node. They stay reserved after a
    /// failed patch, because the API server may still have applied it.
    reserved: HashMap<String, Vec<String>>,
    /// Each network's free subnets. Reset when a pod CIDR is released or set by another writer.
    free: Option<Vec<Subnets>>,
}

impl Allocator {
    /// Returns the pod CIDRs reserved for a node, reserving free ones if it has none. `in_use`
    /// lists those of all nodes.
    fn reserve(
        &mut self,
        networks: &[ClusterCidr],
        node: &str,
        in_use: impl FnOnce() -> BTreeSet<String>,
    ) -> Option<Vec<String>> {
        if let Some(ranges) = self.reserved.get(node) {
            return Some(ranges.clone());
        }
        let free = self.free.get_or_insert_with(|| {
            let mut used = in_use();
            used.extend(self.reserved.values().flatten().cloned());
            networks.iter().map(|network| network.free_subnets(&used)).collect()
        });
        let ranges = free.iter_mut().map(Iterator::next).collect::<Option<Vec<String>>>()?;
        self.reserved.insert(node.to_owned(), ranges.clone());
        Some(ranges)
    }

    /// Records that a node's pod CIDRs have changed to `ranges`.
    fn observe(&mut self, node: &str, ranges: &[String]) {
        if self.reserved.remove(node).is_none_or(|reserved| reserved != ranges) {
            self.free = None;
        }
    }
}

type SharedAllocator = Mutex<Allocator>;

fn pod_cidrs(node: Option<&Node>) -> &[String] {
    node.map(|node| node.spec.pod_cidrs.as_slice()).unwrap_or_default()
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("node_ipam");
    let reservations = Arc::<SharedAllocator>::default();
    let allocator = Arc::clone(&reservations);
    context.nodes.on_change(move |change| {
        if pod_cidrs(change.old.as_deref()) != pod_cidrs(change.new.as_deref()) {
            allocator.lock().observe(&change.key.name, pod_cidrs(change.new.as_deref()));
        }
    });
    run::enqueue_changed(&context.nodes, &queue);
    Box::pin(run(Arc::clone(context), reservations, queue, cancel))
}

async fn run(
    context: Arc<Context>,
    reservations: Arc<SharedAllocator>,
    queue: Queue,
    cancel: CancellationToken,
) {
    let networks: Arc<[ClusterCidr]> = context.options.cluster_cidrs.as_slice().into();
    let reconcile = move |key| {
        reconcile(Arc::clone(&context), Arc::clone(&networks), Arc::clone(&reservations), key)
    };
    run::run(queue, "node_ipam", cancel, reconcile).await;
}

async fn reconcile(
    context: Arc<Context>,
    networks: Arc<[ClusterCidr]>,
    reservations: Arc<SharedAllocator>,
    key: ObjectKey,
) -> ReconcileResult {
    let name: &str = &key.name;
    let Some(node) = context.nodes.get("", name).filter(|node| node.spec.pod_cidrs.is_empty())
    else {
        let mut allocator = reservations.lock();
        if allocator.reserved.remove(name).is_some() {
            allocator.free = None;
        }
        return Ok(None);
    };
    let in_use =
        || context.nodes.list().iter().flat_map(|node| node.spec.pod_cidrs.clone()).collect();
    let reserved = reservations.lock().reserve(&networks, name, in_use);
    let Some(free) = reserved else {
        let object = ObjectReference {
            api_version: "v1".into(),
            kind: "Node".into(),
            name: key.name.to_string(),
            ..Default::default()
        };
        context.recorder.for_component("cidrAllocator").event(
            &object,
            EventType::Normal,
            "CIDRNotAvailable",
            format!("Node {} status is now: CIDRNotAvailable", key.name),
        );
        return Ok(Some(Duration::from_secs(10)));
    };
    let patch = json!({
        "metadata": { "resourceVersion": node.metadata.resource_version },
        "spec": { "podCIDR": free.first(), "podCIDRs": free },
    });
    context.client().patch::<()>(NODES, "", name, None, Patch::Merge(patch)).await.map(|_| None)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::Value;

    use super::*;
    use crate::testing;

    const MASKS: NodeMaskSizes = NodeMaskSizes { v4: 24, v6: 64 };

    #[test]
    fn pod_cidrs_are_allocated_in_order_without_duplicates() {
        let networks = parse_cluster_cidrs("10.244.0.0/22,fd00:10:244::/62", MASKS).unwrap();
        let used = BTreeSet::from(["10.244.1.0/24".to_owned(), "fd00:10:244::/64".to_owned()]);
        let reservations: Vec<_> =
            networks.iter().flat_map(|network| network.free_subnets(&used)).collect();
        let first = ["10.244.0.0/24", "10.244.2.0/24", "10.244.3.0/24"];
        let second = ["fd00:10:244:1::/64", "fd00:10:244:2::/64", "fd00:10:244:3::/64"];
        assert_eq!(reservations, [first, second].concat());
    }

    #[test]
    fn pod_cidr_does_not_overlap_ranges_of_other_sizes() {
        let network = parse_cluster_cidrs("10.244.0.0/22", MASKS).unwrap()[0];
        let free = |used: &[&str]| {
            network.free_subnets(&used.iter().map(|range| (*range).to_owned()).collect()).next()
        };
        assert_eq!(free(&["10.244.0.0/23"]).as_deref(), Some("10.244.2.0/24"));
        assert_eq!(free(&["10.244.0.128/25", "10.244.2.0/24"]).as_deref(), Some("10.244.1.0/24"));
        assert_eq!(free(&["10.245.0.0/24", "fd00::/64"]).as_deref(), Some("10.244.0.0/24"));
        assert_eq!(free(&["10.0.0.0/8"]), None);
    }

    #[test]
    fn nodes_are_scanned_only_after_a_release_or_a_foreign_allocation() {
        let networks = parse_cluster_cidrs("10.244.0.0/22", MASKS).unwrap();
        let mut allocator = Allocator::default();
        let range = |index: u8| format!("10.244.{index}.0/24");
        assert_eq!(allocator.reserve(&networks, "a", BTreeSet::new), Some(vec![range(0)]));
        allocator.observe("a", &[range(0)]);
        assert_eq!(allocator.reserve(&networks, "b", || panic!("scanned")), Some(vec![range(1)]));
        allocator.observe("manual", &[range(2)]);
        assert_eq!(
            allocator.reserve(&networks, "c", || [0, 2].map(range).into()),
            Some(vec![range(3)])
        );
        assert_eq!(allocator.reserve(&networks, "d", || panic!("scanned")), None);
        allocator.observe("a", &[]);
        assert_eq!(allocator.reserve(&networks, "d", || [range(2)].into()), Some(vec![range(0)]));
    }

    #[tokio::test(start_paused = true)]
    async fn pod_cidr_stays_reserved_after_a_timed_out_write() {
        fn reconcile_in_order(
            context: &Arc<Context>,
            _: CancellationToken,
        ) -> BoxFuture<'static, ()> {
            let context = Arc::clone(context);
            Box::pin(async move {
                let networks: Arc<[ClusterCidr]> =
                    parse_cluster_cidrs("10.244.0.0/22", MASKS).unwrap().into();
                let reservations: Arc<SharedAllocator> = Arc::default();
                for (node, succeeds) in [("a", false), ("a", false), ("b", true)] {
                    let key = ObjectKey::new("", node);
                    let result = reconcile(
                        Arc::clone(&context),
                        Arc::clone(&networks),
                        Arc::clone(&reservations),
                        key,
                    )
                    .await;
                    assert_eq!(result.is_ok(), succeeds);
                }
            })
        }
        let nodes = ["a", "b"]
            .map(|name| json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}}));
        let timeout = [(
            "/api/v1/nodes/a",
            json!({"kind": "Status", "code": 504, "message": "no answer in time"}),
        )];
        let has_next_cidr = |node: &Value| node["spec"]["podCIDR"] == "10.244.1.0/24";
        testing::run_until_object_matches(
            &[reconcile_in_order],
            nodes,
            timeout,
            ("v1/nodes", "/b"),
            has_next_cidr,
        )
        .await;
    }

    #[test]
    fn invalid_cluster_cidrs_are_rejected() {
        let invalid = ["10.0.0.0/25", "fd00::/47", "", "10.0.0.0/16,", "10.0.0.0/16,10.1.0.0/16"];
        for cidrs in invalid {
            assert!(
                parse_cluster_cidrs(cidrs, MASKS)
                    .unwrap_err()
                    .to_string()
                    .contains("--cluster-cidr"),
                "{cidrs}"
            );
        }
        assert!(parse_cluster_cidrs("fd00::/56,10.0.0.0/16", MASKS).is_ok());
    }
}
