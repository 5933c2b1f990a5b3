//! Exponential backoff: a delay that grows with each consecutive failure, up to a maximum.
//!
//! [`Exponential`] computes the delay from a count that the caller keeps, for example in an API
//! object. [`Backoff`] keeps the count itself, for a retry loop. Both are deterministic, so that
//! plans can use them; the caller adds jitter when it sleeps.

use std::time::Duration;

/// The bounds of an exponential backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exponential {
    /// The delay before the first retry.
    pub initial: Duration,
    /// No delay exceeds this, not even the first.
    pub max: Duration,
    /// Each delay as a percentage of the one before it.
    pub growth_percent: u32,
}

impl Exponential {
    /// A backoff whose delay doubles.
    #[must_use]
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, max, growth_percent: 200 }
    }

    /// The delay before retry number `retry`, counted from 0.
    #[must_use]
    pub fn delay(self, retry: u32) -> Duration {
        let mut delay = self.initial.min(self.max);
        for _ in 0..retry {
            let next = delay
                .checked_mul(self.growth_percent)
                .map_or(self.max, |scaled| (scaled / 100).min(self.max));
            if next == delay {
                break;
            }
            delay = next;
        }
        delay
    }

    /// The delay after `failures` consecutive failures, which is zero if there were none.
    #[must_use]
    pub fn delay_after(self, failures: u32) -> Duration {
        failures.checked_sub(1).map_or(Duration::ZERO, |retry| self.delay(retry))
    }

    /// Starts a sequence of delays.
    #[must_use]
    pub const fn start(self) -> Backoff {
        Backoff { bounds: self, retries: 0 }
    }
}

/// The state of a retry loop's backoff.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backoff {
    bounds: Exponential,
    retries: u32,
}

impl Backoff {
    /// Returns the delay before the next retry, and lengthens the one after it.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.bounds.delay(self.retries);
        self.retries = self.retries.saturating_add(1);
        delay
    }

    /// Returns to the initial delay, after a success.
    pub fn reset(&mut self) {
        self.retries = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: Exponential = Exponential::new(Duration::from_secs(1), Duration::from_secs(5));

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let seconds = [0, 1, 2, 3, 32, u32::MAX].map(|retry| BOUNDS.delay(retry).as_secs());
        assert_eq!(seconds, [1, 2, 4, 5, 5, 5]);
    }

    #[test]
    fn delay_can_grow_by_half() {
        let bounds = Exponential { growth_percent: 150, ..BOUNDS };
        assert_eq!([1, 2, 4].map(|retry| bounds.delay(retry).as_millis()), [1500, 2250, 5000]);
    }

    #[test]
    fn there_is_no_delay_before_the_first_failure() {
        assert_eq!([0, 1, 2].map(|failures| BOUNDS.delay_after(failures).as_secs()), [0, 1, 2]);
    }

    #[test]
    fn reset_returns_to_the_initial_delay() {
        let mut backoff = BOUNDS.start();
        assert_eq!([(); 3].map(|()| backoff.next_delay().as_secs()), [1, 2, 4]);
        backoff.reset();
        assert_eq!(backoff.next_delay(), BOUNDS.initial);
    }
}
