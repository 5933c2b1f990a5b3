//! API Priority and Fairness metrics, under kube-apiserver's names.

use std::time::Duration;

use kontiki_metrics::histogram_family;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use super::{config::Classification, level::RejectionReason};
use crate::metrics::InFlight;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Labels {
    priority_level: String,
    flow_schema: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct WaitLabels {
    execute: bool,
    #[prometheus(flatten)]
    flow: Labels,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RejectionLabels {
    priority_level: String,
    flow_schema: String,
    reason: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct LevelLabels {
    priority_level: String,
}

impl Labels {
    fn new(class: &Classification) -> Self {
        Self { priority_level: class.level.clone(), flow_schema: class.schema.clone() }
    }
}

/// Counts a request and its seats as executing until dropped.
pub struct ExecutionGuard {
    _executing: InFlight,
    seats_gauge: Gauge,
    seats: u32,
}

impl Drop for ExecutionGuard {
    fn drop(&mut self) {
        self.seats_gauge.dec_by(self.seats.into());
    }
}

/// Request counts of one priority level.
#[derive(Debug, Default)]
pub struct LevelCounts {
    /// Number of requests currently executing. The other fields are cumulative.
    pub executing: i64,
    pub dispatched: u64,
    /// Rejected because of a full queue or the concurrency limit.
    pub rejected: u64,
    /// Timed out while queued.
    pub timed_out: u64,
    /// Cancelled by the client while queued.
    pub cancelled: u64,
}

pub struct Metrics {
    dispatched: Family<Labels, Counter>,
    rejected: Family<RejectionLabels, Counter>,
    executing: Family<Labels, Gauge>,
    seats: Family<Labels, Gauge>,
    waiting: Family<Labels, Gauge>,
    wait_duration: Family<WaitLabels, Histogram>,
    nominal: Family<LevelLabels, Gauge>,
}

impl Metrics {
    pub fn register(registry: &mut Registry) -> Self {
        const BUCKETS: [f64; 13] =
            [0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0];
        let metrics = Self {
            dispatched: Family::default(),
            rejected: Family::default(),
            executing: Family::default(),
            seats: Family::default(),
            waiting: Family::default(),
            wait_duration: histogram_family(|| Histogram::new(BUCKETS)),
            nominal: Family::default(),
        };
        let name = |name: &str| format!("apiserver_flowcontrol_{name}");
        registry.register(
            name("dispatched_requests"),
            "Requests dispatched for execution",
            metrics.dispatched.clone(),
        );
        registry.register(name("rejected_requests"), "Requests rejected", metrics.rejected.clone());
        registry.register(
            name("current_executing_requests"),
            "Requests currently executing",
            metrics.executing.clone(),
        );
        registry.register(
            name("current_executing_seats"),
            "Seats occupied by executing requests",
            metrics.seats.clone(),
        );
        registry.register(
            name("current_inqueue_requests"),
            "Requests currently queued",
            metrics.waiting.clone(),
        );
        registry.register(
            name("request_wait_duration_seconds"),
            "Time that requests spend queued",
            metrics.wait_duration.clone(),
        );
        registry.register(
            name("nominal_limit_seats"),
            "Nominal number of seats of a priority level",
            metrics.nominal.clone(),
        );
        metrics
    }

    pub fn set_nominal_seats(&self, level: &str, seats: u32) {
        self.nominal
            .get_or_create(&LevelLabels { priority_level: level.to_owned() })
            .set(i64::from(seats));
    }

    /// Counts a request as queued until the returned guard is dropped.
    pub fn track_queued(&self, class: &Classification) -> InFlight {
        InFlight::start(&self.waiting.get_or_create(&Labels::new(class)))
    }

    /// Records a dispatch, and counts the request as executing until the returned guard is dropped.
    pub fn record_dispatch(
        &self,
        class: &Classification,
        seats: u32,
        wait_duration: Duration,
    ) -> ExecutionGuard {
        let flow = Labels::new(class);
        self.dispatched.get_or_create(&flow).inc();
        let executing = InFlight::start(&self.executing.get_or_create(&flow));
        let seats_gauge = self.seats.get_or_create(&flow).clone();
        seats_gauge.inc_by(seats.into());
        self.wait_duration
            .get_or_create(&WaitLabels { execute: true, flow })
            .observe(wait_duration.as_secs_f64());
        ExecutionGuard { _executing: executing, seats_gauge, seats }
    }

    /// Sums a priority level's request counts over the given FlowSchemas.
    pub fn level_counts<'a>(
        &self,
        level: &str,
        schemas: impl Iterator<Item = &'a str>,
    ) -> LevelCounts {
        let mut counts = LevelCounts::default();
        for schema in schemas {
            let flow = Labels { priority_level: level.to_owned(), flow_schema: schema.to_owned() };
            let rejected = |reason: RejectionReason| {
                let priority_level = level.to_owned();
                let flow_schema = schema.to_owned();
                let labels =
                    RejectionLabels { priority_level, flow_schema, reason: reason.label() };
                self.rejected.get(&labels).map_or(0, |counter| counter.get())
            };
            counts.executing += self.executing.get(&flow).map_or(0, |gauge| gauge.get());
            counts.dispatched += self.dispatched.get(&flow).map_or(0, |counter| counter.get());
            counts.rejected +=
                rejected(RejectionReason::QueueFull) + rejected(RejectionReason::ConcurrencyLimit);
            counts.timed_out += rejected(RejectionReason::TimeOut);
            counts.cancelled += rejected(RejectionReason::Cancelled);
        }
        counts
    }

    pub fn record_rejection(
        &self,
        class: &Classification,
        reason: RejectionReason,
        wait_duration: Duration,
    ) {
        let priority_level = class.level.clone();
        let flow_schema = class.schema.clone();
        self.rejected
            .get_or_create(&RejectionLabels { priority_level, flow_schema, reason: reason.label() })
            .inc();
        self.wait_duration
            .get_or_create(&WaitLabels { execute: false, flow: Labels::new(class) })
            .observe(wait_duration.as_secs_f64());
    }
}
