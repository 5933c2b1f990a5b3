//! Revokes a user's certificates, and serves the list of revocations to kubelets.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use jiff::Timestamp;
use kontiki_api::{
    object::{condition, meta},
    resources::NODES,
    revocation::{NODE_ANNOTATION, PATH, Revocations},
    status::Status,
};
use kontiki_apiserver::service::Call;
use kontiki_client::ListParams;
use serde_json::Value;

use super::{Routes, unavailable};
use crate::{
    protocol::Member,
    records::{self, NodeRecord},
    revocation::{self, ADMIN_USER, RevokeRequest, RevokeResponse},
    tasks,
};

impl Routes {
    /// For a long poll whose client has this server's list, a future that completes when the client
    /// should poll again.
    pub(super) fn long_poll_revocations(&self, call: &Call) -> Option<BoxFuture<'static, ()>> {
        if call.info.path != PATH || call.info.method != http::Method::GET {
            return None;
        }
        let mut list = self.context.api.server().revocations.subscribe();
        if list.borrow().digest() != call.info.parameter("known") {
            return None;
        }
        self.long_poll_until(async move { list.changed().await })
    }

    /// A linearizable read, so that a kubelet never replaces its list with an older one.
    pub(super) async fn revocations(&self) -> Result<Revocations, Status> {
        tasks::revocations::catch_up(&self.context).await.map_err(unavailable)?;
        Ok(self.context.api.server().revocations.borrow().clone())
    }

    /// Does all slow work before the write, because a caller that revokes itself is disconnected
    /// soon after it.
    pub(super) async fn revoke(&self, request: RevokeRequest) -> Result<RevokeResponse, Status> {
        let client = &self.context.client;
        let user = request.user.as_str();
        revocation::check_user(user).map_err(|error| Status::bad_request(error.to_string()))?;
        let members = self.list_members(false).await?;
        let joined_nodes = records::list::<NodeRecord>(client).await.map_err(unavailable)?;
        if let Some(reason) =
            rejection_reason(user, &members, joined_nodes.iter().map(|record| record.name.as_str()))
        {
            return Err(Status::bad_request(reason));
        }
        let nodes = client
            .list::<Value>(NODES, "", &ListParams::default())
            .await
            .map_err(unavailable)?
            .items;
        let revoked = build_response(Timestamp::now(), &members, &nodes);
        revocation::revoke(client, user, revoked.cutoff).await.map_err(unavailable)?;
        tracing::info!(user, "revoked a user's certificates");
        // The revocation is stored, and the background task applies it if this fails.
        drop(tasks::revocations::catch_up(&self.context).await);
        Ok(revoked)
    }
}

fn is_outdated(member: &Member) -> bool {
    member.status.as_ref().is_some_and(|status| !status.enforces_revocations)
}

/// Why `user` cannot be revoked. `joined_nodes` holds the names of the machines that have a record.
fn rejection_reason<'a>(
    user: &str,
    members: &[Member],
    mut joined_nodes: impl Iterator<Item = &'a str>,
) -> Option<String> {
    if user.starts_with("system:serviceaccount:") {
        return Some(
            "a ServiceAccount has tokens, not certificates; delete it to invalidate them"
                .to_owned(),
        );
    }
    if let Some(name) = user
        .strip_prefix("system:node:")
        .filter(|name| joined_nodes.any(|joined_nodes| joined_nodes == *name))
    {
        let command = if members.iter().any(|member| member.name == name) {
            "member remove"
        } else {
            "delete node"
        };
        return Some(format!(
            "{name} would renew its certificate; expel it with `kontiki {command} {name}`"
        ));
    }
    let outdated_member =
        members.iter().find(|member| user == ADMIN_USER && is_outdated(member))?;
    Some(format!(
        "server {} runs a version that calls the other servers as {ADMIN_USER}; upgrade it first",
        outdated_member.name
    ))
}

fn build_response(cutoff: Timestamp, members: &[Member], nodes: &[Value]) -> RevokeResponse {
    let names = |server: fn(&Member) -> bool, node: fn(&Value) -> bool| -> Vec<String> {
        let servers =
            members.iter().filter(|member| server(member)).map(|member| member.name.as_str());
        let unique: BTreeSet<&str> =
            servers.chain(nodes.iter().filter(|object| node(object)).map(meta::name)).collect();
        unique.into_iter().filter(|name| !name.is_empty()).map(str::to_owned).collect()
    };
    RevokeResponse {
        cutoff,
        outdated: names(is_outdated, |node| {
            node["metadata"]["annotations"][NODE_ANNOTATION].is_null()
        }),
        unreachable: names(
            |member| member.status.is_none(),
            |node| condition(node, "Ready").is_none_or(|ready| ready["status"] == "Unknown"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::protocol::ServerStatus;

    fn member(name: &str, enforces: Option<bool>) -> Member {
        let status = enforces.map(|enforces_revocations| ServerStatus {
            enforces_revocations,
            ..ServerStatus::default()
        });
        Member {
            id: 1,
            name: name.to_owned(),
            peer: ([192, 0, 2, 1], 2380).into(),
            url: String::new(),
            is_learner: false,
            status,
        }
    }

    #[test]
    fn revocations_that_cannot_work_are_refused() {
        for (user, is_upgraded, is_refused) in [
            ("carol", false, false),
            (ADMIN_USER, false, true),
            (ADMIN_USER, true, false),
            ("system:node:joined", true, true),
            ("system:node:other", true, false),
            ("system:serviceaccount:a:b", true, true),
        ] {
            assert_eq!(
                rejection_reason(user, &[member("s", Some(is_upgraded))], ["joined"].into_iter())
                    .is_some(),
                is_refused,
                "{user}"
            );
        }
    }

    #[test]
    fn report_names_outdated_and_unreachable_machines() {
        let node = |name: &str, annotation: &str, ready: &str| {
            json!({ "metadata": { "name": name, "annotations": { annotation: "true" } },
                "status": { "conditions": [{ "type": "Ready", "status": ready }] } })
        };
        let nodes = [
            node("a1", NODE_ANNOTATION, "True"),
            node("a2", "other", "True"),
            node("a3", NODE_ANNOTATION, "Unknown"),
        ];
        let members = [member("s1", Some(true)), member("s2", Some(false)), member("s3", None)];
        let revoked = build_response(Timestamp::UNIX_EPOCH, &members, &nodes);
        assert_eq!([revoked.outdated, revoked.unreachable], [["a2", "s2"], ["a3", "s3"]]);
    }
}
