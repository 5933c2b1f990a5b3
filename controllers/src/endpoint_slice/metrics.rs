//! Metrics of the EndpointSlice controller, under kube-controller-manager's names.

use std::{collections::HashMap, sync::LazyLock};

use kontiki_client::reflector::ObjectKey;
use kontiki_metrics::{BareCounter, doubling};
use parking_lot::Mutex;
use prometheus_client::{
    metrics::{family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use super::arrange::{Arrangement, ENDPOINTS_MAX, Group};

/// The only label of a metric, and its value.
type Label = [(&'static str, &'static str); 1];

static ADDED: LazyLock<Histogram> = LazyLock::new(|| doubling(2.0, 15));
static REMOVED: LazyLock<Histogram> = LazyLock::new(|| doubling(2.0, 15));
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
pub(super) fn min_slices(groups: &[Group]) -> usize {
    groups.iter().map(|group| group.endpoints.len().div_ceil(ENDPOINTS_MAX)).sum::<usize>().max(1)
}

/// Records a Service's arrangement. `least` is the minimum number of slices that it needs.
pub(super) fn arranged(service: ObjectKey, arrangement: &Arrangement, least: usize) {
    let create = &arrangement.create;
    let keep = &arrangement.keep;
    let endpoints = create
        .iter()
        .map(|group| &group.endpoints)
        .chain(keep.iter().map(|(_, endpoints)| endpoints));
    set(service, Some([endpoints.map(Vec::len).sum(), create.len() + keep.len(), least]));
    ADDED.observe(arrangement.added as f64);
    REMOVED.observe(arrangement.removed as f64);
}

/// Removes a Service's contribution from the gauges.
pub(super) fn forget(service: ObjectKey) {
    set(service, None);
}

/// Resets the gauges when this process stops leading.
pub(super) fn forget_all() {
    let services: Vec<_> = SERVICES.lock().keys().cloned().collect();
    services.into_iter().for_each(forget);
}

fn set(service: ObjectKey, now: Option<[usize; 3]>) {
    let mut services = SERVICES.lock();
    let before = match now {
        Some(now) => services.insert(service, now),
        None => services.remove(&service),
    };
    let now = now.unwrap_or_default();
    let before = before.unwrap_or_default();
    for (gauge, (now, before)) in
        [&ENDPOINTS, &SLICES, &SLICES_DESIRED].into_iter().zip(now.into_iter().zip(before))
    {
        gauge.inc_by(now as i64 - before as i64);
    }
}

/// Counts a slice write: `create`, `update` or `delete`.
pub(super) fn changed(operation: &'static str) {
    CHANGES.get_or_create(&[("operation", operation)]).inc();
}

/// Counts a finished Service sync.
pub(super) fn synced(succeeded: bool) {
    SYNCS.get_or_create(&[("result", if succeeded { "success" } else { "error" })]).inc();
}
