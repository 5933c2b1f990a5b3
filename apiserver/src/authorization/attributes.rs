//! The request attributes that authorizers evaluate, and the decision that they return.

use kontiki_api::{
    selector::{FieldSelector, LabelSelector},
    status::Status,
};

use crate::{auth::UserInfo, request::RequestInfo};

/// Authorization attributes of a request. An empty string means that the attribute is unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    /// `get`, `list`, `create`, ...; the lowercase HTTP method for non-resource requests.
    pub verb: String,
    /// API group.
    pub group: String,
    /// API version.
    pub version: String,
    /// Plural of the resource; empty for non-resource requests.
    pub resource: String,
    /// Subresource, such as `log`.
    pub subresource: String,
    pub namespace: String,
    /// Name of the object.
    pub name: String,
    /// URL path, used for non-resource requests such as `/healthz`.
    pub path: String,
    /// Field selector of a list, watch or deletecollection.
    pub fields: FieldSelector,
    /// Label selector. Passed to webhooks; the built-in authorizers ignore it.
    pub labels: LabelSelector,
}

fn is_of_collection(info: &RequestInfo) -> bool {
    info.is_resource && matches!(info.verb.as_str(), "list" | "watch" | "deletecollection")
}

impl Attributes {
    /// Builds the attributes of a request. A list or watch with a `metadata.name` selector is
    /// authorized for that name.
    #[must_use]
    pub fn of_request(info: &RequestInfo) -> Self {
        // Treat an invalid selector as unrestricted; the handler rejects it.
        let fields = if is_of_collection(info) {
            FieldSelector::parse(info.parameter("fieldSelector")).unwrap_or_default()
        } else {
            FieldSelector::default()
        };
        let is_named = info.name.is_empty() && info.verb != "deletecollection";
        let name = fields.required("metadata.name").filter(|_| is_named).unwrap_or(&info.name);
        Self {
            verb: info.verb.clone(),
            group: info.group.clone(),
            version: info.version.clone(),
            resource: info.resource.clone(),
            subresource: info.subresource.clone(),
            namespace: info.namespace.clone(),
            name: name.to_owned(),
            path: info.path.clone(),
            fields,
            labels: LabelSelector::default(),
        }
    }

    /// Adds the label selector of a collection request.
    #[must_use]
    pub fn with_labels(self, info: &RequestInfo) -> Self {
        let selector = if is_of_collection(info) { info.parameter("labelSelector") } else { "" };
        // Treat an invalid selector as unrestricted.
        Self { labels: LabelSelector::parse(selector).unwrap_or_default(), ..self }
    }

    /// Attributes of a non-resource request.
    #[must_use]
    pub fn of_path(verb: &str, path: &str) -> Self {
        Self { verb: verb.to_owned(), path: path.to_owned(), ..Self::default() }
    }

    /// Whether this is a resource request. `resource` may still be empty: in token audience checks,
    /// an empty resource stands for the API server's own audience.
    #[must_use]
    pub fn is_resource(&self) -> bool {
        !self.resource.is_empty() || self.path.is_empty()
    }

    /// `pods` or `pods/log`, as written in RBAC rules.
    #[must_use]
    pub fn resource_path(&self) -> String {
        if self.subresource.is_empty() {
            self.resource.clone()
        } else {
            format!("{}/{}", self.resource, self.subresource)
        }
    }

    /// The 403 Forbidden status for this request.
    #[must_use]
    pub fn forbidden(&self, user: &UserInfo, reason: &str) -> Status {
        let mut why = format!("User {:?} cannot {}", user.name, self.verb);
        if self.is_resource() {
            why =
                format!("{why} resource {:?} in API group {:?}", self.resource_path(), self.group);
            why += &if self.namespace.is_empty() {
                " at the cluster scope".to_owned()
            } else {
                format!(" in the namespace {:?}", self.namespace)
            };
        } else {
            why = format!("{why} path {:?}", self.path);
        }
        if !reason.is_empty() {
            why = format!("{why}: {reason}");
        }
        Status::forbidden(&self.group, &self.resource, &self.name, &why)
    }
}

/// The result of authorization.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// An authorizer allowed the request; holds a description of the matching rule.
    Allow(String),
    /// No authorizer allowed or denied the request; holds the reason, which is usually empty.
    NoOpinion(String),
    /// An authorizer explicitly denied the request, so later authorizers were skipped.
    Deny(String),
    /// No authorizer allowed the request, and at least one failed.
    Error(Failure),
}

/// An authorizer failure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failure {
    pub error: String,
    /// Denial reasons from the authorizers that did not fail.
    pub reason: String,
    /// The failure counts as an explicit denial, so later authorizers were skipped.
    pub is_refusal: bool,
}

impl Decision {
    #[must_use]
    pub fn is_allowed(&self) -> bool {
        matches!(self, Self::Allow(_))
    }

    /// Converts the decision to a result. An authorizer failure is not reported as Forbidden.
    ///
    /// # Errors
    /// 403 if the request is denied, or 500 if an authorizer failed.
    pub fn or_refusal(self, user: &UserInfo, wanted: &Attributes) -> Result<(), Status> {
        match self {
            Self::Allow(_) => Ok(()),
            Self::NoOpinion(reason) | Self::Deny(reason) => Err(wanted.forbidden(user, &reason)),
            Self::Error(failure) => Err(Status::internal_error(failure.error)),
        }
    }

    /// Prepends an earlier authorizer's reason if this decision is also `NoOpinion`.
    #[must_use]
    pub fn after(self, refused: &str) -> Self {
        match self {
            Self::NoOpinion(own) if own.is_empty() => Self::NoOpinion(refused.to_owned()),
            Self::NoOpinion(own) if !refused.is_empty() => {
                Self::NoOpinion(format!("{refused}\n{own}"))
            }
            decision => decision,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forbidden_message_names_user_verb_resource_and_scope() {
        let user = UserInfo::authenticated("u", [""; 0]);
        let text = |text: &str| text.to_owned();
        let pod = Attributes {
            verb: text("get"),
            version: text("v1"),
            resource: text("pods"),
            ..Attributes::default()
        };
        let cases = [
            (
                Attributes { namespace: text("default"), name: text("x"), ..pod.clone() },
                r#"pods "x" is forbidden: User "u" cannot get resource "pods" in API group "" in the namespace "default""#,
            ),
            (
                Attributes { verb: text("list"), ..pod.clone() },
                r#"pods is forbidden: User "u" cannot list resource "pods" in API group "" at the cluster scope"#,
            ),
            (
                Attributes {
                    namespace: text("a"),
                    name: text("x"),
                    subresource: text("log"),
                    ..pod
                },
                r#"pods "x" is forbidden: User "u" cannot get resource "pods/log" in API group "" in the namespace "a""#,
            ),
            (
                Attributes {
                    verb: text("create"),
                    group: text("apps"),
                    resource: text("deployments"),
                    namespace: text("a"),
                    ..Attributes::default()
                },
                r#"deployments.apps is forbidden: User "u" cannot create resource "deployments" in API group "apps" in the namespace "a""#,
            ),
            (
                Attributes::of_path("get", "/metrics"),
                r#"forbidden: User "u" cannot get path "/metrics""#,
            ),
        ];
        for (attributes, message) in cases {
            assert_eq!(attributes.forbidden(&user, "").message, message);
        }
    }
}
