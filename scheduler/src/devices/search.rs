//! Searches one node for devices that satisfy all claims of a pod together.

use crate::model::devices::AllocationMode;
use std::collections::{HashMap, HashSet};

use kontiki_api::taint::Taint;

use super::{
    Alternative, Offer, Open,
    capacity::{self, Amounts, read},
    inventory::{Availability, Counter, consumed},
    pools::{PoolProblem, UnusablePool},
};
use crate::model::{
    Node,
    devices::{Constraint, DeviceId, ExactRequest},
};

/// Maximum number of device attempts per pod and node. A crafted claim could otherwise make the
/// search practically endless.
const TRIES_MAX: u32 = 100_000;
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
    /// Index of the claim.
    pub claim: usize,
    /// The request that the device satisfies.
    pub alternative: &'a Alternative,
    pub offer: &'a Offer,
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
struct Position<'a> {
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
    is_of_administrator: bool,
    share: Option<Amounts>,
}

struct Search<'a> {
    open: &'a [Open],
    left: &'a Availability,
    node: &'a Node,
    /// Pools that are unusable on this node.
    flawed: Vec<(&'a UnusablePool, PoolProblem)>,
    /// Devices picked exclusively so far. `spent` holds the shared counters that the picks consume.
    taken: HashSet<&'a DeviceId>,
    spent: HashMap<Counter, i128>,
    picks: Vec<Pick<'a>>,
    tries: u32,
    /// Search states that are known to have no solution. Without this memoization, identical
    /// requests would revisit the same states in every permutation.
    dead_ends: HashSet<Position<'a>>,
    /// Why the search was aborted.
    ended: Option<&'a str>,
}

/// Error message for a search that exceeded its limit.
pub const TIMED_OUT: &str = "timed out trying to allocate devices";

/// Why allocation failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The claims cannot be satisfied on this node.
    Here(String),
    /// Aborts the search on all nodes. After a timeout, continuing would delay other pods. After a
    /// selector error, scheduling the pod elsewhere would hide the bug in the selector.
    Everywhere(String),
}

/// Finds devices for all claims on one node.
///
/// # Errors
/// The claims cannot all be satisfied, a selector failed, or the search exceeded its limit.
pub fn search<'a>(
    open: &'a [Open],
    left: &'a Availability,
    node: &'a Node,
) -> Result<Vec<Pick<'a>>, Failure> {
    let flaw =
        |pool: &'a UnusablePool| Some((pool, pool.on(&node.metadata.name, &node.metadata.labels)?));
    let flawed: Vec<_> = left.unusable_pools.iter().filter_map(flaw).collect();
    if let Some(unknown) = unknown(open, &flawed) {
        return Err(Failure::Here(unknown));
    }
    if let Some(error) = all_mode_selector_error(open, node) {
        return Err(Failure::Everywhere(error.to_owned()));
    }
    let taken = HashSet::new();
    let spent = HashMap::new();
    let dead_ends = HashSet::new();
    let mut search = Search {
        open,
        left,
        node,
        flawed,
        taken,
        spent,
        picks: Vec::new(),
        tries: 0,
        dead_ends,
        ended: None,
    };
    match (search.claim(0), search.ended) {
        (true, _) => Ok(search.picks),
        (false, Some(why)) => Err(Failure::Everywhere(why.to_owned())),
        (false, None) if search.flawed.iter().any(|(_, flaw)| *flaw == PoolProblem::Invalid) => {
            Err(Failure::Here("invalid resource pools were encountered".to_owned()))
        }
        (false, None) => Err(Failure::Here("cannot allocate all claims".to_owned())),
    }
}

fn wants_all(alternative: &&Alternative) -> bool {
    alternative.request.allocation_mode == AllocationMode::All
}

/// Returns the first selector error on this node's devices for a request with
/// `allocationMode: All`.
fn all_mode_selector_error<'a>(open: &'a [Open], node: &Node) -> Option<&'a str> {
    let name = &node.metadata.name;
    let labels = &node.metadata.labels;
    let mut alternatives =
        open.iter().flat_map(|open| open.requests.iter().flatten()).filter(wants_all);
    alternatives.find_map(|alternative| {
        let reached = alternative.offers.reached_from(name, labels);
        reached
            .into_iter()
            .find_map(|offer| alternative.selector_errors.get(&offer.id))
            .map(String::as_str)
    })
}

