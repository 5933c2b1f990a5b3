//! The ClusterRole aggregation controller: fills an aggregated role with the rules of the roles
//! that it selects.
//!
//! The stored rules are informational: the authorizer evaluates the selectors directly, and does
//! not wait for this controller.

use std::{sync::Arc, time::Duration};

use kontiki_api::{resources::CLUSTER_ROLES, selector::LabelSelector};
use kontiki_client::{
    Client, Error, Patch,
    queue::WorkQueue,
    reflector::{Change, ObjectKey, Reflector, ReflectorOptions},
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::model::Meta;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterRole {
    metadata: Meta,
    rules: Option<Vec<Value>>,
    aggregation_rule: Option<AggregationRule>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct AggregationRule {
    cluster_role_selectors: Vec<Value>,
}

/// Starts the ClusterRole aggregation controller.
pub fn start(
    context: &std::sync::Arc<crate::context::BaseContext>,
    cancel: CancellationToken,
) -> futures::future::BoxFuture<'static, ()> {
    Box::pin(run(context.options.client.clone(), cancel))
}

/// Runs until `cancel` is cancelled.
async fn run(client: Client, cancel: CancellationToken) {
    let queue = Arc::new(WorkQueue::new("clusterrole_aggregation"));
    let handler_queue = Arc::clone(&queue);
    // Any role may select any other, so a single queue key reconciles them all.
    let on_change = move |_: &Change<ClusterRole>| handler_queue.add(ObjectKey::new("", ""));
    let roles = Reflector::start(
        client.clone(),
        CLUSTER_ROLES,
        ReflectorOptions::default(),
        on_change,
        cancel.clone(),
    );
    roles.synced().await;
    let reconcile = move |_: ObjectKey| {
        let client = client.clone();
        let roles = roles.list();
        async move { reconcile(&client, &roles).await }
    };
    crate::run::run(queue, "clusterrole_aggregation", cancel, reconcile).await;
}

async fn reconcile(client: &Client, roles: &[Arc<ClusterRole>]) -> Result<Option<Duration>, Error> {
    // A failed write must not block the other roles.
    let mut result = Ok(None);
    for (role, rules) in plan(roles) {
        // The precondition protects against a concurrent edit that gave the role its own rules.
        let patch = Patch::Merge(
            json!({ "metadata": { "resourceVersion": role.resource_version }, "rules": rules }),
        );
        let patched = client.patch::<()>(CLUSTER_ROLES, "", &role.name, None, patch).await;
        result = crate::run::ignore_not_found(patched).and(result);
    }
    result
}

/// Returns each outdated aggregated role with its desired rules, ordered by selector and then by
/// source role name.
fn plan(roles: &[Arc<ClusterRole>]) -> Vec<(&Meta, Vec<Value>)> {
    let mut sorted: Vec<&Arc<ClusterRole>> = roles.iter().collect();
    sorted.sort_by(|left, right| left.metadata.name.cmp(&right.metadata.name));
    let mut changes = Vec::new();
    for &role in &sorted {
        let Some(aggregation) = &role.aggregation_rule else { continue };
        let selectors: Vec<LabelSelector> =
            aggregation.cluster_role_selectors.iter().map(LabelSelector::from_value).collect();
        let mut rules: Vec<Value> = Vec::new();
        let others = || sorted.iter().filter(|other| other.metadata.name != role.metadata.name);
        let selected = selectors
            .iter()
            .flat_map(|selector| others().filter(|other| selector.matches(&other.metadata.labels)));
        for rule in selected.flat_map(|other| other.rules.iter().flatten()) {
            if !rules.contains(rule) {
                rules.push(rule.clone());
            }
        }
        if role.rules.as_deref().unwrap_or_default() != rules {
            changes.push((&role.metadata, rules));
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn aggregated_role_gets_deduplicated_rules_of_selected_roles() {
        let role = |value: Value| Arc::new(serde_json::from_value::<ClusterRole>(value).unwrap());
        let get = json!({"verbs": ["get"]});
        let list = json!({"verbs": ["list"]});
        let source = |name: &str, rules: Value| {
            role(json!({"metadata": {"name": name, "labels": {"to": "view"}}, "rules": rules}))
        };
        let view = |rules: Value| {
            let selectors = json!({"clusterRoleSelectors": [{"matchLabels": {"to": "view"}}]});
            role(
                json!({"metadata": {"name": "view"}, "aggregationRule": selectors, "rules": rules}),
            )
        };
        let sources = [source("b", json!([list, get])), source("a", json!([get]))];
        let roles = [sources[0].clone(), view(Value::Null), sources[1].clone()];
        assert_eq!(plan(&roles), [(&roles[1].metadata, vec![get.clone(), list.clone()])]);
        assert_eq!(plan(&[sources[0].clone(), view(json!([get, list])), sources[1].clone()]), []);
    }

    #[tokio::test(start_paused = true)]
    async fn rules_are_aggregated_in_selector_order_despite_another_roles_write_error() {
        let role = |name: &str| {
            json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
                "metadata": {"name": name, "labels": {"is": name}}, "rules": [{"verbs": [name]}]})
        };
        let aggregated = |name: &str| {
            let mut role = role(name);
            role["aggregationRule"] = json!({
                "clusterRoleSelectors": [
                    {"matchLabels": {"is": "list"}},
                    {"matchLabels": {"is": "get"}},
                ],
            });
            role
        };
        let rejection = json!({"kind": "Status", "code": 403, "reason": "Forbidden"});
        let responses = [("/apis/rbac.authorization.k8s.io/v1/clusterroles/first", rejection)];
        let roles = [role("get"), role("list"), aggregated("first"), aggregated("second")];
        let has_both =
            |role: &Value| role["rules"] == json!([{"verbs": ["list"]}, {"verbs": ["get"]}]);
        crate::testing::run_until_object_matches(
            &[start],
            roles,
            responses,
            ("rbac.authorization.k8s.io/v1/clusterroles", "/second"),
            has_both,
        )
        .await;
    }
}
