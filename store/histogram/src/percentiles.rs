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
    pub(crate) fn of<T>(histogram: &Histogram<T>) -> Self {
        let samples = histogram.sizes().fold(0_u64, |sum, (_, seen)| sum.saturating_add(seen));
        let below = |thousandths: u128| {
            let wanted = (u128::from(samples) * thousandths).div_ceil(1000);
            let mut sum = 0;
            let reached = histogram.sizes().find(|(_, seen)| {
                sum += u128::from(*seen);
                *seen > 0 && sum >= wanted
            });
            reached.map_or(0, |(least, _)| least)
        };
        Self {
            samples,
            p0_1: below(1),
            p1: below(10),
            p5: below(50),
            p10: below(100),
            p50: below(500),
            p90: below(900),
            p99: below(990),
            p99_9: below(999),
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
