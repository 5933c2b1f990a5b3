//! Built-in `metrics.k8s.io`: node and pod resource usage for `kubectl top` and autoscalers,
//! without metrics-server.
//!
//! [`collect`] scrapes the kubelets' counters on demand, [`rates`] computes the usage between two
//! readings, and [`handler`] serves it as NodeMetrics and PodMetrics. An installed metrics-server
//! takes over the group through its APIService. Invariant: nothing is scraped while there are no
//! requests, and an unresponsive node delays a response only until the scrape times out.
//! <https://kubernetes.io/docs/tasks/debug/debug-cluster/resource-metrics-pipeline/>

pub mod api;
mod collect;
mod handler;
mod rates;
mod readings;

pub use api::extension;
pub use collect::Collector;
pub use handler::handle;
