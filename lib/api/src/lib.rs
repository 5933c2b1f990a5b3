//! The Kubernetes object model.
//!
//! Takes decoded objects, patches, selectors and options, and produces objects that are ready to be stored, field errors, tables,
//! and discovery and OpenAPI documents. The crate is pure: no I/O, no async and no clock (the time is an argument). It does not
//! depend on the network or the store.
//!
//! Start at [`resources`] (resource names), [`strategy`] (kind-specific behavior) and the registry, which joins the two.

pub mod attachment;
pub mod cidr;
pub mod conversion;
pub mod custom;
pub mod decode;
pub mod device_selector;
pub mod discovery;
pub mod duration;
pub mod expressions;
pub mod field;
pub mod internal;
pub mod kinds;
pub mod kubeconfig;
pub mod managed;
pub mod names;
pub mod node_selector;
pub mod node_volume;
pub mod object;
pub mod openapi;
pub mod patch;
mod path;
pub mod protobuf;
pub mod quantity;
pub mod quota;
pub mod registry;
pub mod resources;
pub mod schema;
pub mod selector;
pub mod status;
pub mod strategy;
pub mod table;
pub mod taint;
pub mod time_zone;
pub mod version;
pub mod zpages;

#[cfg(test)]
mod bad_input;
#[cfg(test)]
mod reference;
