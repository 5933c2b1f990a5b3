//! Searches one node for devices that satisfy all claims of a pod together.

use crate::model::devices::AllocationMode;
use std::collections::{HashMap, HashSet};

use kontiki_api::taint::{NO_EXECUTE, NO_SCHEDULE, Taint};

use super::{
    Alternative, PublishedDevice, UnallocatedClaim,
    capacity::{self, Amounts, parse_quantity},
    inventory::{Availability, Counter, consumed_counters},
    pools::{PoolProblem, UnusablePool},
};
use crate::model::{
    Node,
    devices::{Constraint, DeviceId, ExactDeviceRequest},
};

/// Maximum number of device attempts per pod and node. A crafted claim could otherwise make the
/// search practically endless.
const ATTEMPTS_MAX: u32 = 100_000;
/// Maximum number of devices in a claim's allocation result.
pub const DEVICES_MAX: usize = 32;
/// Maximum number of memoized dead ends per pod and node. Each holds up to `DEVICES_MAX` devices.
const DEAD_ENDS_MAX: usize = 10_000;
/// Maximum number of claims plus devices per pod. Each adds a level of recursion, so this prevents
/// a stack overflow.
const DEPTH_MAX: usize = 256;

/// A device selected for a request.
#[derive(Clone, Debug)]
pub struct Pick<'a> {
    pub claim_index: usize,
    /// The request that the device satisfies.
    pub alternative: &'a Alternative,
    pub published: &'a PublishedDevice,
    /// Consumed capacity, if the device allows multiple allocations.
    pub share: Option<Amounts>,
}

impl Pick<'_> {
    fn has_admin_access(&self) -> bool {
        self.alternative.request.admin_access == Some(true)
    }
}

/// The search state, used as memoization key.
#[derive(PartialEq, Eq, Hash)]
struct SearchState<'a> {
    next_claim: usize,
    next_request: usize,
    /// The picks so far, sorted.
    picks: Vec<PickKey<'a>>,
}

/// The parts of a pick that affect the rest of the search.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct PickKey<'a> {
    device: &'a DeviceId,
    /// Bitmask of the constraints shared with later requests. `None` if the pick is for another
    /// claim.
    constraints: Option<u64>,
    has_admin_access: bool,
    share: Option<Amounts>,
}

struct Search<'a> {
    unallocated: &'a [UnallocatedClaim],
    availability: &'a Availability,
    node: &'a Node,
    /// Pools that are unusable on this node.
    unusable_pools: Vec<(&'a UnusablePool, PoolProblem)>,
    /// Devices picked exclusively so far.
    exclusive: HashSet<&'a DeviceId>,
    /// The shared counters that the picks consume.
    used_counters: HashMap<Counter, i128>,
    picks: Vec<Pick<'a>>,
    attempts: u32,
    /// Search states that are known to have no solution. Without this memoization, identical
    /// requests would revisit the same states in every permutation.
    dead_ends: HashSet<SearchState<'a>>,

    abort_reason: Option<&'a str>,
}

/// Error message for a search that exceeded its limit.
pub const TIMED_OUT: &str = "timed out trying to allocate devices";

/// Why allocation failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AllocationFailure {
    /// The claims cannot be satisfied on this node.
    Unschedulable(String),
    /// Aborts the search on all nodes. After a timeout, continuing would delay other pods. After a
    /// selector error, scheduling the pod elsewhere would hide the bug in the selector.
    Fatal(String),
}

