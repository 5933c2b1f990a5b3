//! Impersonation: an authorized user acts as another user.
//!
//! In: the `Impersonate-*` headers of a request. Out: the modes in which its user could impersonate
//! the target, each with all the permissions that it requires. A user with the `impersonate` verb
//! on the name and on each group, UID and extra value may do everything that the target may. The
//! other modes are constrained: `impersonate:user-info` and similar verbs limit the target, and
//! verbs such as `impersonate-on:user-info:get` limit the action.
//! <https://kubernetes.io/docs/reference/access-authn-authz/user-impersonation/>

use std::collections::BTreeMap;

use http::HeaderMap;
use kontiki_api::{kinds::check::At, names, status::Status};
use percent_encoding::percent_decode_str;
use serde_json::json;

use super::{UserInfo, user};
use crate::authorization::Attributes;

const USER_HEADER: &str = "impersonate-user";
const GROUP_HEADER: &str = "impersonate-group";
const UID_HEADER: &str = "impersonate-uid";
const EXTRA_HEADER_PREFIX: &str = "impersonate-extra-";
const AUTHENTICATION_GROUP: &str = "authentication.k8s.io";

/// The mode in which a pod impersonates the node it runs on.
const ASSOCIATED_NODE: &str = "associated-node";
/// User extra key that holds the node name of a pod-bound ServiceAccount token.
const NODE_NAME_KEY: &str = "authentication.kubernetes.io/node-name";

/// An impersonation mode and the permissions it requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mode {
    /// Permissions that the authenticated user must all hold.
    pub permissions: Vec<Attributes>,
    /// A requested attribute that this mode forbids regardless of permissions, and the reason.
    pub forbidden: Option<(Attributes, String)>,
    /// The resulting impersonated user.
    pub user: UserInfo,
    /// The `impersonate:MODE` verb; `None` for unconstrained impersonation.
    pub constraint: Option<String>,
}

/// The identity requested in the `Impersonate-*` headers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Impersonation {
    name: String,
    uid: String,
    groups: Vec<String>,
    extra: BTreeMap<String, Vec<String>>,
}

/// A requested attribute that constrained impersonation never allows.
struct ForbiddenAttribute {
    resource: &'static str,
    name: &'static str,
    reason: String,
}

impl Impersonation {
    /// Parses the headers; `None` if the request does not use impersonation.
    pub fn from_headers(headers: &HeaderMap) -> Result<Option<Self>, Status> {
        let text =
            |value: &http::HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let mut requested = Self {
            name: headers.get(USER_HEADER).map(text).unwrap_or_default(),
            uid: headers.get(UID_HEADER).map(text).unwrap_or_default(),
            groups: headers.get_all(GROUP_HEADER).iter().map(text).collect(),
            extra: BTreeMap::new(),
        };
        for (name, value) in headers {
            if let Some(key) = name.as_str().strip_prefix(EXTRA_HEADER_PREFIX) {
                let key = percent_decode_str(key).decode_utf8_lossy().to_lowercase();
                requested.extra.entry(key).or_default().push(text(value));
            }
        }
        if requested == Self::default() {
            return Ok(None);
        }
        if requested.name.is_empty() {
            return Err(Status::bad_request(format!(
                "requested {} without impersonating a user name",
                requested.go_syntax()
            )));
        }
        Ok(Some(requested))
    }

    /// Formats an identity without a user name like Go's `%#v`.
    fn go_syntax(&self) -> String {
        let list = |texts: &[String]| {
            let texts: Vec<String> = texts.iter().map(|text| format!("{text:?}")).collect();
            if texts.is_empty() {
                "[]string(nil)".to_owned()
            } else {
                format!("[]string{{{}}}", texts.join(", "))
            }
        };
        let extra: Vec<String> =
            self.extra.iter().map(|(key, values)| format!("{key:?}:{}", list(values))).collect();
        let extra =
            if extra.is_empty() { "(nil)".to_owned() } else { format!("{{{}}}", extra.join(", ")) };
        let uid = &self.uid;
        let groups = list(&self.groups);
        format!(
            "&user.DefaultInfo{{Name:\"\", UID:{uid:?}, Groups:{groups}, \
             Extra:map[string][]string{extra}}}"
        )
    }

