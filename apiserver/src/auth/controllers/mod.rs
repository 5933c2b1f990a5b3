//! The identities of the controllers that run inside a server: users named like ServiceAccounts of
//! `kube-system`.
//!
//! Ordinary RBAC bindings grant their rights, so that an aggregated API server can authorize them
//! with a SubjectAccessReview. Invariant: no ServiceAccount token and no impersonation yields a
//! reserved name.

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

use kontiki_api::status::Status;

use super::UserInfo;
use crate::lasting_failures;

const ROLE_TABLE: &str = include_str!("roles.txt");
const NAMESPACE: &str = "kube-system";
const USER_PREFIX: &str = "system:serviceaccount:kube-system:";
/// Prefix of the controllers that Kubernetes does not have.
const KONTIKI_PREFIX: &str = "kontiki-";
/// Error message for an attempt to use a reserved name.
pub(crate) const RESERVED: &str = "this identity is reserved for a built-in controller";

static USERS: LazyLock<BTreeMap<&'static str, Arc<UserInfo>>> = LazyLock::new(|| {
    entries()
        .map(|entry| (entry.name, Arc::new(UserInfo::service_account(NAMESPACE, entry.name, ""))))
        .collect()
});

struct Entry {
    /// The namespace in which the rules apply; `None` for the whole cluster.
    namespace: Option<&'static str>,
    name: &'static str,
    rules: Vec<&'static str>,
}

fn entries() -> impl Iterator<Item = Entry> {
    ROLE_TABLE.split("\ncontroller ").skip(1).map(|block| {
        let path = block.lines().next().unwrap_or_default();
        let (namespace, name) =
            path.split_once('/').map_or((None, path), |(namespace, name)| (Some(namespace), name));
        Entry {
            namespace,
            name,
            rules: block.lines().filter(|line| line.starts_with(' ')).collect(),
        }
    })
}

/// The user of a controller, such as `job-controller`; `None` for an unknown name.
#[must_use]
pub fn user(controller: &str) -> Option<Arc<UserInfo>> {
    USERS.get(controller).cloned()
}

fn controller_of(user: &str) -> Option<&str> {
    user.strip_prefix(USER_PREFIX).filter(|name| USERS.contains_key(*name))
}

/// Whether only an in-process controller may have this user name. A server without controllers
/// leaves Kubernetes' names to kube-controller-manager, which requests tokens for them.
pub(crate) fn is_reserved(user: &str, has_controllers: bool) -> bool {
    controller_of(user).is_some_and(|name| has_controllers || name.starts_with(KONTIKI_PREFIX))
}

/// Logs a failed authorization if the user is a controller, which would otherwise retry silently.
pub(crate) fn log_denial(user: &UserInfo, status: &Status) {
    if let Some(controller) = controller_of(&user.name) {
        lasting_failures::CONTROLLER_ACCESS.fail(controller, &status.message);
        tracing::warn!(controller, reason = %status.message, "controller request denied");
    }
}

/// The roles `kontiki:controller:NAME` and their bindings, as lines of a bootstrap role table.
pub(crate) fn role_table() -> Vec<String> {
    let mut lines = Vec::new();
    for Entry { namespace, name, rules } in entries().filter(|entry| !entry.rules.is_empty()) {
        let role = format!("kontiki:controller:{name}");
        let (path, kind) = namespace.map_or_else(
            || (role.clone(), ""),
            |namespace| (format!("{namespace}/{role}"), "Role:"),
        );
        lines.push(format!("role {path}"));
        lines.extend(rules.into_iter().map(str::to_owned));
        lines.push(format!("bind {path} {kind}{role} account={NAMESPACE}/{name}"));
    }
    lines
}
