//! Pod lifecycle on this node: one worker per pod, from binding until cleanup is complete.
//!
//! From the API's pods, the runtime's state and probe results, workers produce sandboxes,
//! containers, statuses and events. A worker observes, plans ([`plan`], pure), acts, reports
//! ([`status`], pure) and waits for the next event. Invariant: a pod is deleted from the API only
//! after all its containers are gone.

mod actions;
mod admission;
mod allocation;
mod anonymous;
pub mod back_off;
mod claim_guard;
mod claim_users;
mod cleanup;
pub mod config;
pub mod counters;
mod crash_loop;
pub mod downward;
mod drivers;
pub mod enums;
mod env_file;
pub mod environment;
mod handle;
pub(crate) mod hooks;
mod launch;
mod limits;
mod log_links;
pub mod lost_containers;
mod manager;
pub mod model;
mod mounts;
mod names;
pub mod plan;
mod pod_list;
mod preemption;
mod probing;
mod pull;
mod qos_cgroups;
mod reporter;
pub(crate) mod resize;
mod restart;
mod selection;
pub mod status;
mod status_update;
pub(crate) mod stopping;
mod sync_loop;
mod teardown;
mod termination_message;
mod worker;

pub use self::{drivers::Drivers, handle::Handle, manager::Manager, pod_list::Pods};
