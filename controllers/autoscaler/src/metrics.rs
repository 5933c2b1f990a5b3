//! Metrics, under the names of the Kubernetes cluster autoscaler. Only the leader has gauges.

use std::{sync::LazyLock, time::Duration};

use jiff::Timestamp;
use kontiki_metrics::{BareCounter, doubling_histogram, histogram_family};
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use crate::{
    plan::Statistics,
    state::{RemovalReason, State},
};

type Label = [(&'static str, &'static str); 1];
type GroupLabel = [(&'static str, String); 1];

#[derive(Default)]
struct Metrics {
    safe_to_autoscale: Gauge,
    unschedulable_pods: Gauge,
    unneeded_nodes: Gauge,
    max_nodes: Gauge,
    nodes: Family<Label, Gauge>,
    groups: Family<Label, Gauge>,
    last_activity: Family<Label, Gauge>,
    group_min: Family<GroupLabel, Gauge>,
    group_max: Family<GroupLabel, Gauge>,
    group_target: Family<GroupLabel, Gauge>,
    errors: Family<Label, Counter>,
    scaled_up: Counter,
    scaled_down: Family<Label, Counter>,
    failed_scale_ups: Family<Label, Counter>,
    evicted: Counter,
    unregistered_removed: BareCounter,
}

static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::default);
static DURATIONS: LazyLock<Family<Label, Histogram>> =
    LazyLock::new(|| histogram_family(|| doubling_histogram(0.001, 15)));

/// Adds the autoscaler's metrics to a registry.
pub fn register(registry: &mut Registry) {
    let registry = registry.sub_registry_with_prefix("cluster_autoscaler");
    let metrics = &*METRICS;
    for (name, help, gauge) in [
        (
            "cluster_safe_to_autoscale",
            "1 if the cluster is healthy enough for autoscaling",
            &metrics.safe_to_autoscale,
        ),
        ("unschedulable_pods_count", "Unschedulable pods", &metrics.unschedulable_pods),
        ("unneeded_nodes_count", "Nodes that are currently unneeded", &metrics.unneeded_nodes),
        ("max_nodes_count", "Sum of the maximum sizes of all node groups", &metrics.max_nodes),
    ] {
        registry.register(name, help, gauge.clone());
    }
    registry.register("nodes_count", "Nodes, by state", metrics.nodes.clone());
    registry.register("node_groups_count", "Node groups", metrics.groups.clone());
    registry.register("last_activity", "Unix time of the last pass", metrics.last_activity.clone());
    registry.register(
        "node_group_min_count",
        "Minimum size of a node group",
        metrics.group_min.clone(),
    );
    registry.register(
        "node_group_max_count",
        "Maximum size of a node group",
        metrics.group_max.clone(),
    );
    registry.register(
        "node_group_target_count",
        "Target size of a node group",
        metrics.group_target.clone(),
    );
    registry.register("errors", "Errors, by type", metrics.errors.clone());
    registry.register("scaled_up_nodes", "Nodes that were requested", metrics.scaled_up.clone());
    registry.register(
        "scaled_down_nodes",
        "Nodes that were removed, by reason",
        metrics.scaled_down.clone(),
    );
    registry.register(
        "failed_scale_ups",
        "Failed scale-ups, by reason",
        metrics.failed_scale_ups.clone(),
    );
    registry.register("evicted_pods", "Pods that were evicted", metrics.evicted.clone());
    let unregistered = metrics.unregistered_removed.clone();
    registry.register(
        "old_unregistered_nodes_removed_count",
        "Machines that were deleted after failing to start",
        unregistered,
    );
    registry.register("function_duration_seconds", "Duration of a pass", DURATIONS.clone());
}

/// A counter increment.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum CounterEvent {
    ScaledUp(usize),
    /// Carries upstream's `reason` label.
    FailedScaleUp(&'static str),
    Removed(RemovalReason),
    Evicted,
    ProviderError,
    ApiError,
}

pub(crate) fn increment(event: CounterEvent) {
    let metrics = &*METRICS;
    let increment_labelled = |family: &Family<Label, Counter>, name, value| {
        family.get_or_create(&[(name, value)]).inc();
    };
    match event {
        CounterEvent::ScaledUp(nodes) => {
            metrics.scaled_up.inc_by(nodes as u64);
        }
        CounterEvent::FailedScaleUp(reason) => {
            increment_labelled(&metrics.failed_scale_ups, "reason", reason);
        }
        CounterEvent::Removed(RemovalReason::Empty) => {
            increment_labelled(&metrics.scaled_down, "reason", "empty");
        }
        CounterEvent::Removed(RemovalReason::Underutilized) => {
            increment_labelled(&metrics.scaled_down, "reason", "underutilized");
        }
        CounterEvent::Removed(RemovalReason::Unready) => {
            increment_labelled(&metrics.scaled_down, "reason", "unready");
        }
        CounterEvent::Removed(RemovalReason::FailedToStart) => metrics.unregistered_removed.inc(),
        CounterEvent::Evicted => {
            metrics.evicted.inc();
        }
        CounterEvent::ProviderError => {
            increment_labelled(&metrics.errors, "type", "cloudProviderError");
        }
        CounterEvent::ApiError => increment_labelled(&metrics.errors, "type", "apiCallError"),
    }
}

/// Publishes the result of a pass.
pub(crate) fn record(state: &State, statistics: &Statistics, duration: Duration) {
    set_gauges(state, statistics);
    METRICS.last_activity.get_or_create(&[("activity", "main")]).set(Timestamp::now().as_second());
    DURATIONS.get_or_create(&[("function", "main")]).observe(duration.as_secs_f64());
}

/// Resets the gauges when leadership ends, so that a sum over the servers is the leader's value.
pub(crate) fn clear() {
    set_gauges(&State::default(), &Statistics::default());
}

fn set_gauges(state: &State, statistics: &Statistics) {
    let metrics = &*METRICS;
    let set = |gauge: &Gauge, value: usize| gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
    set(&metrics.safe_to_autoscale, usize::from(statistics.is_safe));
    set(&metrics.unschedulable_pods, statistics.unschedulable_pods);
    set(&metrics.unneeded_nodes, statistics.unneeded_nodes);
    set(&metrics.max_nodes, state.groups.values().map(|group| group.max_size).sum());
    set(&metrics.groups.get_or_create(&[("node_group_type", "autoscaled")]), state.groups.len());
    for (name, nodes) in [
        ("ready", statistics.ready),
        ("unready", statistics.unready),
        ("notStarted", statistics.not_started),
    ] {
        set(&metrics.nodes.get_or_create(&[("state", name)]), nodes);
    }
    [&metrics.group_min, &metrics.group_max, &metrics.group_target]
        .into_iter()
        .for_each(Family::clear);
    for (name, group) in &state.groups {
        // The encoder does not escape label values, and a provider's IDs are arbitrary.
        let label = [("node_group", name.replace(['"', '\\', '\n'], "_"))];
        set(&metrics.group_min.get_or_create(&label), group.min_size);
        set(&metrics.group_max.get_or_create(&label), group.max_size);
        set(&metrics.group_target.get_or_create(&label), group.remaining_size());
    }
}
