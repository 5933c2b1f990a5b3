//! A pod's device requests and their candidate devices, which are the same for all nodes.

use crate::model::devices::AllocationMode;
use std::{collections::HashMap, sync::Arc};

use serde_json::Value;

use super::{
    Inventory, PublishedDevice,
    cache::DeviceSet,
    extended::{self, ExtendedResource},
    inventory::Availability,
    search::{DEVICES_MAX, TIMED_OUT, covers_request},
};
use crate::model::{
    Pod,
    devices::{DeviceClass, DeviceId, ExactDeviceRequest, ResourceClaim},
};

/// Selector evaluation errors, by device.
type SelectorErrors = HashMap<DeviceId, String>;

/// Maximum number of pods in a claim's `reservedFor`.
const CONSUMERS_MAX: usize = 256;
/// CEL cost limit for all selector evaluations of one pod: a few tenths of a second.
const COST_MAX: u64 = 10_000_000;
/// Base cost of evaluating one selector on one device.
const BASE_COST: u64 = 20;

/// A pod's resolved device requests.
#[derive(Clone, Debug, Default)]
pub struct DeviceRequests {
    pub allocated: Vec<AllocatedClaim>,

    pub unallocated: Vec<UnallocatedClaim>,
    /// Extended resources that need a generated claim on nodes where no device plugin provides
    /// them.
    pub extended: Vec<ExtendedResource>,
    /// Device availability for the new allocations.
    pub availability: Availability,
}

#[derive(Clone, Debug)]
pub struct AllocatedClaim {
    pub claim: Arc<ResourceClaim>,
    /// Whether the pod still has to be added to `reservedFor`.
    pub needs_reservation: bool,
}

/// Why a pod's claims cannot be allocated on any node.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ResolveError {
    #[error("waiting for dynamic resource controller to create the ResourceClaim")]
    NotCreated,
    #[error("could not find ResourceClaim \"{namespace}/{name}\"")]
    NotFound { namespace: String, name: String },
    #[error("resourceclaim {name:?} is being deleted")]
    Terminating { name: String },
    #[error("resource claim {claim} is in the process of being allocated")]
    BeingAllocated { claim: String },
    #[error("resourceclaim in use")]
    TooManyConsumers,
    #[error(
        "claim {claim}: number of requested devices {count} exceeds the claim limit of \
         {DEVICES_MAX}"
    )]
    TooManyDevices { claim: String, count: usize },
    #[error("request {request}: device class {class} does not exist")]
    ClassNotFound { request: String, class: String },
    #[error("{TIMED_OUT}: use fewer or simpler selectors")]
    CostLimitExceeded,
}

#[derive(Clone, Debug)]
pub struct UnallocatedClaim {
    pub claim: Arc<ResourceClaim>,
    /// The alternatives of each request, in order of preference.
    pub requests: Vec<Vec<Alternative>>,
}

/// An `exactly` request or a `firstAvailable` subrequest, with its candidate devices.
#[derive(Clone, Debug)]
pub struct Alternative {
    /// `request`, or `request/alternative`.
    pub name: String,
    /// The request as specified in the claim.
    pub request: ExactDeviceRequest,
    /// Matching devices on all nodes, plus the devices for which a selector returned an error.
    pub candidates: Arc<DeviceSet>,
    /// Selector evaluation errors, by device.
    pub selector_errors: Arc<SelectorErrors>,
    /// Driver configuration from the DeviceClass.
    pub class_config: Vec<Value>,
    /// Bitmask of the claim's constraints that apply to this request.
    pub constraints: u64,
}

/// Whether any of a pod's claims has yet to be created, from a template or by the user.
pub fn has_missing_claims(pod: &Pod, inventory: &Inventory) -> bool {
    let exists = |name: &Option<String>| {
        name.as_ref().is_some_and(|name| inventory.claim(&pod.metadata.namespace, name).is_some())
    };
    !pod.device_claims.iter().all(exists)
}

impl DeviceRequests {
    /// Whether the pod requests no devices.
    pub fn is_empty(&self) -> bool {
        self.allocated.is_empty() && self.unallocated.is_empty() && self.extended.is_empty()
    }

    /// Resolves a pod's claims. An error is a rejection that applies to every node.
    pub fn resolve(pod: &Pod, inventory: &Inventory) -> Result<Self, ResolveError> {
        let mut resolved = Self::default();
        let has_extended_resources = extended::has_any(pod, inventory);
        if pod.device_claims.is_empty() && !has_extended_resources {
            return Ok(resolved);
        }
        let devices = inventory.published_devices();
        let mut evaluator = SelectorEvaluator { inventory, devices: &devices, cost: 0 };
        for name in &pod.device_claims {
            let Some(name) = name else {
                return Err(ResolveError::NotCreated);
            };
            let claim = inventory.claim(&pod.metadata.namespace, name);
            let claim = claim.ok_or_else(|| ResolveError::NotFound {
                namespace: pod.metadata.namespace.clone(),
                name: name.clone(),
            })?;
            if claim.metadata.deletion_timestamp.is_some() {
                return Err(ResolveError::Terminating { name: name.clone() });
            }
            if inventory.is_assumed(&claim.metadata.uid) {
                return Err(ResolveError::BeingAllocated { claim: claim.qualified_name() });
            }
            let consumers = &claim.status.reserved_for;
            let needs_reservation =
                consumers.iter().all(|consumer| consumer.uid != pod.metadata.uid);
            if needs_reservation && consumers.len() >= CONSUMERS_MAX {
                return Err(ResolveError::TooManyConsumers);
            }
            if claim.status.allocation.is_some() {
                resolved
                    .allocated
                    .push(AllocatedClaim { claim: Arc::clone(claim), needs_reservation });
            } else {
                resolved.unallocated.push(evaluator.resolve_claim(claim)?);
            }
        }
        if has_extended_resources {
            resolved.extended = extended::resolve(pod, inventory, &mut evaluator)?;
        }
        if !resolved.unallocated.is_empty() || has_extended_resources {
            resolved.availability = inventory.availability(&devices);
        }
        Ok(resolved)
    }
}

