//! Mirrors the entries that a member applies in etcd's WAL format. The mirror is read by etcd tools
//! that inspect a member's data directory, and by etcd's robustness suite, which compares it with
//! what clients observed.
//!
//! Takes batches of entries and writes their requests to segments at etcd's WAL path. Entries are
//! written before they are reported as applied, and synced shortly afterwards. Entries lost in a
//! power failure are rewritten from the Raft log, which retains them until the mirror is synced.
//! Invariant: up to the first index gap, the mirror is a prefix of the requests that the cluster
//! has applied, without duplicates.

use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;

use super::wal::{self, ENTRY, METADATA, SNAPSHOT};
use crate::raft::types::{Entry, Payload};
use crate::state::store::Identity;

/// Segment size, following etcd.
const SEGMENT_BYTES: u64 = 64 << 20;
/// Number of low bits of a request ID that hold its position within the entry.
const PROPOSAL_INDEX_BITS: u32 = 16;
/// Number of entries read from the Raft log at a time.
const BACKFILL_BATCH_ENTRIES: u64 = 64;

/// A partial decoding of a proposal batch.
#[derive(Clone, PartialEq, Message)]
struct Batch {
    #[prost(message, repeated, tag = "1")]
    proposals: Vec<Proposal>,
}

/// The operations that change keys and leases. They are not decoded, because etcd's log uses the
/// same messages under other tags.
#[derive(Clone, PartialEq, Message)]
struct Proposal {
    #[prost(bytes = "bytes", optional, tag = "3")]
    put: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "4")]
    delete_range: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "5")]
    txn: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "6")]
    compact: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "7")]
    lease_grant: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "8")]
    lease_revoke: Option<Bytes>,
}

/// A request in etcd's log format (`etcdserverpb.InternalRaftRequest`).
#[derive(Clone, PartialEq, Message)]
struct Request {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(bytes = "bytes", optional, tag = "4")]
    put: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "5")]
    delete_range: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "6")]
    txn: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "7")]
    compaction: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "8")]
    lease_grant: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "9")]
    lease_revoke: Option<Bytes>,
}

impl Request {
    /// `None` if the proposal is not a key or lease operation.
    fn from_proposal(id: u64, proposal: Proposal) -> Option<Self> {
        if proposal == Proposal::default() {
            return None;
        }
        let Proposal { put, delete_range, txn, compact, lease_grant, lease_revoke } = proposal;
        Some(Self { id, put, delete_range, txn, compaction: compact, lease_grant, lease_revoke })
    }
}

/// The mirror's write position.
#[derive(Debug, Default)]
struct Position {
    /// Sequence number of the last segment, whose length is `bytes`.
    segment: u64,
    bytes: u64,
    crc: u32,
    /// Index of the last entry written.
    index: u64,
    /// ID of the last request written, used to skip entries that are reapplied after a crash.
    request: u64,
}

/// Appends applied requests to segments in etcd's WAL format.
pub struct WalMirror {
    directory: PathBuf,
    /// The metadata record at the start of each segment.
    metadata: Bytes,
    /// Number of segments to retain; zero means unlimited.
    segments_max: u64,
    file: File,
    position: Position,
    /// Records that are not written yet.
    records: Vec<u8>,
    /// Whether all written data has been synced.
    is_synced: bool,
    /// Whether the mirror was created rather than reopened.
    is_created: bool,
}

