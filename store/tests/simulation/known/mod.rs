//! Step-by-step reproductions of bugs that openraft or etcd have had; `docs/known-raft-faults.md`
//! lists them.
//!
//! Each trial also asserts that it reached the intended situation, and fails if it did not.

mod acknowledgements;
mod crashes;
mod snapshots;
mod steps;

use std::process::ExitCode;

use crate::trial::{self, Trial};

const TRIALS: [(&str, Trial<anyhow::Error>); 7] = [
    ("openraft 1802", acknowledgements::two_of_five_voters_cannot_commit_in_any_ack_order),
    ("openraft 1823", acknowledgements::ack_from_before_follower_log_reversion_is_ignored),
    ("openraft 1930", snapshots::conflicting_snapshot_stops_the_member_and_is_not_installed),
    (
        "openraft 1930 at a start",
        snapshots::member_does_not_start_if_state_conflicts_with_last_entry,
    ),
    ("etcd 14370", crashes::single_member_keeps_acknowledged_writes_after_power_loss),
    ("etcd 14571", snapshots::member_authorizes_with_users_and_roles_from_snapshot),
    ("etcd 14685", crashes::crash_during_defragmentation_applies_entries_exactly_once),
];

/// Runs all trials of known bugs.
pub fn run_all() -> ExitCode {
    trial::run("known faults", &TRIALS)
}
