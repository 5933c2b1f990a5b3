//! The built-in authorizers combined: first the Node authorizer, for nodes, then RBAC, for all
//! users.
//!
//! In: watch cache events, through [`super::sync`]. Out: decisions based on the current state, and
//! the revision up to which that state is complete, so that a denial can be rechecked against very
//! recent writes.

use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::watch;

use super::{
    Attributes, Decision,
    index::{Index, RoleRef},
    node::{self, Graph},
};
use crate::auth::{UserInfo, user};

/// Maximum wait for the authorizer to catch up before a denial is rechecked.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The ClusterRole whose rules apply to all nodes, in addition to the graph.
const NODE_ROLE: &str = "system:node";

/// A selection of the built-in authorizers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BuiltInAuthorizers {
    /// The Node authorizer.
    pub node: bool,
    /// RBAC.
    pub rbac: bool,
}

impl BuiltInAuthorizers {
    pub const ALL: Self = Self { node: true, rbac: true };
}

/// State of the RBAC and Node authorizers.
#[derive(Debug)]
pub struct Authorizer {
    pub(super) roles: RwLock<Index>,
    pub(super) graph: RwLock<Graph>,
    pub(super) revision: watch::Sender<i64>,
    /// The enabled authorizers.
    pub(super) enabled: BuiltInAuthorizers,
}

impl Default for Authorizer {
    fn default() -> Self {
        Self {
            roles: RwLock::default(),
            graph: RwLock::default(),
            revision: watch::channel(0).0,
            enabled: BuiltInAuthorizers::ALL,
        }
    }
}

impl Authorizer {
    /// Creates an authorizer with fixed roles, not synced from the caches.
    #[must_use]
    pub fn with_roles(roles: Index) -> Self {
        Self { roles: RwLock::new(roles), ..Self::default() }
    }

    /// Authorizes a request with all enabled built-in authorizers.
    #[must_use]
    pub fn authorize(&self, user: &UserInfo, request: &Attributes) -> Decision {
        self.authorize_with(self.enabled, user, request)
    }

    /// Authorizes a request with the authorizers that `enabled` selects.
    #[must_use]
    pub fn authorize_with(
        &self,
        enabled: BuiltInAuthorizers,
        user: &UserInfo,
        request: &Attributes,
    ) -> Decision {
        if user.is_in(user::GROUP_MASTERS) {
            return Decision::Allow(String::new());
        }
        let authorize_rbac = |roles: &Index| {
            if enabled.rbac {
                roles.authorize(user, request)
            } else {
                Decision::NoOpinion(String::new())
            }
        };
        let roles = self.roles.read();
        let Some(node) = self.node_name(user).filter(|_| enabled.node) else {
            return authorize_rbac(&roles);
        };
        let reference = RoleRef { kind: "ClusterRole".to_owned(), name: NODE_ROLE.to_owned() };
        let node_role_rules = roles.role_rules(&reference, "").unwrap_or_default();
        let Decision::NoOpinion(node_reason) =
            node::authorize(&self.graph.read(), &node_role_rules, node, request)
        else {
            return Decision::Allow(String::new());
        };
        authorize_rbac(&roles).with_earlier_reason(&node_reason)
    }

    /// The user's node name, if the user is a node and the Node authorizer is enabled.
    pub(super) fn node_name<'a>(&self, user: &'a UserInfo) -> Option<&'a str> {
        user::node_name(user).filter(|_| self.enabled.node)
    }

    /// Locks the RBAC index for reading.
    pub fn roles(&self) -> parking_lot::RwLockReadGuard<'_, Index> {
        self.roles.read()
    }

    /// Waits briefly for the authorizer's state to reach `revision`, and returns whether it has.
    pub async fn wait_for_revision(&self, revision: i64) -> bool {
        let mut synced_revision = self.revision.subscribe();
        tokio::time::timeout(
            CATCH_UP_TIMEOUT,
            synced_revision.wait_for(|synced_revision| *synced_revision >= revision),
        )
        .await
        .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn node_rules_apply_only_if_node_authorizer_is_enabled() {
        let mut roles = Index::default();
        let role =
            json!({"rules": [{"verbs": ["list"], "apiGroups": [""], "resources": ["services"]}]});
        roles.set_role("", NODE_ROLE, Some(role.to_string().as_bytes()));
        let mut authorizer = Authorizer::with_roles(roles);
        let node = UserInfo::authenticated("system:node:a", [user::GROUP_NODES]);
        let attributes = Attributes {
            verb: "list".into(),
            resource: "services".into(),
            ..Attributes::default()
        };
        assert!(matches!(authorizer.authorize(&node, &attributes), Decision::Allow(_)));
        authorizer.enabled.node = false;
        assert!(matches!(authorizer.authorize(&node, &attributes), Decision::NoOpinion(_)));
    }
}