/// Finds devices for all claims on one node.
///
/// # Errors
/// The claims cannot all be satisfied, a selector failed, or the search exceeded its limit.
pub fn search<'a>(
    unallocated: &'a [UnallocatedClaim],
    availability: &'a Availability,
    node: &'a Node,
) -> Result<Vec<Pick<'a>>, AllocationFailure> {
    let problem = |pool: &'a UnusablePool| {
        Some((pool, pool.problem_on(&node.metadata.name, &node.metadata.labels)?))
    };
    let unusable_pools: Vec<_> = availability.unusable_pools.iter().filter_map(problem).collect();
    if let Some(message) = all_mode_pool_error(unallocated, &unusable_pools) {
        return Err(AllocationFailure::Unschedulable(message));
    }
    if let Some(error) = all_mode_selector_error(unallocated, node) {
        return Err(AllocationFailure::Fatal(error.to_owned()));
    }
    let exclusive = HashSet::new();
    let used_counters = HashMap::new();
    let dead_ends = HashSet::new();
    let mut search = Search {
        unallocated,
        availability,
        node,
        unusable_pools,
        exclusive,
        used_counters,
        picks: Vec::new(),
        attempts: 0,
        dead_ends,
        abort_reason: None,
    };
    match (search.allocate_claim(0), search.abort_reason) {
        (true, _) => Ok(search.picks),
        (false, Some(reason)) => Err(AllocationFailure::Fatal(reason.to_owned())),
        (false, None)
            if search
                .unusable_pools
                .iter()
                .any(|(_, problem)| *problem == PoolProblem::Invalid) =>
        {
            Err(AllocationFailure::Unschedulable(
                "invalid resource pools were encountered".to_owned(),
            ))
        }
        (false, None) => {
            Err(AllocationFailure::Unschedulable("cannot allocate all claims".to_owned()))
        }
    }
}

fn is_all_mode(alternative: &&Alternative) -> bool {
    alternative.request.allocation_mode == AllocationMode::All
}

/// Returns the first selector error on this node's devices for a request with
/// `allocationMode: All`.
fn all_mode_selector_error<'a>(
    unallocated: &'a [UnallocatedClaim],
    node: &Node,
) -> Option<&'a str> {
    let name = &node.metadata.name;
    let labels = &node.metadata.labels;
    let mut alternatives = unallocated
        .iter()
        .flat_map(|unallocated| unallocated.requests.iter().flatten())
        .filter(is_all_mode);
    alternatives.find_map(|alternative| {
        let accessible = alternative.candidates.accessible_from(name, labels);
        accessible
            .into_iter()
            .find_map(|published| alternative.selector_errors.get(&published.id))
            .map(String::as_str)
    })
}

/// Returns an error if a request has `allocationMode: All` and an unusable pool leaves the node's
/// set of devices unknown.
fn all_mode_pool_error(
    unallocated: &[UnallocatedClaim],
    unusable_pools: &[(&UnusablePool, PoolProblem)],
) -> Option<String> {
    let (pool, problem) = unusable_pools.first()?;
    let (claim, request) = unallocated.iter().find_map(|unallocated| {
        Some((
            &unallocated.claim.metadata,
            unallocated.requests.iter().flatten().find(is_all_mode)?,
        ))
    })?;
    let request = request.name.rsplit('/').next().unwrap_or_default();
    let claim = format!("{}/{}", claim.namespace, claim.name);
    let pool = pool.qualified_name();
    let status = match problem {
        PoolProblem::Incomplete => "being updated",
        PoolProblem::Invalid => "invalid",
    };
    Some(format!(
        "claim {claim}, request {request}: asks for all devices, but resource pool {pool} is \
         currently {status}"
    ))
}

/// Whether a request tolerates a device's taints.
fn tolerates(request: &ExactDeviceRequest, taints: &[Taint]) -> bool {
    let is_blocking = |taint: &&Taint| matches!(taint.effect.as_str(), NO_SCHEDULE | NO_EXECUTE);
    taints
        .iter()
        .filter(is_blocking)
        .all(|taint| request.tolerations.iter().any(|toleration| toleration.tolerates(taint)))
}

/// Whether `requests` covers a request, directly or through its parent's name. An empty list covers
/// all.
pub fn covers_request(requests: &[String], name: &str) -> bool {
    let parent = name.split('/').next().unwrap_or_default();
    requests.is_empty() || requests.iter().any(|request| request == name || request == parent)
}

impl<'a> Search<'a> {
    /// Allocates the claims from index `claim_index` on.
    fn allocate_claim(&mut self, claim_index: usize) -> bool {
        claim_index == self.unallocated.len()
            || claim_index + self.picks.len() < DEPTH_MAX && self.allocate_request(claim_index, 0)
    }