/// Returns an error if a request has `allocationMode: All` and an unusable pool leaves the node's
/// set of devices unknown.
fn unknown(open: &[Open], flawed: &[(&UnusablePool, PoolProblem)]) -> Option<String> {
    let (pool, flaw) = flawed.first()?;
    let (claim, request) = open.iter().find_map(|open| {
        Some((&open.claim.metadata, open.requests.iter().flatten().find(wants_all)?))
    })?;
    let request = request.name.rsplit('/').next().unwrap_or_default();
    let claim = format!("{}/{}", claim.namespace, claim.name);
    let pool = pool.path();
    let how = match flaw {
        PoolProblem::Changing => "being updated",
        PoolProblem::Invalid => "invalid",
    };
    Some(format!(
        "claim {claim}, request {request}: asks for all devices, but resource pool {pool} is \
         currently {how}"
    ))
}

/// Whether a request tolerates a device's taints.
fn tolerates(request: &ExactRequest, taints: &[Taint]) -> bool {
    let matters = |taint: &&Taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute");
    taints
        .iter()
        .filter(matters)
        .all(|taint| request.tolerations.iter().any(|toleration| toleration.tolerates(taint)))
}

/// Whether `requests` covers a request, directly or through its parent's name. An empty list covers
/// all.
pub fn is_meant(requests: &[String], name: &str) -> bool {
    let whole = name.split('/').next().unwrap_or_default();
    requests.is_empty() || requests.iter().any(|request| request == name || request == whole)
}

impl<'a> Search<'a> {
    /// Allocates the claims from index `claim` on.
    fn claim(&mut self, claim: usize) -> bool {
        claim == self.open.len() || claim + self.picks.len() < DEPTH_MAX && self.request(claim, 0)
    }

    fn request(&mut self, claim: usize, number: usize) -> bool {
        let open = self.open;
        let Some(alternatives) = open[claim].requests.get(number) else {
            return self.claim(claim + 1);
        };
        let position = self.position(claim, number);
        if position.as_ref().is_some_and(|position| self.dead_ends.contains(position)) {
            return false;
        }
        for alternative in alternatives {
            let name = &self.node.metadata.name;
            let labels = &self.node.metadata.labels;
            let exact_request = &alternative.request;
            let is_offered =
                |offer: &&Offer| !self.flawed.iter().any(|(pool, _)| pool.has(&offer.id));
            let mut usable: Vec<&'a Offer> = alternative.offers.reached_from(name, labels);
            usable.retain(is_offered);
            let tolerated = |offer: &&Offer| tolerates(exact_request, &offer.device().taints);
            let count = if exact_request.allocation_mode == AllocationMode::All {
                // `All` fails if a matching device is allocated to another claim or has an
                // untolerated taint.
                usable.retain(|offer| self.share(exact_request, offer).is_some());
                if usable.iter().all(tolerated) { usable.len() } else { 0 }
            } else {
                usable.retain(tolerated);
                usize::try_from(exact_request.count).unwrap_or(0)
            };
            let others = self.picks.iter().filter(|pick| pick.claim == claim).count();
            let is_possible = count > 0 && others.saturating_add(count) <= DEVICES_MAX;
            if is_possible && self.pick(claim, number, alternative, &usable, count) {
                return true;
            }
        }
        if self.dead_ends.len() < DEAD_ENDS_MAX {
            self.dead_ends.extend(position);
        }
        false
    }

