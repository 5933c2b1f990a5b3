//! Access reviews and rules reviews: requests that check what a user may do.
//!
//! <https://kubernetes.io/docs/reference/access-authn-authz/authorization/#checking-api-access>

mod validation;

use std::collections::BTreeMap;

use kontiki_api::{
    kinds::check::At,
    registry::reviews::{
        LOCAL_SUBJECT_ACCESS_REVIEWS, SELF_SUBJECT_ACCESS_REVIEWS, SUBJECT_ACCESS_REVIEWS,
    },
    resources::ResourceKey,
    selector::{FieldSelector, FieldTerm, LabelSelector},
    status::Status,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Attributes, Authorizer, Decision, rules::PolicyRule};
use crate::auth::UserInfo;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    resource_attributes: Option<ResourceAttributes>,
    non_resource_attributes: Option<NonResourceAttributes>,
    user: String,
    groups: Option<Vec<String>>,
    uid: String,
    extra: Option<BTreeMap<String, Vec<String>>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ResourceAttributes {
    namespace: String,
    verb: String,
    group: String,
    version: String,
    resource: String,
    subresource: String,
    name: String,
    field_selector: Option<Selector>,
    label_selector: Option<Selector>,
}

/// A field or label selector in a review's resource attributes.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Selector {
    raw_selector: String,
    requirements: Option<Vec<Value>>,
}

impl Selector {
    /// Parses a field selector. Invalid requirements are dropped, which only broadens the access
    /// being checked.
    fn parse_fields(&self) -> ParsedSelector<FieldSelector> {
        if !self.raw_selector.is_empty() {
            return ParsedSelector::from_raw(FieldSelector::parse(&self.raw_selector).ok());
        }
        let term = |requirement: &Value| {
            let [value] = requirement["values"].as_array()?.as_slice() else { return None };
            let equal = match requirement["operator"].as_str()? {
                "In" => true,
                "NotIn" => false,
                _ => return None,
            };
            let path = requirement["key"].as_str().unwrap_or_default().to_owned();
            Some(FieldTerm { path, equal, value: value.as_str()?.to_owned() })
        };
        let (terms, ignored) = self.parse_requirements(term);
        ParsedSelector { selector: FieldSelector { terms }, ignored }
    }

    /// Parses a label selector, dropping invalid requirements.
    fn parse_labels(&self) -> ParsedSelector<LabelSelector> {
        if !self.raw_selector.is_empty() {
            return ParsedSelector::from_raw(LabelSelector::parse(&self.raw_selector).ok());
        }
        let expression = |requirement: &Value| {
            let selector = json!({ "matchExpressions": [requirement] });
            At::root(&selector).check_label_selector(&mut Vec::new()).then(|| requirement.clone())
        };
        let (expressions, ignored) = self.parse_requirements(expression);
        ParsedSelector {
            selector: LabelSelector::from_value(&json!({ "matchExpressions": expressions })),
            ignored,
        }
    }

    fn parse_requirements<T>(
        &self,
        parse: impl Fn(&Value) -> Option<T>,
    ) -> (Vec<T>, Option<&'static str>) {
        let requirements = self.requirements.as_deref().unwrap_or_default();
        let parsed: Vec<T> = requirements.iter().filter_map(parse).collect();
        let ignored = match (parsed.len(), requirements.len()) {
            (parsed_count, requirements) if parsed_count == requirements => None,
            (0, _) => Some("ignored"),
            _ => Some("partially ignored"),
        };
        (parsed, ignored)
    }
}

/// A parsed selector, and whether it was fully or partially ignored because of parse errors.
#[derive(Default)]
struct ParsedSelector<S> {
    selector: S,
    ignored: Option<&'static str>,
}

impl<S: Default> ParsedSelector<S> {
    fn from_raw(parsed: Option<S>) -> Self {
        match parsed {
            Some(selector) => Self { selector, ignored: None },
            None => Self { selector: S::default(), ignored: Some("ignored") },
        }
    }
}

