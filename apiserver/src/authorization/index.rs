//! The RBAC index: roles and bindings by subject, from which decisions are made.
//!
//! In: one role or binding change at a time, from the watch cache. Out: the rules that a user holds
//! in a namespace, found without scanning the bindings of other subjects.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use kontiki_api::selector::LabelSelector;
use serde::Deserialize;
use serde_json::Value;

use super::{Attributes, Decision, rules::PolicyRule};
use crate::auth::{UserInfo, user};

/// Namespace (empty if cluster-scoped) and name.
type ObjectName = (String, String);

/// Roles and bindings of one cluster.
#[derive(Clone, Debug, Default)]
pub struct Index {
    roles: HashMap<ObjectName, Role>,
    bindings: HashMap<ObjectName, Binding>,
    /// Binding names, indexed by namespace and then by subject.
    by_subject: HashMap<String, HashMap<Principal, BTreeSet<String>>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Role {
    metadata: RoleMetadata,
    rules: Option<Vec<PolicyRule>>,
    aggregation_rule: Option<AggregationRule>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RoleMetadata {
    labels: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct AggregationRule {
    cluster_role_selectors: Vec<Value>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Binding {
    subjects: Option<Vec<Subject>>,
    role_ref: RoleRef,
}

/// The role that a binding grants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct RoleRef {
    /// `Role` or `ClusterRole`.
    pub kind: String,
    pub name: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Subject {
    kind: String,
    name: String,
    namespace: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Principal {
    User(String),
    Group(String),
}

impl Subject {
    fn principal(&self, namespace: &str) -> Option<Principal> {
        match self.kind.as_str() {
            "User" => Some(Principal::User(self.name.clone())),
            "Group" => Some(Principal::Group(self.name.clone())),
            "ServiceAccount" => {
                let namespace = if self.namespace.is_empty() { namespace } else { &self.namespace };
                let has_namespace = !namespace.is_empty();
                has_namespace
                    .then(|| Principal::User(user::service_account_name(namespace, &self.name)))
            }
            _ => None,
        }
    }

    fn describe(&self, namespace: &str) -> String {
        let namespace = if self.namespace.is_empty() { namespace } else { &self.namespace };
        let name = if self.kind == "ServiceAccount" {
            format!("{}/{namespace}", self.name)
        } else {
            self.name.clone()
        };
        format!("{} {name:?}", self.kind)
    }
}

impl RoleRef {
    /// The role's index key, resolved relative to the binding's namespace.
    fn key(&self, namespace: &str) -> ObjectName {
        let namespace = if self.kind == "ClusterRole" { "" } else { namespace };
        (namespace.to_owned(), self.name.clone())
    }

    fn not_found_message(&self) -> String {
        format!("{}.rbac.authorization.k8s.io {:?} not found", self.kind.to_lowercase(), self.name)
    }
}

/// A binding that applies to a user.
struct Grant<'a> {
    namespace: &'a str,
    binding_name: &'a str,
    binding: &'a Binding,
}

impl Grant<'_> {
    fn describe(&self, principals: &[Principal]) -> String {
        let subjects = self.binding.subjects.iter().flatten();
        let subject = subjects
            .filter(|subject| {
                subject
                    .principal(self.namespace)
                    .is_some_and(|principal| principals.contains(&principal))
            })
            .map(|subject| subject.describe(self.namespace))
            .next()
            .unwrap_or_default();
        let (kind, name) = if self.namespace.is_empty() {
            ("ClusterRoleBinding", self.binding_name.to_owned())
        } else {
            ("RoleBinding", format!("{}/{}", self.binding_name, self.namespace))
        };
        let role = &self.binding.role_ref;
        format!("{kind} {name:?} of {} {:?} to {subject}", role.kind, role.name)
    }
}

impl Index {
    /// Applies a change to a Role or, with an empty namespace, a ClusterRole; `None` means deleted.
    pub fn set_role(&mut self, namespace: &str, name: &str, object: Option<&[u8]>) {
        let key = (namespace.to_owned(), name.to_owned());
        match decode::<Role>(object, "role", name) {
            Some(role) => self.roles.insert(key, role),
            None => self.roles.remove(&key),
        };
    }

    /// Applies a change to a RoleBinding or ClusterRoleBinding; `None` means deleted.
    pub fn set_binding(&mut self, namespace: &str, name: &str, object: Option<&[u8]>) {
        let key = (namespace.to_owned(), name.to_owned());
        if let Some(old) = self.bindings.remove(&key) {
            self.unindex_binding(namespace, name, &old);
        }
        let Some(binding) = decode::<Binding>(object, "binding", name) else { return };
        let bindings_by_subject = self.by_subject.entry(namespace.to_owned()).or_default();
        for principal in
            binding.subjects.iter().flatten().filter_map(|subject| subject.principal(namespace))
        {
            bindings_by_subject.entry(principal).or_default().insert(name.to_owned());
        }
        self.bindings.insert(key, binding);
    }

    fn unindex_binding(&mut self, namespace: &str, name: &str, binding: &Binding) {
        let Some(bindings_by_subject) = self.by_subject.get_mut(namespace) else { return };
        for principal in
            binding.subjects.iter().flatten().filter_map(|subject| subject.principal(namespace))
        {
            if let Some(names) = bindings_by_subject.get_mut(&principal) {
                names.remove(name);
                if names.is_empty() {
                    bindings_by_subject.remove(&principal);
                }
            }
        }
        if bindings_by_subject.is_empty() {
            self.by_subject.remove(namespace);
        }
    }

    /// Authorizes a request against the roles bound to the user.
    #[must_use]
    pub fn authorize(&self, user: &UserInfo, request: &Attributes) -> Decision {
        if user.is_in(user::GROUP_MASTERS) {
            return Decision::Allow(String::new());
        }
        let principals = principals(user);
        let mut errors: Vec<String> = Vec::new();
        for grant in self.grants(&principals, &request.namespace) {
            match self.role_rules(&grant.binding.role_ref, grant.namespace) {
                Some(rules) if rules.iter().any(|rule| rule.allows(request)) => {
                    return Decision::Allow(format!(
                        "RBAC: allowed by {}",
                        grant.describe(&principals)
                    ));
                }
                Some(_) => {}
                None => errors.push(grant.binding.role_ref.not_found_message()),
            }
        }
        errors.dedup();
        Decision::NoOpinion(match errors.as_slice() {
            [] => String::new(),
            [error] => format!("RBAC: {error}"),
            messages => format!("RBAC: [{}]", messages.join(", ")),
        })
    }

    /// All rules that a user holds in a namespace, including cluster-wide ones.
    #[must_use]
    pub fn rules_for(&self, user: &UserInfo, namespace: &str) -> Vec<PolicyRule> {
        let principals = principals(user);
        self.grants(&principals, namespace)
            .filter_map(|grant| self.role_rules(&grant.binding.role_ref, grant.namespace))
            .flatten()
            .cloned()
            .collect()
    }

    /// Deduplicated error messages for nonexistent roles that the user is bound to in a namespace.
    #[must_use]
    pub fn missing_roles(&self, user: &UserInfo, namespace: &str) -> BTreeSet<String> {
        let principals = principals(user);
        self.grants(&principals, namespace)
            .filter(|grant| !self.roles.contains_key(&grant.binding.role_ref.key(grant.namespace)))
            .map(|grant| grant.binding.role_ref.not_found_message())
            .collect()
    }

    /// The rules of the role that a binding in `namespace` references; `None` if the role does not
    /// exist.
    #[must_use]
    pub fn role_rules(&self, reference: &RoleRef, namespace: &str) -> Option<Vec<&PolicyRule>> {
        let role = self.roles.get(&reference.key(namespace))?;
        let mut rules: Vec<&PolicyRule> = role.rules.iter().flatten().collect();
        for selected in self.aggregated_roles(role) {
            for rule in selected.rules.iter().flatten() {
                if !rules.contains(&rule) {
                    rules.push(rule);
                }
            }
        }
        Some(rules)
    }

    /// The ClusterRoles that a role's aggregation rule selects, sorted by name.
    fn aggregated_roles(&self, role: &Role) -> Vec<&Role> {
        let Some(aggregation) = &role.aggregation_rule else { return Vec::new() };
        let selectors: Vec<LabelSelector> =
            aggregation.cluster_role_selectors.iter().map(LabelSelector::from_value).collect();
        let mut selected: Vec<(&ObjectName, &Role)> = self
            .roles
            .iter()
            .filter(|((namespace, _), _)| namespace.is_empty())
            .filter(|(_, other)| !std::ptr::eq(*other, role))
            .filter(|(_, other)| {
                selectors.iter().any(|selector| selector.matches(&other.metadata.labels))
            })
            .collect();
        selected.sort_by_key(|(name, _)| *name);
        selected.into_iter().map(|(_, role)| role).collect()
    }

    /// Bindings with any of `principals` as a subject: ClusterRoleBindings first, then the
    /// namespace's RoleBindings.
    fn grants<'a>(
        &'a self,
        principals: &[Principal],
        namespace: &'a str,
    ) -> impl Iterator<Item = Grant<'a>> {
        let request_namespace = if namespace.is_empty() { None } else { Some(namespace) };
        let mut grants = Vec::new();
        for namespace in std::iter::once("").chain(request_namespace) {
            let Some(bindings_by_subject) = self.by_subject.get(namespace) else { continue };
            let names: BTreeSet<&String> = principals
                .iter()
                .filter_map(|principal| bindings_by_subject.get(principal))
                .flatten()
                .collect();
            for binding_name in names {
                if let Some(binding) =
                    self.bindings.get(&(namespace.to_owned(), binding_name.clone()))
                {
                    grants.push(Grant { namespace, binding_name, binding });
                }
            }
        }
        grants.into_iter()
    }
}

fn principals(user: &UserInfo) -> Vec<Principal> {
    let groups = user.groups.iter().map(|group| Principal::Group(group.clone()));
    std::iter::once(Principal::User(user.name.clone())).chain(groups).collect()
}

fn decode<T: serde::de::DeserializeOwned>(
    object: Option<&[u8]>,
    kind: &str,
    name: &str,
) -> Option<T> {
    let object = object?;
    match serde_json::from_slice(object) {
        Ok(decoded) => Some(decoded),
        Err(error) => {
            // Fail closed: an undecodable object grants no permissions.
            tracing::warn!(kind, name, %error, "ignoring an unreadable object");
            None
        }
    }
}

#[cfg(test)]
mod tests;
