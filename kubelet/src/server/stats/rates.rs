//! CPU usage rates, computed from two consecutive samples. Pure.

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;

use crate::runtime::Usage;

/// Looks that are closer say nothing: the one before stays good.
const LEAST: Duration = Duration::from_secs(1);

/// What the last look found, by the name of what was looked at.
#[derive(Default)]
pub struct Rates(BTreeMap<String, Seen>);

#[derive(Clone, Copy)]
struct Seen {
    at: Timestamp,
    cpu_nanoseconds: u64,
    rate: Option<u64>,
}

impl Rates {
    /// Notes what all use at one look, and adds to each how fast it uses it. What is not among them is forgotten.
    pub fn update<'a>(&mut self, now: Timestamp, all: impl Iterator<Item = (String, &'a mut Usage)>) {
        let mut seen = BTreeMap::new();
        for (name, usage) in all {
            let fresh = Seen { at: now, cpu_nanoseconds: usage.cpu_nanoseconds, rate: None };
            let next = self.0.get(&name).map_or(fresh, |before| {
                let elapsed = now.duration_since(before.at).unsigned_abs();
                if elapsed < LEAST {
                    return *before;
                }
                let used = u128::from(usage.cpu_nanoseconds.saturating_sub(before.cpu_nanoseconds));
                Seen { rate: u64::try_from(used * 1_000_000_000 / elapsed.as_nanos()).ok(), ..fresh }
            });
            usage.cpu_rate = next.rate;
            seen.insert(name, next);
        }
        self.0 = seen;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_what_was_used_between_two_looks() {
        let mut rates = Rates::default();
        let mut look = |milliseconds: i64, cpu_nanoseconds: u64| {
            let mut usage = Usage { cpu_nanoseconds, ..Usage::default() };
            let now = Timestamp::from_millisecond(milliseconds).unwrap_or_default();
            rates.update(now, std::iter::once(("a".to_owned(), &mut usage)));
            usage.cpu_rate
        };
        assert_eq!(look(0, 5_000), None);
        assert_eq!(look(2_000, 1_000_005_000), Some(500_000_000));
        assert_eq!(look(2_100, 9_000_000_000), Some(500_000_000), "too soon to say anything new");
        assert_eq!(look(4_000, 1_000_005_000), Some(0));
    }
}
