//! Checks of the guarantees that must hold under any workload and any fault. Each takes
//! observations and returns a description of the violation. The checks do not depend on members,
//! disks or networks.

pub mod convergence;
pub mod historical_reads;
pub mod indeterminate;
pub mod leases;
pub mod linearizability;
pub mod model;
pub mod watch;

use anyhow::Result;

use self::historical_reads::ReadHistory;
use self::watch::{EventHistory, WatchLog};

/// Checks the all-key and single-key watchers individually and against each other, then checks the
/// historical reads against them. Returns the merged event history.
pub fn check_watches(
    range_watchers: &[WatchLog],
    key_watchers: &[WatchLog],
    reads: &ReadHistory,
) -> Result<EventHistory> {
    let observed = range_watchers.iter().map(watch::check).collect::<Result<Vec<_>, _>>()?;
    let event_history = watch::merge(&observed);
    for (watched, observed) in range_watchers.iter().zip(&observed) {
        watch::check_against(watched, observed, &event_history, reads.compacted)?;
    }
    key_watchers.iter().try_for_each(|watched| watch::check_one_key(watched, &event_history))?;
    let states = watch::check_history(&event_history, &observed, reads.compacted)?;
    historical_reads::check(reads, &states)?;
    Ok(event_history)
}
