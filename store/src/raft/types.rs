//! This store's type configuration for openraft.

use std::fmt;

use bytes::Bytes;

/// An encoded `kontiki.store.v1.Batch`: many proposals in one log entry.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Batch(pub Bytes);

impl fmt::Debug for Batch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "batch of {} bytes", self.0.len())
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, formatter)
    }
}

/// A member's entry in the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// The name in the initial cluster configuration; empty for members added later.
    pub name: String,
    /// The member's peer URLs. Only the first URL is dialed.
    pub urls: Vec<String>,
    /// Whether the member stays a learner until it is explicitly promoted.
    pub learner: bool,
}

impl Peer {
    /// The first peer URL; empty if there is none.
    #[must_use]
    pub fn url(&self) -> &str {
        self.urls.first().map_or("", String::as_str)
    }
}

openraft::declare_raft_types!(
    /// openraft's type parameters. Proposal results bypass openraft: see `service::propose`.
    pub Config:
        D = Batch,
        R = (),
        NodeId = u64,
        Node = Peer,
        AsyncRuntime = super::runtime::Runtime,
);

/// The openraft handle. Code outside `raft` uses [`super::engine::Engine`].
pub(super) type Raft = openraft::Raft<Config, super::machine::StateMachine>;
/// Position in the log.
pub type LogId = openraft::type_config::alias::LogIdOf<Config>;
/// Term and member of a leader; totally ordered along the log.
pub type LeaderId = openraft::type_config::alias::CommittedLeaderIdOf<Config>;
/// A term and candidate, and whether a quorum has granted the vote.
pub type Vote = openraft::type_config::alias::VoteOf<Config>;
/// A log entry.
pub type Entry = openraft::type_config::alias::EntryOf<Config>;
/// An entry's payload: blank, a batch or a membership.
pub type Payload = openraft::EntryPayload<Batch, Membership>;
/// Members and voters.
pub type Membership = openraft::Membership<u64, Peer>;
/// A membership and the ID of the log entry that set it.
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Config>;
/// The last log ID and the membership that a snapshot includes.
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Config>;
/// A snapshot with its handle.
pub type Snapshot =
    openraft::type_config::alias::SnapshotOf<Config, super::snapshot::SnapshotHandle>;

/// Bytes of the proposals in an entry.
#[must_use]
pub fn payload_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        openraft::EntryPayload::Normal(batch) => batch.0.len(),
        _ => 0,
    }
}
