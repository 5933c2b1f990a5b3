//! Raft snapshots: a checkpoint of the state machine's files, streamed to a follower that is far
//! behind.
//!
//! Only the state machine is sent, never a member's log or vote. The snapshot's metadata is read
//! from the files themselves, so it cannot contradict them.

use std::io::{Error as IoError, Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kontiki_proto::kontiki::store::v1 as pb;
use pb::snapshot_chunk::Part;

use super::types::{SnapshotMeta, Vote};
use super::wire;
use crate::directory::DirectoryGuard;
use crate::fail_points::{self, FailPoint};
use crate::limits::SNAPSHOT_CHUNK_BYTES;
use crate::log_version::{LogVersion, Versions};
use crate::metrics::snapshots::Snapshots;
use crate::state::database::{Database, StateError};
use crate::state::rocks::Budget;
use crate::state::store::State;

/// The location of a snapshot's data.
pub enum SnapshotHandle {
    /// An open local state that is at least as new as the snapshot.
    Local(Arc<State>),
    /// A complete, synced directory, which is deleted if Raft does not install it.
    Received(DirectoryGuard),
}

/// Why a snapshot could not be received.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The stream violates the protocol.
    #[error("the snapshot stream is malformed: {0}")]
    Malformed(&'static str),
    /// A chunk of the named file failed its checksum.
    #[error("a part of {0} arrived damaged")]
    Checksum(String),
    /// The disk failed.
    #[error("cannot store the snapshot")]
    Io(#[from] IoError),
    /// The files do not form a usable state.
    #[error("the snapshot's files are unusable")]
    State(#[from] StateError),
}

impl ReceiveError {
    /// Whether the files were transferred intact but are corrupt.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::State(error) if error.is_corruption())
    }
}

/// A checkpoint being sent. Chunks are read on demand.
pub struct Outgoing {
    directory: DirectoryGuard,
    header: Option<pb::SnapshotHeader>,
    /// Names of the files that are not sent yet.
    files: Vec<String>,
    open: Option<(String, std::fs::File)>,
    ended: bool,
}

impl Outgoing {
    /// Creates a checkpoint. `vote` is the leader's vote, which a follower requires. Blocks.
    pub fn new(state: &State, vote: Option<&Vote>) -> Result<Self, StateError> {
        let mut outgoing = Self {
            directory: state.outgoing_directory(),
            header: None,
            files: vec![],
            open: None,
            ended: false,
        };
        state.database().checkpoint(outgoing.directory.path())?;
        for entry in std::fs::read_dir(outgoing.directory.path())? {
            outgoing.files.push(entry?.file_name().to_string_lossy().into_owned());
        }
        outgoing.files.sort_unstable_by(|left, right| right.cmp(left));
        let (applied, membership) = state.applied();
        outgoing.header = Some(pb::SnapshotHeader {
            // The version is read after the checkpoint is created, so it is never older than the
            // checkpoint's files.
            version: state.versions().cluster.number(),
            vote: vote.map(wire::vote),
            last_log_id: applied.as_ref().map(wire::log_id),
            membership: Some(wire::stored_membership(&membership)),
        });
        Ok(outgoing)
    }

    /// Reads the next chunk. Blocks on the disk.
    pub fn next_chunk(&mut self) -> Result<Option<pb::SnapshotChunk>, IoError> {
        let part = match self.header.take() {
            Some(header) => Some(Part::Header(header)),
            None => match self.read_file_chunk()? {
                Some(file) => Some(Part::File(file)),
                None => (!std::mem::replace(&mut self.ended, true)).then_some(Part::End(true)),
            },
        };
        Ok(part.map(|part| pb::SnapshotChunk { part: Some(part) }))
    }

    fn read_file_chunk(&mut self) -> Result<Option<pb::SnapshotFile>, IoError> {
        if self.open.is_none() {
            let Some(name) = self.files.pop() else { return Ok(None) };
            let file = std::fs::File::open(self.directory.path().join(&name))?;
            self.open = Some((name, file));
        }
        let Some((name, file)) = &mut self.open else { return Ok(None) };
        let name = name.clone();
        let mut data = vec![0; SNAPSHOT_CHUNK_BYTES];
        let length = file.read(&mut data)?;
        data.truncate(length);
        if length == 0 {
            // Each file ends with an empty chunk, so that empty files are created too.
            self.open = None;
        }
        Ok(Some(pb::SnapshotFile { name, checksum: crc32fast::hash(&data), data: data.into() }))
    }
}

/// Files that are being received.
pub struct Incoming {
    directory: DirectoryGuard,
    budget: Arc<Budget>,
    /// The newest log version that this member supports.
    supported_version: LogVersion,
    vote: Option<Vote>,
    open: Option<(String, std::fs::File)>,
    complete: bool,
    started_at: Instant,
    /// Total time spent in fsync.
    sync_time: Duration,
    metrics: Snapshots,
}

impl Incoming {
    /// Starts receiving into a new directory.
    pub fn new(
        state: &State,
        budget: Arc<Budget>,
        metrics: Snapshots,
    ) -> Result<Self, ReceiveError> {
        let directory = state.create_incoming_directory()?;
        let supported_version = state.versions().own;
        let started_at = Instant::now();
        Ok(Self {
            directory,
            budget,
            supported_version,
            vote: None,
            open: None,
            complete: false,
            started_at,
            sync_time: Duration::ZERO,
            metrics,
        })
    }

    /// Processes the next chunk. Blocks on the disk.
    pub fn write_chunk(&mut self, chunk: pb::SnapshotChunk) -> Result<(), ReceiveError> {
        match chunk.part.ok_or(ReceiveError::Malformed("empty part"))? {
            Part::Header(header) => {
                // Check the version first: files in a newer format could be misreported to the
                // sender as corrupt.
                Versions::new(LogVersion::from_wire(header.version), self.supported_version)
                    .map_err(StateError::from)?;
                let vote = wire::to_vote(header.vote.as_ref());
                self.vote = Some(vote.map_err(|_| ReceiveError::Malformed("no vote"))?);
                Ok(())
            }
            Part::File(part) => self.write_file_chunk(part),
            Part::End(_) => {
                fail_points::evaluate(FailPoint::BeforeSaveSnapshot);
                self.close()?;
                self.sync(&std::fs::File::open(self.directory.path())?)?;
                fail_points::evaluate(FailPoint::AfterSaveSnapshot);
                self.metrics.record_save(self.started_at.elapsed(), self.sync_time);
                self.complete = true;
                Ok(())
            }
        }
    }

    fn write_file_chunk(&mut self, part: pb::SnapshotFile) -> Result<(), ReceiveError> {
        if part.name.is_empty() || part.name.contains(['/', '\0']) || part.name.starts_with("..") {
            return Err(ReceiveError::Malformed("file name"));
        }
        if crc32fast::hash(&part.data) != part.checksum {
            return Err(ReceiveError::Checksum(part.name));
        }
        if self.open.as_ref().is_none_or(|(name, _)| *name != part.name) {
            self.close()?;
            let file = std::fs::File::create_new(self.directory.path().join(&part.name))?;
            self.open = Some((part.name, file));
        }
        if let Some((_, file)) = &mut self.open {
            file.write_all(&part.data)?;
        }
        Ok(())
    }

    fn close(&mut self) -> Result<(), IoError> {
        match self.open.take() {
            Some((_, file)) => self.sync(&file),
            None => Ok(()),
        }
    }

    fn sync(&mut self, file: &std::fs::File) -> Result<(), IoError> {
        let started_at = Instant::now();
        let synced = file.sync_all();
        self.sync_time += started_at.elapsed();
        synced
    }

    /// Verifies the received files and returns the sender's vote, the snapshot's metadata and its
    /// handle.
    pub fn finish(self) -> Result<(Vote, SnapshotMeta, SnapshotHandle), ReceiveError> {
        let vote = self.vote.ok_or(ReceiveError::Malformed("no header"))?;
        if !self.complete {
            return Err(ReceiveError::Malformed("it is truncated"));
        }
        let database = Database::open(self.directory.path(), &self.budget)?;
        // Chunk checksums cover only the transfer, so verify the files too. Otherwise corruption on
        // the sender's disk would spread to a second member and could cause a loss of quorum.
        database.verify()?;
        let memory = database.load()?;
        drop(database);
        let meta = SnapshotMeta { last_log_id: memory.applied, last_membership: memory.membership };
        Ok((vote, meta, SnapshotHandle::Received(self.directory)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::state::tests::TestState;

    #[test]
    fn uninstalled_snapshot_is_deleted_on_drop() {
        let store = TestState::new();
        let budget = Arc::new(Budget::new(4 << 20));
        let state = store.state.clone().unwrap();
        let vote = Vote::new_committed(1, 1);
        let mut outgoing = Outgoing::new(&state, Some(&vote)).unwrap();
        let mut incoming = Incoming::new(&state, budget, Snapshots::default()).unwrap();
        while let Some(part) = outgoing.next_chunk().unwrap() {
            incoming.write_chunk(part).unwrap();
        }
        drop(outgoing);
        let (.., received) = incoming.finish().unwrap();
        assert_eq!(store.state_directories().len(), 2);
        drop(received);
        assert_eq!(store.state_directories().len(), 1);
    }
}
