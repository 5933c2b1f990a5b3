//! Metrics in the form that Kubernetes and etcd components serve.
//!
//! Encodes registries in the Prometheus text format, and provides the process metrics and the
//! histogram and counter types that several crates share.

mod bare;
mod durations;
mod histogram;
pub mod process;
mod runtime;
mod text;

pub use bare::BareCounter;
pub use durations::Durations;
pub use histogram::{doubling, histograms, usual};
pub use runtime::{GO_VERSION, Tasks, count_tasks_by};
pub use text::{MEDIA_TYPE, text};
