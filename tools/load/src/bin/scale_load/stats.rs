//! Counters and latency histograms of one phase. Their size does not depend on the number of
//! samples.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;

/// Ratio between the bounds of adjacent buckets. A reported quantile is therefore at most 2% too
/// high.
const BUCKET_RATIO: f64 = 1.02;

/// Durations in logarithmic buckets.
#[derive(Default)]
pub struct Histogram {
    buckets: BTreeMap<i32, u64>,
    pub count: u64,
    pub max: Duration,
}

impl Histogram {
    pub fn record(&mut self, duration: Duration) {
        let microseconds = (duration.as_secs_f64() * 1e6).max(1.0);
        *self.buckets.entry(microseconds.log(BUCKET_RATIO).ceil() as i32).or_default() += 1;
        self.count += 1;
        self.max = self.max.max(duration);
    }

    pub fn merge(&mut self, other: &Self) {
        for (bucket, count) in &other.buckets {
            *self.buckets.entry(*bucket).or_default() += count;
        }
        self.count += other.count;
        self.max = self.max.max(other.max);
    }

    /// An upper bound of the quantile, or `None` without samples.
    pub fn quantile(&self, quantile: f64) -> Option<Duration> {
        let rank = (self.count as f64 * quantile).ceil() as u64;
        let mut cumulative = 0;
        let (bucket, _) = self.buckets.iter().find(|(_, count)| {
            cumulative += **count;
            cumulative >= rank
        })?;
        Some(Duration::from_secs_f64(BUCKET_RATIO.powi(*bucket) / 1e6).min(self.max))
    }
}

/// Kubernetes' verbs, as in `apiserver_request_duration_seconds`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verb {
    Get,
    List,
    Watch,
    Post,
    Patch,
    Delete,
}

/// Statistics for the requests with one verb on one resource.
#[derive(Default)]
pub struct Requests {
    /// Latency of requests that got a response or timed out. For a watch, the time until the
    /// response headers.
    pub latency: Histogram,
    pub errors: u64,
    pub last_error: String,
}

#[derive(Default)]
pub struct Stats {
    pub requests: BTreeMap<(&'static str, Verb), Requests>,
    pub pod_startup: Histogram,
    pub pods_deleted: u64,
    pub watch_events: u64,
    pub watch_bytes: u64,
    /// The longest time between two renewals of one node's Lease.
    pub heartbeat_gap: Duration,
    /// How late the generator's own timers fire. A high value means that the measured latencies
    /// include time that the generator spent waiting for a CPU.
    pub scheduling_delay: Histogram,
}

pub type SharedStats = Arc<Mutex<Stats>>;

impl Stats {
    pub fn record_error(
        &mut self,
        resource: &'static str,
        verb: Verb,
        error: &dyn std::fmt::Display,
    ) {
        let requests = self.requests.entry((resource, verb)).or_default();
        requests.errors += 1;
        requests.last_error = error.to_string();
    }

    pub fn request_count(&self) -> u64 {
        self.requests.values().map(|requests| requests.latency.count).sum()
    }

    pub fn error_count(&self) -> u64 {
        self.requests.values().map(|requests| requests.errors).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_upper_bounds_within_two_percent() {
        let mut histogram = Histogram::default();
        let mut upper = Histogram::default();
        assert_eq!(histogram.quantile(0.5), None);
        (1..=500).for_each(|milliseconds| histogram.record(Duration::from_millis(milliseconds)));
        (501..=1000).for_each(|milliseconds| upper.record(Duration::from_millis(milliseconds)));
        histogram.merge(&upper);
        for (quantile, exact) in [(0.5, 500), (0.99, 990), (1.0, 1000)] {
            let exact = Duration::from_millis(exact);
            assert!(
                (exact..=exact.mul_f64(BUCKET_RATIO))
                    .contains(&histogram.quantile(quantile).unwrap()),
                "{quantile}"
            );
        }
    }
}
