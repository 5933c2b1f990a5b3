//! The strategies for RBAC roles and role bindings.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::common::{AGE, NAME, age, column, default_if_empty, ensure_map, items, items_mut, name};
use crate::{
    check::At,
    field::FieldError,
    names,
    object::text,
    strategy::{Column, Strategy},
};

const GROUP: &str = "rbac.authorization.k8s.io";
const ROLE_COLUMNS: &[Column] =
    &[NAME, column("Created At", "date", 0, "When the role was created.")];
const BINDING_COLUMNS: &[Column] = &[
    NAME,
    column("Role", "string", 0, "Role that is granted."),
    AGE,
    column("Users", "string", 1, "Users it is granted to."),
    column("Groups", "string", 1, "Groups it is granted to."),
    column("ServiceAccounts", "string", 1, "ServiceAccounts it is granted to."),
];

pub static ROLE: RoleStrategy = RoleStrategy { is_cluster_scoped: false };
pub static CLUSTER_ROLE: RoleStrategy = RoleStrategy { is_cluster_scoped: true };
pub static ROLE_BINDING: BindingStrategy = BindingStrategy { role_kinds: &["Role", "ClusterRole"] };
pub static CLUSTER_ROLE_BINDING: BindingStrategy = BindingStrategy { role_kinds: &["ClusterRole"] };

/// The strategy for Role and ClusterRole.
pub struct RoleStrategy {
    is_cluster_scoped: bool,
}

impl Strategy for RoleStrategy {
    fn set_defaults(&self, object: &mut Value) {
        if object.get("rules").is_none_or(Value::is_null) {
            object["rules"] = Value::Null;
        }
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        for (index, rule) in items(object, "/rules").enumerate() {
            let path = format!("rules[{index}]");
            let has_items = |field: &str| items(rule, field).next().is_some();
            if !has_items("/verbs") {
                errors.push(FieldError::required(
                    format!("{path}.verbs"),
                    "verbs must contain at least one value",
                ));
            }
            if has_items("/nonResourceURLs") {
                if !self.is_cluster_scoped {
                    let detail = "namespaced rules cannot apply to non-resource URLs";
                    errors.push(FieldError::invalid(
                        format!("{path}.nonResourceURLs"),
                        &rule["nonResourceURLs"],
                        detail,
                    ));
                }
                if has_items("/apiGroups") || has_items("/resources") || has_items("/resourceNames")
                {
                    let detail =
                        "rules cannot apply to both regular resources and non-resource URLs";
                    errors.push(FieldError::invalid(
                        format!("{path}.nonResourceURLs"),
                        &rule["nonResourceURLs"],
                        detail,
                    ));
                }
                continue;
            }
            if !has_items("/apiGroups") {
                errors.push(FieldError::required(
                    format!("{path}.apiGroups"),
                    "resource rules must supply at least one api group",
                ));
            }
            if !has_items("/resources") {
                errors.push(FieldError::required(
                    format!("{path}.resources"),
                    "resource rules must supply at least one resource",
                ));
            }
        }
        check_aggregation(&At::root(object).get("aggregationRule"), &mut errors);
        errors
    }

    fn validate_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        self.validate(new)
    }

    fn validate_name(&self, name: &str) -> Vec<String> {
        names::path_segment(name)
    }

    fn columns(&self) -> &'static [Column] {
        ROLE_COLUMNS
    }

    fn cells(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        vec![name(object), json!(text(object, "/metadata/creationTimestamp"))]
    }
}

/// Validates a ClusterRole's `aggregationRule`.
fn check_aggregation(rule: &At<'_>, errors: &mut Vec<FieldError>) {
    if rule.is_absent() {
        return;
    }
    let selectors = rule.get("clusterRoleSelectors");
    if selectors.is_empty() {
        selectors.required(
            "at least one clusterRoleSelector required if aggregationRule is non-nil",
            errors,
        );
    }
    for selector in selectors.elements() {
        let errors_before = errors.len();
        selector.label_selector(errors);
        if errors.len() > errors_before {
            selector.invalid_value(&Value::Null, "invalid label selector.", errors);
        }
    }
}

/// The strategy for RoleBinding and ClusterRoleBinding.
pub struct BindingStrategy {
    role_kinds: &'static [&'static str],
}

