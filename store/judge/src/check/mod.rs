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

use self::historical_reads::Past;
use self::watch::{EventHistory, Watched};

/// Checks the all-key and single-key watchers individually and against each other, then checks the
/// historical reads against them. Returns the merged event history.
pub fn check_watches(
    of_all: &[Watched],
    of_one_key: &[Watched],
    past: &Past,
) -> Result<EventHistory, String> {
    let observed = of_all.iter().map(watch::check).collect::<Result<Vec<_>, _>>()?;
    let truth = watch::merge(&observed);
    for (watched, observed) in of_all.iter().zip(&observed) {
        watch::check_against(watched, observed, &truth, past.compacted)?;
    }
    of_one_key.iter().try_for_each(|watched| watch::check_one_key(watched, &truth))?;
    let states = watch::check_history(&truth, &observed, past.compacted)?;
    historical_reads::check(past, &states)?;
    Ok(truth)
}
