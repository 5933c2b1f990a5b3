//! Privilege escalation prevention: the check on writes of roles and bindings.
//!
//! In: the user, and the old and new object. Out: 403 with Kubernetes' message, unless the user is
//! in `system:masters`, holds every granted permission, or may `escalate` or `bind` the role.
//! Labels also grant permissions: an aggregated role includes the rules of the roles whose labels
//! it selects.
//! <https://kubernetes.io/docs/reference/access-authn-authz/rbac/#privilege-escalation-prevention-and-bootstrapping>

use kontiki_api::{object::Pointer, resources, resources::ResourceKey, status::Status};
use serde::Deserialize;
use serde_json::Value;

use super::{
    Attributes,
    index::{Index, RoleRef},
    rules::{self, PolicyRule},
};
use crate::auth::{UserInfo, user};

const GROUP: &str = "rbac.authorization.k8s.io";

/// Checks a write for privilege escalation. Kinds other than roles and bindings always pass.
pub fn check(
    index: &Index,
    user: &UserInfo,
    key: &ResourceKey,
    new: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let is_role = matches!(*key, resources::ROLES | resources::CLUSTER_ROLES);
    let is_binding = matches!(*key, resources::ROLE_BINDINGS | resources::CLUSTER_ROLE_BINDINGS);
    if !(is_role || is_binding)
        || user.is_in(user::GROUP_MASTERS)
        || old.is_some_and(|old| granting_fields(old) == granting_fields(new))
    {
        return Ok(());
    }
    let write = RbacWrite { index, user, key, new, old };
    if is_role { write.check_role() } else { write.check_binding() }
}

/// The `escalate` or `bind` permission that lets a user grant permissions they do not hold. For
/// `escalate`, the role's name comes from the request path.
#[must_use]
pub fn bypass_permission(key: &ResourceKey, path_name: &str, object: &Value) -> Attributes {
    let reference = RoleRef::deserialize(&object["roleRef"]).unwrap_or_default();
    let (verb, resource, name) = match (key.plural, reference.kind.as_str()) {
        ("roles" | "clusterroles", _) => ("escalate", key.plural, path_name.to_owned()),
        (_, "ClusterRole") => ("bind", "clusterroles", reference.name),
        _ => ("bind", "roles", reference.name),
    };
    Attributes {
        verb: verb.to_owned(),
        group: GROUP.to_owned(),
        version: "*".to_owned(),
        resource: resource.to_owned(),
        namespace: object["metadata"]["namespace"].as_str().unwrap_or_default().to_owned(),
        name,
        ..Attributes::default()
    }
}

/// Metadata that cannot grant permissions: fields used for deletion and fields set by the server.
const NON_GRANTING_METADATA: [&str; 5] =
    ["finalizers", "ownerReferences", "managedFields", "resourceVersion", "generation"];

/// The fields of an object that can grant permissions, with empty ones removed.
fn granting_fields(object: &Value) -> Value {
    let mut object = object.clone();
    let is_set = |value: &Value| {
        !value.is_null()
            && value.as_array().is_none_or(|items| !items.is_empty())
            && value.as_object().is_none_or(|map| !map.is_empty())
    };
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata
            .retain(|name, value| is_set(value) && !NON_GRANTING_METADATA.contains(&name.as_str()));
    }
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| is_set(value));
    }
    object
}

/// Whether a role has an aggregation rule with selectors.
fn is_aggregated(role: &Value) -> bool {
    role.at("/aggregationRule/clusterRoleSelectors")
        .and_then(Value::as_array)
        .is_some_and(|selectors| !selectors.is_empty())
}

struct RbacWrite<'a> {
    index: &'a Index,
    user: &'a UserInfo,
    key: &'a ResourceKey,
    new: &'a Value,
    old: Option<&'a Value>,
}