    /// The candidate modes for a user and request, most constrained first.
    #[must_use]
    pub fn candidate_modes(&self, user: &UserInfo, request: &Attributes) -> Vec<Mode> {
        let mut candidates = Vec::new();
        for mode in self.constrained_modes(user) {
            let constraint = format!("impersonate:{mode}");
            let mut permissions = self.permissions(&constraint, AUTHENTICATION_GROUP);
            if mode == ASSOCIATED_NODE {
                // The permission is not tied to a node name: it applies to whichever node the pod
                // runs on.
                permissions.iter_mut().for_each(|permission| permission.name = "*".into());
            }
            let forbidden =
                self.forbidden_attribute().map(|ForbiddenAttribute { resource, name, reason }| {
                    (permission(&constraint, AUTHENTICATION_GROUP, resource, name), reason)
                });
            if let Some((rejected, _)) = &forbidden {
                // Skip the permission checks from the forbidden attribute onward.
                let end = permissions
                    .iter()
                    .position(|permission| permission.resource == rejected.resource)
                    .unwrap_or(permissions.len());
                permissions.truncate(end);
            }
            permissions.insert(
                0,
                Attributes {
                    verb: format!("impersonate-on:{mode}:{}", request.verb),
                    ..request.clone()
                },
            );
            candidates.push(Mode {
                permissions,
                forbidden,
                user: self.clone().into_user(true),
                constraint: Some(constraint),
            });
        }
        candidates.push(Mode {
            permissions: self.permissions("impersonate", ""),
            forbidden: None,
            user: self.clone().into_user(false),
            constraint: None,
        });
        candidates
    }

    /// The constrained modes that apply to the target. For nodes and ServiceAccounts, they allow no
    /// groups, UID or extras.
    fn constrained_modes(&self, user: &UserInfo) -> Vec<&'static str> {
        let is_name_only = self.uid.is_empty() && self.groups.is_empty() && self.extra.is_empty();
        if let Some(node) = self.node() {
            let associated =
                user.extra.get(NODE_NAME_KEY).is_some_and(|names| names.as_slice() == [node]);
            let associated = associated && user::split_service_account_name(&user.name).is_some();
            let modes =
                [(ASSOCIATED_NODE, is_name_only && associated), ("arbitrary-node", is_name_only)];
            return modes
                .into_iter()
                .filter(|(_, applies)| *applies)
                .map(|(mode, _)| mode)
                .collect();
        }
        if user::split_service_account_name(&self.name).is_some() {
            return if is_name_only { vec!["serviceaccount"] } else { Vec::new() };
        }
        vec!["user-info"]
    }

    /// The first attribute that constrained impersonation forbids.
    fn forbidden_attribute(&self) -> Option<ForbiddenAttribute> {
        if self.groups.iter().any(String::is_empty) {
            return Some(ForbiddenAttribute {
                resource: "groups",
                name: "",
                reason: "impersonating the empty string group is not allowed".to_owned(),
            });
        }
        if self.groups.iter().any(|group| group == user::GROUP_MASTERS) {
            return Some(ForbiddenAttribute {
                resource: "groups",
                name: user::GROUP_MASTERS,
                reason: "impersonating the system:masters group is not allowed".to_owned(),
            });
        }
        let forbidden = |(key, values): (&String, &Vec<String>)| {
            if key.is_empty() {
                return Some(
                    "impersonating the empty string key in extra is not allowed".to_owned(),
                );
            }
            let mut errors = Vec::new();
            At::new(&json!(key), "extra.key").domain_path(&mut errors);
            if let Some(error) = errors.first() {
                return Some(format!(
                    "impersonating an invalid key in extra is not allowed: {error}"
                ));
            }
            let is_empty = values.iter().any(String::is_empty);
            is_empty
                .then(|| "impersonating the empty string value in extra is not allowed".to_owned())
        };
        self.extra.iter().find_map(forbidden).map(|reason| ForbiddenAttribute {
            resource: "userextras",
            name: "",
            reason,
        })
    }

    fn node(&self) -> Option<&str> {
        self.name.strip_prefix("system:node:").filter(|name| names::dns_subdomain(name).is_empty())
    }

    /// The permissions required to impersonate the target, starting with the permission for its
    /// user name. `group` is the API group of the `users` and `groups` resources.
    fn permissions(&self, verb: &str, group: &str) -> Vec<Attributes> {
        let permission =
            |group: &str, resource: &str, name: &str| permission(verb, group, resource, name);
        let node = self.node().filter(|_| !group.is_empty());
        let mut permissions = vec![match (user::split_service_account_name(&self.name), node) {
            (Some((namespace, name)), _) => Attributes {
                namespace: namespace.into(),
                ..permission(group, "serviceaccounts", name)
            },
            (None, Some(node)) => permission(group, "nodes", node),
            (None, None) => permission(group, "users", &self.name),
        }];
        if !self.uid.is_empty() {
            permissions.push(permission(AUTHENTICATION_GROUP, "uids", &self.uid));
        }
        permissions.extend(self.groups.iter().map(|name| permission(group, "groups", name)));
        for (key, values) in &self.extra {
            let extra = |value: &String| Attributes {
                subresource: key.clone(),
                ..permission(AUTHENTICATION_GROUP, "userextras", value)
            };
            permissions.extend(values.iter().map(extra));
        }
        permissions
    }

    /// The impersonated user. A node gets the `system:nodes` group implicitly only in a constrained
    /// mode.
    fn into_user(self, is_constrained: bool) -> UserInfo {
        let is_node = is_constrained && self.node().is_some();
        let mut groups = self.groups;
        if is_node {
            groups = vec![user::GROUP_NODES.to_owned()];
        }
        if groups.is_empty()
            && let Some((namespace, _)) = user::split_service_account_name(&self.name)
        {
            let service_accounts = user::GROUP_SERVICE_ACCOUNTS;
            groups = vec![service_accounts.to_owned(), format!("{service_accounts}:{namespace}")];
        }
        let implicit_group = if self.name == user::USER_ANONYMOUS {
            user::GROUP_UNAUTHENTICATED
        } else {
            user::GROUP_AUTHENTICATED
        };
        let implicit_groups = [user::GROUP_AUTHENTICATED, user::GROUP_UNAUTHENTICATED];
        if !groups.iter().any(|group| implicit_groups.contains(&group.as_str())) {
            groups.push(implicit_group.to_owned());
        }
        UserInfo { name: self.name, uid: self.uid, groups, extra: self.extra }
    }
}

