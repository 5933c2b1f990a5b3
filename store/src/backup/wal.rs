//! Reads and writes records in etcd's WAL format. Extracts the owning member's identity and the
//! entries after a given index.
//!
//! A segment is a sequence of length-prefixed records, each padded with zeros to a multiple of
//! eight bytes, and ends in zeros. Each record's checksum is chained from the previous record's
//! checksum. A new segment repeats the records needed to read it.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use bytes::Bytes;
use prost::Message;

use super::checksum::Crc32c;
use crate::limits::PEER_MESSAGE_BYTES_MAX;

/// A record (`walpb.Record`).
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Record {
    #[prost(int64, tag = "1")]
    pub(super) kind: i64,
    #[prost(uint32, tag = "2")]
    pub(super) crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) data: Bytes,
}

pub(super) const METADATA: i64 = 1;
pub(super) const ENTRY: i64 = 2;
const STATE: i64 = 3;
pub(super) const CHECKSUM: i64 = 4;
pub(super) const SNAPSHOT: i64 = 5;
/// Size of a record's length prefix.
const LENGTH_PREFIX_BYTES: usize = 8;

/// The member that owns a WAL (`etcdserverpb.Metadata`).
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Metadata {
    #[prost(uint64, tag = "1")]
    pub(super) member_id: u64,
    #[prost(uint64, tag = "2")]
    pub(super) cluster_id: u64,
}

/// A Raft log entry (`raftpb.Entry`).
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Entry {
    /// Entry type: zero for a normal request, non-zero for a membership change.
    #[prost(int32, tag = "1")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
    #[prost(uint64, tag = "3")]
    pub(super) index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) data: Bytes,
}

/// The fields of a snapshot record (`walpb.Snapshot`) that the migration needs.
#[derive(Clone, PartialEq, Eq, Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    index: u64,
}

/// The commit index from `raftpb.HardState`.
#[derive(Clone, PartialEq, Eq, Message)]
struct HardState {
    #[prost(uint64, tag = "3")]
    commit: u64,
}

/// A WAL's metadata and its entries after a given index.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Log {
    /// ID of the member that wrote the WAL.
    pub member_id: u64,
    /// ID of the cluster that the WAL belongs to.
    pub cluster_id: u64,
    /// Index of the latest snapshot, which may supersede the database.
    pub snapshot: u64,
    /// The member's last recorded commit index.
    pub committed: u64,
    /// The entries after the requested index, committed or not.
    pub entries: Vec<Entry>,
}

/// Lists the segments in a directory by sequence number and file name.
pub(super) fn segments(directory: &Path) -> io::Result<Vec<(u64, String)>> {
    let names = std::fs::read_dir(directory)?
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    Ok(names.filter_map(|name| Some((parse_segment_name(&name)?.0, name))).collect())
}

/// The segment with the highest sequence number.
pub(super) fn newest_segment(directory: &Path) -> io::Result<Option<(u64, String)>> {
    Ok(segments(directory)?.into_iter().max())
}

/// Parses a segment's file name into its sequence number and first entry index.
fn parse_segment_name(name: &str) -> Option<(u64, u64)> {
    let (sequence, first) = name.strip_suffix(".wal")?.split_once('-')?;
    Some((u64::from_str_radix(sequence, 16).ok()?, u64::from_str_radix(first, 16).ok()?))
}

/// Reads a WAL, keeping the entries after `index`; `None` if there are no segments.
pub fn read_after(directory: &Path, index: u64) -> io::Result<Option<Log>> {
    let mut segments = segments(directory)?;
    segments.sort_unstable();
    let starts_early_enough = |(_, name): &(u64, String)| {
        parse_segment_name(name).is_some_and(|(_, first)| first <= index + 1)
    };
    let from = segments.iter().rposition(starts_early_enough).unwrap_or_default();
    let mut log = None;
    for (_, name) in segments.drain(from..) {
        read_segment(
            BufReader::new(File::open(directory.join(name))?),
            index,
            log.get_or_insert_default(),
        )?;
    }
    Ok(log)
}