impl Strategy for BindingStrategy {
    fn set_defaults(&self, object: &mut Value) {
        if let Some(role) = ensure_map(object, "roleRef") {
            default_if_empty(role, "apiGroup", GROUP);
        }
        for subject in items_mut(object, "/subjects") {
            let group = matches!(text(subject, "/kind"), "User" | "Group");
            if group && let Some(subject) = subject.as_object_mut() {
                default_if_empty(subject, "apiGroup", GROUP);
            }
        }
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        let group = text(object, "/roleRef/apiGroup");
        if group != GROUP {
            errors.push(FieldError::not_supported("roleRef.apiGroup", &json!(group), &[GROUP]));
        }
        let kind = text(object, "/roleRef/kind");
        if !self.role_kinds.contains(&kind) {
            errors.push(FieldError::not_supported("roleRef.kind", &json!(kind), self.role_kinds));
        }
        At::root(object).get("roleRef.name").require_valid_name(names::path_segment, &mut errors);
        for (index, subject) in items(object, "/subjects").enumerate() {
            let path = format!("subjects[{index}]");
            let kind = text(subject, "/kind");
            let name = At::new(&subject["name"], format!("{path}.name"));
            name.must_be_set(&mut errors);
            match kind {
                "User" | "Group" => {
                    let group = text(subject, "/apiGroup");
                    if group != GROUP {
                        errors.push(FieldError::not_supported(
                            format!("{path}.apiGroup"),
                            &json!(group),
                            &[GROUP],
                        ));
                    }
                }
                "ServiceAccount" => {
                    name.validate_if_non_empty(names::dns_subdomain, &mut errors);
                    if !text(subject, "/apiGroup").is_empty() {
                        errors.push(FieldError::not_supported(
                            format!("{path}.apiGroup"),
                            &subject["apiGroup"],
                            &[""],
                        ));
                    }
                    if text(subject, "/namespace").is_empty() && self.role_kinds.len() == 1 {
                        errors.push(FieldError::required(format!("{path}.namespace"), ""));
                    }
                }
                other => {
                    let supported = &["ServiceAccount", "User", "Group"];
                    errors.push(FieldError::not_supported(
                        format!("{path}.kind"),
                        &json!(other),
                        supported,
                    ));
                }
            }
        }
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate(new);
        if new["roleRef"] != old["roleRef"] {
            errors.push(FieldError::invalid_as(
                "rbac.RoleRef",
                "roleRef",
                &new["roleRef"],
                "cannot change roleRef",
            ));
        }
        errors
    }

    fn validate_name(&self, name: &str) -> Vec<String> {
        names::path_segment(name)
    }

    fn columns(&self) -> &'static [Column] {
        BINDING_COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let subjects = |kind: &str| {
            let matching = items(object, "/subjects").filter(|subject| subject["kind"] == kind);
            let name = |subject| match text(subject, "/name") {
                // Users and groups are not namespaced.
                name if kind != "ServiceAccount" => name.to_owned(),
                name => format!("{}/{name}", text(subject, "/namespace")),
            };
            json!(matching.map(name).collect::<Vec<_>>().join(", "))
        };
        let role = format!("{}/{}", text(object, "/roleRef/kind"), text(object, "/roleRef/name"));
        vec![
            name(object),
            json!(role),
            age(object, now),
            subjects("User"),
            subjects("Group"),
            subjects("ServiceAccount"),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_ref_api_group_is_defaulted_and_must_be_rbac() {
        // An omitted `apiGroup` decodes as the empty string.
        let role = json!({"apiGroup": "", "kind": "ClusterRole", "name": "view"});
        let mut binding = json!({"roleRef": role, "subjects": [{"kind": "User", "name": "jo"}]});
        ROLE_BINDING.set_defaults(&mut binding);
        let subjects = json!([
            {"kind": "ServiceAccount", "name": "a"},
            {"kind": "User", "name": "u", "namespace": "n"},
        ]);
        let cells = ROLE_BINDING.cells(&json!({"subjects": subjects}), Timestamp::UNIX_EPOCH);
        assert_eq!((&cells[3], &cells[5]), (&json!("u"), &json!("/a")));
        assert_eq!(
            (&binding["roleRef"]["apiGroup"], &binding["subjects"][0]["apiGroup"]),
            (&json!(GROUP), &json!(GROUP))
        );
        assert_eq!(ROLE_BINDING.validate(&binding), vec![]);
        binding["roleRef"]["apiGroup"] = json!("apps");
        assert_eq!(ROLE_BINDING.validate(&binding)[0].field, "roleRef.apiGroup");
    }

    #[test]
    fn aggregation_rule_requires_selectors() {
        let role = json!({"rules": null, "aggregationRule": {}});
        assert_eq!(CLUSTER_ROLE.validate(&role)[0].field, "aggregationRule.clusterRoleSelectors");
    }
}