    fn allocate_request(&mut self, claim_index: usize, request_index: usize) -> bool {
        let unallocated = self.unallocated;
        let Some(alternatives) = unallocated[claim_index].requests.get(request_index) else {
            return self.allocate_claim(claim_index + 1);
        };
        let state = self.state(claim_index, request_index);
        if state.as_ref().is_some_and(|state| self.dead_ends.contains(state)) {
            return false;
        }
        for alternative in alternatives {
            let name = &self.node.metadata.name;
            let labels = &self.node.metadata.labels;
            let exact_request = &alternative.request;
            let is_in_usable_pool = |published: &&PublishedDevice| {
                !self.unusable_pools.iter().any(|(pool, _)| pool.contains(&published.id))
            };
            let mut usable: Vec<&'a PublishedDevice> =
                alternative.candidates.accessible_from(name, labels);
            usable.retain(is_in_usable_pool);
            let tolerated =
                |published: &&PublishedDevice| tolerates(exact_request, &published.device().taints);
            let count = if exact_request.allocation_mode == AllocationMode::All {
                // `All` fails if a matching device is allocated to another claim or has an
                // untolerated taint.
                usable.retain(|published| self.available_share(exact_request, published).is_some());
                if usable.iter().all(tolerated) { usable.len() } else { 0 }
            } else {
                usable.retain(tolerated);
                usize::try_from(exact_request.count).unwrap_or(0)
            };
            let others = self.picks.iter().filter(|pick| pick.claim_index == claim_index).count();
            let is_possible = count > 0 && others.saturating_add(count) <= DEVICES_MAX;
            if is_possible
                && self.pick_devices(claim_index, request_index, alternative, &usable, count)
            {
                return true;
            }
        }
        if self.dead_ends.len() < DEAD_ENDS_MAX {
            self.dead_ends.extend(state);
        }
        false
    }

