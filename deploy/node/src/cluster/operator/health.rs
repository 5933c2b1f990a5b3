//! What `kontiki member list` and `kontiki status` report: observing a cluster is IO, and judging it is pure.

use std::time::Duration;

use anyhow::{Context, Result};
use jiff::{SignedDuration, Timestamp};

use super::{Cluster, NodeRecord};
use crate::cluster::protocol::Member;

/// Reading objects needs a quorum, and waits for one.
const READ_DEADLINE: Duration = Duration::from_secs(5);
/// A lag of more revisions than this is reported as a problem.
const LAG_MAX: i64 = 1000;
/// Certificates are renewed when a third of their lifetime is left, so this close to its expiry a renewal has been failing.
const EXPIRY_WARNING: SignedDuration = SignedDuration::from_hours(7 * 24);

/// The state of a cluster.
pub struct Observed {
    /// The store's members.
    pub members: Vec<Member>,
    /// The machines, or why they cannot be read.
    pub machines: Result<Machines>,
}

/// What the API stores about a cluster's machines.
pub struct Machines {
    /// The name and the readiness of each Node.
    pub nodes: Vec<(String, bool)>,
    /// The state of their certificates.
    pub certificates: Vec<NodeRecord>,
}

impl Cluster {
    /// Reads the cluster's state. Fails only if the server does not respond.
    pub async fn observe(&self) -> Result<Observed> {
        let members = self.members().await?;
        let read = async { Ok(Machines { nodes: self.nodes().await?, certificates: self.certificates().await? }) };
        Ok(Observed { members, machines: tokio::time::timeout(READ_DEADLINE, read).await.context("timed out").flatten() })
    }

    /// A line for each of the autoscaler's node groups, and its problems.
    pub async fn node_groups(&self) -> (Vec<String>, Vec<String>) {
        let status = tokio::time::timeout(READ_DEADLINE, kontiki_autoscaler::status(&self.client)).await.context("timed out");
        status.flatten().unwrap_or_else(|error| (Vec::new(), vec![format!("cannot read the node groups: {error:#}")]))
    }
}

/// The member that considers itself the leader.
#[must_use]
pub fn leader(members: &[Member]) -> Option<&Member> {
    members.iter().find(|member| member.status.as_ref().is_some_and(|status| status.leader == Some(member.id)))
}

/// A member's part in the cluster, in one word.
#[must_use]
pub fn state(member: &Member) -> &'static str {
    match &member.status {
        _ if member.is_learner => "joining",
        None => "unreachable",
        Some(status) if status.leader == Some(member.id) => "leader",
        Some(status) if status.leader.is_some() => "follower",
        Some(_) => "leaderless",
    }
}

/// By how many revisions a member trails the leader, if both responded.
#[must_use]
pub fn lag(member: &Member, members: &[Member]) -> Option<i64> {
    Some((leader(members)?.status.as_ref()?.revision - member.status.as_ref()?.revision).max(0))
}

/// What is wrong with the cluster, each with a remedy.
#[must_use]
pub fn problems(observed: &Observed, now: Timestamp) -> Vec<String> {
    let (members, mut problems) = (&observed.members, Vec::new());
    if leader(members).is_none() {
        problems.push(
            "the store has no leader: start a majority of the servers; if they are lost, stop the others and run \
             `kontiki server --cluster-reset` on one"
                .to_owned(),
        );
    }
    for member in members.iter().filter(|member| !member.is_learner) {
        let name = &member.name;
        match &member.status {
            None => problems.push(format!("server {name} is unreachable: start it, or run `kontiki member remove {name}`")),
            Some(status) => problems.extend(status.problems.iter().map(|problem| format!("server {name}: {problem}"))),
        }
        if let Some(lag) = lag(member, members).filter(|lag| *lag > LAG_MAX) {
            problems.push(format!("server {name} is {lag} revisions behind the leader: check its disk and its network"));
        }
    }
    match &observed.machines {
        Err(error) => problems.push(format!("cannot read the nodes: {error:#}")),
        Ok(Machines { nodes, certificates }) => {
            let not_ready = nodes.iter().filter(|(_, is_ready)| !is_ready);
            problems.extend(not_ready.map(|(name, _)| format!("node {name} is not Ready: see `kubectl describe node {name}`")));
            problems.extend(certificates.iter().filter_map(|record| expiry_problem(record, certificates, now)));
        }
    }
    problems
}

fn expiry_problem(record: &NodeRecord, all: &[NodeRecord], now: Timestamp) -> Option<String> {
    let (name, expires) = (&record.name, record.expires?);
    // In a cluster with short lifetimes every certificate is close to its expiry.
    let has_long_lifetimes =
        all.iter().filter_map(|other| other.expires).any(|other| other.duration_since(now) > EXPIRY_WARNING * 3);
    let is_late = expires <= now || has_long_lifetimes && expires.duration_since(now) < EXPIRY_WARNING;
    is_late
        .then(|| format!("{name} has not renewed its certificate, which is valid until {expires:.0}: start it, or read its log"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::protocol::{Role, ServerStatus};

    fn member(id: u64, status: Option<(Option<u64>, i64)>) -> Member {
        let status = status.map(|(leader, revision)| ServerStatus { leader, revision, ..ServerStatus::default() });
        Member { id, name: format!("s{id}"), peer: ([192, 0, 2, 1], 2380).into(), url: String::new(), is_learner: false, status }
    }

    #[test]
    fn each_problem_is_named() {
        let day = |day: i64| Timestamp::from_second(1_800_000_000 + day * 86_400).unwrap();
        let record = |name: &str, expires| NodeRecord {
            name: name.to_owned(),
            role: Role::Agent,
            address: [192, 0, 2, 1].into(),
            joined: day(-400),
            expires: Some(day(expires)),
            rotation: String::new(),
            secret_hash: String::new(),
        };
        let nodes = vec![("a".to_owned(), true), ("b".to_owned(), false)];
        let observed = Observed {
            members: vec![member(1, Some((Some(1), 5000))), member(2, Some((Some(1), 10))), member(3, None)],
            machines: Ok(Machines { nodes, certificates: vec![record("a", 200), record("b", 3)] }),
        };
        let found = problems(&observed, day(0));
        let expected =
            ["server s2 is 4990 revisions behind", "server s3 is unreachable", "node b is not Ready", "b has not renewed"];
        assert!(found.len() == 4 && found.iter().zip(expected).all(|(found, start)| found.starts_with(start)), "{found:?}");
    }
}
