//! Derives each member's state from the servers' status reports. Does no I/O.

use std::net::IpAddr;

use serde::Serialize;

use crate::protocol::Member;

/// The member that reports itself as leader with the highest term.
#[must_use]
pub fn leader(members: &[Member]) -> Option<&Member> {
    members
        .iter()
        .filter(|member| state(member) == "leader")
        .max_by_key(|member| member.status.as_ref().map(|status| status.term))
}

/// A member's Raft role or failure state, for display.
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

/// Whether any server has found that the member's data differs from the majority's.
#[must_use]
pub fn has_diverged(member: &Member, members: &[Member]) -> bool {
    members
        .iter()
        .filter_map(|other| other.status.as_ref())
        .any(|status| status.diverged.contains(&member.id))
}

/// By how many revisions a member trails the leader, if both responded.
#[must_use]
pub fn lag(member: &Member, members: &[Member]) -> Option<i64> {
    Some((leader(members)?.status.as_ref()?.revision - member.status.as_ref()?.revision).max(0))
}

/// A row of the table of members.
#[derive(Debug, Serialize)]
pub struct Summary {
    /// Empty until the member has started.
    pub name: String,
    /// The member's Raft ID in hexadecimal.
    pub id: String,
    /// The server's address.
    pub address: IpAddr,
    /// See [`state`].
    pub state: &'static str,
    /// The store revision that the member has applied.
    pub revision: Option<i64>,
    /// See [`lag`].
    pub lag: Option<i64>,
}

/// One row for each member.
#[must_use]
pub fn summarize(members: &[Member]) -> Vec<Summary> {
    let row = |member: &Member| Summary {
        name: member.name.clone(),
        id: format!("{:x}", member.id),
        address: member.peer.ip(),
        state: state(member),
        revision: member.status.as_ref().map(|status| status.revision),
        lag: lag(member, members),
    };
    members.iter().map(row).collect()
}
