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
const CATCH_UP: Duration = Duration::from_secs(1);
/// The ClusterRole whose rules apply to all nodes, in addition to the graph.
const NODE_ROLE: &str = "system:node";

/// A selection of the built-in authorizers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// The Node authorizer.
    pub nodes: bool,
    /// RBAC.
    pub roles: bool,
}

impl Rules {
    pub const ALL: Self = Self { nodes: true, roles: true };
}

/// State of the RBAC and Node authorizers.
#[derive(Debug)]
pub struct Authorizer {
    pub(super) roles: RwLock<Index>,
    pub(super) graph: RwLock<Graph>,
    pub(super) revision: watch::Sender<i64>,
    /// The enabled authorizers.
    pub(super) rules: Rules,
}

impl Default for Authorizer {
    fn default() -> Self {
        Self {
            roles: RwLock::default(),
            graph: RwLock::default(),
            revision: watch::channel(0).0,
            rules: Rules::ALL,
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
        self.authorize_by(self.rules, user, request)
    }

    /// Authorizes a request with the authorizers that `rules` selects.
    #[must_use]
    pub fn authorize_by(&self, rules: Rules, user: &UserInfo, request: &Attributes) -> Decision {
        if user.is_in(user::GROUP_MASTERS) {
            return Decision::Allow(String::new());
        }
        let by_roles = |roles: &Index| {
            if rules.roles {
                roles.authorize(user, request)
            } else {
                Decision::NoOpinion(String::new())
            }
        };
        let roles = self.roles.read();
        let Some(node) = self.node(user).filter(|_| rules.nodes) else { return by_roles(&roles) };
        let reference = RoleRef { kind: "ClusterRole".to_owned(), name: NODE_ROLE.to_owned() };
        let common = roles.rules_of(&reference, "").unwrap_or_default();
        let Decision::NoOpinion(first) =
            node::authorize(&self.graph.read(), &common, node, request)
        else {
            return Decision::Allow(String::new());
        };
        by_roles(&roles).after(&first)
    }

    /// The user's node name, if the user is a node and the Node authorizer is enabled.
    pub(super) fn node<'a>(&self, user: &'a UserInfo) -> Option<&'a str> {
        user::node_name(user).filter(|_| self.rules.nodes)
    }

    /// Locks the RBAC index for reading.
    pub fn roles(&self) -> parking_lot::RwLockReadGuard<'_, Index> {
        self.roles.read()
    }

    /// Waits briefly for the authorizer's state to reach `revision`, and returns whether it has.
    pub async fn settled(&self, revision: i64) -> bool {
        let mut seen = self.revision.subscribe();
        tokio::time::timeout(CATCH_UP, seen.wait_for(|seen| *seen >= revision)).await.is_ok()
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
        let wanted = Attributes {
            verb: "list".into(),
            resource: "services".into(),
            ..Attributes::default()
        };
        assert!(matches!(authorizer.authorize(&node, &wanted), Decision::Allow(_)));
        authorizer.rules.nodes = false;
        assert!(matches!(authorizer.authorize(&node, &wanted), Decision::NoOpinion(_)));
    }
}
