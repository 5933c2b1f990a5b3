//! Passes the operator's request for a resync to a quarantined server.

use kontiki_api::status::Status;
use kontiki_store::kv::Kv;

use super::{Routes, local_members, unavailable};
use crate::protocol::Member;

impl Routes {
    /// Makes the quarantined member with this hexadecimal ID set its data aside and join again.
    pub(super) async fn resync_member(&self, id: &str) -> Result<Member, Status> {
        let store = &self.context.store;
        // Without a quorum the member would give up its data and could not join.
        store
            .read_index()
            .await
            .map_err(|error| unavailable(format!("the store has no quorum: {error}")))?;
        let member = local_members(&self.context)
            .into_iter()
            .find(|member| format!("{:x}", member.id) == id);
        let member = member.ok_or_else(|| {
            Status::failure(404, "NotFound", format!("the cluster has no member {id}"))
        })?;
        let name = &member.name;
        let conflict = |reason: String| Status::failure(409, "Conflict", reason);
        let divergence = store.divergence();
        if !divergence.disputed.is_empty() {
            // A copy of either state would create a majority for it.
            return Err(conflict(
                "the servers hold different data, and none has a majority; see `kontiki status`"
                    .to_owned(),
            ));
        }
        if !divergence.diverged.contains(&member.id) {
            return Err(conflict(format!(
                "{name} is not known to differ from the other servers; see `kontiki status`"
            )));
        }
        let requested = store.request_resync(member.id).await;
        requested.map_err(|error| {
            conflict(format!(
                "{name} must be running and reachable to copy the state again: {error}"
            ))
        })?;
        Ok(member)
    }
}
