//! Selects the policies and bindings that match a request, and resolves their parameters.

use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use kontiki_api::{
    object::meta,
    registry::{self, Resource},
    resources::ResourceKey,
    selector::LabelSelector,
};
use serde_json::Value;

use crate::{
    admission::{Context, Request, lookup},
    storage::keys,
    webhook::{Prefilter, matching::Matcher},
};

/// A policy paired with one of its bindings, ready to be evaluated.
pub struct BoundPolicy {
    pub policy: Arc<Value>,
    pub binding: Arc<Value>,
    /// The resource, in the API version that the policy's rules matched. Objects are converted to
    /// it for evaluation.
    pub matched: &'static Resource,
    /// The parameter objects. The policy is evaluated once for each. A policy without parameters
    /// gets a single null entry.
    pub parameters: anyhow::Result<Vec<Value>>,
}

impl BoundPolicy {
    #[must_use]
    pub fn policy_name(&self) -> &str {
        meta::name(&self.policy)
    }

    #[must_use]
    pub fn binding_name(&self) -> &str {
        meta::name(&self.binding)
    }

    /// Whether the request is admitted if evaluation fails.
    #[must_use]
    pub fn ignores_failures(&self) -> bool {
        self.policy["spec"]["failurePolicy"] == "Ignore"
    }
}

/// Returns all matching policy and binding pairs, ordered by policy name.
pub async fn select(
    context: &Context,
    kinds: (&ResourceKey, &ResourceKey),
    prefilter: &Prefilter,
    request: &Request<'_>,
    object: &Value,
    old: &Value,
) -> Vec<BoundPolicy> {
    let mut bound = Vec::new();
    for (policy, binding, matched) in
        matching_bindings(context, kinds, prefilter, request, object, old)
    {
        let parameters = Box::pin(parameters(context, &policy, &binding, request)).await;
        bound.push(BoundPolicy { policy, binding, matched, parameters });
    }
    bound
}

/// All policies of a kind, if the rules of any may match the request.
pub fn candidates(
    context: &Context,
    kind: &ResourceKey,
    prefilter: &Prefilter,
    request: &Request<'_>,
) -> Option<Arc<Vec<Arc<Value>>>> {
    let policies = lookup::list_decoded(&context.storage, kind);
    prefilter
        .may_match(
            &policies,
            |policy| vec![&policy["spec"]["matchConstraints"]["resourceRules"]],
            request,
        )
        .then_some(policies)
}

/// Returns the matching policy and binding pairs, each with the matched resource.
fn matching_bindings(
    context: &Context,
    (policies, bindings): (&ResourceKey, &ResourceKey),
    prefilter: &Prefilter,
    request: &Request<'_>,
    object: &Value,
    old: &Value,
) -> Vec<(Arc<Value>, Arc<Value>, &'static Resource)> {
    let Some(policies) = candidates(context, policies, prefilter, request) else {
        return Vec::new();
    };
    let bindings = lookup::list_decoded(&context.storage, bindings);
    let matcher = Matcher::new(context, request);
    let mut bound = Vec::new();
    for policy in policies.iter() {
        let Some(matched) = matches(&matcher, &policy["spec"]["matchConstraints"], object, old)
        else {
            continue;
        };
        let name = meta::name(policy);
        for binding in bindings.iter().filter(|binding| binding["spec"]["policyName"] == name) {
            if binding_matches(&matcher, &binding["spec"]["matchResources"], object, old) {
                bound.push((Arc::clone(policy), Arc::clone(binding), matched));
            }
        }
    }
    bound
}

/// Returns the matched resource if a `MatchResources` matches the request.
fn matches(
    matcher: &Matcher<'_>,
    resources: &Value,
    object: &Value,
    old: &Value,
) -> Option<&'static Resource> {
    matcher
        .resource(&resources["resourceRules"], resources)
        .filter(|_| passes_filters(matcher, resources, object, old))
}

/// Like [`matches`], for a binding. A binding without resource rules inherits the policy's rules.
fn binding_matches(matcher: &Matcher<'_>, resources: &Value, object: &Value, old: &Value) -> bool {
    if resources["resourceRules"].as_array().is_some_and(|rules| !rules.is_empty()) {
        return matches(matcher, resources, object, old).is_some();
    }
    passes_filters(matcher, resources, object, old)
}

/// Whether the request passes the selectors and exclusion rules of a `MatchResources`.
fn passes_filters(matcher: &Matcher<'_>, resources: &Value, object: &Value, old: &Value) -> bool {
    matcher.is_selected_by(resources, object, old)
        && matcher.resource(&resources["excludeResourceRules"], resources).is_none()
}

/// Resolves a binding's `paramRef`, in the API version of the policy's `paramKind`.
async fn parameters(
    context: &Context,
    policy: &Value,
    binding: &Value,
    request: &Request<'_>,
) -> anyhow::Result<Vec<Value>> {
    let kind = &policy["spec"]["paramKind"];
    let reference = &binding["spec"]["paramRef"];
    if kind.is_null() || reference.is_null() {
        return Ok(vec![Value::Null]);
    }
    let text = |value: &Value, field: &str| value[field].as_str().unwrap_or_default().to_owned();
    let api_version = text(kind, "apiVersion");
    let kind = text(kind, "kind");
    let custom = || context.storage.caches.custom.find_kind(&api_version, &kind);
    let resource = registry::find_kind(&api_version, &kind).or_else(custom);
    let resource = resource.with_context(|| {
        format!(
            "failed to configure policy: failed to find resource referenced by paramKind: \
             '{api_version}, Kind={kind}'"
        )
    })?;
    let binding_error = |detail: &str| Err(anyhow!("failed to configure binding: {detail}"));
    let requested = request.review_namespace();
    let namespace = match (resource.key.namespaced, text(reference, "namespace")) {
        (false, configured) if configured.is_empty() => configured,
        (false, _) => {
            return binding_error(
                "paramRef.namespace must not be provided for a cluster-scoped `paramKind`",
            );
        }
        (true, configured) if configured.is_empty() && requested.is_empty() => {
            return binding_error(
                "cannot use namespaced paramRef in policy binding that matches cluster-scoped \
                 resources",
            );
        }
        (true, configured) if configured.is_empty() => requested.to_owned(),
        (true, configured) => configured,
    };
    let cache = context.storage.caches.get(resource).context("params are not cached")?;
    let name = text(reference, "name");
    let objects: Vec<_> = if name.is_empty() {
        let selector = LabelSelector::from_value(&reference["selector"]);
        let snapshot = cache.snapshot();
        snapshot
            .matching_labels(&keys::collection(resource, &namespace), &selector)
            .cloned()
            .collect()
    } else {
        cache.get(&keys::object(resource, &namespace, &name)).into_iter().collect()
    };
    if objects.is_empty() && reference["parameterNotFoundAction"] == "Deny" {
        return binding_error(
            "no params found for policy binding with `Deny` parameterNotFoundAction",
        );
    }
    match context.storage.convert_all(resource, objects).await {
        Ok(served) => {
            Ok(served.iter().map(|object| resource.to_served(object.encoded.value())).collect())
        }
        Err(status) => binding_error(&status.message),
    }
}