    /// Returns the current search state, or `None` if it has too many picks to memoize.
    fn position(&self, claim: usize, number: usize) -> Option<Position<'a>> {
        if self.picks.len() > DEVICES_MAX {
            return None;
        }
        let later = self.open[claim].requests[number..].iter().flatten();
        let awaited = later.fold(0_u64, |all, alternative| all | alternative.constraints);
        let had = |pick: &Pick<'a>| PickKey {
            device: &pick.offer.id,
            constraints: (pick.claim == claim).then_some(pick.alternative.constraints & awaited),
            is_of_administrator: pick.has_admin_access(),
            share: pick.share.clone(),
        };
        let mut all: Vec<PickKey<'a>> = self.picks.iter().map(had).collect();
        all.sort_unstable();
        Some(Position { next_claim: claim, next_request: number, picks: all })
    }

    /// Picks `count` of the `usable` devices and continues with the next request, backtracking on
    /// failure.
    fn pick(
        &mut self,
        claim: usize,
        number: usize,
        alternative: &'a Alternative,
        usable: &[&'a Offer],
        count: usize,
    ) -> bool {
        if count == 0 {
            return self.request(claim, number + 1);
        }
        // A request may get several shares of one device, except in `All` mode.
        let may_again = |offer: &Offer| {
            offer.device().is_shared() && alternative.request.allocation_mode != AllocationMode::All
        };
        for (index, offer) in usable.iter().enumerate() {
            let are_too_few = usable.len() - index < count
                && !usable[index..].iter().any(|other| may_again(other));
            if are_too_few || self.ends_at(alternative, offer) {
                return false;
            }
            if !self.take(claim, alternative, offer) {
                continue;
            }
            let rest = &usable[index + usize::from(!may_again(offer))..];
            if self.pick(claim, number, alternative, rest, count - 1) {
                return true;
            }
            self.give_back();
        }
        false
    }

    /// Counts an attempt and returns whether to abort: the limit is exceeded, or a selector failed
    /// for this device.
    fn ends_at(&mut self, alternative: &'a Alternative, offer: &Offer) -> bool {
        self.tries += 1;
        let is_candidate =
            || alternative.request.admin_access == Some(true) || !self.is_taken(offer);
        let error = || {
            alternative
                .selector_errors
                .get(&offer.id)
                .filter(|_| is_candidate())
                .map(String::as_str)
        };
        let late = (self.tries > TRIES_MAX).then_some(TIMED_OUT);
        self.ended = self.ended.or(late).or_else(error);
        self.ended.is_some()
    }

    fn take(&mut self, claim: usize, alternative: &'a Alternative, offer: &'a Offer) -> bool {
        let exact_request = &alternative.request;
        let device = offer.device();
        let Some(share) = self.share(exact_request, offer) else { return false };
        let pick = Pick { claim, alternative, offer, share: device.is_shared().then_some(share) };
        // Admin access ignores other allocations, but a claim still gets each device only once.
        let is_seen = || {
            self.picks.iter().any(|other| {
                other.claim == claim && other.share.is_none() && other.offer.id == offer.id
            })
        };
        let is_free = match pick.has_admin_access() {
            true => !is_seen(),
            false => {
                !self.is_taken(offer)
                    && (self.has_allocated_share(offer) || self.has_counters(offer))
            }
        };
        let constraints = &self.open[claim].claim.spec.devices.constraints;
        if !is_free || !constraints.iter().all(|constraint| self.holds(constraint, &pick)) {
            return false;
        }
        if !pick.has_admin_access() {
            if !self.has_allocated_share(offer) {
                self.spend(offer, 1);
            }
            if !device.is_shared() {
                self.taken.insert(&offer.id);
            }
        }
        self.picks.push(pick);
        true
    }

    fn give_back(&mut self) {
        if let Some(pick) = self.picks.pop().filter(|pick| !pick.has_admin_access()) {
            self.taken.remove(&pick.offer.id);
            if !self.has_allocated_share(pick.offer) {
                self.spend(pick.offer, -1);
            }
        }
    }

    fn is_taken(&self, offer: &Offer) -> bool {
        self.left.taken.contains(&offer.id) || self.taken.contains(&offer.id)
    }

    /// Whether a share of the device is already allocated. A shared device consumes its counters
    /// only once.
    fn has_allocated_share(&self, offer: &Offer) -> bool {
        let is_same = |pick: &Pick<'_>| {
            pick.share.is_some() && !pick.has_admin_access() && pick.offer.id == offer.id
        };
        self.left.shared.contains_key(&offer.id) || self.picks.iter().any(is_same)
    }

    fn has_counters(&self, offer: &Offer) -> bool {
        let spent = |counter: &Counter| self.spent.get(counter).copied().unwrap_or(0);
        let left =
            |counter: &Counter| self.left.counters.get(counter).map(|left| left - spent(counter));
        consumed(offer).all(|(counter, amount)| left(&counter).is_some_and(|left| left >= amount))
    }

    /// Returns the capacity that a request would consume, or `None` if the device cannot provide
    /// it.
    fn share(&self, request: &ExactRequest, offer: &Offer) -> Option<Amounts> {
        let device = offer.device();
        if !device.is_shared() && request.capacity.requests.is_empty() {
            return Some(Amounts::new());
        }
        let share = capacity::taken(device, request)?;
        let others = self
            .picks
            .iter()
            .filter(|pick| pick.offer.id == offer.id)
            .filter_map(|pick| pick.share.as_ref());
        let others: Vec<&Amounts> = others.chain(self.left.shared.get(&offer.id)).collect();
        let fits = |(name, amount): (&String, &_)| {
            let sum = others
                .iter()
                .filter_map(|other| other.get(name))
                .fold(*amount, |sum, other| sum + *other);
            device.capacity.get(name).is_some_and(|capacity| sum <= read(&capacity.value))
        };
        share.iter().all(fits).then_some(share)
    }

    fn spend(&mut self, offer: &Offer, sign: i128) {
        for (counter, amount) in consumed(offer) {
            *self.spent.entry(counter).or_default() += sign * amount;
        }
    }

    /// Whether a constraint holds between a new pick and the earlier picks for the same claim.
    fn holds(&self, constraint: &Constraint, pick: &Pick<'_>) -> bool {
        if !is_meant(&constraint.requests, &pick.alternative.name) {
            return true;
        }
        let value = |offer: &'_ Offer, name: &str| {
            offer.device().attribute(&offer.id.driver, name).cloned()
        };
        let mut others = self.picks.iter().filter(|other| {
            other.claim == pick.claim && is_meant(&constraint.requests, &other.alternative.name)
        });
        if let Some(name) = &constraint.match_attribute {
            let own = value(pick.offer, name);
            return own.is_some() && others.all(|other| value(other.offer, name) == own);
        }
        if let Some(name) = &constraint.distinct_attribute {
            let own = value(pick.offer, name);
            return own.is_some() && others.all(|other| value(other.offer, name) != own);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use crate::plugins::dynamic_resources::tests::{
        claim, decide, exact_request, gpus, one, slice,
    };

    fn singles(count: usize) -> Vec<Value> {
        (0..count)
            .map(|number| json!({"name": format!("r{number}"), "exactly": exact_request(1, "")}))
            .collect()
    }

    #[test]
    fn node_with_one_device_too_few_is_rejected_without_timing_out() {
        let mut all = gpus(8);
        claim(&mut all, "one", &one(1, ""), &json!({}));
        let (node, plan) = decide(&all, &["one"]).unwrap();
        claim(&mut all, "one", &one(1, ""), &json!({"allocation": plan.allocate[0].allocation}));
        claim(&mut all, "c", &json!({"requests": singles(8)}), &json!({}));
        assert_ne!(decide(&all, &["c"]).unwrap().0, node);
    }

    #[test]
    fn constrained_pairs_are_not_searched_in_every_permutation() {
        let mut all = gpus(14);
        claim(&mut all, "one", &one(1, ""), &json!({}));
        let (node, plan) = decide(&all, &["one"]).unwrap();
        claim(&mut all, "one", &one(1, ""), &json!({"allocation": plan.allocate[0].allocation}));
        let pair = |number: usize| {
            let requests = [format!("r{}", 2 * number), format!("r{}", 2 * number + 1)];
            json!({"requests": requests, "matchAttribute": "gpu.example.com/root"})
        };
        let pairs: Vec<Value> = (0..7).map(pair).collect();
        claim(&mut all, "c", &json!({"requests": singles(14), "constraints": pairs}), &json!({}));
        assert_ne!(decide(&all, &["c"]).unwrap().0, node);
    }

    #[test]
    fn device_shares_are_not_searched_in_every_permutation() {
        let mut all = gpus(0);
        let device = |number: usize| {
            json!({
                "name": number.to_string(),
                "allowMultipleAllocations": true,
                "capacity": {"memory": {"value": "10Gi"}},
            })
        };
        for (node, count) in [("a", 8), ("b", 9)] {
            let pool = json!({"name": node, "generation": 2, "resourceSliceCount": 1});
            let devices: Vec<Value> = (0..count).map(device).collect();
            slice(
                &mut all,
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
            request["exactly"]["capacity"] = json!({"requests": {"memory": "6Gi"}})
        });
        claim(&mut all, "c", &json!({"requests": requests}), &json!({}));
        assert_eq!(decide(&all, &["c"]).unwrap().0, "b");
    }

    #[test]
    fn search_backtracks_to_satisfy_a_constraint() {
        // Two devices have the same `root` attribute, and the third has a different one.
        let mut all = gpus(3);
        let alike = json!({"requests": ["r1", "r2"], "matchAttribute": "gpu.example.com/root"});
        claim(&mut all, "c", &json!({"requests": singles(3), "constraints": [alike]}), &json!({}));
        let (_, plan) = decide(&all, &["c"]).unwrap();
        let names: Vec<&str> =
            plan.allocate[0].devices.iter().map(|device| device.id.device.as_str()).collect();
        assert_eq!(names, ["2", "0", "1"]);
    }
}
