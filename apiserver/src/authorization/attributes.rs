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
    pub field_selector: FieldSelector,
    /// Label selector. Passed to webhooks; the built-in authorizers ignore it.
    pub label_selector: LabelSelector,
}

fn is_collection_request(info: &RequestInfo) -> bool {
    info.is_resource && matches!(info.verb.as_str(), "list" | "watch" | "deletecollection")
}

impl Attributes {
    /// Builds the attributes of a request. A list or watch with a `metadata.name` selector is
    /// authorized for that name.
    #[must_use]
    pub fn from_request(info: &RequestInfo) -> Self {
        // Treat an invalid selector as unrestricted; the handler rejects it.
        let fields = if is_collection_request(info) {
            FieldSelector::parse(info.parameter("fieldSelector")).unwrap_or_default()
        } else {
            FieldSelector::default()
        };
        let takes_name_from_selector = info.name.is_empty() && info.verb != "deletecollection";
        let name = fields
            .required("metadata.name")
            .filter(|_| takes_name_from_selector)
            .unwrap_or(&info.name);
        Self {
            verb: info.verb.clone(),
            group: info.group.clone(),
            version: info.version.clone(),
            resource: info.resource.clone(),
            subresource: info.subresource.clone(),
            namespace: info.namespace.clone(),
            name: name.to_owned(),
            path: info.path.clone(),
            field_selector: fields,
            label_selector: LabelSelector::default(),
        }
    }

    /// Adds the label selector of a collection request.
    #[must_use]
    pub fn with_label_selector(self, info: &RequestInfo) -> Self {
        let selector =
            if is_collection_request(info) { info.parameter("labelSelector") } else { "" };
        // Treat an invalid selector as unrestricted.
        Self { label_selector: LabelSelector::parse(selector).unwrap_or_default(), ..self }
    }

    /// Attributes of a non-resource request.
    #[must_use]
    pub fn non_resource(verb: &str, path: &str) -> Self {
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
        let mut message = format!("User {:?} cannot {}", user.name, self.verb);
        if self.is_resource() {
            message = format!(
                "{message} resource {:?} in API group {:?}",
                self.resource_path(),
                self.group
            );
            message += &if self.namespace.is_empty() {
                " at the cluster scope".to_owned()
            } else {
                format!(" in the namespace {:?}", self.namespace)
            };
        } else {
            message = format!("{message} path {:?}", self.path);
        }
        if !reason.is_empty() {
            message = format!("{message}: {reason}");
        }
        Status::forbidden(&self.group, &self.resource, &self.name, &message)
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
    pub is_denial: bool,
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
    pub fn into_result(self, user: &UserInfo, attributes: &Attributes) -> Result<(), Status> {
        match self {
            Self::Allow(_) => Ok(()),
            Self::NoOpinion(reason) | Self::Deny(reason) => {
                Err(attributes.forbidden(user, &reason))
            }
            Self::Error(failure) => Err(Status::internal_error(failure.error)),
        }
    }

    /// Prepends an earlier authorizer's reason if this decision is also `NoOpinion`.
    #[must_use]
    pub fn with_earlier_reason(self, earlier_reason: &str) -> Self {
        match self {
            Self::NoOpinion(reason) if reason.is_empty() => {
                Self::NoOpinion(earlier_reason.to_owned())
            }
            Self::NoOpinion(reason) if !earlier_reason.is_empty() => {
                Self::NoOpinion(format!("{earlier_reason}\n{reason}"))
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
                Attributes::non_resource("get", "/metrics"),
                r#"forbidden: User "u" cannot get path "/metrics""#,
            ),
        ];
        for (attributes, message) in cases {
            assert_eq!(attributes.forbidden(&user, "").message, message);
        }
    }
}
