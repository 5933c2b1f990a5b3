//! Manages the memory for writes that are not yet flushed to the database's files: large under load, because less frequent
//! merging is cheaper, and small once the load ends.

use std::sync::Arc;
use std::time::Duration;

use super::core::Core;

/// How often the buffers are looked at.
const INTERVAL: Duration = Duration::from_secs(10);
/// Buffers that a member may keep while it rests.
const RESTING_BYTES: usize = 4 << 20;
/// Who writes more than this between two looks does not rest.
const RESTING_GROWTH_BYTES: usize = 1 << 20;

/// Writes the buffers of a member that has had its load, and gives their memory back.
pub async fn run(core: Arc<Core>) {
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut before = 0;
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = core.stop.cancelled() => return,
        }
        let now = core.state.buffered_bytes();
        if is_load_over(before, now) {
            let database = core.state.database();
            match crate::blocking::run(move || database.flush()).await {
                Ok(Err(error)) => tracing::warn!(%error, "cannot flush the database's write buffers"),
                flushed => drop(flushed),
            }
        }
        before = now;
    }
}

fn is_load_over(before: usize, now: usize) -> bool {
    now > RESTING_BYTES && now.abs_diff(before) < RESTING_GROWTH_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_written_once_they_are_large_and_hardly_grow() {
        let megabytes = |number: usize| number << 20;
        assert!(is_load_over(megabytes(9), megabytes(9) + 5_000));
        assert!(!is_load_over(megabytes(9), megabytes(11)), "the load goes on");
        assert!(!is_load_over(megabytes(11), megabytes(6)), "they were written just now, and are filled again");
        assert!(!is_load_over(megabytes(3), megabytes(3)), "that little may stay");
    }
}