impl WalMirror {
    /// Reopens the mirror in a data directory, or starts an empty one for a new member. Returns
    /// `None` if the directory holds etcd's own files. Blocks.
    ///
    /// # Errors
    /// The directory cannot be read or written.
    pub fn open(
        data_dir: &Path,
        identity: Identity,
        is_new: bool,
        segments_max: u64,
    ) -> io::Result<Option<Self>> {
        let member = data_dir.join(super::migration::ETCD_MEMBER_DIR);
        if member.join("snap").exists() {
            return Ok(None);
        }
        let dir = member.join("wal");
        crate::directory::create_durably(&dir)?;
        if is_new {
            // Remove segments left over from an earlier member whose data was deleted.
            for (_, name) in wal::segments(&dir)? {
                std::fs::remove_file(dir.join(name))?;
            }
        }
        let metadata =
            wal::Metadata { member_id: identity.member_id, cluster_id: identity.cluster_id }
                .encode_to_vec()
                .into();
        while let Some((segment, name)) = wal::newest_segment(&dir)? {
            let path = dir.join(name);
            let file = OpenOptions::new().read(true).append(true).open(&path)?;
            let position = Position { segment, ..end_position(&file)? };
            // A segment without entries does not record the write position, so fall back to the
            // previous segment.
            if position.index == 0 && segment > 0 {
                std::fs::remove_file(path)?;
                continue;
            }
            // Truncate a tail torn by a crash.
            file.set_len(position.bytes)?;
            let records = Vec::new();
            return Ok(Some(Self {
                directory: dir,
                metadata,
                segments_max,
                file,
                position,
                records,
                is_synced: false,
                is_created: false,
            }));
        }
        let file = File::create(dir.join(segment_name(0, 0)))?;
        let position = Position::default();
        let records = Vec::new();
        let mut new = Self {
            directory: dir,
            metadata,
            segments_max,
            file,
            position,
            records,
            is_synced: false,
            is_created: true,
        };
        new.start_segment();
        // A WAL starts with an empty snapshot record.
        new.append_record(SNAPSHOT, Bytes::new());
        new.write()?;
        Ok(Some(new))
    }

    /// Appends the requests of entries that are about to be applied.
    ///
    /// # Errors
    /// The write failed. Appending further entries would break the prefix invariant.
    pub fn append(&mut self, entries: &[Entry]) -> io::Result<()> {
        for entry in entries {
            let Payload::Normal(batch) = &entry.payload else { continue };
            for (proposal_index, proposal) in (0..).zip(Batch::decode(batch.0.clone())?.proposals) {
                let id = entry.log_id.index << PROPOSAL_INDEX_BITS | proposal_index;
                if id > self.position.request
                    && let Some(request) = Request::from_proposal(id, proposal)
                {
                    self.position.request = id;
                    self.append_entry(entry.log_id.leader_id.term, request.encode_to_vec().into());
                }
            }
        }
        self.write()?;
        if self.position.bytes < SEGMENT_BYTES { Ok(()) } else { self.next_segment() }
    }

    /// Backfills the missing entries before index `end`: entries lost in a power failure or, for a
    /// new mirror, all entries. `first_index` is the first index in the Raft log, and `read`
    /// returns the entries in a half-open range.
    ///
    /// # Errors
    /// The entries cannot be read or written.
    pub fn backfill(
        &mut self,
        first_index: u64,
        end: u64,
        read: impl Fn(u64, u64) -> io::Result<Vec<Entry>>,
    ) -> io::Result<()> {
        if self.is_created && first_index > 0 {
            self.write_gap()?;
        }
        let mut next = first_index.max(self.position.request >> PROPOSAL_INDEX_BITS);
        while next < end {
            let batch_end = end.min(next + BACKFILL_BATCH_ENTRIES);
            self.append(&read(next, batch_end)?)?;
            next = batch_end;
        }
        Ok(())
    }

    /// Deletes a mirror that cannot be appended to. The member keeps running without mirroring, so
    /// if the files were kept, the next start would append after a gap that readers cannot detect.
    pub fn remove(self) {
        for (_, name) in wal::segments(&self.directory).into_iter().flatten() {
            if let Err(error) = std::fs::remove_file(self.directory.join(&name)) {
                tracing::warn!(%error, name, "cannot remove an incomplete etcd-format WAL mirror");
            }
        }
    }

    /// Returns the file for the caller to sync, if it has unsynced writes.
    ///
    /// # Errors
    /// There are too many open files.
    pub fn take_unsynced_file(&mut self) -> io::Result<Option<File>> {
        let is_synced = std::mem::replace(&mut self.is_synced, true);
        (!is_synced).then(|| self.file.try_clone()).transpose()
    }

    /// Writes an index gap that readers can detect, for when a snapshot replaces the state.
    ///
    /// # Errors
    /// The write failed.
    pub fn write_gap(&mut self) -> io::Result<()> {
        self.position.index += 1;
        self.append_entry(0, Bytes::new());
        self.write()
    }

    fn append_entry(&mut self, term: u64, data: Bytes) {
        self.position.index += 1;
        self.append_record(
            ENTRY,
            wal::Entry { term, index: self.position.index, data, ..wal::Entry::default() }
                .encode_to_vec()
                .into(),
        );
    }

    fn append_record(&mut self, kind: i64, data: Bytes) {
        self.position.crc = wal::append_record(kind, data, self.position.crc, &mut self.records);
    }