/// Returns the minimum number of devices that satisfies a claim.
fn min_devices(claim: &ResourceClaim) -> usize {
    let count = |exact_request: &ExactDeviceRequest| {
        if exact_request.allocation_mode == AllocationMode::All {
            1
        } else {
            usize::try_from(exact_request.count).unwrap_or(0)
        }
    };
    let requests = claim.spec.devices.requests.iter();
    let counts = requests.map(|request| {
        request.exactly.iter().chain(&request.first_available).map(count).min().unwrap_or(0)
    });
    counts.fold(0, usize::saturating_add)
}

/// Evaluates device selectors within a cost limit, because the evaluation blocks the scheduling of
/// all other pods.
pub(super) struct SelectorEvaluator<'a> {
    inventory: &'a Inventory,
    devices: &'a [PublishedDevice],
    cost: u64,
}

impl SelectorEvaluator<'_> {
    fn resolve_claim(
        &mut self,
        claim: &Arc<ResourceClaim>,
    ) -> Result<UnallocatedClaim, ResolveError> {
        let claim_name = claim.qualified_name();
        let device_count = min_devices(claim);
        if device_count > DEVICES_MAX {
            return Err(ResolveError::TooManyDevices { claim: claim_name, count: device_count });
        }
        let mut requests = Vec::new();
        for request in &claim.spec.devices.requests {
            let exactly =
                request.exactly.iter().map(|exact_request| (request.name.clone(), exact_request));
            let subrequests = request.first_available.iter().map(|exact_request| {
                (format!("{}/{}", request.name, exact_request.name), exact_request)
            });
            let constraints = claim.spec.devices.constraints.iter().zip(0..);
            let alternatives = exactly.chain(subrequests).map(|(name, exact_request)| {
                let applicable = constraints
                    .clone()
                    .filter(|(constraint, _)| covers_request(&constraint.requests, &name));
                let constraints =
                    applicable.fold(0_u64, |mask, (_, bit)| mask | 1_u64.wrapping_shl(bit));
                self.resolve_request(&claim_name, name, exact_request)
                    .map(|alternative| Alternative { constraints, ..alternative })
            });
            requests.push(alternatives.collect::<Result<Vec<_>, _>>()?);
        }
        Ok(UnallocatedClaim { claim: Arc::clone(claim), requests })
    }

    /// Finds a request's candidate devices. A selector error for a device takes effect only if the
    /// search tries that device.
    pub(super) fn resolve_request(
        &mut self,
        claim: &str,
        name: String,
        exact_request: &ExactDeviceRequest,
    ) -> Result<Alternative, ResolveError> {
        let class = self.inventory.classes.get(&exact_request.device_class_name);
        let class = class.ok_or_else(|| ResolveError::ClassNotFound {
            request: name.clone(),
            class: exact_request.device_class_name.clone(),
        })?;
        let expressions: Vec<String> = class
            .spec
            .selectors
            .iter()
            .chain(&exact_request.selectors)
            .map(|expression| expression.text.clone())
            .collect();
        let (candidates, errors) = match self.inventory.cached_selection(&expressions) {
            Some(candidates) => (candidates, SelectorErrors::new()),
            None => {
                let (candidates, errors) = self.select_devices(claim, class, exact_request)?;
                if errors.is_empty() {
                    self.inventory.cache_selection(expressions, Arc::clone(&candidates));
                }
                (candidates, errors)
            }
        };
        let class_config = class.spec.config.clone();
        Ok(Alternative {
            name,
            request: exact_request.clone(),
            candidates,
            selector_errors: Arc::new(errors),
            class_config,
            constraints: 0,
        })
    }

    /// Evaluates the class's and the request's selectors on each device. Returns the candidates and
    /// the evaluation errors.
    fn select_devices(
        &mut self,
        claim: &str,
        class: &DeviceClass,
        request: &ExactDeviceRequest,
    ) -> Result<(Arc<DeviceSet>, SelectorErrors), ResolveError> {
        let class_selectors = class
            .spec
            .selectors
            .iter()
            .enumerate()
            .map(|selector| ("class", class.metadata.name.as_str(), selector));
        let selectors = class_selectors
            .chain(request.selectors.iter().enumerate().map(|selector| ("claim", claim, selector)));
        let mut matching = Vec::new();
        let mut errors = SelectorErrors::new();
        for published in self.devices {
            let device = published.device().selectable(&published.id.driver);
            let mut is_match = true;
            for (kind, source, (index, expression)) in selectors.clone() {
                self.cost += BASE_COST;
                let result = expression.selector.matches(&device, &mut self.cost);
                if self.cost > COST_MAX {
                    return Err(ResolveError::CostLimitExceeded);
                }
                is_match = result.unwrap_or_else(|error| {
                    errors.insert(
                        published.id.clone(),
                        format!("{kind} {source}: selector #{index}: {error}"),
                    );
                    true
                });
                if !is_match || errors.contains_key(&published.id) {
                    break;
                }
            }
            if is_match {
                matching.push(published.clone());
            }
        }
        Ok((Arc::new(DeviceSet::new(matching)), errors))
    }
}