/// A parsed access review.
pub struct AccessReview {
    /// The user whose access is checked.
    pub user: UserInfo,
    /// The action to authorize.
    pub attributes: Attributes,
    /// Messages about invalid selectors that were omitted from `attributes`.
    selector_errors: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NonResourceAttributes {
    path: String,
    verb: String,
}

/// Returns the review with its type metadata and status set.
#[must_use]
pub fn with_status(key: &ResourceKey, mut review: Value, status: Value) -> Value {
    review["kind"] = json!(key.kind);
    review["apiVersion"] = json!(key.api_version());
    if !review["metadata"].is_object() {
        review["metadata"] = json!({});
    }
    review["status"] = status;
    review
}

/// Validates an access review and extracts its user and attributes. `namespace` comes from the
/// request path.
///
/// # Errors
/// 422 if fields are missing or conflict.
pub fn parse_access_review(
    key: &ResourceKey,
    namespace: &str,
    user: &UserInfo,
    review: &Value,
) -> Result<AccessReview, Status> {
    let spec = Option::<Spec>::deserialize(&review["spec"])
        .map_err(|error| Status::bad_request(error.to_string()))?
        .unwrap_or_default();
    let is_self_review = *key == SELF_SUBJECT_ACCESS_REVIEWS;
    let errors = validation::validate(key, namespace, &spec, &review["metadata"]);
    if !errors.is_empty() {
        // Kubernetes' error includes only the group, without kind or name.
        return Err(Status::invalid(key.group, "", "", &errors));
    }
    if !is_self_review && *key != SUBJECT_ACCESS_REVIEWS && *key != LOCAL_SUBJECT_ACCESS_REVIEWS {
        return Err(Status::no_such_path());
    }
    let (requested, ignored) = parse_attributes(&spec);
    let user = if is_self_review {
        user.clone()
    } else {
        let groups = spec.groups.unwrap_or_default();
        let extra = spec.extra.unwrap_or_default();
        UserInfo { name: spec.user, groups, uid: spec.uid, extra }
    };
    Ok(AccessReview { user, attributes: requested, selector_errors: ignored })
}

impl AccessReview {
    /// Builds the review's status from the decision.
    #[must_use]
    pub fn into_status(self, decision: Decision) -> Value {
        let mut status = json!({"allowed": decision.is_allowed()});
        let (reason, error, is_denial) = match decision {
            Decision::Allow(reason) | Decision::NoOpinion(reason) => (reason, None, false),
            Decision::Deny(reason) => (reason, None, true),
            Decision::Error(failure) => (failure.reason, Some(failure.error), failure.is_denial),
        };
        if is_denial {
            status["denied"] = json!(true);
        }
        let errors: Vec<String> = error.into_iter().chain(self.selector_errors).collect();
        for (field, text) in [("reason", reason), ("evaluationError", errors.join("; "))] {
            if !text.is_empty() {
                status[field] = json!(text);
            }
        }
        status
    }
}

/// A review's authorization attributes, and messages about selectors that failed to parse.
fn parse_attributes(spec: &Spec) -> (Attributes, Vec<String>) {
    if let Some(path) = &spec.non_resource_attributes {
        return (Attributes::non_resource(&path.verb, &path.path), Vec::new());
    }
    let Some(resource) = &spec.resource_attributes else { return <_>::default() };
    let fields = resource.field_selector.as_ref().map(Selector::parse_fields).unwrap_or_default();
    let labels = resource.label_selector.as_ref().map(Selector::parse_labels).unwrap_or_default();
    let ignored = [("fieldSelector", fields.ignored), ("labelSelector", labels.ignored)];
    let ignored = ignored.into_iter().filter_map(|(selector, extent)| {
        extent
            .map(|extent| format!("spec.resourceAttributes.{selector} {extent} due to parse error"))
    });
    let attributes = Attributes {
        verb: resource.verb.clone(),
        group: resource.group.clone(),
        // An empty version means all versions.
        version: if resource.version.is_empty() {
            "*".to_owned()
        } else {
            resource.version.clone()
        },
        resource: resource.resource.clone(),
        subresource: resource.subresource.clone(),
        namespace: resource.namespace.clone(),
        name: resource.name.clone(),
        path: String::new(),
        field_selector: fields.selector,
        label_selector: labels.selector,
    };
    (attributes, ignored.collect())
}

/// Lists a user's RBAC rules in a namespace. Sets `incomplete` if the Node authorizer or a webhook
/// applies, since neither can list rules.
///
/// # Errors
/// 400 without a namespace.
pub fn rules_status(
    authorizer: &Authorizer,
    has_webhook: bool,
    user: &UserInfo,
    spec: &Value,
) -> Result<Value, Status> {
    let namespace = spec["namespace"].as_str().unwrap_or_default();
    if namespace.is_empty() {
        return Err(Status::bad_request("no namespace on request"));
    }
    let rules = authorizer.roles().rules_for(user, namespace);
    let (resource, path): (Vec<&PolicyRule>, Vec<&PolicyRule>) =
        rules.iter().partition(|rule| rule.non_resource_urls.is_empty());
    let unsupported_error = |name: &str, applies: bool| {
        applies.then(|| format!("{name} authorizer does not support user rule resolution"))
    };
    let node = unsupported_error("node", authorizer.node_name(user).is_some());
    let webhook = unsupported_error("webhook", has_webhook);
    // A missing role does not make the list incomplete.
    let incomplete = node.is_some() || webhook.is_some();
    let missing = authorizer.roles().missing_roles(user, namespace);
    let errors: Vec<String> = node.into_iter().chain(missing).chain(webhook).collect();
    let mut status =
        json!({"resourceRules": resource, "nonResourceRules": path, "incomplete": incomplete});
    match errors.as_slice() {
        [] => {}
        [error] => status["evaluationError"] = json!(error),
        messages => status["evaluationError"] = json!(format!("[{}]", messages.join(", "))),
    }
    Ok(status)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_api::registry::reviews::SELF_SUBJECT_RULES_REVIEWS;

    use super::*;
    use crate::authorization::Index;

    fn authorizer() -> Authorizer {
        let mut index = Index::default();
        let role = json!({"rules": [
            {"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]},
            {"verbs": ["get"], "nonResourceURLs": ["/healthz"]},
        ]});
        let binding = json!({
            "roleRef": {"kind": "ClusterRole", "name": "r"},
            "subjects": [{"kind": "User", "name": "alice"}],
        });
        index.set_role("", "r", Some(role.to_string().as_bytes()));
        index.set_binding("", "b", Some(binding.to_string().as_bytes()));
        Authorizer::with_roles(index)
    }

    fn review_status(key: &ResourceKey, namespace: &str, spec: &Value) -> Result<Value, String> {
        let alice = UserInfo::authenticated("alice", [""; 0]);
        let authorizer = authorizer();
        if *key == SELF_SUBJECT_RULES_REVIEWS {
            return rules_status(&authorizer, false, &alice, spec).map_err(|status| status.message);
        }
        parse_access_review(key, namespace, &alice, &json!({"spec": spec}))
            .map(|query| {
                let decision = authorizer.authorize(&query.user, &query.attributes);
                query.into_status(decision)
            })
            .map_err(|status| status.message)
    }

    #[test]
    fn access_reviews_return_authorizer_decision() {
        let pods = |verb: &str| json!({"verb": verb, "resource": "pods", "namespace": "a"});
        let reason =
            r#"RBAC: allowed by ClusterRoleBinding "b" of ClusterRole "r" to User "alice""#;
        let cases = [
            (
                SELF_SUBJECT_ACCESS_REVIEWS,
                "",
                json!({"resourceAttributes": pods("get")}),
                Ok(json!({"allowed": true, "reason": reason})),
            ),
            (
                SELF_SUBJECT_ACCESS_REVIEWS,
                "",
                json!({"resourceAttributes": pods("list")}),
                Ok(json!({"allowed": false})),
            ),
            (
                SUBJECT_ACCESS_REVIEWS,
                "",
                json!({
                    "user": "bob",
                    "nonResourceAttributes": {"path": "/healthz", "verb": "get"},
                }),
                Ok(json!({"allowed": false})),
            ),
            (
                LOCAL_SUBJECT_ACCESS_REVIEWS,
                "a",
                json!({"user": "alice", "resourceAttributes": pods("get")}),
                Ok(json!({"allowed": true, "reason": reason})),
            ),
            (
                LOCAL_SUBJECT_ACCESS_REVIEWS,
                "b",
                json!({"user": "alice", "resourceAttributes": pods("get")}),
                Err(".authorization.k8s.io \"\" is invalid: spec.resourceAttributes.namespace: \
                     Invalid value: \"a\": must match metadata.namespace"
                    .to_owned()),
            ),
            (
                SELF_SUBJECT_ACCESS_REVIEWS,
                "",
                json!({}),
                Err(".authorization.k8s.io \"\" is invalid: spec.resourceAttributes: Invalid \
                     value: null: exactly one of nonResourceAttributes or resourceAttributes must \
                     be specified"
                    .to_owned()),
            ),
        ];
        for (key, namespace, spec, expected) in cases {
            assert_eq!(review_status(&key, namespace, &spec), expected, "{} {spec}", key.kind);
        }
    }

    #[tokio::test]
    async fn local_review_namespace_must_match_request_path() {
        let handle = crate::testing::server().await;
        let path = "/apis/authorization.k8s.io/v1/namespaces/default/localsubjectaccessreviews";
        for (namespace, expected) in [("", 201), ("default", 201), ("kube-system", 400)] {
            let attributes = json!({"verb": "get", "resource": "pods", "namespace": "default"});
            let review = json!({
                "metadata": {"namespace": namespace},
                "spec": {"user": "ann", "resourceAttributes": attributes},
            });
            let (code, body) = crate::testing::call(
                &handle,
                &UserInfo::apiserver(),
                http::Method::POST,
                path,
                &review,
            )
            .await;
            assert_eq!(code, expected, "{body}");
            assert!(code != 201 || body["metadata"]["namespace"] == "default", "{body}");
        }
    }

    #[test]
    fn review_allows_node_to_list_only_its_own_pods() {
        let is_allowed = |selector: Value| {
            let attributes = json!({"verb": "list", "resource": "pods", "fieldSelector": selector});
            let spec = json!({
                "user": "system:node:n",
                "groups": ["system:nodes"],
                "resourceAttributes": attributes,
            });
            let query = parse_access_review(
                &SUBJECT_ACCESS_REVIEWS,
                "",
                &UserInfo::anonymous(),
                &json!({"spec": spec}),
            )
            .unwrap();
            authorizer().authorize(&query.user, &query.attributes).is_allowed()
        };
        let requirement = |operator: &str, node: &str| {
            json!({
                "key": "spec.nodeName",
                "operator": operator,
                "values": [node],
            })
        };
        let exists = json!({"key": "spec.nodeName", "operator": "Exists"});
        assert!(is_allowed(json!({"rawSelector": "spec.nodeName=n"})));
        assert!(is_allowed(json!({"requirements": [requirement("In", "n")]})));
        for other in [requirement("In", "m"), requirement("NotIn", "n"), exists] {
            assert!(!is_allowed(json!({"requirements": [other]})), "{other}");
        }
    }

    #[test]
    fn unparsable_selector_is_reported_in_evaluation_error() {
        let list = |selectors: Value| {
            let mut attributes = json!({"verb": "list", "resource": "pods", "namespace": "a"});
            attributes.as_object_mut().unwrap().extend(selectors.as_object().unwrap().clone());
            let response = review_status(
                &SELF_SUBJECT_ACCESS_REVIEWS,
                "",
                &json!({"resourceAttributes": attributes}),
            )
            .unwrap();
            response["evaluationError"].as_str().unwrap_or_default().to_owned()
        };
        let valid = json!({"key": "a", "operator": "In", "values": ["b"]});
        let invalid = json!({"key": "a", "operator": "Near"});
        assert_eq!(
            list(json!({
                "fieldSelector": {"requirements": [valid]},
                "labelSelector": {"rawSelector": "a in (b)"},
            })),
            ""
        );
        assert_eq!(
            list(json!({
                "fieldSelector": {"rawSelector": "a=b=c"},
                "labelSelector": {"requirements": [valid, invalid]},
            })),
            "spec.resourceAttributes.fieldSelector ignored due to parse error; \
             spec.resourceAttributes.labelSelector partially ignored due to parse error"
        );
    }

    #[test]
    fn rules_are_listed_for_a_namespace() {
        let status =
            review_status(&SELF_SUBJECT_RULES_REVIEWS, "", &json!({"namespace": "a"})).unwrap();
        assert_eq!(
            status["resourceRules"],
            json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}])
        );
        assert_eq!(
            status["nonResourceRules"],
            json!([{"verbs": ["get"], "nonResourceURLs": ["/healthz"]}])
        );
        assert!(review_status(&SELF_SUBJECT_RULES_REVIEWS, "", &json!({})).is_err());
        assert_eq!((&status["incomplete"], status.get("evaluationError")), (&json!(false), None));
        let alice = UserInfo::authenticated("alice", [""; 0]);
        let status = rules_status(&authorizer(), true, &alice, &json!({"namespace": "a"})).unwrap();
        let error = "webhook authorizer does not support user rule resolution";
        assert_eq!(
            (&status["incomplete"], &status["evaluationError"]),
            (&json!(true), &json!(error))
        );
    }

    #[test]
    fn missing_role_is_reported_once_and_rules_stay_complete() {
        let mut index = Index::default();
        let binding = json!({
            "roleRef": {"kind": "Role", "name": "gone"},
            "subjects": [{"kind": "User", "name": "alice"}],
        });
        for name in ["one", "other"] {
            index.set_binding("a", name, Some(binding.to_string().as_bytes()));
        }
        let alice = UserInfo::authenticated("alice", [""; 0]);
        let status =
            rules_status(&Authorizer::with_roles(index), false, &alice, &json!({"namespace": "a"}))
                .unwrap();
        let error = "role.rbac.authorization.k8s.io \"gone\" not found";
        assert_eq!(
            (&status["incomplete"], &status["evaluationError"]),
            (&json!(false), &json!(error))
        );
    }
}
