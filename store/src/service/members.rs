//! etcd's rules for membership changes, as pure functions.
//!
//! They take the leader's view of each member and return success or etcd's error. The main
//! condition is that the next configuration has a quorum of started, reachable members.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::address::EndpointUrl;
use crate::error::Error;

// Released name, kept for backward compatibility.
#[doc(hidden)]
pub use self::MemberStatus as Known;

/// A member counts as healthy after being reachable for this long. Shorter than etcd's 5 s, because
/// etcd measures from when the members connect, whereas this period starts one election later, at
/// the member's first response to a leader.
pub const HEALTHY_AFTER: Duration = Duration::from_secs(4);
/// Percentage of the log that a learner must have to be promoted.
const READY_PERCENT: u64 = 90;
/// Maximum number of entries by which the target of a leadership transfer may lag.
const TRANSFEREE_LAG_MAX: u64 = 100;

/// The leader's view of one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Member ID.
    pub id: u64,
    /// Advertised peer URLs.
    pub urls: Vec<String>,
    /// Whether the member was added as a learner and has not been promoted.
    pub learner: bool,
    /// Whether the member has ever published its attributes.
    pub started: bool,
    /// How long the member has been continuously reachable; `None` if it is unreachable.
    pub reachable: Option<Duration>,
}

fn quorum(members: usize) -> usize {
    members / 2 + 1
}

fn voters(members: &[MemberStatus]) -> impl Iterator<Item = &MemberStatus> {
    members.iter().filter(|member| !member.learner)
}

fn count_healthy(members: &[MemberStatus]) -> usize {
    voters(members)
        .filter(|member| member.reachable.is_some_and(|since| since >= HEALTHY_AFTER))
        .count()
}

/// Whether a member at these URLs may be added.
pub fn may_add(
    members: &[MemberStatus],
    urls: &[String],
    learner: bool,
    learners_max: usize,
    strict: bool,
) -> Result<(), Error> {
    let voter_count = voters(members).count();
    let started = voters(members).filter(|member| member.started).count();
    // A single-member cluster may always add a second member: restoring a cluster depends on it.
    let restoring = started == 1 && voter_count == 1;
    if strict && !learner && !restoring && started < quorum(voter_count + 1) {
        return Err(Error::MemberNotEnoughStarted);
    }
    if strict && voter_count > 1 && count_healthy(members) < quorum(voter_count + 1) {
        return Err(Error::Unhealthy);
    }
    check_urls_unused(members, urls, None)?;
    if learner && members.iter().filter(|member| member.learner).count() >= learners_max {
        return Err(Error::TooManyLearners);
    }
    Ok(())
}

/// Checks whether a member may be removed.
pub fn may_remove(members: &[MemberStatus], id: u64, strict: bool) -> Result<(), Error> {
    let member = members.iter().find(|member| member.id == id).ok_or(Error::MemberNotFound)?;
    let voter_count = voters(members).count();
    if !member.learner && voter_count == 1 {
        return Err(Error::MemberNotEnoughStarted);
    }
    if !strict || member.learner {
        return Ok(());
    }
    let started = voters(members).filter(|member| member.id != id && member.started).count();
    if started < quorum(voter_count - 1) {
        return Err(Error::MemberNotEnoughStarted);
    }
    // An unreachable member is not part of the active quorum.
    if member.reachable.is_none() {
        return Ok(());
    }
    if count_healthy(members) - usize::from(count_healthy(members) > 0) < quorum(voter_count - 1) {
        Err(Error::Unhealthy)
    } else {
        Ok(())
    }
}

/// Whether a learner that has `matched` of `last` entries may become a voter.
pub fn may_promote(
    members: &[MemberStatus],
    id: u64,
    matched: u64,
    last: u64,
    strict: bool,
) -> Result<(), Error> {
    let member = members.iter().find(|member| member.id == id).ok_or(Error::MemberNotFound)?;
    if !member.learner {
        return Err(Error::MemberNotLearner);
    }
    if !is_ready(matched, last) {
        return Err(Error::LearnerNotReady);
    }
    let voter_count = voters(members).count() + 1;
    let started = voters(members).filter(|member| member.started).count() + 1;
    if strict && started < quorum(voter_count) {
        Err(Error::MemberNotEnoughStarted)
    } else {
        Ok(())
    }
}

/// Whether a member has enough of the log to vote.
#[must_use]
pub fn is_ready(matched: u64, last: u64) -> bool {
    matched.saturating_mul(100) >= last.saturating_mul(READY_PERCENT)
}

/// Checks whether a member's peer URLs may be changed to `urls`.
pub fn may_update(members: &[MemberStatus], id: u64, urls: &[String]) -> Result<(), Error> {
    if !members.iter().any(|member| member.id == id) {
        return Err(Error::MemberNotFound);
    }
    check_urls_unused(members, urls, Some(id))
}

