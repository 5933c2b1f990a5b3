//! The encoding of a log record: a version, a checksum and a protobuf message.

use kontiki_proto::kontiki::store::v1 as pb;
use prost::Message;

use crate::fault::{self, InjectedBug};
use crate::raft::types::{Entry, LogId, Vote};
use crate::raft::wire;

/// The record format version.
const VERSION: u8 = 1;
/// Size of the header: version and checksum.
const HEADER_BYTES: usize = 5;

/// Key of the vote.
pub const VOTE_KEY: &[u8] = b"vote";
/// Key of the last entry known to be committed.
pub const COMMITTED_KEY: &[u8] = b"committed";
/// Key of the last purged entry.
pub const PURGED_KEY: &[u8] = b"purged";

/// A corrupt log record.
#[derive(Debug, thiserror::Error)]
#[error("record {key} of the log is damaged: {reason}")]
pub struct Damaged {
    key: String,
    reason: &'static str,
}

/// Key of an entry; entries sort by index.
#[must_use]
pub fn entry_key(index: u64) -> [u8; 9] {
    let mut key = [b'e'; 9];
    key[1..].copy_from_slice(&index.to_be_bytes());
    key
}

/// Parses the index from an entry key; `None` for other keys.
#[must_use]
pub fn entry_index(key: &[u8]) -> Option<u64> {
    let index = key.strip_prefix(b"e")?.first_chunk::<8>()?;
    (key.len() == 9).then(|| u64::from_be_bytes(*index))
}

/// Encodes an entry.
#[must_use]
pub fn entry(entry: &Entry) -> Vec<u8> {
    encode_record(&entry_key(entry.log_id.index), &wire::entry(entry))
}

/// Encodes a vote.
#[must_use]
pub fn vote(vote: &Vote) -> Vec<u8> {
    encode_record(VOTE_KEY, &wire::vote(vote))
}

/// Encodes a log ID to be stored under `key`.
#[must_use]
pub fn log_id(key: &[u8], id: &LogId) -> Vec<u8> {
    encode_record(key, &wire::log_id(id))
}

/// Verifies and decodes an entry.
pub fn to_entry(key: &[u8], record: &[u8]) -> Result<Entry, Damaged> {
    let entry: pb::Entry = decode_record(key, record)?;
    let index = entry.id.as_ref().map(|id| id.index);
    if index.map(entry_key).as_ref().map(<[u8; 9]>::as_slice) != Some(key) {
        return Err(damaged(key, "it contains a different entry"));
    }
    wire::to_entry(entry).map_err(|_| damaged(key, "its message is malformed"))
}

/// Verifies and decodes a vote.
pub fn to_vote(record: &[u8]) -> Result<Vote, Damaged> {
    let vote: pb::Vote = decode_record(VOTE_KEY, record)?;
    wire::to_vote(Some(&vote)).map_err(|_| damaged(VOTE_KEY, "its message is malformed"))
}

/// Verifies and decodes a log ID.
pub fn to_log_id(key: &[u8], record: &[u8]) -> Result<LogId, Damaged> {
    Ok(wire::to_log_id(&decode_record::<pb::LogId>(key, record)?))
}

fn encode_record(key: &[u8], message: &impl Message) -> Vec<u8> {
    let mut record = Vec::with_capacity(HEADER_BYTES + message.encoded_len());
    record.extend_from_slice(&[VERSION, 0, 0, 0, 0]);
    // A vector grows as needed, so encoding into it cannot fail.
    let _ = message.encode(&mut record);
    let crc = checksum(key, &record[HEADER_BYTES..]);
    record[1..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    record
}

fn decode_record<M: Message + Default>(key: &[u8], record: &[u8]) -> Result<M, Damaged> {
    let Some((header, message)) = record.split_at_checked(HEADER_BYTES) else {
        return Err(damaged(key, "it is too short"));
    };
    if header[0] != VERSION {
        return Err(damaged(key, "its version is unknown"));
    }
    if header[1..] != checksum(key, message).to_le_bytes()
        && !fault::is_injected(InjectedBug::BelievesRecords)
    {
        return Err(damaged(key, "its checksum does not match"));
    }
    // Copy the message once, so that the decoded values are slices of that copy.
    M::decode(bytes::Bytes::copy_from_slice(message))
        .map_err(|_| damaged(key, "its message is malformed"))
}

fn checksum(key: &[u8], message: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(message);
    hasher.finalize()
}

fn damaged(key: &[u8], reason: &'static str) -> Damaged {
    let name = entry_index(key)
        .map_or_else(|| String::from_utf8_lossy(key).into_owned(), |index| format!("e{index}"));
    Damaged { key: name, reason }
}
