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

const USER: &str = "impersonate-user";
const GROUP: &str = "impersonate-group";
const UID: &str = "impersonate-uid";
const EXTRA: &str = "impersonate-extra-";
const AUTHENTICATION: &str = "authentication.k8s.io";

/// The mode in which a pod impersonates the node it runs on.
const ASSOCIATED_NODE: &str = "associated-node";
/// User extra key that holds the node name of a pod-bound ServiceAccount token.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

/// An impersonation mode and the permissions it requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mode {
    /// Permissions that the authenticated user must all hold.
    pub needs: Vec<Attributes>,
    /// A requested attribute that this mode forbids regardless of permissions, and the reason.
    pub flaw: Option<(Attributes, String)>,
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
    pub fn of(headers: &HeaderMap) -> Result<Option<Self>, Status> {
        let text =
            |value: &http::HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let mut wanted = Self {
            name: headers.get(USER).map(text).unwrap_or_default(),
            uid: headers.get(UID).map(text).unwrap_or_default(),
            groups: headers.get_all(GROUP).iter().map(text).collect(),
            extra: BTreeMap::new(),
        };
        for (name, value) in headers {
            if let Some(key) = name.as_str().strip_prefix(EXTRA) {
                let key = percent_decode_str(key).decode_utf8_lossy().to_lowercase();
                wanted.extra.entry(key).or_default().push(text(value));
            }
        }
        if wanted == Self::default() {
            return Ok(None);
        }
        if wanted.name.is_empty() {
            return Err(Status::bad_request(format!(
                "requested {} without impersonating a user name",
                wanted.shown()
            )));
        }
        Ok(Some(wanted))
    }

    /// Formats an identity without a user name like Go's `%#v`.
    fn shown(&self) -> String {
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
        let mut ways = Vec::new();
        for mode in self.modes(user) {
            let constraint = format!("impersonate:{mode}");
            let mut needs = self.needs(&constraint, AUTHENTICATION);
            if mode == ASSOCIATED_NODE {
                // The permission is not tied to a node name: it applies to whichever node the pod
                // runs on.
                needs.iter_mut().for_each(|need| need.name = "*".into());
            }
            let flaw =
                self.forbidden_attribute().map(|ForbiddenAttribute { resource, name, reason }| {
                    (need(&constraint, AUTHENTICATION, resource, name), reason)
                });
            if let Some((flawed, _)) = &flaw {
                // Skip the permission checks from the forbidden attribute onward.
                let end = needs
                    .iter()
                    .position(|need| need.resource == flawed.resource)
                    .unwrap_or(needs.len());
                needs.truncate(end);
            }
            needs.insert(
                0,
                Attributes {
                    verb: format!("impersonate-on:{mode}:{}", request.verb),
                    ..request.clone()
                },
            );
            ways.push(Mode {
                needs,
                flaw,
                user: self.clone().user(true),
                constraint: Some(constraint),
            });
        }
        ways.push(Mode {
            needs: self.needs("impersonate", ""),
            flaw: None,
            user: self.clone().user(false),
            constraint: None,
        });
        ways
    }

    /// The constrained modes that apply to the target. For nodes and ServiceAccounts, they allow no
    /// groups, UID or extras.
    fn modes(&self, user: &UserInfo) -> Vec<&'static str> {
        let is_bare = self.uid.is_empty() && self.groups.is_empty() && self.extra.is_empty();
        if let Some(node) = self.node() {
            let associated =
                user.extra.get(NODE_NAME).is_some_and(|names| names.as_slice() == [node]);
            let associated = associated && user::split_service_account_name(&user.name).is_some();
            let modes = [(ASSOCIATED_NODE, is_bare && associated), ("arbitrary-node", is_bare)];
            return modes
                .into_iter()
                .filter(|(_, applies)| *applies)
                .map(|(mode, _)| mode)
                .collect();
        }
        if user::split_service_account_name(&self.name).is_some() {
            return if is_bare { vec!["serviceaccount"] } else { Vec::new() };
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
        let flaw = |(key, values): (&String, &Vec<String>)| {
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
        self.extra.iter().find_map(flaw).map(|reason| ForbiddenAttribute {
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
    fn needs(&self, verb: &str, group: &str) -> Vec<Attributes> {
        let need = |group: &str, resource: &str, name: &str| need(verb, group, resource, name);
        let node = self.node().filter(|_| !group.is_empty());
        let mut needs = vec![match (user::split_service_account_name(&self.name), node) {
            (Some((namespace, name)), _) => {
                Attributes { namespace: namespace.into(), ..need(group, "serviceaccounts", name) }
            }
            (None, Some(node)) => need(group, "nodes", node),
            (None, None) => need(group, "users", &self.name),
        }];
        if !self.uid.is_empty() {
            needs.push(need(AUTHENTICATION, "uids", &self.uid));
        }
        needs.extend(self.groups.iter().map(|name| need(group, "groups", name)));
        for (key, values) in &self.extra {
            let extra = |value: &String| Attributes {
                subresource: key.clone(),
                ..need(AUTHENTICATION, "userextras", value)
            };
            needs.extend(values.iter().map(extra));
        }
        needs
    }

    /// The impersonated user. A node gets the `system:nodes` group implicitly only in a constrained
    /// mode.
    fn user(self, is_narrow: bool) -> UserInfo {
        let is_node = is_narrow && self.node().is_some();
        let mut groups = self.groups;
        if is_node {
            groups = vec![user::GROUP_NODES.to_owned()];
        }
        if groups.is_empty()
            && let Some((namespace, _)) = user::split_service_account_name(&self.name)
        {
            let all = user::GROUP_SERVICE_ACCOUNTS;
            groups = vec![all.to_owned(), format!("{all}:{namespace}")];
        }
        let everybody = if self.name == user::USER_ANONYMOUS {
            user::GROUP_UNAUTHENTICATED
        } else {
            user::GROUP_AUTHENTICATED
        };
        let known = [user::GROUP_AUTHENTICATED, user::GROUP_UNAUTHENTICATED];
        if !groups.iter().any(|group| known.contains(&group.as_str())) {
            groups.push(everybody.to_owned());
        }
        UserInfo { name: self.name, uid: self.uid, groups, extra: self.extra }
    }
}

fn need(verb: &str, group: &str, resource: &str, name: &str) -> Attributes {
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

    fn of(headers: &[(&str, &str)]) -> Result<Option<Impersonation>, Status> {
        let entries = headers
            .iter()
            .map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap()));
        Impersonation::of(&entries.collect())
    }

    #[test]
    fn a_name_groups_and_extras_each_need_a_permission() {
        let wanted = of(&[
            ("Impersonate-User", "jane"),
            ("Impersonate-Group", "developers"),
            ("Impersonate-Group", "admins"),
            ("Impersonate-Extra-acme.com%2fproject", "some"),
            ("Impersonate-Uid", "7"),
        ]);
        let wanted = wanted.unwrap().unwrap();
        let request =
            Attributes { verb: "list".into(), resource: "pods".into(), ..Attributes::default() };
        let ways = wanted.candidate_modes(&UserInfo::default(), &request);
        let describe = |way: &Mode| -> Vec<String> {
            let one = |need: &Attributes| {
                format!("{} {} {} {}", need.verb, need.group, need.resource_path(), need.name)
            };
            way.needs.iter().map(one).collect()
        };
        assert_eq!(
            describe(&ways[1]),
            [
                "impersonate  users jane",
                "impersonate authentication.k8s.io uids 7",
                "impersonate  groups developers",
                "impersonate  groups admins",
                "impersonate authentication.k8s.io userextras/acme.com/project some",
            ]
        );
        let narrow = describe(&ways[0]);
        assert_eq!(
            narrow[..2],
            [
                "impersonate-on:user-info:list  pods ",
                "impersonate:user-info authentication.k8s.io users jane"
            ]
        );
        let user = &ways[1].user;
        assert_eq!(user.groups, ["developers", "admins", "system:authenticated"]);
        assert_eq!(
            (user.uid.as_str(), user.extra["acme.com/project"].as_slice()),
            ("7", &["some".to_owned()][..])
        );
    }

    #[test]
    fn pod_may_impersonate_its_associated_node() {
        let node = of(&[("Impersonate-User", "system:node:a")]).unwrap().unwrap();
        let request = Attributes::non_resource("get", "/healthz");
        let agent = |node: &str| {
            let extra = [(NODE_NAME.to_owned(), vec![node.to_owned()])].into();
            UserInfo { extra, ..UserInfo::service_account("kube-system", "agent", "1") }
        };
        let verbs = |user: &UserInfo| -> Vec<String> {
            node.candidate_modes(user, &request)
                .iter()
                .map(|way| way.needs[0].verb.clone())
                .collect()
        };
        let own = "impersonate-on:associated-node:get";
        let any = "impersonate-on:arbitrary-node:get";
        assert_eq!(
            (verbs(&agent("a")), verbs(&agent("b"))),
            (
                vec![own.into(), any.into(), "impersonate".into()],
                vec![any.into(), "impersonate".into()]
            )
        );
        let ways = node.candidate_modes(&agent("a"), &request);
        assert_eq!(
            (ways[0].needs[1].resource.as_str(), ways[0].needs[1].name.as_str()),
            ("nodes", "*")
        );
        assert_eq!(
            (&ways[0].user.groups, &ways[2].user.groups),
            (
                &vec!["system:nodes".to_owned(), "system:authenticated".to_owned()],
                &vec!["system:authenticated".to_owned()]
            )
        );
        let masters = of(&[("Impersonate-User", "x"), ("Impersonate-Group", "system:masters")])
            .unwrap()
            .unwrap();
        let flawed = |wanted: &Impersonation| {
            wanted.candidate_modes(&agent("a"), &request)[0].flaw.clone().map(|(_, why)| why)
        };
        assert_eq!(
            flawed(&masters).unwrap(),
            "impersonating the system:masters group is not allowed"
        );
        assert_eq!(
            masters.candidate_modes(&agent("a"), &request)[1].flaw,
            None,
            "unconstrained impersonation allows system:masters"
        );
        for (key, is_flawed) in
            [("Impersonate-Extra-project", true), ("Impersonate-Extra-acme.com%2Fproject", false)]
        {
            let wanted = of(&[("Impersonate-User", "x"), (key, "a")]).unwrap().unwrap();
            assert_eq!(flawed(&wanted).is_some(), is_flawed, "{key}");
        }
    }

    #[test]
    fn implicit_groups_are_added_and_missing_user_name_is_rejected() {
        assert_eq!(of(&[("accept", "x")]).unwrap(), None);
        let nameless = of(&[
            ("Impersonate-Group", "a"),
            ("Impersonate-Extra-b", "c"),
            ("Impersonate-Extra-b", "d"),
        ])
        .unwrap_err();
        let shown = r#"{Name:"", UID:"", Groups:[]string{"a"}, Extra:map[string][]string{"b":[]string{"c", "d"}}}"#;
        let message =
            format!("requested &user.DefaultInfo{shown} without impersonating a user name");
        assert_eq!((nameless.code, nameless.message), (400, message));
        let account = of(&[("Impersonate-User", "system:serviceaccount:a:b")]).unwrap().unwrap();
        let ways = account.candidate_modes(&UserInfo::default(), &Attributes::default());
        let need = &ways[1].needs[0];
        let user = &ways[1].user;
        assert_eq!(
            (need.resource.as_str(), need.namespace.as_str(), need.name.as_str()),
            ("serviceaccounts", "a", "b")
        );
        assert_eq!(
            user.groups,
            ["system:serviceaccounts", "system:serviceaccounts:a", "system:authenticated"]
        );
        let anonymous = of(&[("Impersonate-User", "system:anonymous")]).unwrap().unwrap();
        assert_eq!(anonymous.user(false).groups, ["system:unauthenticated"]);
    }
}
