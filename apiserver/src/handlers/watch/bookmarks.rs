//! Times bookmarks. All watches of a client send theirs at the same moment, so that they share one
//! write to its connection.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::LazyLock,
    time::Duration,
};

use tokio::time::Instant;

use crate::limits::BOOKMARK_INTERVAL;

/// The shortest wait for a bookmark.
const DELAY_MIN: Duration = Duration::from_secs(10);

static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The times of a client's bookmarks. Clients are spread evenly over the period.
pub(super) struct Schedule {
    first: Instant,
}

impl Schedule {
    pub(super) fn for_client(client: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        client.hash(&mut hasher);
        Self { first: *EPOCH + BOOKMARK_INTERVAL.mul_f64(hasher.finish() as f64 / u64::MAX as f64) }
    }

    pub(super) fn next(&self, now: Instant) -> Instant {
        let periods = (now + DELAY_MIN)
            .saturating_duration_since(self.first)
            .div_duration_f64(BOOKMARK_INTERVAL);
        self.first + BOOKMARK_INTERVAL * periods.ceil() as u32
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn watches_of_a_client_share_one_time_in_each_period() {
        let starts =
            (0..=BOOKMARK_INTERVAL.as_secs()).map(|second| *EPOCH + Duration::from_secs(second));
        let mut times = BTreeSet::new();
        for start in starts {
            let due = Schedule::for_client("a").next(start);
            assert!((DELAY_MIN..=DELAY_MIN + BOOKMARK_INTERVAL).contains(&(due - start)));
            assert_eq!(Schedule::for_client("a").next(due), due + BOOKMARK_INTERVAL);
            assert_ne!(Schedule::for_client("b").next(start), due);
            times.insert(due);
        }
        assert_eq!(times.len(), 2);
    }
}
