//! Releases RocksDB's write buffer memory when the member becomes idle. Under load the buffers may
//! stay large, because flushing and merging less often is cheaper.

use std::sync::Arc;
use std::time::Duration;

use super::core::Core;

/// Interval between checks of the write buffers.
const INTERVAL: Duration = Duration::from_secs(10);
/// Buffered bytes that an idle member may keep.
const IDLE_BYTES_MAX: usize = 4 << 20;
/// A member is idle if its buffered bytes change by less than this between two checks.
const IDLE_GROWTH_BYTES: usize = 1 << 20;

/// Flushes the write buffers once the load has ended, to release their memory.
pub async fn run(core: Arc<Core>) {
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut previous_bytes = 0;
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = core.stop.cancelled() => return,
        }
        let current_bytes = core.state.buffered_bytes();
        if is_load_over(previous_bytes, current_bytes) {
            let database = core.state.database();
            match crate::blocking::run(move || database.flush()).await {
                Ok(Err(error)) => {
                    tracing::warn!(%error, "cannot flush the database's write buffers");
                }
                flushed => drop(flushed),
            }
        }
        previous_bytes = current_bytes;
    }
}

fn is_load_over(previous_bytes: usize, current_bytes: usize) -> bool {
    current_bytes > IDLE_BYTES_MAX && current_bytes.abs_diff(previous_bytes) < IDLE_GROWTH_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_flushed_when_large_and_barely_growing() {
        let megabytes = |number: usize| number << 20;
        assert!(is_load_over(megabytes(9), megabytes(9) + 5_000));
        assert!(!is_load_over(megabytes(9), megabytes(11)), "the buffers are still growing");
        assert!(
            !is_load_over(megabytes(11), megabytes(6)),
            "the buffers were just flushed and are refilling"
        );
        assert!(!is_load_over(megabytes(3), megabytes(3)), "small buffers are not flushed");
    }
}