/// Whether a directory holds a WAL written by etcd. etcd writes `HardState` records, which the WAL
/// mirror never does.
pub(super) fn is_etcd_wal(directory: &Path) -> io::Result<bool> {
    let segments = match segments(directory) {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            return Ok(false);
        }
        segments => segments?,
    };
    for (_, name) in segments {
        let mut segment = BufReader::new(File::open(directory.join(name))?);
        // Either kind of WAL may have a torn tail.
        while let Ok(Some(next)) = read_record(&mut segment) {
            if next.kind == STATE {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// A record's checksum, chained from the previous record's checksum `previous_crc`.
pub(super) fn chain_crc(previous_crc: u32, data: &[u8]) -> u32 {
    let mut crc = Crc32c::resume(previous_crc);
    crc.update(data);
    crc.finish()
}

/// Appends a record chained from the checksum `previous_crc`, and returns its checksum.
pub(super) fn append_record(
    kind: i64,
    data: Bytes,
    previous_crc: u32,
    buffer: &mut Vec<u8>,
) -> u32 {
    let record = Record { kind, crc: chain_crc(previous_crc, &data), data };
    let bytes = record.encoded_len();
    let padded_bytes = record_bytes(&record) - LENGTH_PREFIX_BYTES;
    let padding = padded_bytes - bytes;
    let padding_flag = if padding == 0 { 0 } else { 0x80 | padding as u64 };
    buffer.extend_from_slice(&(bytes as u64 | padding_flag << 56).to_le_bytes());
    record.encode_raw(buffer);
    buffer.resize(buffer.len() + padding, 0);
    record.crc
}

/// A record's size on disk, including the length prefix and padding.
pub(super) fn record_bytes(record: &Record) -> usize {
    LENGTH_PREFIX_BYTES + record.encoded_len().next_multiple_of(8)
}

/// Reads a segment.
fn read_segment(mut segment: impl Read, index: u64, log: &mut Log) -> io::Result<()> {
    let mut crc = Crc32c::default();
    while let Some(record) = read_record(&mut segment)? {
        if record.kind == CHECKSUM {
            crc = Crc32c::resume(record.crc);
            continue;
        }
        crc.update(&record.data);
        if crc.finish() != record.crc {
            return Err(corruption_error());
        }
        let data = record.data;
        match record.kind {
            METADATA => {
                let Metadata { member_id, cluster_id } = Metadata::decode(data)?;
                log.member_id = member_id;
                log.cluster_id = cluster_id;
            }
            ENTRY => {
                let entry = Entry::decode(data)?;
                // A repeated index overwrites all entries from that index on.
                while log.entries.pop_if(|existing| existing.index >= entry.index).is_some() {}
                log.entries.extend(Some(entry).filter(|entry| entry.index > index));
            }
            STATE => log.committed = HardState::decode(data)?.commit,
            SNAPSHOT => log.snapshot = log.snapshot.max(Snapshot::decode(data)?.index),
            _ => {}
        }
    }
    Ok(())
}

/// The next record, if there is one.
pub(super) fn read_record(segment: &mut impl Read) -> io::Result<Option<Record>> {
    let mut length_prefix = [0; LENGTH_PREFIX_BYTES];
    match segment.read_exact(&mut length_prefix) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let [length @ .., padding] = length_prefix;
    // The record is padded only if the highest bit is set.
    let padding = if padding & 0x80 == 0 { 0 } else { usize::from(padding & 7) };
    let length = length.iter().rev().fold(0, |length, byte| length << 8 | usize::from(*byte));
    if length == 0 {
        return Ok(None);
    }
    if length > PEER_MESSAGE_BYTES_MAX {
        return Err(corruption_error());
    }
    let mut record = vec![0; length + padding];
    segment.read_exact(&mut record)?;
    record.truncate(length);
    Ok(Some(Record::decode(Bytes::from(record))?))
}

fn corruption_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "etcd's log is damaged, or its last write is incomplete",
    )
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Builds a member's segment with the given entries and commit index.
    pub fn member_segment(
        member_id: u64,
        cluster_id: u64,
        entries: &[Entry],
        commit: u64,
    ) -> Vec<u8> {
        let entries = entries.iter().map(|entry| (ENTRY, entry.encode_to_vec()));
        let header_records = [
            (METADATA, Metadata { member_id, cluster_id }.encode_to_vec()),
            (STATE, HardState { commit }.encode_to_vec()),
        ];
        segment(&header_records.into_iter().chain(entries).collect::<Vec<_>>())
    }

    fn segment(records: &[(i64, Vec<u8>)]) -> Vec<u8> {
        let mut segment = vec![];
        records.iter().fold(0, |crc, (kind, data)| {
            append_record(*kind, data.clone().into(), crc, &mut segment)
        });
        segment.resize(segment.len() + 100, 0);
        segment
    }

    fn entry(index: u64) -> Entry {
        Entry { index, data: Bytes::from_static(&[1]), ..Entry::default() }
    }

    #[test]
    fn wal_yields_member_identity_and_entries_after_index() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(read_after(directory.path(), 5).unwrap(), None);
        let write = |name: &str, segment: &[u8]| {
            std::fs::write(directory.path().join(name), segment).unwrap();
        };
        write("0000000000000000-0000000000000000.wal", b"nobody looks into what is older");
        write(
            "0000000000000001-0000000000000003.wal",
            &member_segment(7, 8, &[3, 4, 5, 6, 7].map(entry), 5),
        );
        write(
            "0000000000000002-0000000000000008.wal",
            &member_segment(7, 8, &[8, 9, 7].map(entry), 6),
        );
        let log = read_after(directory.path(), 5).unwrap().unwrap();
        assert_eq!((log.member_id, log.cluster_id, log.committed), (7, 8, 6));
        assert_eq!(log.entries, [entry(6), entry(7)], "rewritten entries take precedence");
        let mut corrupt = member_segment(7, 8, &[entry(8)], 5);
        corrupt[12] ^= 1;
        write("0000000000000002-0000000000000008.wal", &corrupt);
        assert!(read_after(directory.path(), 5).is_err());
    }
}
