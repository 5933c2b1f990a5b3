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

fn durations() -> Histogram {
    Histogram::new([0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0])
}

static REQUESTS: LazyLock<Family<RequestLabels, Counter>> = LazyLock::new(Family::default);
static REQUEST_SECONDS: LazyLock<Durations> =
    LazyLock::new(|| Durations::new_with_constructor(durations));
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
    registry.register_collector(Box::new(Queues));
}

pub(crate) fn count_request<T>(method: &Method, result: &Result<T, Error>, took: Duration) {
    let code = match result {
        Ok(_) => "200".to_owned(),
        Err(Error::Status(status)) => status.code.to_string(),
        Err(_) => "<error>".to_owned(),
    };
    REQUESTS.get_or_create(&RequestLabels { code, method: method.to_string() }).inc();
    REQUEST_SECONDS
        .get_or_create(&VerbLabels { verb: method.to_string() })
        .observe(took.as_secs_f64());
}

/// Metrics shared by all work queues with the same name.
pub(crate) struct QueueMetrics {
    adds: Counter,
    retries: Counter,
    waits: Histogram,
    work: Histogram,
    now: Mutex<QueueGauges>,
}

#[derive(Default)]
struct QueueGauges {
    depth: i64,
    /// Start times of the work in progress, at most one per worker.
    began: Vec<Instant>,
}

impl QueueMetrics {
    /// Returns the metrics for a queue name, creating them on first use.
    pub(crate) fn of(queue: &'static str) -> Arc<Self> {
        Arc::clone(QUEUES.lock().entry(queue).or_insert_with(|| {
            // From ten nanoseconds to ten seconds.
            let seconds = || Histogram::new((-8..=1).map(|power| 10_f64.powi(power)));
            let adds = Counter::default();
            let retries = Counter::default();
            let now = Mutex::default();
            Arc::new(Self { adds, retries, waits: seconds(), work: seconds(), now })
        }))
    }

    pub(crate) fn added(&self) {
        self.adds.inc();
        self.now.lock().depth += 1;
    }

    pub(crate) fn retried(&self) {
        self.retries.inc();
    }

    /// Records that a key queued at `since` starts processing at `now`.
    pub(crate) fn begun(&self, since: Instant, now: Instant) {
        self.waits.observe(now.duration_since(since).as_secs_f64());
        let mut state = self.now.lock();
        state.depth -= 1;
        state.began.push(now);
    }

    /// Records the end of the work that started at `began`.
    pub(crate) fn ended(&self, began: Instant) {
        self.work.observe(began.elapsed().as_secs_f64());
        let mut state = self.now.lock();
        if let Some(index) = state.began.iter().position(|known| *known == began) {
            state.began.swap_remove(index);
        }
    }

    /// Removes a dropped queue's pending keys and in-progress work from the gauges.
    pub(crate) fn dropped(&self, keys: usize, began: impl Iterator<Item = Instant>) {
        let mut state = self.now.lock();
        state.depth -= i64::try_from(keys).unwrap_or(0);
        for one in began {
            if let Some(index) = state.began.iter().position(|known| *known == one) {
                state.began.swap_remove(index);
            }
        }
    }
}

/// Collects the metrics of all work queues in the process at scrape time.
#[derive(Debug)]
struct Queues;

impl Collector for Queues {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), FormatError> {
        let queues = QUEUES.lock().clone();
        type Part = fn(&QueueMetrics) -> &dyn EncodeMetric;
        let parts: [(&str, &str, Part); 4] = [
            ("workqueue_adds", "Number of keys added to the work queue", |tally| &tally.adds),
            ("workqueue_retries", "Number of keys requeued after a failure", |tally| {
                &tally.retries
            }),
            (
                "workqueue_queue_duration_seconds",
                "Seconds a key waits in the work queue",
                |tally| &tally.waits,
            ),
            ("workqueue_work_duration_seconds", "Seconds spent processing a key", |tally| {
                &tally.work
            }),
        ];
        for (name, help, part) in parts {
            let Some(kind) = queues.values().next().map(|tally| part(tally).metric_type()) else {
                return Ok(());
            };
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            for (queue, tally) in &queues {
                part(tally).encode(family.encode_family(&[("name", *queue)])?)?;
            }
        }
        type Figure = fn(&QueueGauges) -> f64;
        let metrics: [(&str, &str, Figure); 3] = [
            ("workqueue_depth", "Current depth of the work queue", |now| now.depth as f64),
            (
                "workqueue_unfinished_work_seconds",
                "Seconds of work in progress, summed over all workers",
                |now| now.began.iter().map(|began| began.elapsed().as_secs_f64()).sum(),
            ),
            (
                "workqueue_longest_running_processor_seconds",
                "Seconds the longest running worker has spent on its key",
                |now| {
                    now.began.iter().map(|began| began.elapsed().as_secs_f64()).fold(0.0, f64::max)
                },
            ),
        ];
        for (name, help, figure) in metrics {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (queue, tally) in &queues {
                ConstGauge::new(figure(&tally.now.lock()))
                    .encode(family.encode_family(&[("name", *queue)])?)?;
            }
        }
        Ok(())
    }
}
