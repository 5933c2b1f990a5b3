//! Auditing: records requests according to a policy, as JSON lines in a file and as batches sent to
//! a webhook.
//!
//! In: a request at each audit stage. Out: `audit.k8s.io/v1` Events. Invariant: recording never
//! blocks a request. <https://kubernetes.io/docs/tasks/debug/debug-cluster/audit/>

mod entry;
mod event;
mod file;
mod log;
mod policy;
mod request;
pub mod webhook;

pub use entry::{EarlyAnnotations, Entry};
pub use event::Record;
pub use file::FileSettings;
pub use log::Log;
pub use policy::{Level, Policy, PolicyError, Stage};
pub(crate) use request::{ensure_audit_id, record_body, record_response, set_audit_id};

#[cfg(test)]
mod tests;
