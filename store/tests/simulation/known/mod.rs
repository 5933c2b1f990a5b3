//! Step-by-step reproductions of bugs that openraft or etcd have had; `docs/known-raft-faults.md` lists them.
//!
//! Each trial also asserts that it reached the intended situation, and fails if it did not.

mod acknowledgements;
mod crashes;
mod snapshots;
mod steps;

use std::process::ExitCode;

use crate::trial::{self, Trial};

const TRIALS: [(&str, Trial<anyhow::Error>); 7] = [
    ("openraft 1802", acknowledgements::two_of_five_voters_commit_nothing_in_whatever_order_they_overtake_a_third),
    ("openraft 1823", acknowledgements::what_a_follower_acknowledged_before_its_log_went_back_counts_for_nothing),
    ("openraft 1930", snapshots::a_snapshot_that_contradicts_a_commit_stops_the_member_and_replaces_nothing),
    ("openraft 1930 at a start", snapshots::a_member_whose_state_contradicts_its_last_entry_does_not_start),
    ("etcd 14370", crashes::a_lone_member_keeps_what_it_has_told_whenever_its_power_goes),
    ("etcd 14571", snapshots::a_member_decides_by_the_users_and_roles_that_a_snapshot_brings),
    ("etcd 14685", crashes::a_crash_within_defragmentation_applies_nothing_twice_and_loses_nothing),
];

/// Runs all trials of known bugs.
pub fn all() -> ExitCode {
    trial::run("known faults", &TRIALS)
}
