//! What `service` needs to drive openraft: its settings, and the names that come with the methods of [`super::types::Raft`].
//!
//! The names are openraft's own, handed on as they are: they list what `service` depends on, and hide nothing.

use std::time::Duration;

use openraft::SnapshotPolicy;
pub use openraft::async_runtime::WatchReceiver;
pub use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
pub use openraft::impls::ProgressResponder;
pub use openraft::{ChangeMembers, Instant, ServerState};

use crate::Options;
use crate::fault::{self, Mistake};

/// openraft's settings for a member's options, or why there are none.
pub fn config(options: &Options) -> Result<openraft::Config, String> {
    let milliseconds = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = openraft::Config {
        cluster_name: "kontiki".to_owned(),
        // How long a heartbeat's answer counts. Members may be further apart than heartbeats, which `service::run` sends.
        heartbeat_interval: milliseconds(options.election.0 * 9 / 10),
        election_timeout_min: milliseconds(options.election.0),
        election_timeout_max: milliseconds(options.election.1),
        enable_pre_vote: Some(options.pre_vote),
        // A leader that went on in its old term would not know what it committed before, and answer
        // reads from the past; and if its disk failed, it would give indexes out a second time that
        // the others hold already.
        enable_leader_restore: Some(fault::makes(Mistake::LeaderRestored)),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.flush_entries),
        max_in_snapshot_log_to_keep: options.keep_entries,
        replication_lag_threshold: options.keep_entries,
        // A peer that comes back should be noticed well within a second.
        backoff: "50ms 100ms 200ms ...400ms".to_owned(),
        // Installing may take a while on a slow disk.
        install_snapshot_timeout: 60_000,
        ..openraft::Config::default()
    };
    config.validate().map_err(|error| error.to_string())
}
