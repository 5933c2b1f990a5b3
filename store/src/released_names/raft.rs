//! The released names of renamed methods in [`crate::raft`].

use std::collections::BTreeMap;
use std::io::Error as IoError;
use std::sync::Arc;
use std::time::Duration;

use kontiki_proto::kontiki::store::v1 as pb;
use tokio_util::sync::CancellationToken;

use crate::StartError;
use crate::backup::WalMirror;
use crate::error::Error;
use crate::metrics::Metrics;
use crate::raft::engine::{Engine, LeaderStatus, Role, RoleWatcher};
use crate::raft::framed::reverse::ReverseConnections;
use crate::raft::framed::unary::{Answer, Question, RequestError};
use crate::raft::log::LogStore;
use crate::raft::log::OpenError;
use crate::raft::log::device::Device;
use crate::raft::machine::StateMachine;
use crate::raft::network::Network;
use crate::raft::snapshot::{Incoming, Outgoing, ReceiveError};
use crate::raft::types::{Membership, Peer};

#[doc(hidden)]
impl Engine {
    pub async fn begin(&self, members: BTreeMap<u64, Peer>) -> Result<(), StartError> {
        self.bootstrap(members).await
    }

    pub async fn lead(&self) -> Result<LeaderStatus, Error> {
        self.leader_status().await
    }

    #[must_use]
    pub fn answering(&self, within: Duration) -> Vec<u64> {
        self.active_members(within)
    }

    #[must_use]
    pub fn quorum_silence(&self) -> Option<Duration> {
        self.time_since_quorum_ack()
    }

    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.fatal_error()
    }
}

#[doc(hidden)]
impl RoleWatcher {
    pub fn now(&mut self) -> Role {
        self.current()
    }
}

#[doc(hidden)]
impl ReverseConnections {
    pub fn note(&self, member: u64, is_dialable: bool) {
        self.set_dialable(member, is_dialable);
    }

    pub async fn ask(
        &self,
        member: u64,
        request: &Question,
    ) -> Option<Result<Answer, RequestError>> {
        self.send(member, request).await
    }
}

#[doc(hidden)]
impl Network {
    pub fn learn(&self, membership: &Membership) {
        self.update_peers(membership);
    }

    pub async fn ask(
        &self,
        member: u64,
        url: &str,
        request: Question,
    ) -> Result<Answer, RequestError> {
        self.send(member, url, request).await
    }

    pub async fn ask_by_call(
        &self,
        member: u64,
        url: &str,
        request: Question,
    ) -> Result<Answer, RequestError> {
        self.send_direct(member, url, request).await
    }

    #[must_use]
    pub fn offers(&self) -> &ReverseConnections {
        self.reverse_connections()
    }

    pub fn set_cut_off(&self, has_lost_quorum: bool) {
        self.set_quorum_lost(has_lost_quorum);
    }
}

#[doc(hidden)]
impl LogStore {
    pub fn over(device: Arc<dyn Device>, metrics: Arc<Metrics>) -> Result<Self, OpenError> {
        Self::with_device(device, metrics)
    }

    #[must_use]
    pub fn begin(&self) -> u64 {
        self.first_index()
    }
}

#[doc(hidden)]
impl StateMachine {
    #[must_use]
    pub fn writing(self, wal_mirror: Option<WalMirror>) -> Self {
        self.with_wal_mirror(wal_mirror)
    }

    pub async fn keep_transcript(self, stop: CancellationToken) {
        self.run_wal_mirror_sync(stop).await;
    }

    pub fn clean(&self) {
        self.spawn_physical_compaction();
    }
}

#[doc(hidden)]
impl Outgoing {
    pub fn part(&mut self) -> Result<Option<pb::SnapshotChunk>, IoError> {
        self.next_chunk()
    }
}

#[doc(hidden)]
impl Incoming {
    pub fn part(&mut self, chunk: pb::SnapshotChunk) -> Result<(), ReceiveError> {
        self.write_chunk(chunk)
    }
}

#[doc(hidden)]
impl ReceiveError {
    #[must_use]
    pub fn is_damage(&self) -> bool {
        self.is_corruption()
    }
}
