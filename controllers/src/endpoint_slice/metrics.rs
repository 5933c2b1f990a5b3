//! Metrics of the EndpointSlice controller, under kube-controller-manager's names.

use std::{collections::HashMap, sync::LazyLock};

use kontiki_client::reflector::ObjectKey;
use kontiki_metrics::{BareCounter, doubling_histogram};
use parking_lot::Mutex;
use prometheus_client::{
    metrics::{family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use super::plan::{ENDPOINTS_MAX, EndpointGroup, Plan};

/// The only label of a metric, and its value.
type Label = [(&'static str, &'static str); 1];

static ADDED: LazyLock<Histogram> = LazyLock::new(|| doubling_histogram(2.0, 15));
static REMOVED: LazyLock<Histogram> = LazyLock::new(|| doubling_histogram(2.0, 15));
static CHANGES: LazyLock<Family<Label, BareCounter>> = LazyLock::new(Family::default);
static SYNCS: LazyLock<Family<Label, BareCounter>> = LazyLock::new(Family::default);
static ENDPOINTS: LazyLock<Gauge> = LazyLock::new(Gauge::default);
static SLICES: LazyLock<Gauge> = LazyLock::new(Gauge::default);
static SLICES_DESIRED: LazyLock<Gauge> = LazyLock::new(Gauge::default);
/// Each Service's contribution to `ENDPOINTS`, `SLICES` and `SLICES_DESIRED`, in that order.
static SERVICES: LazyLock<Mutex<HashMap<ObjectKey, [usize; 3]>>> = LazyLock::new(Mutex::default);

/// Registers the metrics for `/metrics`.
pub fn register(registry: &mut Registry) {
    let registry = registry.sub_registry_with_prefix("endpoint_slice_controller");
    registry.register(
        "endpoints_added_per_sync",
        "Number of endpoints added per Service sync",
        ADDED.clone(),
    );
    registry.register(
        "endpoints_removed_per_sync",
        "Number of endpoints removed per Service sync",
        REMOVED.clone(),
    );
    registry.register("changes", "EndpointSlices created, updated and deleted", CHANGES.clone());
    registry.register("syncs", "Number of Service syncs by result", SYNCS.clone());
    registry.register(
        "endpoints_desired",
        "Number of desired endpoints across all Services",
        ENDPOINTS.clone(),
    );
    registry.register(
        "num_endpoint_slices",
        "Number of EndpointSlices across all Services",
        SLICES.clone(),
    );
    registry.register(
        "desired_endpoint_slices",
        "Number of EndpointSlices needed if all were full",
        SLICES_DESIRED.clone(),
    );
}

/// The minimum number of slices for these endpoints. A Service without endpoints has one empty
/// slice.
pub(super) fn min_slices(groups: &[EndpointGroup]) -> usize {
    groups.iter().map(|group| group.endpoints.len().div_ceil(ENDPOINTS_MAX)).sum::<usize>().max(1)
}

/// Records a Service's plan. `min_slices` is the minimum number of slices that it needs.
pub(super) fn record_plan(service: ObjectKey, plan: &Plan, min_slices: usize) {
    let create = &plan.create;
    let keep = &plan.keep;
    let endpoints = create
        .iter()
        .map(|group| &group.endpoints)
        .chain(keep.iter().map(|(_, endpoints)| endpoints));
    update_gauges(
        service,
        Some([endpoints.map(Vec::len).sum(), create.len() + keep.len(), min_slices]),
    );
    ADDED.observe(plan.added as f64);
    REMOVED.observe(plan.removed as f64);
}

/// Removes a Service's contribution from the gauges.
pub(super) fn remove_service(service: ObjectKey) {
    update_gauges(service, None);
}

/// Resets the gauges when this process stops leading.
pub(super) fn remove_all_services() {
    let services: Vec<_> = SERVICES.lock().keys().cloned().collect();
    services.into_iter().for_each(remove_service);
}

fn update_gauges(service: ObjectKey, current: Option<[usize; 3]>) {
    let mut services = SERVICES.lock();
    let previous = match current {
        Some(current) => services.insert(service, current),
        None => services.remove(&service),
    };
    let current = current.unwrap_or_default();
    let previous = previous.unwrap_or_default();
    for (gauge, (current, previous)) in
        [&ENDPOINTS, &SLICES, &SLICES_DESIRED].into_iter().zip(current.into_iter().zip(previous))
    {
        gauge.inc_by(current as i64 - previous as i64);
    }
}

/// Counts a slice write: `create`, `update` or `delete`.
pub(super) fn record_change(operation: &'static str) {
    CHANGES.get_or_create(&[("operation", operation)]).inc();
}

/// Counts a finished Service sync.
pub(super) fn record_sync(succeeded: bool) {
    SYNCS.get_or_create(&[("result", if succeeded { "success" } else { "error" })]).inc();
}
