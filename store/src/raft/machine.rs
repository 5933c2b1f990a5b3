//! Implements openraft's state machine interface.

use std::io::Error as IoError;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::snapshot::SnapshotHandle;
use super::types::{Config, LeaderId, LogId, Snapshot, SnapshotMeta, StoredMembership, payload_bytes};
use crate::backup::WalMirror;
use crate::fail_points::{self, FailPoint};
use crate::fault::{self, InjectedBug};
use crate::metrics::Metrics;
use crate::metrics::requests::Counted;
use crate::service::waiters::Waiters;
use crate::state::compact::Pace;
use crate::state::store::State;

/// How long after it was synced the copy of the log that etcd's tools read is synced again at the soonest.
const SYNC_PERIOD: Duration = Duration::from_millis(100);
/// Entries that are applied in one write, if that many are ready.
const RUN_MAX: usize = 256;

/// A run of entries that takes longer is counted: etcd's bound.
const SLOW_APPLY: Duration = Duration::from_millis(100);
/// Bytes of entries that are applied in place: more would keep consensus from its heartbeats for a while.
const IN_PLACE_BYTES_MAX: usize = 256 * 1024;

/// Applies committed entries and tells those who wait for them.
#[derive(Clone)]
pub struct Machine {
    state: Arc<State>,
    waiters: Arc<Waiters>,
    metrics: Arc<Metrics>,
    /// What is known to be on disk: the log may be purged up to there.
    flushed: Arc<Mutex<Option<SnapshotMeta>>>,
    pace: Pace,
    transcript: Arc<Mutex<Option<WalMirror>>>,
    /// Told when something was written there.
    written: Arc<Notify>,
    /// Held while the transcript is synced: whoever lets the log go waits for what is on its way to the disk.
    syncing: Arc<Mutex<()>>,
}

impl Machine {
    /// Over a state. `pace` is that of cleaning up after compaction.
    #[must_use]
    pub fn new(state: Arc<State>, waiters: Arc<Waiters>, metrics: Arc<Metrics>, pace: Pace) -> Self {
        let (flushed, transcript, written, syncing) = (Arc::default(), Arc::default(), Arc::default(), Arc::default());
        Self { state, waiters, metrics, flushed, pace, transcript, written, syncing }
    }

    /// Writes down what is applied, for etcd's tools.
    #[must_use]
    pub fn writing(self, transcript: Option<WalMirror>) -> Self {
        *self.transcript.lock() = transcript;
        self
    }

    /// Where it cannot be written, it ends there, and the member goes on.
    fn note(&self, write: impl FnOnce(&mut WalMirror) -> Result<(), IoError>) {
        let mut transcript = self.transcript.lock();
        if let Some(Err(error)) = transcript.as_mut().map(write) {
            tracing::warn!(%error, "cannot write the etcd-format WAL mirror");
            transcript.take().into_iter().for_each(WalMirror::remove);
        }
    }

    /// Puts the copy of the log on the disk, as far as it goes. Nobody waits for it who applies. Blocks.
    fn sync_transcript(&self) {
        let _turn = self.syncing.lock();
        let unsynced = self.transcript.lock().as_mut().map(WalMirror::unsynced);
        let synced = unsynced.and_then(Result::transpose).map(|file| file.and_then(|file| file.sync_all()));
        self.note(|_| synced.unwrap_or(Ok(())));
    }

    /// Does so whenever something was written, until the member stops. After a while without writes that is at once: etcd's
    /// robustness suite looks there as soon as its last write is answered, on a disk that shows it only what is synced.
    pub async fn keep_transcript(self, stop: CancellationToken) {
        while self.transcript.lock().is_some() && stop.run_until_cancelled(self.written.notified()).await.is_some() {
            let this = self.clone();
            drop(crate::blocking::run(move || this.sync_transcript()).await);
            stop.run_until_cancelled(tokio::time::sleep(SYNC_PERIOD)).await;
        }
    }

    /// Cleans up after compaction, beside everything else.
    pub fn clean(&self) {
        let (state, pace) = (self.state.clone(), self.pace.clone());
        tokio::spawn(crate::blocking::run(move || state.clean(&pace)));
    }
}

/// Runs something that blocks, away from the consensus tasks.
async fn blocking<T: Send + 'static, E: std::error::Error + Send + Sync + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, IoError> {
    crate::blocking::run(work).await.map_err(IoError::other)?.map_err(IoError::other)
}

