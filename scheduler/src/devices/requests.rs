//! A pod's device requests and their candidate devices, which are the same for all nodes.

use crate::model::devices::AllocationMode;
use std::{collections::HashMap, sync::Arc};

use serde_json::Value;

use super::{
    Inventory, Offer,
    catalogue::Choice,
    extended::{self, Extended},
    inventory::Availability,
    search::{DEVICES_MAX, TIMED_OUT, is_meant},
};
use crate::model::{
    Pod,
    devices::{DeviceClass, DeviceId, ExactRequest, ResourceClaim},
};

/// Selector evaluation errors, by device.
type SelectorErrors = HashMap<DeviceId, String>;

/// Maximum number of pods in a claim's `reservedFor`.
const USERS_MAX: usize = 256;
/// CEL cost limit for all selector evaluations of one pod: a few tenths of a second.
const COST_MAX: u64 = 10_000_000;
/// Base cost of evaluating one selector on one device.
const COST_LEAST: u64 = 20;

/// A pod's resolved device requests.
#[derive(Clone, Debug, Default)]
pub struct DeviceRequests {
    pub allocated: Vec<AllocatedClaim>,
    /// Unallocated claims.
    pub open: Vec<Open>,
    /// Extended resources that need a generated claim on nodes where no device plugin provides
    /// them.
    pub extended: Vec<Extended>,
    /// Device availability for the new allocations.
    pub left: Availability,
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

/// An unallocated claim.
#[derive(Clone, Debug)]
pub struct Open {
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
    pub request: ExactRequest,
    /// Matching devices on all nodes, plus the devices for which a selector returned an error.
    pub offers: Arc<Choice>,
    /// Selector evaluation errors, by device.
    pub selector_errors: Arc<SelectorErrors>,
    /// Driver configuration from the DeviceClass.
    pub class_config: Vec<Value>,
    /// Bitmask of the claim's constraints that apply to this request.
    pub constraints: u64,
}

/// Whether any of a pod's claims has yet to be created, from a template or by the user.
pub fn are_to_come(pod: &Pod, stock: &Inventory) -> bool {
    let is_there = |name: &Option<String>| {
        name.as_ref().is_some_and(|name| stock.claim(&pod.metadata.namespace, name).is_some())
    };
    !pod.device_claims.iter().all(is_there)
}

impl DeviceRequests {
    /// Whether the pod requests no devices.
    pub fn is_nothing(&self) -> bool {
        self.allocated.is_empty() && self.open.is_empty() && self.extended.is_empty()
    }

