//! Convergence check: at the end of a run all members hold the same data.

use anyhow::{Result, anyhow};
use kontiki_proto::etcdserverpb as pb;

/// Returns the members' common revision, if all members are at the same revision and it is at least
/// `acknowledged`, the highest revision returned to a client. A member that is down has `None` in
/// `revisions`.
pub fn converged_revision(revisions: &[Option<i64>], acknowledged: i64) -> Option<i64> {
    let highest = revisions.iter().flatten().copied().max().unwrap_or(1).max(acknowledged);
    revisions.iter().all(|revision| *revision == Some(highest)).then_some(highest)
}

/// The revision at which hashes can be compared: all members hashed it with the same compact
/// revision, and it is at least `acknowledged`. Members apply writes and compactions at different
/// times, and a compaction changes the hash but not the revision.
pub fn comparable_revision(
    hashes: &[Option<pb::HashKvResponse>],
    acknowledged: i64,
) -> Option<i64> {
    let revisions: Vec<_> =
        hashes.iter().map(|response| Some(response.as_ref()?.hash_revision)).collect();
    converged_revision(&revisions, acknowledged)
        .filter(|_| all_equal(hashes, |response| response.compact_revision))
}

/// Whether one field has the same value in all responses.
fn all_equal(hashes: &[Option<pb::HashKvResponse>], field: fn(&pb::HashKvResponse) -> i64) -> bool {
    hashes.iter().all(|response| {
        response.as_ref().map(field) == hashes.first().and_then(Option::as_ref).map(field)
    })
}

/// Checks that every member returned the same hash for `revision`.
pub fn check_hashes(hashes: &[Option<pb::HashKvResponse>], revision: i64) -> Result<()> {
    let all_at_revision = hashes.iter().all(|response| {
        response.as_ref().is_some_and(|response| response.hash_revision == revision)
    });
    if all_at_revision && all_equal(hashes, |response| response.hash.into()) {
        return Ok(());
    }
    Err(anyhow!("hash_kv: the members differ: {hashes:?}"))
}
