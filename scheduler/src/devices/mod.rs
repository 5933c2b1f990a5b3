//! Dynamic Resource Allocation (DRA): allocates devices to a pod's claims. Pure.
//!
//! Takes ResourceClaims, DeviceClasses and ResourceSlices, and returns the devices for each claim
//! on a node, or the reason why allocation failed. The node-independent part is computed once per
//! pod ([`DeviceRequests`]); [`search`] does the rest for one node.
//! Invariant: a device is allocated to at most one claim, except for claims with admin access and
//! devices that allow multiple allocations.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/>

pub mod binding_conditions;
mod cache;
mod capacity;
pub mod extended;
mod inventory;
mod pools;
mod requests;
pub mod result;
pub mod search;

pub use self::{
    inventory::{Inventory, PublishedDevice},
    requests::{
        AllocatedClaim, Alternative, DeviceRequests, ResolveError, UnallocatedClaim,
        has_missing_claims,
    },
};
