//! `RoleGrants`: prevents privilege escalation, so that users cannot write roles or bindings that
//! grant permissions they lack.
//!
//! kube-apiserver checks this in the storage layer of these kinds. In Kontiki, this plugin runs
//! after the standard built-in plugins and validates the object that will be stored.

use async_trait::async_trait;
use kontiki_api::status::Status;
use serde_json::Value;

use super::{Context, Operation, Plugin, Request};
use crate::authorization::escalation;

pub struct RoleGrants;

#[async_trait]
impl Plugin for RoleGrants {
    fn name(&self) -> &'static str {
        "RoleGrants"
    }

    fn is_mandatory(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        matches!(request.operation, Operation::Create | Operation::Update)
            && request.subresource.is_empty()
            && request.resource.key.group == "rbac.authorization.k8s.io"
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        let old = if old.is_null() { None } else { Some(old) };
        let check = || {
            escalation::check(
                &context.access.authorizer.roles(),
                request.user,
                &request.resource.key,
                object,
                old,
            )
        };
        // A user authorized for `escalate` or `bind` may grant permissions they do not hold.
        let bypass =
            escalation::bypass_permission(&request.resource.key, request.path_name(), object);
        if check().is_ok()
            || context.access.chain.first_step_allows(
                &context.access.authorizer,
                request.user,
                &bypass,
            )
        {
            return Ok(());
        }
        // The referenced role, or the user's own permissions, may have just been created.
        context.access.wait_for_rules().await?;
        let verdict = check();
        if verdict.is_err() && context.access.decide(request.user, &bypass).await?.is_allowed() {
            Ok(())
        } else {
            verdict
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;
    use serde_json::json;

    use super::*;
    use crate::{auth::UserInfo, testing};

    #[tokio::test]
    async fn role_can_be_bound_immediately_after_creation() {
        let handle = testing::server().await;
        let group = "/apis/rbac.authorization.k8s.io/v1";
        let post = async |user: &UserInfo, path: String, object: Value| {
            let (code, body) = testing::call(&handle, user, Method::POST, &path, &object).await;
            assert_eq!(code, 201, "{body}");
        };
        let binding = |kind: &str, name: &str, user: &str| {
            json!({
                "metadata": { "name": name },
                "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": name },
                "subjects": [{
                    "apiGroup": "rbac.authorization.k8s.io",
                    "kind": "User",
                    "name": user,
                }],
            })
        };
        let create_roles = json!({
            "apiGroups": ["rbac.authorization.k8s.io"],
            "resources": ["roles", "rolebindings"],
            "verbs": ["create"],
        });
        let read_pods = json!({ "apiGroups": [""], "resources": ["pods"], "verbs": ["get"] });
        let admin = UserInfo::apiserver();
        let ann = UserInfo::authenticated("ann", [""; 0]);
        let deputy =
            json!({ "metadata": { "name": "deputy" }, "rules": [create_roles, read_pods] });
        post(&admin, format!("{group}/clusterroles"), deputy).await;
        post(
            &admin,
            format!("{group}/clusterrolebindings"),
            binding("ClusterRole", "deputy", "ann"),
        )
        .await;
        // The authorizer loads rules shortly after they are written; repeat to hit that window.
        for index in 0..200 {
            let name = format!("r{index}");
            let role = json!({ "metadata": { "name": name }, "rules": [read_pods] });
            post(&ann, format!("{group}/namespaces/default/roles"), role).await;
            post(
                &ann,
                format!("{group}/namespaces/default/rolebindings"),
                binding("Role", &name, "bob"),
            )
            .await;
        }
    }

    #[tokio::test]
    async fn bind_and_escalate_verbs_allow_granting_unheld_permissions() {
        let handle = testing::server().await;
        let group = "/apis/rbac.authorization.k8s.io/v1";
        let all_rules = json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}]);
        let rules = json!([
            {
                "verbs": ["create"],
                "apiGroups": ["rbac.authorization.k8s.io"],
                "resources": ["roles", "rolebindings"],
            },
            {
                "verbs": ["bind"],
                "apiGroups": ["rbac.authorization.k8s.io"],
                "resources": ["clusterroles"],
                "resourceNames": ["all"],
            },
            {
                "verbs": ["escalate"],
                "apiGroups": ["rbac.authorization.k8s.io"],
                "resources": ["roles"],
            },
        ]);
        let binding = |role: &str, user: &str| {
            json!({
                "metadata": {"name": format!("{role}-{user}")},
                "roleRef": {
                    "apiGroup": "rbac.authorization.k8s.io",
                    "kind": "ClusterRole",
                    "name": role,
                },
                "subjects": [{
                    "apiGroup": "rbac.authorization.k8s.io",
                    "kind": "User",
                    "name": user,
                }],
            })
        };
        let admin = UserInfo::apiserver();
        let ann = UserInfo::authenticated("ann", [""; 0]);
        for (user, path, object, expected) in [
            (&admin, "clusterroles", json!({"metadata": {"name": "all"}, "rules": all_rules}), 201),
            (
                &admin,
                "clusterroles",
                json!({"metadata": {"name": "other"}, "rules": all_rules}),
                201,
            ),
            (&admin, "clusterroles", json!({"metadata": {"name": "deputy"}, "rules": rules}), 201),
            (&admin, "clusterrolebindings", binding("deputy", "ann"), 201),
            (&ann, "namespaces/default/rolebindings", binding("all", "bob"), 201),
            (&ann, "namespaces/default/rolebindings", binding("other", "bob"), 403),
            (
                &ann,
                "namespaces/default/roles",
                json!({"metadata": {"name": "a"}, "rules": all_rules}),
                201,
            ),
        ] {
            let (code, body) =
                testing::call(&handle, user, Method::POST, &format!("{group}/{path}"), &object)
                    .await;
            assert_eq!(code, expected, "{path}: {body}");
        }
    }

    #[tokio::test]
    async fn aggregation_label_cannot_be_used_to_escalate() {
        let handle = testing::server().await;
        let roles = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
        let post = async |path: &str, object: Value| {
            let (code, body) =
                testing::call(&handle, &UserInfo::apiserver(), Method::POST, path, &object).await;
            assert_eq!(code, 201, "{body}");
        };
        let everything = json!([{"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}]);
        post(roles, json!({"metadata": {"name": "cluster-admin"}, "rules": everything})).await;
        let operator_rules = json!([{
            "apiGroups": ["rbac.authorization.k8s.io"],
            "resources": ["clusterroles"],
            "verbs": ["get", "patch"],
        }]);
        post(roles, json!({"metadata": {"name": "operator"}, "rules": operator_rules})).await;
        let binding = json!({
            "metadata": {"name": "operator"},
            "roleRef": {
                "apiGroup": "rbac.authorization.k8s.io",
                "kind": "ClusterRole",
                "name": "operator",
            },
            "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "ann"}],
        });
        post("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await;
        let label = json!({
            "metadata": {"labels": {"rbac.authorization.k8s.io/aggregate-to-view": "true"}},
        });
        for (role, code) in [("cluster-admin", 403), ("operator", 200)] {
            let path = format!("{roles}/{role}");
            let ann = UserInfo::authenticated("ann", [""; 0]);
            let (actual, body) = testing::call(&handle, &ann, Method::PATCH, &path, &label).await;
            assert_eq!(actual, code, "{role}: {body}");
        }
    }

    #[tokio::test]
    async fn escalate_with_resource_name_applies_to_update_but_not_create() {
        let handle = testing::server().await;
        let rbac = "rbac.authorization.k8s.io";
        let group = "/apis/rbac.authorization.k8s.io/v1";
        let rules = json!([
            {"verbs": ["create", "update"], "apiGroups": [rbac], "resources": ["clusterroles"]},
            {
                "verbs": ["escalate"],
                "apiGroups": [rbac],
                "resources": ["clusterroles"],
                "resourceNames": ["a"],
            },
        ]);
        let binding = json!({
            "metadata": {"name": "deputy"},
            "roleRef": {"apiGroup": rbac, "kind": "ClusterRole", "name": "deputy"},
            "subjects": [{"apiGroup": rbac, "kind": "User", "name": "ann"}],
        });
        let wildcard_role = json!({
            "metadata": {"name": "a"},
            "rules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}],
        });
        let admin = UserInfo::apiserver();
        let ann = UserInfo::authenticated("ann", [""; 0]);
        for (user, method, path, object, expected) in [
            (
                &admin,
                Method::POST,
                "clusterroles",
                json!({"metadata": {"name": "deputy"}, "rules": rules}),
                201,
            ),
            (&admin, Method::POST, "clusterrolebindings", binding, 201),
            (&ann, Method::POST, "clusterroles", wildcard_role.clone(), 403),
            (&ann, Method::POST, "clusterroles", json!({"metadata": {"name": "a"}}), 201),
            (&ann, Method::PUT, "clusterroles/a", wildcard_role, 200),
        ] {
            let (code, body) =
                testing::call(&handle, user, method, &format!("{group}/{path}"), &object).await;
            assert_eq!(code, expected, "{path}: {body}");
        }
    }
}
