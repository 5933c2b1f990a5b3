//! Lets nodes list all pods only while a live API server does not serve [`crate::policy_peers`], as
//! during an upgrade from 0.2.0. The agents that are connected to such a server cannot enforce
//! NetworkPolicies without that rule.
//!
//! In: the live servers' keys in the store, which no API client can write. Out: the rules of one
//! ClusterRole.

use bytes::Bytes;
use http::Method;
use kontiki_api::{registry, resources::CLUSTER_ROLES};
use kontiki_proto::etcdserverpb as pb;
use serde_json::{Value, json};

use super::{endpoints::PREFIX, roles, send};
use crate::{service::Handle, storage::keys};

const ROLE: &str = "kontiki:network-policies";
/// The annotation in the key of a server that serves policy peers.
pub(super) const CAPABILITY: &str = "kontiki.io/policy-peers";

/// Adds or removes the rule. A write that conflicts is left to the next call.
pub(super) async fn reconcile(handle: &Handle) -> anyhow::Result<()> {
    let storage = &handle.server().storage;
    let Some(role) = registry::find_by_key(&CLUSTER_ROLES)
        .and_then(|resource| storage.get_cached(resource, "", ROLE).ok())
    else {
        return Ok(());
    };
    let request = pb::RangeRequest {
        key: PREFIX.into(),
        range_end: keys::range_end(PREFIX),
        ..Default::default()
    };
    let servers = storage.kv.range(request).await?.kvs;
    let is_needed = servers.iter().any(|server| !serves_policy_peers(&server.value));
    let Some(role) = plan(role.encoded.value(), is_needed) else { return Ok(()) };
    tracing::info!(
        role = ROLE,
        granted = is_needed,
        "updating the nodes' permission to list all pods, which older servers need"
    );
    send(handle, Method::PUT, &CLUSTER_ROLES.path("", ROLE), Bytes::from(role.to_string()))
        .await?
        .ok_or_conflict()
}

fn serves_policy_peers(master_lease_value: &[u8]) -> bool {
    serde_json::from_slice::<Value>(master_lease_value).is_ok_and(|master_lease_value| {
        master_lease_value["metadata"]["annotations"][CAPABILITY] == "true"
    })
}

/// The rule exactly as 0.2.0 writes it. Any other rule is an administrator's.
fn legacy_rule() -> Value {
    json!({ "verbs": ["list", "watch"], "apiGroups": [""], "resources": ["namespaces", "pods"] })
}

/// Returns the updated role, or `None` if nothing changes or autoupdate is disabled.
fn plan(mut role: Value, is_needed: bool) -> Option<Value> {
    if roles::is_autoupdate_disabled(&role) {
        return None;
    }
    let rules = role.get_mut("rules")?.as_array_mut()?;
    let legacy = legacy_rule();
    match (rules.contains(&legacy), is_needed) {
        (true, false) => rules.retain(|rule| *rule != legacy),
        (false, true) => rules.push(legacy),
        _ => return None,
    }
    Some(role)
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{
        auth::{UserInfo, user::GROUP_NODES},
        bootstrap::{endpoints, ensure},
        testing,
    };

    /// Creates the default role and its binding.
    pub(crate) async fn create_role(handle: &Handle) {
        for (key, object) in
            roles::defaults().into_iter().filter(|(_, object)| object["metadata"]["name"] == ROLE)
        {
            ensure(handle, &key, &object).await.unwrap();
        }
    }

    #[tokio::test]
    async fn nodes_list_all_pods_only_while_an_older_server_is_live() {
        let handle = testing::server().await;
        create_role(&handle).await;
        let storage = &handle.server().storage;
        let node = UserInfo::authenticated("system:node:a", [GROUP_NODES]);
        let old = json!({"kind": "Endpoints", "metadata": {}});
        let new = endpoints::master_lease_value([10, 0, 0, 2].into());
        for (address, master_lease_value, expected) in
            [("10.0.0.1", &new, 403), ("10.0.0.2", &old, 200), ("10.0.0.2", &new, 403)]
        {
            let key = format!("{PREFIX}{address}").into();
            let value = master_lease_value.to_string().into();
            storage.kv.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
            storage.catch_up().await.unwrap();
            reconcile(&handle).await.unwrap();
            testing::eventually(async || {
                let (code, _) = testing::call(
                    &handle,
                    &node,
                    Method::GET,
                    "/api/v1/namespaces/default/pods",
                    &Value::Null,
                )
                .await;
                (code.as_u16() == expected).then_some(())
            })
            .await;
            for path in ["/api/v1/pods", "/api/v1/namespaces"] {
                assert!(
                    testing::call(&handle, &node, Method::GET, path, &Value::Null)
                        .await
                        .0
                        .is_success(),
                    "{path}"
                );
            }
        }
    }

    #[test]
    fn only_the_rule_of_older_releases_is_removed() {
        let table = ["role old", "core | namespaces pods | list watch", "core | pods | get"];
        let (_, mut role) = roles::parse(table.into_iter()).remove(0);
        assert_eq!(plan(role.clone(), true), None);
        assert_eq!(plan(role.clone(), false).unwrap()["rules"], json!([role["rules"][1]]));
        role["metadata"]["annotations"] =
            json!({"rbac.authorization.kubernetes.io/autoupdate": "false"});
        assert_eq!(plan(role, false), None);
    }
}
