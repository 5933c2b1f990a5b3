//! Latency histograms for hot paths. Unlike with prometheus-client's histograms, threads record
//! without blocking each other.

use std::fmt::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::{MetricType, TypedMetric};

/// A histogram of durations; clones share it.
///
/// The name is part of the public API of `kontiki-store`.
#[derive(Clone, Debug)]
pub struct Durations(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// The first upper bound, in nanoseconds.
    first_bound: u64,
    /// Non-cumulative count per bucket. The last bucket is `+Inf`.
    counts: Box<[AtomicU64]>,
    nanoseconds: AtomicU64,
}

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl Durations {
    /// Creates a histogram with `count` exponential buckets, starting at `first_bound` with a
    /// factor of 2.
    #[must_use]
    pub fn doubling(first_bound: Duration, count: u16) -> Self {
        let counts = (0..=count).map(|_| AtomicU64::new(0)).collect();
        Self(Arc::new(Shared {
            first_bound: nanoseconds(first_bound).max(1),
            counts,
            nanoseconds: AtomicU64::new(0),
        }))
    }

    pub fn observe(&self, duration: Duration) {
        let shared = &*self.0;
        let nanos = nanoseconds(duration);
        // The bucket index is the number of doublings from the first bound to the duration.
        let doublings =
            nanos.div_ceil(shared.first_bound).max(1).next_power_of_two().trailing_zeros() as usize;
        if let Some(count) = shared.counts.get(doublings.min(shared.counts.len() - 1)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        shared.nanoseconds.fetch_add(nanos, Ordering::Relaxed);
    }
}

impl TypedMetric for Durations {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for Durations {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), Error> {
        let shared = &*self.0;
        let seconds = |nanoseconds: u64| Duration::from_nanos(nanoseconds).as_secs_f64();
        let bounds =
            std::iter::successors(Some(seconds(shared.first_bound)), |bound| Some(bound * 2.0));
        let counts = shared.counts.iter().map(|count| count.load(Ordering::Relaxed));
        let mut buckets: Vec<(f64, u64)> = bounds.zip(counts).collect();
        if let Some((bound, _)) = buckets.last_mut() {
            *bound = f64::INFINITY;
        }
        let count = buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(
            seconds(shared.nanoseconds.load(Ordering::Relaxed)),
            count,
            &buckets,
            None,
        )
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::registry::Registry;

    use super::*;
    use crate::doubling_histogram;

    #[test]
    fn encoding_matches_prometheus_client_histogram() {
        let actual = Durations::doubling(Duration::from_micros(100), 5);
        let reference = doubling_histogram(0.0001, 5);
        for microseconds in [0, 1, 99, 100, 101, 200, 300, 1600, 1601, 5_000_000] {
            let duration = Duration::from_micros(microseconds);
            actual.observe(duration);
            reference.observe(duration.as_secs_f64());
        }
        let encode = |register: &dyn Fn(&mut Registry)| {
            let mut registry = Registry::default();
            register(&mut registry);
            crate::encode_registry(&registry).unwrap_or_default()
        };
        let actual = encode(&|registry| registry.register("seconds", "Seconds", actual.clone()));
        assert_eq!(
            actual,
            encode(&|registry| registry.register("seconds", "Seconds", reference.clone()))
        );
        assert!(actual.contains("seconds_bucket{le=\"0.0001\"} 4\n"), "{actual}");
    }
}
