//! CPU usage rates, computed from two consecutive samples. Pure.

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;

use crate::runtime::Usage;

/// Minimum interval between samples. A request that arrives sooner gets the previous rate.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The last sample of each cgroup, by a stable key.
#[derive(Default)]
pub struct Rates(BTreeMap<String, Sample>);

#[derive(Clone, Copy)]
struct Sample {
    sampled_at: Timestamp,
    cpu_nanoseconds: u64,
    rate: Option<u64>,
}

impl Rates {
    /// Records a sample for each entry and sets its `cpu_rate`. Drops the samples of absent keys.
    pub fn update<'a>(
        &mut self,
        now: Timestamp,
        usages: impl Iterator<Item = (String, &'a mut Usage)>,
    ) {
        let mut samples = BTreeMap::new();
        for (name, usage) in usages {
            let fresh =
                Sample { sampled_at: now, cpu_nanoseconds: usage.cpu_nanoseconds, rate: None };
            let next = self.0.get(&name).map_or(fresh, |previous| {
                let elapsed = now.duration_since(previous.sampled_at).unsigned_abs();
                if elapsed < INTERVAL_MIN {
                    return *previous;
                }
                let used =
                    u128::from(usage.cpu_nanoseconds.saturating_sub(previous.cpu_nanoseconds));
                Sample {
                    rate: u64::try_from(used * 1_000_000_000 / elapsed.as_nanos()).ok(),
                    ..fresh
                }
            });
            usage.cpu_nanocores = next.rate;
            samples.insert(name, next);
        }
        self.0 = samples;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_rate_is_computed_from_two_samples() {
        let mut rates = Rates::default();
        let mut sample = |milliseconds: i64, cpu_nanoseconds: u64| {
            let mut usage = Usage { cpu_nanoseconds, ..Usage::default() };
            let now = Timestamp::from_millisecond(milliseconds).unwrap_or_default();
            rates.update(now, std::iter::once(("a".to_owned(), &mut usage)));
            usage.cpu_nanocores
        };
        assert_eq!(sample(0, 5_000), None);
        assert_eq!(sample(2_000, 1_000_005_000), Some(500_000_000));
        assert_eq!(
            sample(2_100, 9_000_000_000),
            Some(500_000_000),
            "the previous rate is reused within the minimum interval"
        );
        assert_eq!(sample(4_000, 1_000_005_000), Some(0));
    }
}
