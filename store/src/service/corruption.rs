//! Corruption checks: all members must have the same hash at the same revision, and a member that
//! has applied every committed entry must have the highest revision that any other member has.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use kontiki_proto::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use kontiki_proto::kontiki::store::v1 as wire_pb;
use tokio::time::Instant;
use tonic::Status;
use wire_pb::peer_client::PeerClient;
use wire_pb::proposal::Operation;

use super::core::Core;
use super::{propose, read_index};
use crate::auth::Caller;
use crate::error::Error;
use crate::raft::traffic::CountingChannel;

/// Base timeout, added to the time allowed for hashing. A member that exceeds the total is skipped.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for a peer's hashing, as a multiple of this member's.
const PEER_SLOWDOWN_MAX: u32 = 4;
/// Lower bound for the configured interval of the compaction hash check.
const INTERVAL_MIN: Duration = Duration::from_millis(10);

/// A member's data compared with the data of the member that runs the check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    /// The member has fewer revisions after applying the same log.
    Behind,
    /// The revisions match; holds the hash of the keys.
    Hash(u32),
    /// The member has more revisions after applying the same log.
    Ahead,
}

impl Comparison {
    /// Classifies a member's hash response for revision `requested`; `None` if the member has
    /// already compacted that revision. `reached` is the checking member's last revision after
    /// catching up, or `None` if it could not catch up.
    fn classify(
        response: &wire_pb::HashResponse,
        requested: i64,
        reached: Option<i64>,
    ) -> Option<Self> {
        match response.revision.cmp(&requested) {
            _ if reached.is_some_and(|reached| response.last_revision > reached) => {
                Some(Self::Ahead)
            }
            Ordering::Less => Some(Self::Behind),
            Ordering::Equal => Some(Self::Hash(response.hash)),
            Ordering::Greater => None,
        }
    }
}

/// The members that disagree with the largest group of agreeing members. If several groups all have
/// the same size, the corrupt member cannot be identified and member ID 0 is returned.
fn find_outliers(members: &[(u64, Comparison)]) -> Vec<u64> {
    let support = |comparison| members.iter().filter(|(_, other)| comparison == other).count();
    let max_support = members.iter().map(|(_, comparison)| support(comparison)).max().unwrap_or(0);
    let outliers: Vec<u64> = members
        .iter()
        .filter(|(_, comparison)| support(comparison) < max_support)
        .map(|(id, _)| *id)
        .collect();
    if outliers.is_empty() && max_support < members.len() { vec![0] } else { outliers }
}

/// Returns this member's last revision. If the member has not reached `revision`, first
/// waits until all committed entries are applied.
async fn catch_up(core: &Core, revision: i64) -> Result<i64, Error> {
    if core.state.current_revision() < revision {
        read_index::wait(core).await?;
    }
    Ok(core.state.current_revision())
}

/// This member's hash at `revision`, which some member has reached. If that revision is compacted
/// or does not exist locally, hashes the nearest available revision.
pub async fn hash(core: &Core, revision: i64) -> Result<wire_pb::HashResponse, Error> {
    let last = catch_up(core, revision).await?;
    let state = core.state.clone();
    let revision = revision.min(last).max(core.state.compacted());
    crate::blocking::run(move || state.hash(revision)).await.map_err(|_| Error::Stopped)?
}

/// Awaits a peer's response, with a timeout scaled from `local_duration`.
async fn with_scaled_timeout<T>(
    local_duration: Duration,
    response: impl Future<Output = T>,
) -> Result<T, Error> {
    tokio::time::timeout(RESPONSE_TIMEOUT + local_duration * PEER_SLOWDOWN_MAX, response)
        .await
        .map_err(|_| Error::Timeout)
}

async fn request_hash(
    mut peer: PeerClient<CountingChannel>,
    revision: i64,
    local_duration: Duration,
) -> Result<wire_pb::HashResponse, Status> {
    let response =
        with_scaled_timeout(local_duration, peer.hash(wire_pb::HashRequest { revision })).await?;
    Ok(response?.into_inner())
}

/// Collects the hashes of all responding members at this member's revision. Members are queried one
/// at a time, so that hashing does not slow down a quorum.
async fn collect_hashes(core: &Core) -> Result<Vec<(u64, Comparison)>, Error> {
    let started_at = Instant::now();
    let local = hash(core, core.state.current_revision()).await?;
    let local_duration = started_at.elapsed();
    let mut responses = vec![(core.member_id, local)];
    // Use the applied membership, because Raft reports none just after startup.
    let (_, membership) = core.state.applied();
    for (id, peer) in membership.membership().nodes().filter(|(id, _)| **id != core.member_id) {
        match request_hash(core.peer_client_at(*id, peer.url()), local.revision, local_duration)
            .await
        {
            Ok(response) => responses.push((*id, response)),
            Err(error) => tracing::warn!(
                member_id = format!("{id:x}"),
                error = error.message(),
                "skipping a member in the corruption check"
            ),
        }
    }
    let furthest =
        responses.iter().map(|(_, response)| response.last_revision).max().unwrap_or_default();
    let reached = catch_up(core, furthest).await.ok();
    Ok(responses
        .iter()
        .filter_map(|(id, response)| {
            Some((*id, Comparison::classify(response, local.revision, reached)?))
        })
        .collect())
}