    /// Returns the current search state, or `None` if it has too many picks to memoize.
    fn state(&self, claim_index: usize, request_index: usize) -> Option<SearchState<'a>> {
        if self.picks.len() > DEVICES_MAX {
            return None;
        }
        let later = self.unallocated[claim_index].requests[request_index..].iter().flatten();
        let later_constraints =
            later.fold(0_u64, |mask, alternative| mask | alternative.constraints);
        let pick_key = |pick: &Pick<'a>| PickKey {
            device: &pick.published.id,
            constraints: (pick.claim_index == claim_index)
                .then_some(pick.alternative.constraints & later_constraints),
            has_admin_access: pick.has_admin_access(),
            share: pick.share.clone(),
        };
        let mut picks: Vec<PickKey<'a>> = self.picks.iter().map(pick_key).collect();
        picks.sort_unstable();
        Some(SearchState { next_claim: claim_index, next_request: request_index, picks })
    }

    /// Picks `count` of the `usable` devices and continues with the next request, backtracking on
    /// failure.
    fn pick_devices(
        &mut self,
        claim_index: usize,
        request_index: usize,
        alternative: &'a Alternative,
        usable: &[&'a PublishedDevice],
        count: usize,
    ) -> bool {
        if count == 0 {
            return self.allocate_request(claim_index, request_index + 1);
        }
        // A request may get several shares of one device, except in `All` mode.
        let is_repeatable = |published: &PublishedDevice| {
            published.device().is_shared()
                && alternative.request.allocation_mode != AllocationMode::All
        };
        for (index, published) in usable.iter().enumerate() {
            let are_too_few = usable.len() - index < count
                && !usable[index..].iter().any(|other| is_repeatable(other));
            if are_too_few || self.should_abort(alternative, published) {
                return false;
            }
            if !self.try_pick(claim_index, alternative, published) {
                continue;
            }
            let rest = &usable[index + usize::from(!is_repeatable(published))..];
            if self.pick_devices(claim_index, request_index, alternative, rest, count - 1) {
                return true;
            }
            self.undo_pick();
        }
        false
    }

    /// Counts an attempt and returns whether to abort: the limit is exceeded, or a selector failed
    /// for this device.
    fn should_abort(&mut self, alternative: &'a Alternative, published: &PublishedDevice) -> bool {
        self.attempts += 1;
        let is_candidate = || {
            alternative.request.admin_access == Some(true)
                || !self.is_exclusively_allocated(published)
        };
        let error = || {
            alternative
                .selector_errors
                .get(&published.id)
                .filter(|_| is_candidate())
                .map(String::as_str)
        };
        let timeout = (self.attempts > ATTEMPTS_MAX).then_some(TIMED_OUT);
        self.abort_reason = self.abort_reason.or(timeout).or_else(error);
        self.abort_reason.is_some()
    }

    fn try_pick(
        &mut self,
        claim_index: usize,
        alternative: &'a Alternative,
        published: &'a PublishedDevice,
    ) -> bool {
        let exact_request = &alternative.request;
        let device = published.device();
        let Some(share) = self.available_share(exact_request, published) else { return false };
        let pick = Pick {
            claim_index,
            alternative,
            published,
            share: device.is_shared().then_some(share),
        };
        // Admin access ignores other allocations, but a claim still gets each device only once.
        let is_already_picked = || {
            self.picks.iter().any(|other| {
                other.claim_index == claim_index
                    && other.share.is_none()
                    && other.published.id == published.id
            })
        };
        let is_free = match pick.has_admin_access() {
            true => !is_already_picked(),
            false => {
                !self.is_exclusively_allocated(published)
                    && (self.has_allocated_share(published) || self.has_counters(published))
            }
        };
        let constraints = &self.unallocated[claim_index].claim.spec.devices.constraints;
        if !is_free || !constraints.iter().all(|constraint| self.is_satisfied(constraint, &pick)) {
            return false;
        }
        if !pick.has_admin_access() {
            if !self.has_allocated_share(published) {
                self.consume_counters(published, 1);
            }
            if !device.is_shared() {
                self.exclusive.insert(&published.id);
            }
        }
        self.picks.push(pick);
        true
    }

    fn undo_pick(&mut self) {
        if let Some(pick) = self.picks.pop().filter(|pick| !pick.has_admin_access()) {
            self.exclusive.remove(&pick.published.id);
            if !self.has_allocated_share(pick.published) {
                self.consume_counters(pick.published, -1);
            }
        }
    }

    fn is_exclusively_allocated(&self, published: &PublishedDevice) -> bool {
        self.availability.exclusive.contains(&published.id)
            || self.exclusive.contains(&published.id)
    }

    /// Whether a share of the device is already allocated. A shared device consumes its counters
    /// only once.
    fn has_allocated_share(&self, published: &PublishedDevice) -> bool {
        let is_same = |pick: &Pick<'_>| {
            pick.share.is_some() && !pick.has_admin_access() && pick.published.id == published.id
        };
        self.availability.shared.contains_key(&published.id) || self.picks.iter().any(is_same)
    }

    fn has_counters(&self, published: &PublishedDevice) -> bool {
        let used = |counter: &Counter| self.used_counters.get(counter).copied().unwrap_or(0);
        let remaining = |counter: &Counter| {
            self.availability.counters.get(counter).map(|remaining| remaining - used(counter))
        };
        consumed_counters(published).all(|(counter, amount)| {
            remaining(&counter).is_some_and(|remaining| remaining >= amount)
        })
    }

    /// Returns the capacity that a request would consume, or `None` if the device cannot provide
    /// it.
    fn available_share(
        &self,
        request: &ExactDeviceRequest,
        published: &PublishedDevice,
    ) -> Option<Amounts> {
        let device = published.device();
        if !device.is_shared() && request.capacity.requests.is_empty() {
            return Some(Amounts::new());
        }
        let share = capacity::consumed_capacity(device, request)?;
        let others = self
            .picks
            .iter()
            .filter(|pick| pick.published.id == published.id)
            .filter_map(|pick| pick.share.as_ref());
        let others: Vec<&Amounts> =
            others.chain(self.availability.shared.get(&published.id)).collect();
        let fits = |(name, amount): (&String, &_)| {
            let sum = others
                .iter()
                .filter_map(|other| other.get(name))
                .fold(*amount, |sum, other| sum + *other);
            device.capacity.get(name).is_some_and(|capacity| sum <= parse_quantity(&capacity.value))
        };
        share.iter().all(fits).then_some(share)
    }

    fn consume_counters(&mut self, published: &PublishedDevice, sign: i128) {
        for (counter, amount) in consumed_counters(published) {
            *self.used_counters.entry(counter).or_default() += sign * amount;
        }
    }

    /// Whether a constraint holds between a new pick and the earlier picks for the same claim.
    fn is_satisfied(&self, constraint: &Constraint, pick: &Pick<'_>) -> bool {
        if !covers_request(&constraint.requests, &pick.alternative.name) {
            return true;
        }
        let value = |published: &'_ PublishedDevice, name: &str| {
            published.device().attribute(&published.id.driver, name).cloned()
        };
        let mut others = self.picks.iter().filter(|other| {
            other.claim_index == pick.claim_index
                && covers_request(&constraint.requests, &other.alternative.name)
        });
        if let Some(name) = &constraint.match_attribute {
            let attribute = value(pick.published, name);
            return attribute.is_some()
                && others.all(|other| value(other.published, name) == attribute);
        }
        if let Some(name) = &constraint.distinct_attribute {
            let attribute = value(pick.published, name);
            return attribute.is_some()
                && others.all(|other| value(other.published, name) != attribute);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use crate::plugins::dynamic_resources::tests::{
        claim, decide, exact_request, gpus, single_request, slice,
    };

    fn singles(count: usize) -> Vec<Value> {
        (0..count)
            .map(|index| json!({"name": format!("r{index}"), "exactly": exact_request(1, "")}))
            .collect()
    }

    #[test]
    fn node_with_one_device_too_few_is_rejected_without_timing_out() {
        let mut cluster = gpus(8);
        claim(&mut cluster, "one", &single_request(1, ""), &json!({}));
        let (node, plan) = decide(&cluster, &["one"]).unwrap();
        claim(
            &mut cluster,
            "one",
            &single_request(1, ""),
            &json!({"allocation": plan.allocate[0].allocation}),
        );
        claim(&mut cluster, "c", &json!({"requests": singles(8)}), &json!({}));
        assert_ne!(decide(&cluster, &["c"]).unwrap().0, node);
    }

    #[test]
    fn constrained_pairs_are_not_searched_in_every_permutation() {
        let mut cluster = gpus(14);
        claim(&mut cluster, "one", &single_request(1, ""), &json!({}));
        let (node, plan) = decide(&cluster, &["one"]).unwrap();
        claim(
            &mut cluster,
            "one",
            &single_request(1, ""),
            &json!({"allocation": plan.allocate[0].allocation}),
        );
        let pair = |index: usize| {
            let requests = [format!("r{}", 2 * index), format!("r{}", 2 * index + 1)];
            json!({"requests": requests, "matchAttribute": "gpu.example.com/root"})
        };
        let pairs: Vec<Value> = (0..7).map(pair).collect();
        claim(
            &mut cluster,
            "c",
            &json!({"requests": singles(14), "constraints": pairs}),
            &json!({}),
        );
        assert_ne!(decide(&cluster, &["c"]).unwrap().0, node);
    }

    #[test]
    fn device_shares_are_not_searched_in_every_permutation() {
        let mut cluster = gpus(0);
        let device = |index: usize| {
            json!({
                "name": index.to_string(),
                "allowMultipleAllocations": true,
                "capacity": {"memory": {"value": "10Gi"}},
            })
        };
        for (node, count) in [("a", 8), ("b", 9)] {
            let pool = json!({"name": node, "generation": 2, "resourceSliceCount": 1});
            let devices: Vec<Value> = (0..count).map(device).collect();
            slice(
                &mut cluster,
                node,
                &json!({
                    "driver": "gpu.example.com",
                    "pool": pool,
                    "nodeName": node,
                    "devices": devices,
                }),
            );
        }
        let mut requests = singles(9);
        requests.iter_mut().for_each(|request| {
            request["exactly"]["capacity"] = json!({"requests": {"memory": "6Gi"}});
        });
        claim(&mut cluster, "c", &json!({"requests": requests}), &json!({}));
        assert_eq!(decide(&cluster, &["c"]).unwrap().0, "b");
    }

    #[test]
    fn search_backtracks_to_satisfy_a_constraint() {
        // Two devices have the same `root` attribute, and the third has a different one.
        let mut cluster = gpus(3);
        let alike = json!({"requests": ["r1", "r2"], "matchAttribute": "gpu.example.com/root"});
        claim(
            &mut cluster,
            "c",
            &json!({"requests": singles(3), "constraints": [alike]}),
            &json!({}),
        );
        let (_, plan) = decide(&cluster, &["c"]).unwrap();
        let names: Vec<&str> =
            plan.allocate[0].devices.iter().map(|device| device.id.device.as_str()).collect();
        assert_eq!(names, ["2", "0", "1"]);
    }
}
