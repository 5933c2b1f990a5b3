//! Range scans that visit every key of a range but keep few of them: sorted ranges, comparisons and
//! deletions.
//!
//! Keys are streamed one at a time, so a request's memory use does not grow with the size of the
//! values in its range.

use bytes::Bytes;
use kontiki_proto::etcdserverpb::{self as pb, compare::CompareTarget, range_request::SortTarget};
use kontiki_proto::mvccpb::KeyValue;

use super::database::{Database, StateError};
use super::keys::Version;
use super::view::{self, CopyArena, Overlay, ScanOptions, ScanResult};
use crate::limits::RECENT_EVENTS_BYTES_MAX;
use crate::mvcc::range::KeyRange;
use crate::mvcc::{compare, select};

/// Returns the scan parameters for a range request.
#[must_use]
pub fn scan_options(request: &pb::RangeRequest, revision: i64) -> ScanOptions {
    let by_value = request.sort_target == SortTarget::Value as i32;
    ScanOptions {
        revision,
        limit: select::scan_limit(request),
        values: !request.keys_only || by_value,
    }
}

/// Collects the keys and the count that [`select::finish`] needs to build a range response.
pub fn collect(
    database: &Database,
    overlay: &Overlay,
    request: &pb::RangeRequest,
    revision: i64,
) -> Result<ScanResult, StateError> {
    let range = KeyRange::new(&request.key, &request.range_end);
    let options = scan_options(request, revision);
    if request.count_only || select::is_plain(request) {
        return view::scan(database, overlay, &range, options);
    }
    let mut result = ScanResult::default();
    let mut copies = CopyArena::default();
    // With a limit, allocate each copy separately: few keys are kept, and each would pin a whole
    // shared allocation.
    let mut copy = |bytes: &[u8]| {
        if request.limit > 0 { Bytes::copy_from_slice(bytes) } else { copies.copy(bytes) }
    };
    for_each_live_key(database, overlay, &range, revision, |version| {
        result.count += 1;
        if select::passes_filters(request, version.create_revision, version.mod_revision) {
            result.kvs.push(copy_version(version, options.values, &mut copy));
            select::prune(request, &mut result.kvs);
        }
    })?;
    Ok(result)
}

/// Whether a condition holds at a revision.
pub fn holds(
    database: &Database,
    overlay: &Overlay,
    condition: &pb::Compare,
    revision: i64,
) -> Result<bool, StateError> {
    let by_value = condition.target == CompareTarget::Value as i32;
    let mut all_hold = None;
    for_each_live_key(
        database,
        overlay,
        &KeyRange::new(&condition.key, &condition.range_end),
        revision,
        |version| {
            let holds = || {
                compare::holds(
                    condition,
                    &[copy_version(version, by_value, Bytes::copy_from_slice)],
                )
            };
            all_hold = Some(all_hold.unwrap_or(true) && holds());
        },
    )?;
    Ok(all_hold.unwrap_or_else(|| compare::holds(condition, &[])))
}

/// Returns the keys that a range deletion removes. Values are included until their total exceeds
/// the capacity of recent history.
pub fn collect_for_delete(
    database: &Database,
    overlay: &Overlay,
    range: &KeyRange,
    revision: i64,
) -> Result<ScanResult, StateError> {
    let mut kvs = Vec::new();
    let mut copies = CopyArena::default();
    let mut bytes = 0;
    for_each_live_key(database, overlay, range, revision, |version| {
        kvs.push(copy_version(version, bytes <= RECENT_EVENTS_BYTES_MAX, |bytes| {
            copies.copy(bytes)
        }));
        bytes += version.value.len();
    })?;
    Ok(ScanResult { count: kvs.len(), kvs })
}

fn copy_version(
    stored: &Version<'_>,
    with_value: bool,
    mut copy: impl FnMut(&[u8]) -> Bytes,
) -> KeyValue {
    let Version { key, create_revision, mod_revision, version, value, lease } = *stored;
    let key = copy(key);
    let value = if with_value { copy(value) } else { Bytes::new() };
    KeyValue { key, create_revision, mod_revision, version, value, lease }
}

/// Calls `callback` for each live key of a range in key order, merging stored and pending writes.
fn for_each_live_key(
    database: &Database,
    overlay: &Overlay,
    range: &KeyRange,
    revision: i64,
    mut callback: impl FnMut(&Version<'_>),
) -> Result<(), StateError> {
    let mut pending = view::pending_within(overlay, range, revision).peekable();
    view::visit(database, range, revision, usize::MAX, |stored| {
        let mut is_replaced = false;
        while let Some(kv) = pending.next_if(|kv| kv.key.as_ref() <= stored.key) {
            is_replaced = kv.key == stored.key;
            if kv.version > 0 {
                callback(&kv.into());
            }
        }
        if !is_replaced {
            callback(stored);
        }
    })?;
    pending.filter(|kv| kv.version > 0).for_each(|kv| callback(&kv.into()));
    Ok(())
}

#[cfg(test)]
mod tests;
