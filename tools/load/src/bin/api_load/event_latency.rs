//! Measures the latency of each event when a watcher receives it. Only the timestamp is read:
//! clients share the CPUs with the server, and decoding an event costs more than sending it.

use std::{
    sync::LazyLock,
    time::{Duration, SystemTime},
};

use memchr::memmem::Finder;

/// Marker that precedes the send timestamp (microseconds). It occurs once per object in every
/// encoding.
pub const SENT_AT_PREFIX: &str = "sent-at-";
const TIMESTAMP_DIGITS: usize = 16;
const MARKER_BYTES: usize = SENT_AT_PREFIX.len() + TIMESTAMP_DIGITS;

static FINDER: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(SENT_AT_PREFIX));

/// Latencies from sending an object to receiving its watch event.
#[derive(Default)]
pub struct EventLatencies {
    /// The tail of the received data, which may hold the start of a timestamp that spans chunks.
    tail: Vec<u8>,
    latencies: Vec<Duration>,
    expected: usize,
}

impl EventLatencies {
    /// Creates a collector for `expected` events.
    pub fn new(expected: usize) -> Self {
        Self { expected, latencies: Vec::with_capacity(expected), ..Self::default() }
    }

    /// Processes the next response chunk; returns whether more events are expected.
    pub fn feed(&mut self, chunk: &[u8]) -> bool {
        let now = now_micros();
        // The previous tail and `head` are each shorter than a full marker, so `tail` only
        // matches timestamps that span the chunk boundary.
        let (head, remainder) = chunk.split_at(chunk.len().min(MARKER_BYTES - 1));
        self.tail.extend_from_slice(head);
        self.latencies.extend(parse_latencies(&self.tail, now).chain(parse_latencies(chunk, now)));
        self.tail.extend_from_slice(&remainder[remainder.len().saturating_sub(MARKER_BYTES - 1)..]);
        self.tail.drain(..self.tail.len().saturating_sub(MARKER_BYTES - 1));
        self.latencies.len() < self.expected
    }

    /// The latency of each event.
    pub fn into_latencies(self) -> Vec<Duration> {
        self.latencies
    }
}

/// The latency of each complete timestamp in `bytes`.
fn parse_latencies(bytes: &[u8], now: u64) -> impl Iterator<Item = Duration> {
    FINDER.find_iter(bytes).filter_map(move |offset| {
        let digits = bytes.get(offset + SENT_AT_PREFIX.len()..offset + MARKER_BYTES)?;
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
        let events = format!("{{a {SENT_AT_PREFIX}{:016} b}}\n", now_micros()).repeat(5);
        for length in 1..=events.len() {
            let mut collector = EventLatencies::new(5);
            let wants_more =
                events.as_bytes().chunks(length).fold(true, |_, chunk| collector.feed(chunk));
            assert_eq!(
                (wants_more, collector.into_latencies().len()),
                (false, 5),
                "chunks of {length} bytes"
            );
        }
    }
}
