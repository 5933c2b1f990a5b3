//! API server metrics, under kube-apiserver's names so that existing dashboards and alerts work.
//! <https://kubernetes.io/docs/reference/instrumentation/metrics/>

pub(crate) mod admission;
pub(crate) mod cel;
pub(crate) mod features;
pub(crate) mod objects;
pub(crate) mod pods;
pub(crate) mod reloads;
pub(crate) mod requests;
pub(crate) mod store;

pub use requests::Requests;

use prometheus_client::metrics::gauge::Gauge;

/// Increments a gauge until dropped.
pub(crate) struct InFlight(Gauge);

impl InFlight {
    pub(crate) fn start(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.dec();
    }
}