impl RbacWrite<'_> {
    fn metadata(&self, field: &str) -> &str {
        self.new["metadata"][field].as_str().unwrap_or_default()
    }

    fn check_role(&self) -> Result<(), Status> {
        let rules = Option::<Vec<PolicyRule>>::deserialize(&self.new["rules"])
            .ok()
            .flatten()
            .unwrap_or_default();
        self.check_rules(&rules)?;
        // Check the old object too: removing an aggregation rule revokes the aggregated
        // permissions.
        if is_aggregated(self.new) || self.old.is_some_and(is_aggregated) {
            let cluster_admin_rules =
                [PolicyRule::resources(&["*"], &["*"], &["*"]), PolicyRule::paths(&["*"], &["*"])];
            self.check_rules(&cluster_admin_rules).map_err(|_| {
                self.forbidden("must have cluster-admin privileges to use the aggregationRule")
            })?;
        }
        Ok(())
    }

    fn check_binding(&self) -> Result<(), Status> {
        let reference = RoleRef::deserialize(&self.new["roleRef"]).unwrap_or_default();
        let Some(rules) = self.index.role_rules(&reference, self.metadata("namespace")) else {
            let resource = if reference.kind == "ClusterRole" { "clusterroles" } else { "roles" };
            return Err(Status::not_found(GROUP, resource, &reference.name));
        };
        let rules: Vec<PolicyRule> = rules.into_iter().cloned().collect();
        self.check_rules(&rules)
    }

    fn check_rules(&self, requested: &[PolicyRule]) -> Result<(), Status> {
        let held = self.index.rules_for(self.user, self.metadata("namespace"));
        let mut missing: Vec<String> = rules::uncovered_rules(&held, requested)
            .iter()
            .map(PolicyRule::compact_string)
            .collect();
        if missing.is_empty() {
            return Ok(());
        }
        missing.sort();
        missing.dedup();
        Err(self.forbidden(&format!(
            "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
            self.user.name,
            rules::quote_list(&self.user.groups),
            missing.join("\n"),
        )))
    }

    fn forbidden(&self, message: &str) -> Status {
        Status::forbidden(GROUP, self.key.plural, self.metadata("name"), message)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn index() -> Index {
        let mut index = Index::default();
        let mut role = |name: &str, rules: Value| {
            index.set_role("", name, Some(json!({"rules": rules}).to_string().as_bytes()));
        };
        role("pods", json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}]));
        role("all", json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}]));
        let binding = json!({
            "roleRef": {"kind": "ClusterRole", "name": "pods"},
            "subjects": [{"kind": "User", "name": "reader"}],
        });
        index.set_binding("", "reader", Some(binding.to_string().as_bytes()));
        index
    }

    fn role(verbs: &[&str]) -> Value {
        json!({
            "metadata": {"namespace": "a", "name": "x"},
            "rules": [{"verbs": verbs, "apiGroups": [""], "resources": ["pods"]}],
        })
    }

    fn binding(role: &str) -> Value {
        json!({
            "metadata": {"namespace": "a", "name": "x"},
            "roleRef": {"kind": "ClusterRole", "name": role},
        })
    }

    #[test]
    fn user_cannot_grant_permissions_they_lack() {
        let index = index();
        let escalation_message = "is attempting to grant RBAC permissions not currently held:\n";
        let cases = [
            ("reader", resources::ROLES, role(&["get"]), None),
            (
                "reader",
                resources::ROLES,
                role(&["get", "list"]),
                Some(format!(
                    "roles.{GROUP} \"x\" is forbidden: user \"reader\" \
                     (groups=[\"system:authenticated\"]) {escalation_message}{{APIGroups:[\"\"], \
                     Resources:[\"pods\"], Verbs:[\"list\"]}}"
                )),
            ),
            ("reader", resources::ROLE_BINDINGS, binding("pods"), None),
            (
                "reader",
                resources::ROLE_BINDINGS,
                binding("all"),
                Some(format!(
                    "rolebindings.{GROUP} \"x\" is forbidden: user \"reader\" \
                     (groups=[\"system:authenticated\"]) {escalation_message}{{APIGroups:[\"*\"], \
                     Resources:[\"*\"], Verbs:[\"*\"]}}"
                )),
            ),
            (
                "reader",
                resources::ROLE_BINDINGS,
                binding("gone"),
                Some(format!("clusterroles.{GROUP} \"gone\" not found")),
            ),
            ("reader", resources::PODS, json!({}), None),
            (
                "reader",
                resources::CLUSTER_ROLES,
                json!({
                    "metadata": {"name": "x"},
                    "aggregationRule": {"clusterRoleSelectors": [{}]},
                }),
                Some(format!(
                    "clusterroles.{GROUP} \"x\" is forbidden: must have cluster-admin privileges \
                     to use the aggregationRule"
                )),
            ),
        ];
        for (user, key, object, message) in cases {
            let user = UserInfo::authenticated(user, [""; 0]);
            let found =
                check(&index, &user, &key, &object, None).err().map(|status| status.message);
            assert_eq!(found, message, "{} {object}", user.name);
        }
        let master = UserInfo::authenticated("root", ["system:masters"]);
        assert!(check(&index, &master, &resources::ROLE_BINDINGS, &binding("all"), None).is_ok());
    }

    #[test]
    fn update_is_checked_unless_it_changes_only_deletion_metadata() {
        let check = |old: &Value, change: &dyn Fn(&mut Value)| {
            let mut new = old.clone();
            let user = UserInfo::authenticated("reader", [""; 0]);
            change(&mut new);
            check(&index(), &user, &resources::CLUSTER_ROLES, &new, Some(old))
                .map_err(|status| status.message)
        };
        let old = role(&["delete"]);
        let harmless = |new: &mut Value| {
            new["metadata"]["finalizers"] = json!(["example.com/a"]);
            new["metadata"]["labels"] = json!({});
        };
        assert_eq!(check(&old, &harmless), Ok(()));
        let labelled = |new: &mut Value| {
            new["metadata"]["labels"] =
                json!({"rbac.authorization.k8s.io/aggregate-to-view": "true"});
        };
        let rejection = check(&old, &labelled).unwrap_err();
        assert!(
            rejection.contains("attempting to grant RBAC permissions not currently held"),
            "{rejection}"
        );
        assert_eq!(
            check(&role(&["get"]), &labelled),
            Ok(()),
            "a user who holds the role's permissions may label it"
        );
        let mut aggregated = role(&["get"]);
        aggregated["aggregationRule"] =
            json!({"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]});
        let emptied = |new: &mut Value| new["aggregationRule"] = Value::Null;
        let rejection = check(&aggregated, &emptied).unwrap_err();
        assert!(
            rejection.ends_with("must have cluster-admin privileges to use the aggregationRule"),
            "{rejection}"
        );
    }
}
