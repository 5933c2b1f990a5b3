//! etcd's automatic compaction, which runs on the leader.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::kontiki::store::v1::proposal::Operation;
use tokio::time::Instant;

use super::core::Core;
use super::options::AutoCompaction;
use super::propose;
use crate::auth::Caller;

/// Check interval in revision mode, as in etcd.
const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Number of revision samples per retention period.
const SAMPLES_PER_PERIOD: u32 = 10;

/// Timestamped revision samples.
#[derive(Debug, Default)]
struct Samples {
    revisions: VecDeque<(Instant, i64)>,
}

impl Samples {
    /// Records the current revision and removes the samples that are at least `period` old. Returns
    /// the revision of the newest removed sample.
    fn record(&mut self, now: Instant, revision: i64, period: Duration) -> Option<i64> {
        self.revisions.push_back((now, revision));
        let mut old = None;
        while let Some((sampled_at, sampled)) = self.revisions.front()
            && now.saturating_duration_since(*sampled_at) >= period
        {
            old = Some(*sampled);
            self.revisions.pop_front();
        }
        old
    }
}

/// The interval between compaction checks.
fn interval(mode: AutoCompaction) -> Duration {
    match mode {
        // As in etcd, the period is capped at one hour when computing the check interval.
        AutoCompaction::Periodic(period) => (period.min(Duration::from_secs(3600))
            / SAMPLES_PER_PERIOD)
            .max(Duration::from_millis(10)),
        AutoCompaction::Revision(_) => REVISION_INTERVAL,
    }
}

/// Compacts periodically while this member is the leader.
pub async fn run(core: Arc<Core>, mode: AutoCompaction) {
    let mut interval = tokio::time::interval(interval(mode));
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut samples = Samples::default();
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = core.stop.cancelled() => return,
        }
        let current = core.state.current_revision();
        let target = match mode {
            AutoCompaction::Periodic(period) => samples.record(Instant::now(), current, period),
            AutoCompaction::Revision(keep) => current.checked_sub(keep),
        };
        let Some(revision) =
            target.filter(|target| core.is_leader() && *target > core.state.compacted())
        else {
            continue;
        };
        let operation = Operation::Compact(pb::CompactionRequest { revision, physical: false });
        match propose::submit(&core, &Caller::Trusted, operation)
            .await
            .and_then(|applied| applied.result.map(drop))
        {
            Ok(()) => tracing::info!(revision, "completed auto compaction"),
            Err(error) => tracing::warn!(%error, revision, "failed auto compaction"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_older_than_the_period_are_selected() {
        let mut samples = Samples::default();
        let started_at = Instant::now();
        let period = Duration::from_secs(100);
        let mut at = |second: u64, revision| {
            samples.record(started_at + Duration::from_secs(second), revision, period)
        };
        assert_eq!(at(0, 10), None);
        assert_eq!(at(50, 20), None);
        assert_eq!(at(100, 30), Some(10));
        assert_eq!(at(149, 40), None);
        assert_eq!(at(260, 50), Some(40));
    }

    #[test]
    fn check_interval_scales_with_the_period() {
        assert_eq!(
            interval(AutoCompaction::Periodic(Duration::from_secs(10))),
            Duration::from_secs(1)
        );
        assert_eq!(
            interval(AutoCompaction::Periodic(Duration::from_secs(36_000))),
            Duration::from_secs(360)
        );
        assert_eq!(interval(AutoCompaction::Revision(5)), REVISION_INTERVAL);
    }
}
