//! Measures the age of each event when a watcher receives it. Only the timestamp is read: clients
//! share the CPUs with the server, and decoding an event costs more than sending it.

use std::{
    sync::LazyLock,
    time::{Duration, SystemTime},
};

use memchr::memmem::Finder;

/// Marker that precedes the send timestamp (microseconds). It occurs once per object in every
/// encoding.
pub const SENT: &str = "sent-at-";
const DIGITS: usize = 16;
const MARK_BYTES: usize = SENT.len() + DIGITS;

static FINDER: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(SENT));

/// Latencies from sending an object to receiving its watch event.
#[derive(Default)]
pub struct EventAges {
    /// The tail of the received data, which may hold the start of a timestamp that spans chunks.
    rest: Vec<u8>,
    times: Vec<Duration>,
    wanted: usize,
}

impl EventAges {
    /// Creates a collector for `wanted` events.
    pub fn of(wanted: usize) -> Self {
        Self { wanted, times: Vec::with_capacity(wanted), ..Self::default() }
    }

    /// Processes the next response chunk; returns whether more events are expected.
    pub fn feed(&mut self, chunk: &[u8]) -> bool {
        let now = now_micros();
        // The previous tail and `beginning` are each shorter than a full marker, so `rest` only
        // matches timestamps that span the chunk boundary.
        let (beginning, more) = chunk.split_at(chunk.len().min(MARK_BYTES - 1));
        self.rest.extend_from_slice(beginning);
        self.times.extend(ages(&self.rest, now).chain(ages(chunk, now)));
        self.rest.extend_from_slice(&more[more.len().saturating_sub(MARK_BYTES - 1)..]);
        self.rest.drain(..self.rest.len().saturating_sub(MARK_BYTES - 1));
        self.times.len() < self.wanted
    }

    /// The latency of each event.
    pub fn times(self) -> Vec<Duration> {
        self.times
    }
}

/// The age of each complete timestamp in `bytes`.
fn ages(bytes: &[u8], now: u64) -> impl Iterator<Item = Duration> {
    FINDER.find_iter(bytes).filter_map(move |at| {
        let digits = bytes.get(at + SENT.len()..at + MARK_BYTES)?;
        let sent = digits.iter().fold(0, |sent, digit| sent * 10 + u64::from(digit & 0xf));
        Some(Duration::from_micros(now.saturating_sub(sent)))
    })
}

/// The Unix time in microseconds.
pub fn now_micros() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |now| now.as_micros() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_event_is_counted_once_for_any_chunk_size() {
        let events = format!("{{a {SENT}{:016} b}}\n", now_micros()).repeat(5);
        for length in 1..=events.len() {
            let mut seen = EventAges::of(5);
            let wants_more =
                events.as_bytes().chunks(length).fold(true, |_, chunk| seen.feed(chunk));
            assert_eq!((wants_more, seen.times().len()), (false, 5), "chunks of {length} bytes");
        }
    }
}
