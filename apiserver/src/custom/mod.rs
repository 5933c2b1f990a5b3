//! Serving of custom resources.
//!
//! In: the CustomResourceDefinitions (CRDs) in the cache. Out: a [`Table`] in which the request
//! path looks up resources, caches for their objects, conversions between versions, and the CRDs'
//! conditions. The table is updated with each cache event: once a CRD's revision has been
//! published, its resources can be found.
//! Invariant: every resource in the table has a cache for its objects.

pub mod controller;
pub mod convert;
mod deletion;
mod review;
mod table;
#[cfg(test)]
mod tests;

pub use table::{CustomResources, Table};
