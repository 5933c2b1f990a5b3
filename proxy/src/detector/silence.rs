//! The evidence for resetting connections to a peer's pods: three seconds without a response. Pure.
//!
//! A reset cannot be undone, so the silence counts only while this node probes on time and does not
//! suspect itself, and it ends with a burst of probes that packet loss alone cannot swallow.

use std::time::Duration;

/// The minimum time from the first to the last missed probe.
const SILENCE_MIN: Duration = Duration::from_secs(3);
/// When the final burst starts. A link that returns within two seconds is up by then.
const BURST_START: Duration = Duration::from_millis(2500);
/// Probes of the burst that must be missed. It takes longer if many peers are down at once.
const BURST_MISSES_MIN: u32 = 5;

/// A run of missed probes. The default value stands for a peer that has just responded.
#[derive(Default)]
pub struct Silence {
    /// When the first missed probe was sent.
    since: Option<Duration>,
    burst_misses: u32,
    is_confirmed: bool,
}

impl Silence {
    pub fn record_miss(&mut self, probed_at: Duration) {
        let since = *self.since.get_or_insert(probed_at);
        if probed_at >= since + BURST_START {
            self.burst_misses = self.burst_misses.saturating_add(1);
        }
        self.is_confirmed =
            self.burst_misses >= BURST_MISSES_MIN && probed_at >= since + SILENCE_MIN;
    }

    /// Whether the final burst is running, during which the peer is probed in every tick.
    pub fn is_confirming(&self, now: Duration) -> bool {
        !self.is_confirmed && self.since.is_some_and(|since| now >= since + BURST_START)
    }

    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }
}
