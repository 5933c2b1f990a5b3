//! Matches a request against rules and selectors. Shared by webhooks and policies.

use std::sync::Arc;

use kontiki_api::{
    object::meta,
    registry::{self, Resource},
    resources::{NAMESPACES, ResourceKey},
    selector::LabelSelector,
};
use serde_json::Value;

use crate::{
    admission::{Context, Operation, Request},
    cache::CachedObject,
};

/// A request with the context needed to match it. Matching copies and decodes no objects.
pub struct Matcher<'a> {
    request: &'a Request<'a>,
    /// The other served versions of the resource, for `matchPolicy: Equivalent`.
    equivalents: Vec<&'static Resource>,
    namespace: Option<Arc<CachedObject>>,
}

impl<'a> Matcher<'a> {
    /// Creates a matcher from the current cache contents.
    #[must_use]
    pub fn new(context: &Context, request: &'a Request<'a>) -> Self {
        let requested = request.resource;
        let mut equivalents: Vec<_> = match requested.strategy.custom() {
            Some(_) => context.storage.caches.custom.table().versions_of(requested).collect(),
            None => built_in_versions(requested).collect(),
        };
        equivalents.retain(|other| other.key != requested.key);
        Self { request, equivalents, namespace: cached_namespace(context, request) }
    }

    /// Returns the resource that `rules` match: the requested resource, or an equivalent API
    /// version if the `matchPolicy` of `owner` allows it.
    #[must_use]
    pub fn resource(&self, rules: &Value, owner: &Value) -> Option<&'static Resource> {
        let request = self.request;
        let rules = || rules.as_array().into_iter().flatten();
        let matches = |rule: &Value, resource: &Resource| {
            let names = || rule["resourceNames"].as_array().filter(|names| !names.is_empty());
            rule_matches(rule, &resource.key, request.subresource, request.operation.name())
                && names()
                    .is_none_or(|names| names.iter().any(|name| name == request.review_name()))
        };
        if rules().any(|rule| matches(rule, request.resource)) {
            return Some(request.resource);
        }
        if self.equivalents.is_empty() || owner["matchPolicy"] == "Exact" {
            return None;
        }
        rules().find_map(|rule| self.equivalents.iter().find(|other| matches(rule, other)).copied())
    }

    /// Whether the `namespaceSelector` and the `objectSelector` of a webhook or of `MatchResources`
    /// match.
    #[must_use]
    pub fn is_selected_by(&self, owner: &Value, object: &Value, old: &Value) -> bool {
        let selector = &owner["objectSelector"];
        // Connect options cannot have labels, so even a `DoesNotExist` selector does not match.
        if self.request.operation == Operation::Connect
            && !LabelSelector::from_value(selector).is_empty()
        {
            return false;
        }
        self.namespace_matches(&owner["namespaceSelector"], object, old)
            && object_matches(selector, object, old)
    }

    /// A Namespace is matched by its own labels. Other cluster-scoped objects always match.
    fn namespace_matches(&self, selector: &Value, object: &Value, old: &Value) -> bool {
        let request = self.request;
        if selector.as_object().is_none_or(serde_json::Map::is_empty) {
            return true;
        }
        if request.resource.key == NAMESPACES {
            let namespace_object =
                if object.is_null() || !request.subresource.is_empty() { old } else { object };
            return selector_matches(selector, namespace_object);
        }
        match &self.namespace {
            Some(namespace) => {
                LabelSelector::from_value(selector).matches(&namespace.header.labels)
            }
            None => request.namespace.is_empty() || selector_matches(selector, &Value::Null),
        }
    }
}

fn built_in_versions(requested: &Resource) -> impl Iterator<Item = &'static Resource> {
    registry::all().iter().filter(|other| other.prefix == requested.prefix && other.is_stored())
}

/// Whether any rule could match the request, ignoring its version, name and objects.
pub(super) fn may_match(rules: &Value, request: &Request<'_>) -> bool {
    // All versions of a custom resource share the same group and plural, so only built-in resources
    // have equivalents to check.
    let mut keys =
        built_in_versions(request.resource).chain([request.resource]).map(|resource| resource.key);
    let rules = || rules.as_array().into_iter().flatten();
    keys.any(|key| {
        rules().any(|rule| {
            matches_ignoring_version(rule, &key, request.subresource, request.operation.name())
        })
    })
}

