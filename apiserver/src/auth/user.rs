//! The user of a request, and Kubernetes' well-known user and group names.

use std::collections::BTreeMap;

use kontiki_api::names;
use serde::{Deserialize, Serialize};

/// Group of all authenticated users.
pub const GROUP_AUTHENTICATED: &str = "system:authenticated";
/// Group of anonymous users.
pub const GROUP_UNAUTHENTICATED: &str = "system:unauthenticated";
/// Superuser group, which bypasses authorization.
pub const GROUP_MASTERS: &str = "system:masters";
/// Group of all kubelets.
pub const GROUP_NODES: &str = "system:nodes";
/// Group of all ServiceAccounts. The suffix `:NAMESPACE` gives the group for one namespace.
pub const GROUP_SERVICE_ACCOUNTS: &str = "system:serviceaccounts";
/// User name of requests without credentials.
pub const USER_ANONYMOUS: &str = "system:anonymous";
/// User extra key that identifies the credential used to authenticate.
pub const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";

/// The paths on which anonymous requests are allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Anonymous {
    Everywhere,
    Nowhere,
    /// Only these exact paths.
    Paths(Vec<String>),
}

impl Anonymous {
    /// Also allows anonymous requests for `paths`.
    pub fn allow(&mut self, paths: &[&str]) {
        let paths = paths.iter().copied().map(str::to_owned);
        match self {
            Self::Everywhere => {}
            Self::Nowhere => *self = Self::Paths(paths.collect()),
            Self::Paths(allowed) => allowed.extend(paths),
        }
    }

    /// Whether anonymous requests are allowed for `path`.
    #[must_use]
    pub fn allows(&self, path: &str) -> bool {
        match self {
            Self::Everywhere => true,
            Self::Nowhere => false,
            Self::Paths(paths) => paths.iter().any(|allowed| allowed == path),
        }
    }
}

/// A user, serialized as in `authentication.k8s.io/v1`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct UserInfo {
    /// Name, unique among active users.
    #[serde(rename = "username", skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Distinguishes users that had the same name at different times.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// Additional attributes from the authenticator.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub extra: BTreeMap<String, Vec<String>>,
}

impl UserInfo {
    /// A user in `groups` and in `system:authenticated`.
    #[must_use]
    pub fn authenticated<G: Into<String>>(
        name: impl Into<String>,
        groups: impl IntoIterator<Item = G>,
    ) -> Self {
        let mut groups: Vec<String> = groups.into_iter().map(Into::into).collect();
        if !groups.iter().any(|group| group == GROUP_AUTHENTICATED) {
            groups.push(GROUP_AUTHENTICATED.to_owned());
        }
        Self { name: name.into(), groups, ..Self::default() }
    }

    /// The user of a request without credentials.
    #[must_use]
    pub fn anonymous() -> Self {
        Self {
            name: USER_ANONYMOUS.to_owned(),
            groups: vec![GROUP_UNAUTHENTICATED.to_owned()],
            ..Self::default()
        }
    }

    /// The API server's identity for internal requests.
    #[must_use]
    pub fn apiserver() -> Self {
        Self::authenticated("system:apiserver", [GROUP_MASTERS])
    }

    /// The API server's identity for its own requests to aggregated API servers.
    #[must_use]
    pub fn aggregator() -> Self {
        Self {
            name: "system:kube-aggregator".to_owned(),
            groups: vec![GROUP_MASTERS.to_owned()],
            ..Self::default()
        }
    }

    /// A ServiceAccount's user, with the standard groups.
    #[must_use]
    pub fn service_account(namespace: &str, name: &str, uid: &str) -> Self {
        let groups =
            [GROUP_SERVICE_ACCOUNTS.to_owned(), format!("{GROUP_SERVICE_ACCOUNTS}:{namespace}")];
        Self {
            uid: uid.to_owned(),
            ..Self::authenticated(service_account_name(namespace, name), groups)
        }
    }

    #[must_use]
    pub fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|name| name == group)
    }
}

/// The user name of a ServiceAccount.
#[must_use]
pub fn service_account_name(namespace: &str, name: &str) -> String {
    format!("system:serviceaccount:{namespace}:{name}")
}

/// The node name of a `system:node:NAME` user in the `system:nodes` group.
#[must_use]
pub fn node_name(user: &UserInfo) -> Option<&str> {
    user.name.strip_prefix("system:node:").filter(|_| user.is_in(GROUP_NODES))
}

/// Splits a ServiceAccount user name into namespace and name. Returns `None` if either is invalid,
/// even if the prefix matches.
#[must_use]
pub fn split_service_account_name(user: &str) -> Option<(&str, &str)> {
    user.strip_prefix("system:serviceaccount:")?.split_once(':').filter(|(namespace, name)| {
        names::dns_label(namespace).is_empty() && names::dns_subdomain(name).is_empty()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_account_user_has_standard_name_and_groups() {
        let user = UserInfo::service_account("default", "builder", "1");
        assert_eq!(user.name, "system:serviceaccount:default:builder");
        assert_eq!(
            user.groups,
            ["system:serviceaccounts", "system:serviceaccounts:default", "system:authenticated"]
        );
        assert_eq!(split_service_account_name(&user.name), Some(("default", "builder")));
        for other in ["default", "default:", ":a", "Default:a", "default:a:b"] {
            assert_eq!(
                split_service_account_name(&format!("system:serviceaccount:{other}")),
                None,
                "{other}"
            );
        }
    }
}
