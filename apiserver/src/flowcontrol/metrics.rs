//! API Priority and Fairness metrics, under kube-apiserver's names.

use std::time::Duration;

use kontiki_metrics::histograms;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use super::{config::Class, level::Refusal};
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
struct RefusalLabels {
    priority_level: String,
    flow_schema: String,
    reason: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct LevelLabels {
    priority_level: String,
}

impl Labels {
    fn of(class: &Class) -> Self {
        Self { priority_level: class.level.clone(), flow_schema: class.schema.clone() }
    }
}

/// Counts a request and its seats as executing until dropped.
pub struct Seats {
    _executing: InFlight,
    taken: Gauge,
    seats: u32,
}

impl Drop for Seats {
    fn drop(&mut self) {
        self.taken.dec_by(self.seats.into());
    }
}

/// Request counts of one priority level.
#[derive(Debug, Default)]
pub struct Tally {
    /// Number of requests currently executing. The other fields are cumulative.
    pub executing: i64,
    pub dispatched: u64,
    /// Rejected because of a full queue or the concurrency limit.
    pub refused: u64,
    /// Timed out while queued.
    pub timed_out: u64,
    /// Cancelled by the client while queued.
    pub cancelled: u64,
}

pub struct Metrics {
    dispatched: Family<Labels, Counter>,
    refused: Family<RefusalLabels, Counter>,
    executing: Family<Labels, Gauge>,
    seats: Family<Labels, Gauge>,
    waiting: Family<Labels, Gauge>,
    waits: Family<WaitLabels, Histogram>,
    nominal: Family<LevelLabels, Gauge>,
}

impl Metrics {
    pub fn register(registry: &mut Registry) -> Self {
        const BUCKETS: [f64; 13] =
            [0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0];
        let metrics = Self {
            dispatched: Family::default(),
            refused: Family::default(),
            executing: Family::default(),
            seats: Family::default(),
            waiting: Family::default(),
            waits: histograms(|| Histogram::new(BUCKETS)),
            nominal: Family::default(),
        };
        let name = |name: &str| format!("apiserver_flowcontrol_{name}");
        registry.register(
            name("dispatched_requests"),
            "Requests dispatched for execution",
            metrics.dispatched.clone(),
        );
        registry.register(name("rejected_requests"), "Requests rejected", metrics.refused.clone());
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
            metrics.waits.clone(),
        );
        registry.register(
            name("nominal_limit_seats"),
            "Nominal number of seats of a priority level",
            metrics.nominal.clone(),
        );
        metrics
    }

    pub fn nominal(&self, level: &str, seats: u32) {
        self.nominal
            .get_or_create(&LevelLabels { priority_level: level.to_owned() })
            .set(i64::from(seats));
    }

    /// Counts a request as queued until the returned guard is dropped.
    pub fn waits(&self, class: &Class) -> InFlight {
        InFlight::begin(&self.waiting.get_or_create(&Labels::of(class)))
    }

    /// Records a dispatch, and counts the request as executing until the returned guard is dropped.
    pub fn dispatched(&self, class: &Class, seats: u32, waited: Duration) -> Seats {
        let flow = Labels::of(class);
        self.dispatched.get_or_create(&flow).inc();
        let executing = InFlight::begin(&self.executing.get_or_create(&flow));
        let taken = self.seats.get_or_create(&flow).clone();
        taken.inc_by(seats.into());
        self.waits.get_or_create(&WaitLabels { execute: true, flow }).observe(waited.as_secs_f64());
        Seats { _executing: executing, taken, seats }
    }

    /// Sums a priority level's request counts over the given FlowSchemas.
    pub fn tally<'a>(&self, level: &str, schemas: impl Iterator<Item = &'a str>) -> Tally {
        let mut tally = Tally::default();
        for schema in schemas {
            let flow = Labels { priority_level: level.to_owned(), flow_schema: schema.to_owned() };
            let refused = |refusal: Refusal| {
                let priority_level = level.to_owned();
                let flow_schema = schema.to_owned();
                let labels =
                    RefusalLabels { priority_level, flow_schema, reason: refusal.reason() };
                self.refused.get(&labels).map_or(0, |counter| counter.get())
            };
            tally.executing += self.executing.get(&flow).map_or(0, |gauge| gauge.get());
            tally.dispatched += self.dispatched.get(&flow).map_or(0, |counter| counter.get());
            tally.refused += refused(Refusal::QueueFull) + refused(Refusal::ConcurrencyLimit);
            tally.timed_out += refused(Refusal::TimeOut);
            tally.cancelled += refused(Refusal::Cancelled);
        }
        tally
    }

    pub fn refused(&self, class: &Class, refusal: Refusal, waited: Duration) {
        let priority_level = class.level.clone();
        let flow_schema = class.schema.clone();
        self.refused
            .get_or_create(&RefusalLabels { priority_level, flow_schema, reason: refusal.reason() })
            .inc();
        self.waits
            .get_or_create(&WaitLabels { execute: false, flow: Labels::of(class) })
            .observe(waited.as_secs_f64());
    }
}
