//! Percentiles of a histogram.

use std::fmt;

use crate::Histogram;

/// Percentile values, under the field names that openraft prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PercentileStats {
    /// Number of recorded samples.
    pub samples: u64,
    /// The 0.1th percentile.
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    /// The 99.9th percentile.
    pub p99_9: u64,
}

impl PercentileStats {
    pub(crate) fn from_histogram<T>(histogram: &Histogram<T>) -> Self {
        let samples = histogram.sizes().fold(0_u64, |sum, (_, count)| sum.saturating_add(count));
        let percentile = |thousandths: u128| {
            let rank = (u128::from(samples) * thousandths).div_ceil(1000);
            let mut sum = 0;
            let bucket = histogram.sizes().find(|(_, count)| {
                sum += u128::from(*count);
                *count > 0 && sum >= rank
            });
            bucket.map_or(0, |(lower_bound, _)| lower_bound)
        };
        Self {
            samples,
            p0_1: percentile(1),
            p1: percentile(10),
            p5: percentile(50),
            p10: percentile(100),
            p50: percentile(500),
            p90: percentile(900),
            p99: percentile(990),
            p99_9: percentile(999),
        }
    }
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} seen; half below {}, 90 % below {}, 99 % below {}",
            self.samples, self.p50, self.p90, self.p99
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_report_bucket_lower_bounds() {
        let mut histogram = Histogram::<()>::new();
        histogram.record_n(1, 900);
        histogram.record_n(100, 99);
        histogram.record(u64::MAX);
        let stats = histogram.percentile_stats();
        assert_eq!((stats.samples, stats.p0_1, stats.p50, stats.p90), (1000, 1, 1, 1));
        assert_eq!((stats.p99, stats.p99_9), (64, 64));
        assert_eq!(Histogram::<()>::new().percentile_stats().p99, 0);
    }
}
