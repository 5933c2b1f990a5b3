//! Convergence check: at the end of a run all members hold the same data.

use kontiki_proto::etcdserverpb as pb;

/// Returns the members' common revision, if all members are at the same revision and it is at least
/// `answered`, the highest revision returned to a client. A member that is down has `None` in
/// `revisions`.
pub fn agreed(revisions: &[Option<i64>], answered: i64) -> Option<i64> {
    let highest = revisions.iter().flatten().copied().max().unwrap_or(1).max(answered);
    revisions.iter().all(|revision| *revision == Some(highest)).then_some(highest)
}

/// The revision at which hashes can be compared: all members hashed it with the same compact
/// revision, and it is at least `answered`. Members apply writes and compactions at different
/// times, and a compaction changes the hash but not the revision.
pub fn comparable(hashes: &[Option<pb::HashKvResponse>], answered: i64) -> Option<i64> {
    let revisions: Vec<_> =
        hashes.iter().map(|hashed| Some(hashed.as_ref()?.hash_revision)).collect();
    agreed(&revisions, answered).filter(|_| same(hashes, |hashed| hashed.compact_revision))
}

/// Whether one field has the same value in all responses.
fn same(hashes: &[Option<pb::HashKvResponse>], part: fn(&pb::HashKvResponse) -> i64) -> bool {
    hashes.iter().all(|hashed| {
        hashed.as_ref().map(part) == hashes.first().and_then(Option::as_ref).map(part)
    })
}

/// Checks that every member returned the same hash for `revision`.
pub fn check_hashes(hashes: &[Option<pb::HashKvResponse>], revision: i64) -> Result<(), String> {
    let are_whole = hashes
        .iter()
        .all(|hashed| hashed.as_ref().is_some_and(|hashed| hashed.hash_revision == revision));
    if are_whole && same(hashes, |hashed| hashed.hash.into()) {
        return Ok(());
    }
    Err(format!("hash_kv: the members differ: {hashes:?}"))
}