fn cached_namespace(context: &Context, request: &Request<'_>) -> Option<Arc<CachedObject>> {
    if request.namespace.is_empty() || request.resource.key == NAMESPACES {
        return None;
    }
    context.storage.get_cached(registry::find_by_key(&NAMESPACES)?, "", request.namespace).ok()
}

/// Returns the request's Namespace for CEL, without `managedFields` and `ownerReferences`.
#[must_use]
pub fn namespace_of(context: &Context, request: &Request<'_>) -> Option<Value> {
    let mut namespace = cached_namespace(context, request)?.encoded.value_without_owners();
    meta::remove(&mut namespace, "ownerReferences");
    Some(namespace)
}

fn contains_or_wildcard(list: &Value, value: &str) -> bool {
    list.as_array().into_iter().flatten().any(|entry| entry == "*" || entry == value)
}

/// Whether a rule (`RuleWithOperations`) matches the given resource, subresource and operation.
fn rule_matches(rule: &Value, key: &ResourceKey, subresource: &str, operation: &str) -> bool {
    let is_in_scope = || match rule["scope"].as_str() {
        Some("Namespaced") => key.namespaced,
        // A Namespace is cluster-scoped, even though its requests carry a namespace.
        Some("Cluster") => !key.namespaced,
        _ => true,
    };
    matches_ignoring_version(rule, key, subresource, operation)
        && contains_or_wildcard(&rule["apiVersions"], key.version)
        && is_in_scope()
}

fn matches_ignoring_version(
    rule: &Value,
    key: &ResourceKey,
    subresource: &str,
    operation: &str,
) -> bool {
    resource_matches(&rule["resources"], key.plural, subresource)
        && contains_or_wildcard(&rule["apiGroups"], key.group)
        && contains_or_wildcard(&rule["operations"], operation)
}

/// Matches a resource and subresource against patterns such as `*`, `*/*`, `pods`, `pods/*`,
/// `*/scale` and `pods/status`.
fn resource_matches(resources: &Value, plural: &str, subresource: &str) -> bool {
    resources.as_array().into_iter().flatten().filter_map(Value::as_str).any(|entry| {
        let (resource, subresource_pattern) = entry.split_once('/').unwrap_or((entry, ""));
        (resource == "*" || resource == plural)
            && (subresource_pattern == "*" || subresource_pattern == subresource)
    })
}

/// Whether a `LabelSelector` matches an object. An absent selector matches everything; an invalid
/// selector matches nothing.
fn selector_matches(selector: &Value, object: &Value) -> bool {
    if selector.is_null() {
        return true;
    }
    let no_labels = Value::Object(serde_json::Map::new());
    LabelSelector::from_value(selector).matches(meta::get(object, "labels").unwrap_or(&no_labels))
}

/// Whether the object selector matches either the new or the old object.
fn object_matches(selector: &Value, object: &Value, old: &Value) -> bool {
    let is_empty = selector.as_object().is_none_or(serde_json::Map::is_empty);
    is_empty
        || [object, old]
            .into_iter()
            .any(|object| !object.is_null() && selector_matches(selector, object))
}

/// Whether the request is for an admission configuration resource, for which webhooks are never
/// called.
#[must_use]
pub fn is_exempt(request: &Request<'_>) -> bool {
    const CONFIGURATIONS: [&str; 2] =
        ["validatingwebhookconfigurations", "mutatingwebhookconfigurations"];
    is_admission_resource(request, &CONFIGURATIONS) || is_admission_resource(request, &POLICIES)
}

const POLICIES: [&str; 4] = [
    "validatingadmissionpolicies",
    "validatingadmissionpolicybindings",
    "mutatingadmissionpolicies",
    "mutatingadmissionpolicybindings",
];

fn is_admission_resource(request: &Request<'_>, plurals: &[&str]) -> bool {
    request.resource.key.group == "admissionregistration.k8s.io"
        && plurals.contains(&request.resource.key.plural)
}

