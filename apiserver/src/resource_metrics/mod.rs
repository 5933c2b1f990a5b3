//! Built-in `metrics.k8s.io`: node and pod resource usage for `kubectl top` and autoscalers, without metrics-server.
//!
//! In: the kubelets' counters, scraped on demand ([`collect`]). Out: NodeMetrics and PodMetrics: rates between two readings
//! ([`rates`]), in the API's formats ([`handler`]). An installed metrics-server takes over the group through its APIService.
//! Invariant: nothing is scraped while there are no requests, and no response waits for an unresponsive node.
//! <https://kubernetes.io/docs/tasks/debug/debug-cluster/resource-metrics-pipeline/>

pub mod api;
mod collect;
mod handler;
mod rates;
mod readings;

pub use api::extension;
pub use collect::Collector;
pub use handler::answer;