fn permission(verb: &str, group: &str, resource: &str, name: &str) -> Attributes {
    let verb = verb.into();
    let group = group.into();
    let version = "v1".into();
    let resource = resource.into();
    let name = name.into();
    Attributes { verb, group, version, resource, name, ..Attributes::default() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::HeaderName;

    use super::*;

    fn parse(headers: &[(&str, &str)]) -> Result<Option<Impersonation>, Status> {
        let entries = headers
            .iter()
            .map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap()));
        Impersonation::from_headers(&entries.collect())
    }

    #[test]
    fn a_name_groups_and_extras_each_need_a_permission() {
        let requested = parse(&[
            ("Impersonate-User", "jane"),
            ("Impersonate-Group", "developers"),
            ("Impersonate-Group", "admins"),
            ("Impersonate-Extra-acme.com%2fproject", "some"),
            ("Impersonate-Uid", "7"),
        ]);
        let requested = requested.unwrap().unwrap();
        let request =
            Attributes { verb: "list".into(), resource: "pods".into(), ..Attributes::default() };
        let candidates = requested.candidate_modes(&UserInfo::default(), &request);
        let describe = |candidate: &Mode| -> Vec<String> {
            let line = |permission: &Attributes| {
                format!(
                    "{} {} {} {}",
                    permission.verb,
                    permission.group,
                    permission.resource_path(),
                    permission.name
                )
            };
            candidate.permissions.iter().map(line).collect()
        };
        assert_eq!(
            describe(&candidates[1]),
            [
                "impersonate  users jane",
                "impersonate authentication.k8s.io uids 7",
                "impersonate  groups developers",
                "impersonate  groups admins",
                "impersonate authentication.k8s.io userextras/acme.com/project some",
            ]
        );
        let constrained = describe(&candidates[0]);
        assert_eq!(
            constrained[..2],
            [
                "impersonate-on:user-info:list  pods ",
                "impersonate:user-info authentication.k8s.io users jane"
            ]
        );
        let user = &candidates[1].user;
        assert_eq!(user.groups, ["developers", "admins", "system:authenticated"]);
        assert_eq!(
            (user.uid.as_str(), user.extra["acme.com/project"].as_slice()),
            ("7", &["some".to_owned()][..])
        );
    }

    #[test]
    fn pod_may_impersonate_its_associated_node() {
        let node = parse(&[("Impersonate-User", "system:node:a")]).unwrap().unwrap();
        let request = Attributes::non_resource("get", "/healthz");
        let agent = |node: &str| {
            let extra = [(NODE_NAME_KEY.to_owned(), vec![node.to_owned()])].into();
            UserInfo { extra, ..UserInfo::service_account("kube-system", "agent", "1") }
        };
        let verbs = |user: &UserInfo| -> Vec<String> {
            node.candidate_modes(user, &request)
                .iter()
                .map(|candidate| candidate.permissions[0].verb.clone())
                .collect()
        };
        let associated = "impersonate-on:associated-node:get";
        let arbitrary = "impersonate-on:arbitrary-node:get";
        assert_eq!(
            (verbs(&agent("a")), verbs(&agent("b"))),
            (
                vec![associated.into(), arbitrary.into(), "impersonate".into()],
                vec![arbitrary.into(), "impersonate".into()]
            )
        );
        let candidates = node.candidate_modes(&agent("a"), &request);
        assert_eq!(
            (
                candidates[0].permissions[1].resource.as_str(),
                candidates[0].permissions[1].name.as_str()
            ),
            ("nodes", "*")
        );
        assert_eq!(
            (&candidates[0].user.groups, &candidates[2].user.groups),
            (
                &vec!["system:nodes".to_owned(), "system:authenticated".to_owned()],
                &vec!["system:authenticated".to_owned()]
            )
        );
        let masters = parse(&[("Impersonate-User", "x"), ("Impersonate-Group", "system:masters")])
            .unwrap()
            .unwrap();
        let rejected = |requested: &Impersonation| {
            requested.candidate_modes(&agent("a"), &request)[0]
                .forbidden
                .clone()
                .map(|(_, reason)| reason)
        };
        assert_eq!(
            rejected(&masters).unwrap(),
            "impersonating the system:masters group is not allowed"
        );
        assert_eq!(
            masters.candidate_modes(&agent("a"), &request)[1].forbidden,
            None,
            "unconstrained impersonation allows system:masters"
        );
        for (key, is_forbidden) in
            [("Impersonate-Extra-project", true), ("Impersonate-Extra-acme.com%2Fproject", false)]
        {
            let requested = parse(&[("Impersonate-User", "x"), (key, "a")]).unwrap().unwrap();
            assert_eq!(rejected(&requested).is_some(), is_forbidden, "{key}");
        }
    }

    #[test]
    fn implicit_groups_are_added_and_missing_user_name_is_rejected() {
        assert_eq!(parse(&[("accept", "x")]).unwrap(), None);
        let nameless = parse(&[
            ("Impersonate-Group", "a"),
            ("Impersonate-Extra-b", "c"),
            ("Impersonate-Extra-b", "d"),
        ])
        .unwrap_err();
        let go_syntax = r#"{Name:"", UID:"", Groups:[]string{"a"}, Extra:map[string][]string{"b":[]string{"c", "d"}}}"#;
        let message =
            format!("requested &user.DefaultInfo{go_syntax} without impersonating a user name");
        assert_eq!((nameless.code, nameless.message), (400, message));
        let service_account =
            parse(&[("Impersonate-User", "system:serviceaccount:a:b")]).unwrap().unwrap();
        let candidates =
            service_account.candidate_modes(&UserInfo::default(), &Attributes::default());
        let permission = &candidates[1].permissions[0];
        let user = &candidates[1].user;
        assert_eq!(
            (permission.resource.as_str(), permission.namespace.as_str(), permission.name.as_str()),
            ("serviceaccounts", "a", "b")
        );
        assert_eq!(
            user.groups,
            ["system:serviceaccounts", "system:serviceaccounts:a", "system:authenticated"]
        );
        let anonymous = parse(&[("Impersonate-User", "system:anonymous")]).unwrap().unwrap();
        assert_eq!(anonymous.into_user(false).groups, ["system:unauthenticated"]);
    }
}
