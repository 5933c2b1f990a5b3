//! Makes the removal of a server all-or-nothing. It has two steps that cannot share a transaction:
//! the store removes the member, and then the server's certificates are revoked and its Node is
//! deleted.
//!
//! A [`Removal`] is stored before the first step. It has no effect while its member exists. Once
//! the member is gone, the server that handles the request takes the second step, or else the
//! leader does.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use jiff::Timestamp;
use kontiki_api::resources::NODES;
use kontiki_apiserver::storage::keys::range_end;
use kontiki_client::DeleteOptions;
use kontiki_node::sleep_with_jitter;
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::{error::Error, kv::Kv};
use serde::{Deserialize, Serialize};

use crate::{
    encryption::storage::{put, transaction},
    expulsion,
    protocol::Member,
    records::{self, NodeRecord},
    routes,
    server::ServerContext,
};

/// Followed by `MEMBER_ID/ATTEMPT`. Each attempt has its own key, so that a refused one does not
/// withdraw a concurrent one.
const PENDING_PREFIX: &str = "/kontiki/members/removing/";
/// Followed by the member ID. These entries let a repeated command succeed.
const COMPLETED_PREFIX: &str = "/kontiki/members/removed/";
/// The leader completes a removal that is due at two consecutive checks, which leaves the handling
/// server time to do so.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The removal of one member.
#[derive(Serialize, Deserialize)]
pub struct Removal {
    pub member: Member,
    /// [`NodeRecord::joined`] of the machine to remove, if it was readable.
    pub joined: Option<Timestamp>,
}

impl Removal {
    /// Stores the removal, and returns the key for [`cancel_attempt`].
    pub async fn record(&self, store: &dyn Kv) -> Result<String> {
        let key = format!("{PENDING_PREFIX}{:x}/{:x}", self.member.id, rand::random::<u64>());
        match write(store, &key, serde_json::to_vec(self)?).await {
            // Removing a member may be the repair for a store that refuses writes. The command can
            // be repeated afterwards.
            Ok(()) | Err(Error::NoSpace | Error::Corrupt) => Ok(key),
            Err(error) => Err(error).context("record the removal"),
        }
    }

    /// Takes the second step. The member must be gone. Can be repeated.
    pub async fn complete(&self, context: &ServerContext) -> Result<()> {
        let Member { id, name, .. } = &self.member;
        // A member that never started has no name, no certificate in use and no Node.
        if !name.is_empty() {
            let owner = records::get::<NodeRecord>(&context.client, name).await?;
            if !self.is_name_reused(
                owner.map(|(record, _)| record.joined),
                &routes::local_members(context),
            ) {
                expulsion::release(&context.client, name).await?;
                match context.client.delete(NODES, "", name, &DeleteOptions::default()).await {
                    Err(error) if !error.is_not_found() => return Err(error.into()),
                    _ => {}
                }
            }
        }
        match write(&context.store, &format!("{COMPLETED_PREFIX}{id:x}"), serde_json::to_vec(self)?)
            .await
        {
            // Without this entry, a repeated command reports that there is no such member.
            Ok(()) | Err(Error::NoSpace) => {}
            Err(error) => return Err(error.into()),
        }
        let attempts_prefix = format!("{PENDING_PREFIX}{id:x}/");
        let request = pb::DeleteRangeRequest {
            range_end: range_end(&attempts_prefix),
            key: attempts_prefix.into(),
            ..Default::default()
        };
        Ok(context.store.delete_range(request).await.map(drop)?)
    }

    /// Whether a machine has joined under the member's name since, and so owns the Node. `joined`
    /// is from the name's current record.
    fn is_name_reused(&self, joined: Option<Timestamp>, members: &[Member]) -> bool {
        let is_successor = |other: &Member| match other.name.as_str() {
            "" => other.peer.ip() == self.member.peer.ip(),
            name => name == self.member.name,
        };
        self.joined.zip(joined).is_some_and(|(removed, current)| removed != current)
            || members.iter().any(is_successor)
    }
}

/// A full store must not prevent a removal, which revokes access.
async fn write(store: &dyn Kv, key: &str, value: Vec<u8>) -> Result<(), Error> {
    store.txn_over_quota(transaction(Vec::new(), vec![put(key.to_owned(), value)])).await.map(drop)
}

/// Deletes an attempt that the store has refused.
pub async fn cancel_attempt(store: &dyn Kv, key: String) {
    // An entry that remains has no effect while its member exists.
    drop(
        store.delete_range(pb::DeleteRangeRequest { key: key.into(), ..Default::default() }).await,
    );
}

/// The removals whose member is gone, but whose second step is not done.
pub async fn list_due(context: &ServerContext) -> Result<Vec<Removal>> {
    let mut removals = read(&context.store, PENDING_PREFIX).await?;
    let members = context.store.members();
    removals.retain(|removal| members.iter().all(|member| member.id != removal.member.id));
    Ok(removals)
}

pub async fn list_completed(context: &ServerContext) -> Result<Vec<Removal>> {
    read(&context.store, COMPLETED_PREFIX).await
}

/// Reads this member's own state, from which its member list comes too.
async fn read(store: &dyn Kv, prefix: &'static str) -> Result<Vec<Removal>> {
    let request = pb::RangeRequest {
        key: prefix.into(),
        range_end: range_end(prefix),
        serializable: true,
        ..Default::default()
    };
    let kvs = store.range(request).await?.kvs;
    let removals = kvs.iter().map(|kv| serde_json::from_slice(&kv.value));
    removals
        .collect::<Result<_, _>>()
        .with_context(|| format!("an entry below {prefix} is damaged"))
}

/// On the leader, completes the removals that were interrupted. Never returns.
pub async fn run(context: Arc<ServerContext>) {
    let mut previous: BTreeSet<u64> = BTreeSet::new();
    loop {
        sleep_with_jitter(CHECK_INTERVAL).await;
        // A store that cannot be read is reported as a problem of its own.
        let removals = if context.is_leader() {
            list_due(&context).await.unwrap_or_default()
        } else {
            Vec::new()
        };
        let mut problems = Vec::new();
        for removal in &removals {
            if !previous.contains(&removal.member.id) {
                continue;
            }
            let name = &removal.member.name;
            match removal.complete(&context).await {
                Ok(()) => tracing::info!(%name, "completed the removal of a server"),
                Err(error) => problems.push(format!(
                    "the server {name} was removed, but not yet its Node: {error:#}; fix the \
                     cause, then run `kontiki member remove {name}`"
                )),
            }
        }
        context.report_problems("complete the removal of servers", problems);
        previous = removals.iter().map(|removal| removal.member.id).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, last_octet: u8) -> Member {
        let peer = ([192, 0, 2, last_octet], 2380).into();
        Member {
            id: last_octet.into(),
            name: name.to_owned(),
            peer,
            url: String::new(),
            is_learner: false,
            status: None,
        }
    }

    #[test]
    fn late_completion_spares_a_machine_that_has_taken_the_name() {
        let removal = Removal { member: member("a", 1), joined: Some(Timestamp::MIN) };
        for (joined, other, expected) in [
            (Some(Timestamp::MIN), member("b", 2), false),
            (None, member("", 2), false),
            (None, member("b", 1), false),
            (Some(Timestamp::MAX), member("b", 2), true),
            (Some(Timestamp::MIN), member("a", 2), true),
            (Some(Timestamp::MIN), member("", 1), true),
        ] {
            assert_eq!(
                removal.is_name_reused(joined, std::slice::from_ref(&other)),
                expected,
                "{joined:?} {other:?}"
            );
        }
    }
}
