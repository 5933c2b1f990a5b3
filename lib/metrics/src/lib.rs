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
pub use histogram::{default_histogram, doubling_histogram, histogram_family};
pub use runtime::{GO_VERSION, TaskStats, set_task_stats_source};
pub use text::{MEDIA_TYPE, encode_registry};
