//! Request and work queue metrics, under client-go's names.

use std::{
    collections::BTreeMap,
    fmt::Error as FormatError,
    sync::{Arc, LazyLock},
    time::Duration,
};

use http::Method;
use parking_lot::Mutex;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric},
    metrics::{
        MetricType, counter::Counter, family::Family, gauge::ConstGauge, histogram::Histogram,
    },
    registry::Registry,
};
use tokio::time::Instant;

use crate::error::Error;

/// Labels of `rest_client_requests_total`.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RequestLabels {
    code: String,
    method: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct VerbLabels {
    verb: String,
}

type Durations = Family<VerbLabels, Histogram, fn() -> Histogram>;

fn duration_histogram() -> Histogram {
    Histogram::new([0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0])
}

static REQUESTS: LazyLock<Family<RequestLabels, Counter>> = LazyLock::new(Family::default);
static REQUEST_SECONDS: LazyLock<Durations> =
    LazyLock::new(|| Durations::new_with_constructor(duration_histogram));
static QUEUES: LazyLock<Mutex<BTreeMap<&'static str, Arc<QueueMetrics>>>> =
    LazyLock::new(Mutex::default);

/// Registers the request and work queue metrics for `/metrics`.
pub fn register(registry: &mut Registry) {
    registry.register(
        "rest_client_requests",
        "Number of requests to the API server by status code",
        REQUESTS.clone(),
    );
    registry.register(
        "rest_client_request_duration_seconds",
        "Request latency in seconds",
        REQUEST_SECONDS.clone(),
    );
    registry.register_collector(Box::new(QueueCollector));
}

pub(crate) fn count_request<T>(method: &Method, result: &Result<T, Error>, latency: Duration) {
    let code = match result {
        Ok(_) => "200".to_owned(),
        Err(Error::Status(status)) => status.code.to_string(),
        Err(_) => "<error>".to_owned(),
    };
    REQUESTS.get_or_create(&RequestLabels { code, method: method.to_string() }).inc();
    REQUEST_SECONDS
        .get_or_create(&VerbLabels { verb: method.to_string() })
        .observe(latency.as_secs_f64());
}

/// Metrics shared by all work queues with the same name.
pub(crate) struct QueueMetrics {
    adds: Counter,
    retries: Counter,
    queue_duration: Histogram,
    work_duration: Histogram,
    gauges: Mutex<QueueGauges>,
}

#[derive(Default)]
struct QueueGauges {
    depth: i64,
    /// Start times of the work in progress, at most one per worker.
    start_times: Vec<Instant>,
}

impl QueueMetrics {
    /// Returns the metrics for a queue name, creating them on first use.
    pub(crate) fn for_queue(queue: &'static str) -> Arc<Self> {
        Arc::clone(QUEUES.lock().entry(queue).or_insert_with(|| {
            // From ten nanoseconds to ten seconds.
            let seconds = || Histogram::new((-8..=1).map(|power| 10_f64.powi(power)));
            let adds = Counter::default();
            let retries = Counter::default();
            let gauges = Mutex::default();
            Arc::new(Self {
                adds,
                retries,
                queue_duration: seconds(),
                work_duration: seconds(),
                gauges,
            })
        }))
    }

    pub(crate) fn record_add(&self) {
        self.adds.inc();
        self.gauges.lock().depth += 1;
    }

    pub(crate) fn record_retry(&self) {
        self.retries.inc();
    }

    /// Records that a key queued at `queued_at` starts processing at `now`.
    pub(crate) fn record_start(&self, queued_at: Instant, now: Instant) {
        self.queue_duration.observe(now.duration_since(queued_at).as_secs_f64());
        let mut gauges = self.gauges.lock();
        gauges.depth -= 1;
        gauges.start_times.push(now);
    }

    /// Records the end of the work that started at `started_at`.
    pub(crate) fn record_done(&self, started_at: Instant) {
        self.work_duration.observe(started_at.elapsed().as_secs_f64());
        let mut gauges = self.gauges.lock();
        if let Some(index) = gauges.start_times.iter().position(|start| *start == started_at) {
            gauges.start_times.swap_remove(index);
        }
    }

    /// Removes a dropped queue's pending keys and in-progress work from the gauges.
    pub(crate) fn record_drop(&self, keys: usize, start_times: impl Iterator<Item = Instant>) {
        let mut gauges = self.gauges.lock();
        gauges.depth -= i64::try_from(keys).unwrap_or(0);
        for started_at in start_times {
            if let Some(index) = gauges.start_times.iter().position(|start| *start == started_at) {
                gauges.start_times.swap_remove(index);
            }
        }
    }
}

/// Collects the metrics of all work queues in the process at scrape time.
#[derive(Debug)]
struct QueueCollector;

impl Collector for QueueCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), FormatError> {
        let queues = QUEUES.lock().clone();
        type MetricAccessor = fn(&QueueMetrics) -> &dyn EncodeMetric;
        let accessors: [(&str, &str, MetricAccessor); 4] = [
            ("workqueue_adds", "Number of keys added to the work queue", |metrics| &metrics.adds),
            ("workqueue_retries", "Number of keys requeued after a failure", |metrics| {
                &metrics.retries
            }),
            (
                "workqueue_queue_duration_seconds",
                "Seconds a key waits in the work queue",
                |metrics| &metrics.queue_duration,
            ),
            ("workqueue_work_duration_seconds", "Seconds spent processing a key", |metrics| {
                &metrics.work_duration
            }),
        ];
        for (name, help, accessor) in accessors {
            let Some(kind) = queues.values().next().map(|metrics| accessor(metrics).metric_type())
            else {
                return Ok(());
            };
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            for (queue, metrics) in &queues {
                accessor(metrics).encode(family.encode_family(&[("name", *queue)])?)?;
            }
        }
        type GaugeValue = fn(&QueueGauges) -> f64;
        let gauges: [(&str, &str, GaugeValue); 3] = [
            ("workqueue_depth", "Current depth of the work queue", |gauges| gauges.depth as f64),
            (
                "workqueue_unfinished_work_seconds",
                "Seconds of work in progress, summed over all workers",
                |gauges| {
                    gauges
                        .start_times
                        .iter()
                        .map(|started_at| started_at.elapsed().as_secs_f64())
                        .sum()
                },
            ),
            (
                "workqueue_longest_running_processor_seconds",
                "Seconds the longest running worker has spent on its key",
                |gauges| {
                    gauges
                        .start_times
                        .iter()
                        .map(|started_at| started_at.elapsed().as_secs_f64())
                        .fold(0.0, f64::max)
                },
            ),
        ];
        for (name, help, gauge_value) in gauges {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (queue, metrics) in &queues {
                ConstGauge::new(gauge_value(&metrics.gauges.lock()))
                    .encode(family.encode_family(&[("name", *queue)])?)?;
            }
        }
        Ok(())
    }
}
