//! Request handlers, one module per kind of request: each turns a [`Call`](crate::call::Call) into
//! a response or a Status.
//!
//! All reads and writes go through [`crate::storage`]. Pure functions decide what may be written.

mod allocation;
pub mod apply;
pub mod binding;
pub mod body;
mod change;
pub mod component_status;
pub mod delete;
pub mod encode;
pub mod health;
mod hooks;
mod options;
pub mod ownership;
pub mod paths;
mod pod_status;
pub mod read;
mod reduced_pod;
pub mod scale;
pub mod watch;
pub mod write;
pub mod yaml;
mod zpages;

#[cfg(test)]
mod tests;
