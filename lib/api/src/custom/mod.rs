//! Custom resources: kinds that a CustomResourceDefinition (CRD) adds at run time.
//!
//! Takes CRDs and objects as JSON and provides what registry entries provide for built-in kinds:
//! decoding, pruning, defaulting, field errors and table rows. The module is pure; the API server
//! decides which resources are served. Start at [`crd`] (the parsed CRD) and [`schema`] (the
//! schema of its objects).

pub mod approval;
pub mod ca_bundle;
pub mod columns;
pub mod costs;
pub mod crd;
pub mod declare;
pub mod decode;
pub mod defaults;
pub mod embedded;
pub mod field_versions;
pub mod formats;
pub mod lists;
pub mod names;
pub mod prune;
pub mod rules;
mod scalars;
mod scale;
pub mod schema;
pub mod shape;
pub mod strategy;
pub mod structural;
pub mod validate;
mod validation_result;
pub mod versions;

pub use crate::registry::custom as resource;