/// Runs one check and raises the `CORRUPT` alarm for each member that differs. Returns whether all
/// members were compared and agree.
async fn check(core: &Core) -> Result<bool, Error> {
    read_index::wait(core).await?;
    let compared = collect_hashes(core).await?;
    let outliers = find_outliers(&compared);
    for &member_id in &outliers {
        tracing::error!(
            member_id = format!("{member_id:x}"),
            "found hash mismatch; raising the CORRUPT alarm"
        );
        let action = AlarmAction::Activate as i32;
        let request = pb::AlarmRequest { action, member_id, alarm: pb::AlarmType::Corrupt as i32 };
        propose::submit(core, &Caller::Trusted, Operation::Alarm(request)).await?;
    }
    let (_, membership) = core.state.applied();
    let all_compared = membership
        .membership()
        .nodes()
        .all(|(id, _)| compared.iter().any(|(other, _)| other == id));
    Ok(all_compared && outliers.is_empty())
}

/// Runs the check periodically while this member is the leader.
pub async fn run(core: Arc<Core>) {
    let mut interval = tokio::time::interval(core.options.corrupt_check_interval);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = core.stop.cancelled() => return,
        }
        if core.is_leader()
            && let Err(error) = check(&core).await
        {
            tracing::debug!(%error, "cannot run the corruption check");
        }
    }
}

/// On the leader, repeats the check after each compaction until all members agree.
pub async fn after_compactions(core: Arc<Core>, interval: Duration) {
    let mut interval = tokio::time::interval(interval.max(INTERVAL_MIN));
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut compared = core.state.compacted();
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = core.stop.cancelled() => return,
        }
        let compacted = core.state.compacted();
        if !core.is_leader() || compacted <= compared {
            continue;
        }
        match check(&core).await {
            Ok(all_agree) => {
                if all_agree {
                    compared = compacted;
                }
                tracing::info!(
                    compact_revision = compacted,
                    all_agree,
                    "finished compaction hash check"
                );
            }
            Err(error) => tracing::debug!(%error, "cannot run the corruption check"),
        }
    }
}

/// The initial corruption check, run before serving clients: whether this member differs from most
/// others. It needs no leader, because the members of a new cluster may start one at a time.
pub async fn is_outlier(core: &Core) -> bool {
    let members = collect_hashes(core)
        .await
        .inspect_err(|error| tracing::warn!(%error, "cannot run the corruption check"));
    members.is_ok_and(|members| find_outliers(&members).contains(&core.member_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diverging_member_is_identified() {
        // Each tuple is a member's hash, hashed revision and last revision. The first member
        // requested revision 5 and has since reached 6.
        let check = |responses: &[(u32, i64, i64)], reached, expected: &[u64]| {
            let comparison = |&(hash, revision, last_revision)| {
                Comparison::classify(
                    &wire_pb::HashResponse { hash, revision, last_revision, compact_revision: 0 },
                    5,
                    reached,
                )
            };
            let members: Vec<_> = (1..)
                .zip(responses)
                .filter_map(|(id, response)| Some((id, comparison(response)?)))
                .collect();
            assert_eq!(find_outliers(&members), expected, "{responses:?}");
        };
        check(&[(7, 5, 5)], Some(6), &[]);
        check(&[(7, 5, 5), (7, 5, 6), (7, 5, 0)], Some(6), &[]);
        check(&[(7, 5, 5), (7, 5, 5), (8, 5, 5)], Some(6), &[3]);
        check(&[(7, 5, 5), (8, 5, 5)], Some(6), &[0]);
        check(&[(7, 5, 5), (8, 6, 6)], Some(6), &[]);
        check(&[(7, 5, 5), (7, 4, 4), (7, 5, 5)], Some(6), &[2]);
        check(&[(7, 5, 5), (7, 5, 7), (7, 5, 8)], Some(6), &[1]);
        check(&[(7, 5, 5), (7, 5, 7), (7, 5, 8)], None, &[]);
    }

    #[tokio::test(start_paused = true)]
    async fn peer_hash_timeout_scales_with_local_duration() {
        for (local, other, is_compared) in
            [(0, 4, true), (0, 6, false), (60, 244, true), (60, 246, false)]
        {
            let response = with_scaled_timeout(
                Duration::from_secs(local),
                tokio::time::sleep(Duration::from_secs(other)),
            )
            .await;
            assert_eq!(
                response.is_ok(),
                is_compared,
                "the peer takes {other} s, the local member {local} s"
            );
        }
    }
}