/// Whether the request is exempt from policies: policies, their bindings, and authentication and
/// authorization reviews. Webhook configurations are not exempt, so that policies can protect them.
#[must_use]
pub fn is_exempt_from_policies(request: &Request<'_>) -> bool {
    matches!(request.resource.key.group, "authentication.k8s.io" | "authorization.k8s.io")
        || is_admission_resource(request, &POLICIES)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_api::resources::{
        HORIZONTAL_POD_AUTOSCALERS, HORIZONTAL_POD_AUTOSCALERS_V1, NODES, PODS,
    };
    use serde_json::json;

    use super::*;
    use crate::{auth::UserInfo, testing};

    #[tokio::test]
    async fn rules_honour_match_policy_and_resource_names() {
        let handle = testing::server().await;
        let user = UserInfo::apiserver();
        let new = HORIZONTAL_POD_AUTOSCALERS;
        let old = HORIZONTAL_POD_AUTOSCALERS_V1;
        let request = Request::new(
            &user,
            registry::find_by_key(&new).unwrap(),
            Operation::Create,
            "default",
            "a",
        );
        let matcher = Matcher::new(handle.server().admission.context(), &request);
        for (versions, names, policy, expected) in [
            (&["v1", "v2"][..], &[][..], "Equivalent", Some(new)),
            (&["v1"], &[], "Equivalent", Some(old)),
            (&["v1"], &[], "Exact", None),
            (&["v2"], &["a", "b"], "Exact", Some(new)),
            (&["v1", "v2"], &["b"], "Equivalent", None),
        ] {
            let names: &[&str] = names;
            let rules = json!([{
                "apiGroups": ["*"],
                "apiVersions": versions,
                "operations": ["*"],
                "resources": ["*"],
                "resourceNames": names,
            }]);
            let matched = matcher.resource(&rules, &json!({ "matchPolicy": policy }));
            assert_eq!(matched.map(|resource| resource.key), expected, "{rules} {policy}");
        }
    }

    #[tokio::test]
    async fn namespace_selector_matches_namespace_labels() {
        let handle = testing::server().await;
        let user = UserInfo::apiserver();
        handle.server().storage.catch_up().await.unwrap();
        let labels = json!({"kubernetes.io/metadata.name": "default"});
        let owner = json!({"namespaceSelector": {"matchLabels": labels}});
        let labelled = json!({"metadata": {"labels": labels}});
        for (key, namespace, object, expected) in [
            (PODS, "default", &Value::Null, true),
            (PODS, "kube-system", &labelled, false),
            (PODS, "missing", &labelled, false),
            (NODES, "", &Value::Null, true),
            (NAMESPACES, "", &labelled, true),
            (NAMESPACES, "", &json!({}), false),
        ] {
            let request = Request::new(
                &user,
                registry::find_by_key(&key).unwrap(),
                Operation::Create,
                namespace,
                "a",
            );
            let is_selected = Matcher::new(handle.server().admission.context(), &request)
                .is_selected_by(&owner, object, &Value::Null);
            assert_eq!(is_selected, expected, "{} in {namespace}", key.kind);
        }
    }

    #[test]
    fn rules_match_resources_subresources_operations_and_scope() {
        let rule = |resources: Value| {
            json!({
                "apiGroups": [""],
                "apiVersions": ["v1"],
                "operations": ["CREATE"],
                "resources": resources,
            })
        };
        for (resources, subresource_pattern, expected) in [
            (json!(["pods"]), "", true),
            (json!(["pods"]), "status", false),
            (json!(["*"]), "", true),
            (json!(["*"]), "status", false),
            (json!(["*/*"]), "status", true),
            (json!(["*/*"]), "", true),
            (json!(["pods/*"]), "exec", true),
            (json!(["*/status"]), "status", true),
            (json!(["nodes"]), "", false),
        ] {
            assert_eq!(
                rule_matches(&rule(resources.clone()), &PODS, subresource_pattern, "CREATE"),
                expected,
                "{resources} {subresource_pattern}"
            );
        }
        assert!(!rule_matches(&rule(json!(["pods"])), &PODS, "", "DELETE"));
        let mut scoped = rule(json!(["*"]));
        scoped["scope"] = json!("Cluster");
        assert!(
            rule_matches(&scoped, &NODES, "", "CREATE")
                && !rule_matches(&scoped, &PODS, "", "CREATE")
        );
    }

    #[test]
    fn object_selector_matches_new_or_old_object() {
        let selector = json!({"matchLabels": {"a": "1"}});
        let with = json!({"metadata": {"labels": {"a": "1"}}});
        let without = json!({"metadata": {}});
        assert!(
            object_matches(&selector, &without, &with)
                && !object_matches(&selector, &without, &Value::Null)
        );
        assert!(object_matches(&json!({}), &without, &Value::Null));
    }
}
