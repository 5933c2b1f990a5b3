//! Convergence check: at the end of a run all members hold the same data.

use kontiki_proto::etcdserverpb as pb;

/// The revision that all have come to, if they have and it is not before one that a client was told. Who does not run has none.
pub fn agreed(revisions: &[Option<i64>], answered: i64) -> Option<i64> {
    let highest = revisions.iter().flatten().copied().max().unwrap_or(1).max(answered);
    revisions.iter().all(|revision| *revision == Some(highest)).then_some(highest)
}

/// The revision at which hashes can be compared: all are of it, and it is not before one that a client was told. A write may come to one
/// member before another, and so may a compaction, which changes the hash but no revision.
pub fn comparable(told: &[Option<pb::HashKvResponse>], answered: i64) -> Option<i64> {
    let revisions: Vec<_> = told.iter().map(|hashed| Some(hashed.as_ref()?.hash_revision)).collect();
    agreed(&revisions, answered).filter(|_| same(told, |hashed| hashed.compact_revision))
}

/// Whether all tell the same of one part of their answers.
fn same(told: &[Option<pb::HashKvResponse>], part: fn(&pb::HashKvResponse) -> i64) -> bool {
    told.iter().all(|hashed| hashed.as_ref().map(part) == told.first().and_then(Option::as_ref).map(part))
}

/// Checks that each member tells a hash of everything up to a revision, and all the same one.
pub fn check_hashes(told: &[Option<pb::HashKvResponse>], revision: i64) -> Result<(), String> {
    let are_whole = told.iter().all(|hashed| hashed.as_ref().is_some_and(|hashed| hashed.hash_revision == revision));
    if are_whole && same(told, |hashed| hashed.hash.into()) {
        return Ok(());
    }
    Err(format!("hash_kv: the members differ: {told:?}"))
}