fn check_urls_unused(
    members: &[MemberStatus],
    urls: &[String],
    except: Option<u64>,
) -> Result<(), Error> {
    let in_use: BTreeSet<&String> = members
        .iter()
        .filter(|member| Some(member.id) != except)
        .flat_map(|member| &member.urls)
        .collect();
    if urls.iter().any(|url| in_use.contains(url)) { Err(Error::PeerUrlExists) } else { Ok(()) }
}

/// Validates peer URLs supplied by a client.
pub fn check_urls(urls: &[String]) -> Result<(), Error> {
    let is_valid = |url: &String| {
        // Peers cannot dial a URL without a host.
        url.parse::<EndpointUrl>().is_ok_and(|endpoint| !endpoint.host().is_empty())
    };
    if !urls.is_empty() && urls.iter().all(is_valid) { Ok(()) } else { Err(Error::MemberBadUrls) }
}

/// Whether a voter has enough of the log for a leadership transfer. Writes are blocked until it has
/// caught up.
#[must_use]
pub fn may_lead(matched: u64, last: u64) -> bool {
    last.saturating_sub(matched) <= TRANSFEREE_LAG_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Option<Duration> = Some(Duration::from_secs(60));
    const SHORT: Option<Duration> = Some(Duration::from_secs(1));

    fn status(id: u64, started: bool, reachable: Option<Duration>) -> MemberStatus {
        MemberStatus {
            id,
            urls: vec![format!("http://{id}:1")],
            learner: false,
            started,
            reachable,
        }
    }

    fn three(third: Option<Duration>) -> Vec<MemberStatus> {
        vec![status(1, true, LONG), status(2, true, LONG), status(3, true, third)]
    }

    #[test]
    fn a_member_is_added_only_to_a_healthy_cluster() {
        let url = ["http://9:1".to_owned()];
        let check =
            |status: &[MemberStatus], learner: bool, strict: bool, expected: Result<(), Error>| {
                assert_eq!(may_add(status, &url, learner, 1, strict), expected, "{status:?}");
            };
        check(&[status(1, true, LONG)], false, true, Ok(()));
        check(&three(LONG), false, true, Ok(()));
        check(&three(SHORT), false, true, Err(Error::Unhealthy));
        check(&three(None), true, true, Err(Error::Unhealthy));
        check(&three(None), false, false, Ok(()));
        check(
            &[status(1, true, LONG), status(2, false, None)],
            false,
            true,
            Err(Error::MemberNotEnoughStarted),
        );
        let learner = MemberStatus { learner: true, ..status(4, true, LONG) };
        check(&[status(1, true, LONG), learner], true, true, Err(Error::TooManyLearners));
        assert_eq!(
            may_add(&three(LONG), &["http://2:1".to_owned()], false, 1, false),
            Err(Error::PeerUrlExists)
        );
    }

    #[test]
    fn member_is_removed_only_if_quorum_remains() {
        assert_eq!(
            may_remove(&[status(1, true, LONG)], 1, true),
            Err(Error::MemberNotEnoughStarted)
        );
        assert_eq!(
            may_remove(&[status(1, true, LONG)], 1, false),
            Err(Error::MemberNotEnoughStarted),
            "no member would remain"
        );
        assert_eq!(may_remove(&three(LONG), 3, true), Ok(()));
        assert_eq!(
            may_remove(&three(None), 3, true),
            Ok(()),
            "an unreachable member can be removed"
        );
        assert_eq!(may_remove(&three(None), 2, true), Err(Error::Unhealthy));
        assert_eq!(may_remove(&three(None), 2, false), Ok(()));
        assert_eq!(may_remove(&three(LONG), 9, true), Err(Error::MemberNotFound));
    }

    #[test]
    fn learner_is_promoted_only_after_catching_up() {
        let learner = MemberStatus { learner: true, ..status(4, true, LONG) };
        let members = [status(1, true, LONG), learner];
        assert_eq!(may_promote(&members, 4, 95, 100, true), Ok(()));
        assert_eq!(may_promote(&members, 4, 5, 100, true), Err(Error::LearnerNotReady));
        assert_eq!(may_promote(&members, 1, 100, 100, true), Err(Error::MemberNotLearner));
        assert_eq!(may_promote(&members, 7, 100, 100, true), Err(Error::MemberNotFound));
    }

    #[test]
    fn lagging_voter_is_not_a_leadership_transfer_target() {
        assert!(may_lead(5_000, 5_000) && may_lead(4_950, 5_000));
        assert!(!may_lead(0, 5_000) && !may_lead(4_800, 5_000));
    }

    #[test]
    fn peer_urls_need_http_host_and_port_or_unix_socket() {
        for is_valid in [
            "http://localhost:123",
            "https://[::1]:123",
            "unix://localhost:123",
            "unixs:///run/peer",
        ] {
            assert_eq!(check_urls(&[is_valid.into()]), Ok(()), "{is_valid}");
        }
        for bad in
            ["localhost:123", "http://localhost", "ftp://a:1", "http://:1", "http://a:b", "unix://"]
        {
            assert_eq!(check_urls(&[bad.into()]), Err(Error::MemberBadUrls), "{bad}");
        }
        assert_eq!(check_urls(&[]), Err(Error::MemberBadUrls));
    }
}