    fn start_segment(&mut self) {
        self.append_record(wal::CHECKSUM, Bytes::new());
        self.append_record(METADATA, self.metadata.clone());
    }

    fn write(&mut self) -> io::Result<()> {
        self.file.write_all(&self.records)?;
        self.position.bytes += self.records.len() as u64;
        self.is_synced &= self.records.is_empty();
        self.records.clear();
        Ok(())
    }

    fn next_segment(&mut self) -> io::Result<()> {
        self.file.sync_all()?;
        self.position.segment += 1;
        self.position.bytes = 0;
        self.file = File::create(
            self.directory.join(segment_name(self.position.segment, self.position.index + 1)),
        )?;
        self.start_segment();
        self.write()?;
        for (segment, name) in wal::segments(&self.directory)? {
            if self.segments_max > 0 && segment + self.segments_max <= self.position.segment {
                std::fs::remove_file(self.directory.join(name))?;
            }
        }
        Ok(())
    }
}

/// The file name of a segment whose first entry has index `first`.
fn segment_name(segment: u64, first: u64) -> String {
    format!("{segment:016x}-{first:016x}.wal")
}

/// The position after a segment's last intact record.
fn end_position(file: &File) -> io::Result<Position> {
    let mut position = Position::default();
    let mut segment = BufReader::new(file);
    while let Ok(Some(record)) = wal::read_record(&mut segment) {
        let crc = if record.kind == wal::CHECKSUM {
            record.crc
        } else {
            wal::chain_crc(position.crc, &record.data)
        };
        if crc != record.crc {
            break;
        }
        if record.kind == ENTRY {
            let wal::Entry { index, data, .. } = wal::Entry::decode(record.data.clone())?;
            position.index = index;
            position.request = position.request.max(Request::decode(data)?.id);
        }
        position.crc = crc;
        position.bytes += wal::record_bytes(&record) as u64;
    }
    Ok(position)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_proto::etcdserverpb as pb;
    use kontiki_proto::kontiki::store::v1 as wire_pb;
    use wire_pb::proposal::Operation;

    use super::*;
    use crate::raft::types::{self, LeaderId, LogId};

    const IDENTITY: Identity = Identity { cluster_id: 7, member_id: 8 };

    fn open(data_dir: &Path, is_new: bool) -> Option<WalMirror> {
        WalMirror::open(data_dir, IDENTITY, is_new, 3).unwrap()
    }

    fn entry(index: u64, keys: &[&'static str]) -> Entry {
        let put = |key: &&'static str| wire_pb::Proposal {
            operation: Some(Operation::Put(pb::PutRequest {
                key: (*key).into(),
                ..Default::default()
            })),
            ..Default::default()
        };
        let batch = wire_pb::Batch { proposals: keys.iter().map(put).collect() };
        let log_id = LogId { leader_id: LeaderId { term: 2, node_id: 8 }, index };
        Entry { log_id, payload: Payload::Normal(types::Batch(batch.encode_to_vec().into())) }
    }

    /// The keys that etcd's reader would find. It stops at the first index gap.
    fn mirrored_keys(data_dir: &Path) -> Vec<String> {
        let directory = data_dir.join("member/wal");
        let mut keys = Vec::new();
        let mut segments = wal::segments(&directory).unwrap();
        segments.sort();
        for (_, name) in segments {
            let mut segment = BufReader::new(File::open(directory.join(name)).unwrap());
            while let Some(record) = wal::read_record(&mut segment).unwrap() {
                let Some(entry) = (record.kind == ENTRY)
                    .then(|| wal::Entry::decode(record.data.clone()).unwrap())
                else {
                    continue;
                };
                if entry.index != keys.len() as u64 + 1 {
                    return keys;
                }
                let put = pb::PutRequest::decode(Request::decode(entry.data).unwrap().put.unwrap())
                    .unwrap();
                keys.push(String::from_utf8(put.key.to_vec()).unwrap());
            }
        }
        keys
    }

    #[test]
    fn each_request_is_mirrored_once_across_crashes() {
        let directory = tempfile::tempdir().unwrap();
        let open = || open(directory.path(), false).unwrap();
        let mut mirror = open();
        mirror.append(&[entry(3, &["a", "b"]), entry(4, &["c"])]).unwrap();
        // The last write is torn, and some entries are reapplied.
        let path = directory.path().join("member/wal").join(segment_name(0, 0));
        let length = std::fs::metadata(&path).unwrap().len();
        File::options().write(true).open(&path).unwrap().set_len(length - 3).unwrap();
        let mut mirror = open();
        mirror.append(&[entry(3, &["a", "b"]), entry(4, &["c"]), entry(6, &["d"])]).unwrap();
        assert_eq!(mirrored_keys(directory.path()), ["a", "b", "c", "d"]);
        let log = wal::read_after(&directory.path().join("member/wal"), 3).unwrap().unwrap();
        assert_eq!(
            (log.member_id, log.cluster_id, log.entries.len()),
            (8, 7, 1),
            "the mirror is readable as an etcd WAL"
        );
        // The mirror continues across segment rotations, and old segments are removed.
        open().next_segment().unwrap();
        let mut mirror = open();
        mirror.append(&[entry(6, &["d"])]).unwrap();
        mirror.next_segment().unwrap();
        mirror.append(&[entry(6, &["d"]), entry(7, &["e"])]).unwrap();
        assert_eq!(mirrored_keys(directory.path()), ["a", "b", "c", "d", "e"]);
        drop(mirror);
        let mut mirror = open();
        mirror.write_gap().unwrap();
        mirror.append(&[entry(9, &["f"])]).unwrap();
        assert_eq!(
            mirrored_keys(directory.path()),
            ["a", "b", "c", "d", "e"],
            "there is a gap before f"
        );
        for _ in 0..3 {
            mirror.next_segment().unwrap();
        }
        assert_eq!(wal::segments(&directory.path().join("member/wal")).unwrap().len(), 3);
    }

    #[test]
    fn entries_lost_in_power_failure_are_backfilled_from_raft_log() {
        let directory = tempfile::tempdir().unwrap();
        let log = [entry(3, &["a", "b"]), entry(4, &["c"]), entry(90, &["d"]), entry(91, &["e"])];
        let read = |from, batch_end| {
            Ok(log
                .iter()
                .filter(|entry| (from..batch_end).contains(&entry.log_id.index))
                .cloned()
                .collect())
        };
        let mut mirror = open(directory.path(), false).unwrap();
        mirror.append(&log[..1]).unwrap();
        let synced = mirror.take_unsynced_file().unwrap().unwrap().metadata().unwrap().len();
        assert!(
            mirror.take_unsynced_file().unwrap().is_none(),
            "nothing was written since the last sync"
        );
        mirror.append(&log[1..]).unwrap();
        mirror.take_unsynced_file().unwrap().unwrap().set_len(synced).unwrap();
        // Entry 91 has not been applied yet, so it is not backfilled.
        open(directory.path(), false).unwrap().backfill(0, 91, read).unwrap();
        assert_eq!(mirrored_keys(directory.path()), ["a", "b", "c", "d"]);
    }

    #[test]
    fn unmirrored_entries_leave_a_detectable_gap() {
        let directory = tempfile::tempdir().unwrap();
        let log = [entry(3, &["a"]), entry(4, &["b"]), entry(5, &["c"])];
        let read = |from, batch_end| {
            Ok(log
                .iter()
                .filter(|entry| (from..batch_end).contains(&entry.log_id.index))
                .cloned()
                .collect())
        };
        let mut mirror = open(directory.path(), false).unwrap();
        mirror.append(&log[..1]).unwrap();
        // The disk was full for a while, and the Raft log has since been purged up to the last
        // entry.
        mirror.remove();
        let mut mirror = open(directory.path(), false).unwrap();
        mirror.backfill(5, 6, read).unwrap();
        assert_eq!(mirrored_keys(directory.path()), Vec::<String>::new());
        mirror.remove();
        open(directory.path(), false).unwrap().backfill(0, 6, read).unwrap();
        assert_eq!(mirrored_keys(directory.path()), ["a", "b", "c"]);
    }

    #[test]
    fn new_member_discards_existing_mirror() {
        let directory = tempfile::tempdir().unwrap();
        open(directory.path(), true).unwrap().append(&[entry(3, &["a"])]).unwrap();
        open(directory.path(), true).unwrap().append(&[entry(3, &["b"])]).unwrap();
        assert_eq!(mirrored_keys(directory.path()), ["b"]);
    }

    #[test]
    fn mirror_is_disabled_if_etcd_files_exist() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(directory.path().join("member/snap")).unwrap();
        assert!(open(directory.path(), true).is_none());
    }
}
