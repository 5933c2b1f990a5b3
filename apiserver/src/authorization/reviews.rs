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
    non_resource_attributes: Option<PathAttributes>,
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
    fn fields(&self) -> ParsedSelector<FieldSelector> {
        if !self.raw_selector.is_empty() {
            return ParsedSelector::of_text(FieldSelector::parse(&self.raw_selector).ok());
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
        let (terms, ignored) = self.readable(term);
        ParsedSelector { selector: FieldSelector { terms }, ignored }
    }

    /// Parses a label selector, dropping invalid requirements.
    fn labels(&self) -> ParsedSelector<LabelSelector> {
        if !self.raw_selector.is_empty() {
            return ParsedSelector::of_text(LabelSelector::parse(&self.raw_selector).ok());
        }
        let expression = |requirement: &Value| {
            let selector = json!({ "matchExpressions": [requirement] });
            At::root(&selector).is_label_selector(&mut Vec::new()).then(|| requirement.clone())
        };
        let (expressions, ignored) = self.readable(expression);
        ParsedSelector {
            selector: LabelSelector::from_value(&json!({ "matchExpressions": expressions })),
            ignored,
        }
    }

    fn readable<T>(&self, read: impl Fn(&Value) -> Option<T>) -> (Vec<T>, Option<&'static str>) {
        let all = self.requirements.as_deref().unwrap_or_default();
        let readable: Vec<T> = all.iter().filter_map(read).collect();
        let ignored = match (readable.len(), all.len()) {
            (some, all) if some == all => None,
            (0, _) => Some("ignored"),
            _ => Some("partially ignored"),
        };
        (readable, ignored)
    }
}

/// A parsed selector, and whether it was fully or partially ignored because of parse errors.
#[derive(Default)]
struct ParsedSelector<S> {
    selector: S,
    ignored: Option<&'static str>,
}

impl<S: Default> ParsedSelector<S> {
    fn of_text(parsed: Option<S>) -> Self {
        match parsed {
            Some(selector) => Self { selector, ignored: None },
            None => Self { selector: S::default(), ignored: Some("ignored") },
        }
    }
}