impl RaftStateMachine<Config> for Machine {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), IoError> {
        Ok(self.state.applied())
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), IoError>
    where
        Strm: Stream<Item = Result<EntryResponder<Config>, IoError>> + Unpin + OptionalSend,
    {
        let mut runs = entries.ready_chunks(RUN_MAX);
        while let Some(run) = runs.next().await {
            let mut entries = Vec::with_capacity(run.len());
            let mut responders = Vec::new();
            let mut leader: Option<LeaderId> = None;
            for item in run {
                let (entry, responder) = item?;
                leader = Some(entry.log_id.leader_id);
                entries.push(entry);
                responders.extend(responder);
            }
            if entries.iter().any(|entry| matches!(entry.payload, EntryPayload::Membership(_))) {
                fail_points::pass(FailPoint::BeforeApplyMembership).await;
            }
            fail_points::pass(FailPoint::BeforeApply).await;
            let begin = Instant::now();
            // Every write waits for it, and two changes of thread cost more than most of them: what is small is done in place, and
            // looks out for the disk itself.
            let bytes = entries.iter().map(payload_bytes).sum::<usize>();
            self.note(|transcript| transcript.add(&entries));
            self.written.notify_one();
            let apply = || self.state.apply(entries);
            let applied = if bytes > IN_PLACE_BYTES_MAX { crate::blocking::here(apply) } else { apply() };
            let (decided, compacted) = applied.map_err(IoError::other)?;
            let taken = begin.elapsed();
            self.metrics.apply.observe(taken.as_secs_f64());
            if taken > SLOW_APPLY {
                self.metrics.slow_applies.inc();
            }
            self.waiters.decided(decided);
            self.state.announce();
            if let Some(leader) = leader {
                self.waiters.passed(leader);
            }
            for responder in responders {
                responder.send(());
            }
            if compacted {
                self.clean();
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotHandle) -> Result<(), IoError> {
        let state = self.state.clone();
        let _applying = Counted::new(&self.metrics.snapshots.applying);
        // The snapshot is complete: whatever is sent from now on is decided after it.
        let undecided = self.waiters.undecided();
        match snapshot {
            // It has all of that already.
            SnapshotHandle::Local(own) if Arc::ptr_eq(&own, &state) => {}
            SnapshotHandle::Local(other) => {
                let install = move || {
                    let path = state.outgoing();
                    other.database().checkpoint(path.path())?;
                    state.install(path.path())
                };
                blocking(install).await?;
            }
            SnapshotHandle::Received(folder) => {
                fail_points::pass(FailPoint::BeforeApplySnapshot).await;
                fail_points::pass(FailPoint::BeforeOpenSnapshot).await;
                tracing::info!(path = %folder.path().display(), "Recovering from snapshot backend");
                blocking(move || state.install(folder.path())).await?;
                fail_points::pass(FailPoint::AfterApplySnapshot).await;
                tracing::info!("applied snapshot");
                self.note(WalMirror::skip);
                crate::blocking::here(|| self.sync_transcript());
                // Who sent it may have been at it.
                self.clean();
            }
        }
        // Results of what the snapshot skipped are lost.
        self.waiters.lost(&undecided);
        *self.flushed.lock() = Some(meta.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, IoError> {
        let meta = self.flushed.lock().clone();
        Ok(meta.map(|meta| Snapshot { meta, snapshot: SnapshotHandle::Local(self.state.clone()) }))
    }
}

impl RaftSnapshotBuilder<Config> for Machine {
    type SnapshotData = SnapshotHandle;

    /// Not a copy: a flush, after which the log is no longer needed up to there. Files are copied
    /// only when a follower asks.
    async fn build_snapshot(&mut self) -> Result<Snapshot, IoError> {
        let this = self.clone();
        let flush = move || {
            let flushed = if fault::makes(InjectedBug::PurgeUnflushed) { Ok(this.state.applied()) } else { this.state.flush() };
            // The log may go then.
            this.sync_transcript();
            flushed
        };
        let begin = Instant::now();
        let (last_log_id, last_membership) = blocking(flush).await?;
        self.metrics.state_flush.observe(begin.elapsed().as_secs_f64());
        let meta = SnapshotMeta { last_log_id, last_membership };
        *self.flushed.lock() = Some(meta.clone());
        Ok(Snapshot { meta, snapshot: SnapshotHandle::Local(self.state.clone()) })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_proto::etcdserverpb as pb;
    use kontiki_proto::kontiki::store::v1 as wire_pb;
    use prost::Message;

    use super::*;
    use crate::raft::types::{Batch, Entry};
    use crate::state::rocks::Budget;
    use crate::state::store::Identity;

    /// Time stands still here for as long as there is something to do.
    #[tokio::test(start_paused = true)]
    async fn what_is_written_for_etcds_tools_after_a_while_is_synced_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let identity = Identity { cluster_id: 1, member_id: 1 };
        let budget = Arc::new(Budget::new(8 << 20));
        let state = State::open(&folder.path().join("state"), identity, budget, Arc::default()).unwrap();
        let transcript = WalMirror::open(folder.path(), identity, true, 1).unwrap();
        let (waiters, _queue) = Waiters::new(1);
        let machine = Machine::new(Arc::new(state), Arc::new(waiters), Arc::default(), Pace::default());
        let mut machine = machine.writing(transcript);
        let keeper = tokio::spawn(machine.clone().keep_transcript(CancellationToken::new()));
        let operation = wire_pb::proposal::Operation::Put(pb::PutRequest { key: "a".into(), ..Default::default() });
        let batch = wire_pb::Batch { proposals: vec![wire_pb::Proposal { operation: Some(operation), ..Default::default() }] };
        let log_id = LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index: 1 };
        let entry = Entry { log_id, payload: EntryPayload::Normal(Batch(batch.encode_to_vec().into())) };
        machine.apply(futures::stream::iter([Ok((entry, None))])).await.unwrap();
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(machine.transcript.lock().as_mut().unwrap().unsynced().unwrap().is_none());
        keeper.abort();
    }
}