    /// Resolves a pod's claims. An error is a rejection that applies to every node.
    pub fn of(pod: &Pod, stock: &Inventory) -> Result<Self, ResolveError> {
        let mut wanted = Self::default();
        let has_extended = extended::any(pod, stock);
        if pod.device_claims.is_empty() && !has_extended {
            return Ok(wanted);
        }
        let offers = stock.offers();
        let mut chooser = Chooser { inventory: stock, offers: &offers, spent: 0 };
        for name in &pod.device_claims {
            let Some(name) = name else {
                return Err(ResolveError::NotCreated);
            };
            let claim = stock.claim(&pod.metadata.namespace, name);
            let claim = claim.ok_or_else(|| ResolveError::NotFound {
                namespace: pod.metadata.namespace.clone(),
                name: name.clone(),
            })?;
            if claim.metadata.deletion_timestamp.is_some() {
                return Err(ResolveError::Terminating { name: name.clone() });
            }
            if stock.is_promised(&claim.metadata.uid) {
                return Err(ResolveError::BeingAllocated { claim: claim.path() });
            }
            let users = &claim.status.reserved_for;
            let needs_reservation = users.iter().all(|user| user.uid != pod.metadata.uid);
            if needs_reservation && users.len() >= USERS_MAX {
                return Err(ResolveError::TooManyConsumers);
            }
            if claim.status.allocation.is_some() {
                wanted
                    .allocated
                    .push(AllocatedClaim { claim: Arc::clone(claim), needs_reservation });
            } else {
                wanted.open.push(chooser.open(claim)?);
            }
        }
        if has_extended {
            wanted.extended = extended::of(pod, stock, &mut chooser)?;
        }
        if !wanted.open.is_empty() || has_extended {
            wanted.left = stock.left(&offers);
        }
        Ok(wanted)
    }
}

/// Returns the minimum number of devices that satisfies a claim.
fn least(claim: &ResourceClaim) -> usize {
    let count = |exact_request: &ExactRequest| {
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
pub(super) struct Chooser<'a> {
    inventory: &'a Inventory,
    offers: &'a [Offer],
    spent: u64,
}

impl Chooser<'_> {
    fn open(&mut self, claim: &Arc<ResourceClaim>) -> Result<Open, ResolveError> {
        let path = claim.path();
        let least = least(claim);
        if least > DEVICES_MAX {
            return Err(ResolveError::TooManyDevices { claim: path, count: least });
        }
        let mut requests = Vec::new();
        for request in &claim.spec.devices.requests {
            let exactly =
                request.exactly.iter().map(|exact_request| (request.name.clone(), exact_request));
            let first = request.first_available.iter().map(|exact_request| {
                (format!("{}/{}", request.name, exact_request.name), exact_request)
            });
            let constraints = claim.spec.devices.constraints.iter().zip(0..);
            let alternatives = exactly.chain(first).map(|(name, exact_request)| {
                let about = constraints
                    .clone()
                    .filter(|(constraint, _)| is_meant(&constraint.requests, &name));
                let constraints = about.fold(0_u64, |all, (_, bit)| all | 1_u64.wrapping_shl(bit));
                self.alternative(&path, name, exact_request)
                    .map(|any| Alternative { constraints, ..any })
            });
            requests.push(alternatives.collect::<Result<Vec<_>, _>>()?);
        }
        Ok(Open { claim: Arc::clone(claim), requests })
    }

    /// Finds a request's candidate devices. A selector error for a device takes effect only if the
    /// search tries that device.
    pub(super) fn alternative(
        &mut self,
        claim: &str,
        name: String,
        exact_request: &ExactRequest,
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
        let (offers, errors) = match self.inventory.chosen(&expressions) {
            Some(offers) => (offers, SelectorErrors::new()),
            None => {
                let (offers, errors) = self.choose(claim, class, exact_request)?;
                if errors.is_empty() {
                    self.inventory.remember(expressions, Arc::clone(&offers));
                }
                (offers, errors)
            }
        };
        let class_config = class.spec.config.clone();
        Ok(Alternative {
            name,
            request: exact_request.clone(),
            offers,
            selector_errors: Arc::new(errors),
            class_config,
            constraints: 0,
        })
    }

    /// Evaluates the class's and the request's selectors on each device. Returns the candidates and
    /// the evaluation errors.
    fn choose(
        &mut self,
        claim: &str,
        class: &DeviceClass,
        request: &ExactRequest,
    ) -> Result<(Arc<Choice>, SelectorErrors), ResolveError> {
        let of_class = class
            .spec
            .selectors
            .iter()
            .enumerate()
            .map(|one| ("class", class.metadata.name.as_str(), one));
        let selectors =
            of_class.chain(request.selectors.iter().enumerate().map(|one| ("claim", claim, one)));
        let mut chosen = Vec::new();
        let mut errors = SelectorErrors::new();
        for offer in self.offers {
            let device = offer.device().selectable(&offer.id.driver);
            let mut is_chosen = true;
            for (kind, author, (number, expression)) in selectors.clone() {
                self.spent += COST_LEAST;
                let answer = expression.selector.matches(&device, &mut self.spent);
                if self.spent > COST_MAX {
                    return Err(ResolveError::CostLimitExceeded);
                }
                is_chosen = answer.unwrap_or_else(|error| {
                    errors.insert(
                        offer.id.clone(),
                        format!("{kind} {author}: selector #{number}: {error}"),
                    );
                    true
                });
                if !is_chosen || errors.contains_key(&offer.id) {
                    break;
                }
            }
            if is_chosen {
                chosen.push(offer.clone());
            }
        }
        Ok((Arc::new(Choice::new(chosen)), errors))
    }
}