/// A parsed access review.
pub struct Query {
    /// The user whose access is checked.
    pub user: UserInfo,
    /// The action to authorize.
    pub wanted: Attributes,
    /// Messages about invalid selectors that were omitted from `wanted`.
    ignored: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PathAttributes {
    path: String,
    verb: String,
}

/// Returns the review with its type metadata and status set.
#[must_use]
pub fn answered(key: &ResourceKey, mut review: Value, status: Value) -> Value {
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
pub fn parse_query(
    key: &ResourceKey,
    namespace: &str,
    user: &UserInfo,
    review: &Value,
) -> Result<Query, Status> {
    let spec = Option::<Spec>::deserialize(&review["spec"])
        .map_err(|error| Status::bad_request(error.to_string()))?
        .unwrap_or_default();
    let about_self = *key == SELF_SUBJECT_ACCESS_REVIEWS;
    let errors = validation::all(key, namespace, &spec, &review["metadata"]);
    if !errors.is_empty() {
        // Kubernetes' error includes only the group, without kind or name.
        return Err(Status::invalid(key.group, "", "", &errors));
    }
    if !about_self && *key != SUBJECT_ACCESS_REVIEWS && *key != LOCAL_SUBJECT_ACCESS_REVIEWS {
        return Err(Status::no_such_path());
    }
    let (wanted, ignored) = attributes(&spec);
    let user = if about_self {
        user.clone()
    } else {
        let groups = spec.groups.unwrap_or_default();
        let extra = spec.extra.unwrap_or_default();
        UserInfo { name: spec.user, groups, uid: spec.uid, extra }
    };
    Ok(Query { user, wanted, ignored })
}

impl Query {
    /// Builds the review's status from the decision.
    #[must_use]
    pub fn answered(self, decision: Decision) -> Value {
        let mut status = json!({"allowed": decision.is_allowed()});
        let (reason, error, is_refusal) = match decision {
            Decision::Allow(reason) | Decision::NoOpinion(reason) => (reason, None, false),
            Decision::Deny(reason) => (reason, None, true),
            Decision::Error(failure) => (failure.reason, Some(failure.error), failure.is_refusal),
        };
        if is_refusal {
            status["denied"] = json!(true);
        }
        let errors: Vec<String> = error.into_iter().chain(self.ignored).collect();
        for (field, text) in [("reason", reason), ("evaluationError", errors.join("; "))] {
            if !text.is_empty() {
                status[field] = json!(text);
            }
        }
        status
    }
}

/// A review's authorization attributes, and messages about selectors that failed to parse.
fn attributes(spec: &Spec) -> (Attributes, Vec<String>) {
    if let Some(path) = &spec.non_resource_attributes {
        return (Attributes::of_path(&path.verb, &path.path), Vec::new());
    }
    let Some(resource) = &spec.resource_attributes else { return <_>::default() };
    let fields = resource.field_selector.as_ref().map(Selector::fields).unwrap_or_default();
    let labels = resource.label_selector.as_ref().map(Selector::labels).unwrap_or_default();
    let ignored = [("fieldSelector", fields.ignored), ("labelSelector", labels.ignored)];
    let ignored = ignored.into_iter().filter_map(|(selector, how)| {
        how.map(|how| format!("spec.resourceAttributes.{selector} {how} due to parse error"))
    });
    let wanted = Attributes {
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
        fields: fields.selector,
        labels: labels.selector,
    };
    (wanted, ignored.collect())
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
    let silent = |name: &str, decides: bool| {
        decides.then(|| format!("{name} authorizer does not support user rule resolution"))
    };
    let node = silent("node", authorizer.node(user).is_some());
    let webhook = silent("webhook", has_webhook);
    // A missing role does not make the list incomplete.
    let incomplete = node.is_some() || webhook.is_some();
    let missing = authorizer.roles().missing_roles(user, namespace);
    let errors: Vec<String> = node.into_iter().chain(missing).chain(webhook).collect();
    let mut status =
        json!({"resourceRules": resource, "nonResourceRules": path, "incomplete": incomplete});
    match errors.as_slice() {
        [] => {}
        [one] => status["evaluationError"] = json!(one),
        all => status["evaluationError"] = json!(format!("[{}]", all.join(", "))),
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

    fn ask(key: &ResourceKey, namespace: &str, spec: &Value) -> Result<Value, String> {
        let alice = UserInfo::authenticated("alice", [""; 0]);
        let authorizer = authorizer();
        if *key == SELF_SUBJECT_RULES_REVIEWS {
            return rules_status(&authorizer, false, &alice, spec).map_err(|status| status.message);
        }
        parse_query(key, namespace, &alice, &json!({"spec": spec}))
            .map(|query| {
                let decision = authorizer.authorize(&query.user, &query.wanted);
                query.answered(decision)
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
            assert_eq!(ask(&key, namespace, &spec), expected, "{} {spec}", key.kind);
        }
    }

    #[tokio::test]
    async fn local_review_namespace_must_match_request_path() {
        let handle = crate::testing::server().await;
        let path = "/apis/authorization.k8s.io/v1/namespaces/default/localsubjectaccessreviews";
        for (namespace, expected) in [("", 201), ("default", 201), ("kube-system", 400)] {
            let wanted = json!({"verb": "get", "resource": "pods", "namespace": "default"});
            let review = json!({
                "metadata": {"namespace": namespace},
                "spec": {"user": "ann", "resourceAttributes": wanted},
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
        let asks = |selector: Value| {
            let attributes = json!({"verb": "list", "resource": "pods", "fieldSelector": selector});
            let spec = json!({
                "user": "system:node:n",
                "groups": ["system:nodes"],
                "resourceAttributes": attributes,
            });
            let query = parse_query(
                &SUBJECT_ACCESS_REVIEWS,
                "",
                &UserInfo::anonymous(),
                &json!({"spec": spec}),
            )
            .unwrap();
            authorizer().authorize(&query.user, &query.wanted).is_allowed()
        };
        let requirement = |operator: &str, node: &str| {
            json!({
                "key": "spec.nodeName",
                "operator": operator,
                "values": [node],
            })
        };
        let any = json!({"key": "spec.nodeName", "operator": "Exists"});
        assert!(asks(json!({"rawSelector": "spec.nodeName=n"})));
        assert!(asks(json!({"requirements": [requirement("In", "n")]})));
        for other in [requirement("In", "m"), requirement("NotIn", "n"), any] {
            assert!(!asks(json!({"requirements": [other]})), "{other}");
        }
    }

    #[test]
    fn unparsable_selector_is_reported_in_evaluation_error() {
        let list = |selectors: Value| {
            let mut wanted = json!({"verb": "list", "resource": "pods", "namespace": "a"});
            wanted.as_object_mut().unwrap().extend(selectors.as_object().unwrap().clone());
            let answer =
                ask(&SELF_SUBJECT_ACCESS_REVIEWS, "", &json!({"resourceAttributes": wanted}))
                    .unwrap();
            answer["evaluationError"].as_str().unwrap_or_default().to_owned()
        };
        let good = json!({"key": "a", "operator": "In", "values": ["b"]});
        let bad = json!({"key": "a", "operator": "Near"});
        assert_eq!(
            list(json!({
                "fieldSelector": {"requirements": [good]},
                "labelSelector": {"rawSelector": "a in (b)"},
            })),
            ""
        );
        assert_eq!(
            list(json!({
                "fieldSelector": {"rawSelector": "a=b=c"},
                "labelSelector": {"requirements": [good, bad]},
            })),
            "spec.resourceAttributes.fieldSelector ignored due to parse error; \
             spec.resourceAttributes.labelSelector partially ignored due to parse error"
        );
    }

    #[test]
    fn rules_are_listed_for_a_namespace() {
        let status = ask(&SELF_SUBJECT_RULES_REVIEWS, "", &json!({"namespace": "a"})).unwrap();
        assert_eq!(
            status["resourceRules"],
            json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}])
        );
        assert_eq!(
            status["nonResourceRules"],
            json!([{"verbs": ["get"], "nonResourceURLs": ["/healthz"]}])
        );
        assert!(ask(&SELF_SUBJECT_RULES_REVIEWS, "", &json!({})).is_err());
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
