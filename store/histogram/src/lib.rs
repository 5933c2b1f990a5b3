//! A small histogram that replaces the `base2histogram` crate.
//!
//! openraft uses it to record how many entries it sends at a time. On first use the original crate
//! builds tables for sixteen precisions, 26 MB in every process, of which openraft reads only the
//! smallest. This crate implements the API that openraft calls, with one precision: powers of two.

mod chart;
mod percentiles;

use std::marker::PhantomData;

pub use chart::AsciiChart;
pub use percentiles::PercentileStats;

/// Number of buckets: one for zero and one per bit length.
const BUCKETS: usize = u64::BITS as usize + 1;

/// Sample counts in power-of-two buckets. `T` is the original crate's user data type and is unused
/// here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    counts: [u64; BUCKETS],
    user_data: PhantomData<T>,
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Histogram<T> {
    #[must_use]
    pub const fn new() -> Self {
        Self { counts: [0; BUCKETS], user_data: PhantomData }
    }

    /// Records one sample.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Records `times` samples of the same value.
    pub fn record_n(&mut self, value: u64, times: u64) {
        let bits = u64::BITS - value.leading_zeros();
        if let Some(count) = usize::try_from(bits).ok().and_then(|bits| self.counts.get_mut(bits)) {
            *count = count.saturating_add(times);
        }
    }

    /// The lower bound and count of each bucket.
    pub fn sizes(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let lower_bounds = std::iter::once(0).chain((0..u64::BITS).map(|bit| 1 << bit));
        lower_bounds.zip(self.counts.iter().copied())
    }

    /// Computes the percentiles, each reported as the lower bound of its bucket.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::from_histogram(self)
    }
}
