//! A histogram with exponentially growing buckets, in which sample weights decay with a half-life.
//!
//! The bucket boundaries match the upstream VPA, because checkpoints refer to buckets by index.

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Each bucket is wider than the previous bucket by this factor.
const BUCKET_GROWTH_RATIO: f64 = 1.05;
/// Index of the last bucket. With a first bucket of 10 millicores or 10 MB, the last bucket starts
/// above 1000 cores or 1 TB.
const LAST_BUCKET: i32 = 175;
/// A bucket with less than this share of the total weight is dropped.
const MIN_WEIGHT_FRACTION: f64 = 1e-9;
/// The weight of the heaviest bucket in a checkpoint.
const MAX_CHECKPOINT_WEIGHT: f64 = 10_000.0;

/// Sample weights by bucket. Values are in multiples of the first bucket's width.
#[derive(Clone, Debug, Default)]
pub struct Histogram {
    weights: BTreeMap<i32, f64>,
    /// The time to which the weights have been decayed: the newest sample's timestamp, truncated to
    /// seconds.
    reference: Timestamp,
}

/// A histogram in a checkpoint.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HistogramCheckpoint {
    reference_timestamp: Option<Timestamp>,
    bucket_weights: BTreeMap<i32, u32>,
    total_weight: f64,
}

impl Histogram {
    /// Adds a sample that has `weight` at time `at`.
    pub fn add(&mut self, value: f64, weight: f64, at: Timestamp, half_life: Duration) {
        let decay = |from: Timestamp, to: Timestamp| {
            (from.duration_since(to).as_secs_f64() / half_life.as_secs_f64()).exp2()
        };
        let at = crate::model::truncate_to_seconds(at);
        if at > self.reference {
            let factor = decay(self.reference, at);
            self.weights.values_mut().for_each(|weight| *weight *= factor);
            self.reference = at;
        }
        let bucket = ((value.max(0.0) * (BUCKET_GROWTH_RATIO - 1.0) + 1.0).log(BUCKET_GROWTH_RATIO)
            as i32)
            .min(LAST_BUCKET);
        *self.weights.entry(bucket).or_default() += weight * decay(at, self.reference);
        let threshold = self.total() * MIN_WEIGHT_FRACTION;
        self.weights.retain(|_, weight| *weight > threshold);
    }

    fn total(&self) -> f64 {
        self.weights.values().sum()
    }

    /// The upper boundary of the bucket that contains `percentile`, a fraction from 0 to 1. `None`
    /// if the histogram is empty.
    pub fn percentile(&self, percentile: f64) -> Option<f64> {
        let threshold = self.total() * percentile;
        let mut sum = 0.0;
        let (bucket, _) = self.weights.iter().find(|(_, weight)| {
            sum += **weight;
            sum >= threshold
        })?;
        Some(
            (BUCKET_GROWTH_RATIO.powi((bucket + 1).min(LAST_BUCKET)) - 1.0)
                / (BUCKET_GROWTH_RATIO - 1.0),
        )
    }

    /// Converts to the checkpoint format, omitting buckets with less than 1/20,000 of the largest
    /// bucket weight.
    pub fn save(&self) -> HistogramCheckpoint {
        let max_weight = self.weights.values().copied().fold(0.0, f64::max);
        let scaled = self.weights.iter().map(|(bucket, weight)| {
            (*bucket, (weight / max_weight * MAX_CHECKPOINT_WEIGHT).round() as u32)
        });
        HistogramCheckpoint {
            reference_timestamp: Some(self.reference),
            bucket_weights: scaled.filter(|(_, weight)| *weight > 0).collect(),
            total_weight: self.total(),
        }
    }

    /// Restores a histogram. `None` if it has an unknown bucket or a negative weight.
    pub fn restore(stored: &HistogramCheckpoint) -> Option<Self> {
        let is_valid = stored.total_weight >= 0.0
            && stored.bucket_weights.keys().all(|bucket| (0..=LAST_BUCKET).contains(bucket));
        let sum: f64 = stored.bucket_weights.values().copied().map(f64::from).sum();
        let weights = stored
            .bucket_weights
            .iter()
            .map(|(bucket, weight)| (*bucket, f64::from(*weight) / sum * stored.total_weight));
        let weights = weights.filter(|(_, weight)| *weight > 0.0).collect();
        is_valid
            .then_some(Self { weights, reference: stored.reference_timestamp.unwrap_or_default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_hours(24);

    fn day(index: i64) -> Timestamp {
        Timestamp::from_second((20_000 + index) * 86_400).unwrap()
    }

    #[test]
    fn a_percentile_is_at_most_one_bucket_above_its_samples() {
        assert_eq!(Histogram::default().percentile(0.5), None);
        for value in [0.0, 0.5, 7.0, 420.0, 99_000.0] {
            let mut histogram = Histogram::default();
            histogram.add(value, 1.0, day(0), DAY);
            for percentile in [0.0, 0.9, 1.0] {
                let end = histogram.percentile(percentile).unwrap();
                assert!(
                    end > value && end <= value * BUCKET_GROWTH_RATIO + 1.001,
                    "{value}: {end}"
                );
            }
        }
    }

    #[test]
    fn a_sample_loses_half_of_its_weight_in_each_half_life() {
        for order in [[(100.0, 0), (1.0, 2)], [(1.0, 2), (100.0, 0)]] {
            let mut histogram = Histogram::default();
            order.into_iter().for_each(|(value, at)| histogram.add(value, 1.0, day(at), DAY));
            assert!(
                histogram.percentile(0.79).unwrap() < 3.0
                    && histogram.percentile(0.81).unwrap() > 100.0
            );
            histogram.add(5.0, 1.0, day(5000), DAY);
            assert_eq!(histogram.weights.len(), 1);
        }
    }
}
