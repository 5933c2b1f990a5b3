//! Request handlers, one module per kind of request: each turns a [`Call`](crate::call::Call) into
//! a response or a Status.
//!
//! All reads and writes go through [`crate::storage`]. Pure functions decide what may be written.

mod allocation;
pub mod apply;
pub mod binding;
pub mod body;
pub mod component_status;
pub mod delete;
pub mod encode;
pub mod health;
mod hooks;
pub mod managed_fields;
pub mod non_resource;
mod options;
mod pod_status;
pub mod read;
mod reduced_pod;
pub mod scale;
mod update_attempt;
pub mod watch;
pub mod write;
pub mod yaml;
mod zpages;

#[cfg(test)]
mod tests;
