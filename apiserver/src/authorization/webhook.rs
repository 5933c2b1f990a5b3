//! The webhook authorizer: sends a SubjectAccessReview to the webhook and caches its responses for
//! a limited time. <https://kubernetes.io/docs/reference/access-authn-authz/webhook/>

use std::time::{Duration, Instant};

use anyhow::anyhow;
use kontiki_api::selector::{FieldSelector, FieldTerm, LabelSelector, Requirement};
use serde_json::{Value, json};

use super::{
    Attributes, Decision, Failure,
    conditions::{self, Condition},
    metrics::Metrics,
};
use crate::{
    auth::UserInfo,
    lasting_failures,
    outbound::{kubeconfig::Server, ttl_cache::TtlCache},
};

/// Maximum size of a review spec whose response is cached; the client controls much of its content.
const CACHE_KEY_BYTES_MAX: usize = 10_000;

/// Configuration of an authorization webhook.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Name used in metrics and logs.
    pub name: String,
    pub server: Server,
    /// SubjectAccessReview API version: `v1` or `v1beta1`.
    pub version: String,
    /// How long allowed responses are cached.
    pub authorized_ttl: Duration,
    /// How long all other responses are cached.
    pub unauthorized_ttl: Duration,
    /// Timeout of a webhook request.
    pub timeout: Duration,
    /// `failurePolicy: Deny`: a failure rejects the request instead of deferring to the next
    /// authorizer.
    pub denies_on_failure: bool,
    /// Match conditions; a request is sent to the webhook only if all are true.
    pub conditions: Vec<Condition>,
}

/// An authorization webhook client with a response cache.
pub struct Webhook {
    settings: Settings,
    cache: TtlCache<String, Decision>,
    metrics: Metrics,
}

impl Webhook {
    #[must_use]
    pub fn new(settings: Settings, metrics: Metrics) -> Self {
        Self { settings, cache: TtlCache::default(), metrics }
    }

    /// The decision for a failure, according to the failure policy.
    fn failure_decision(&self, error: String) -> Decision {
        Decision::Error(Failure {
            error,
            reason: String::new(),
            is_denial: self.settings.denies_on_failure,
        })
    }

    /// Authorizes a request from the cache or by calling the webhook. Failed calls are not cached.
    pub async fn decide(&self, user: &UserInfo, request: &Attributes) -> Decision {
        let name = &self.settings.name;
        if !self.settings.conditions.is_empty() {
            match conditions::all_match(
                &self.settings.conditions,
                &review_spec(user, request, "v1"),
            ) {
                Ok(true) => {}
                Ok(false) => {
                    self.metrics.record_condition_exclusion(name);
                    return Decision::NoOpinion(String::new());
                }
                Err(error) => {
                    self.metrics.record_condition_error(name);
                    return self.failure_decision(format!("{error:#}"));
                }
            }
        }
        let spec = review_spec(user, request, &self.settings.version);
        let key = spec.to_string();
        let cached = self.cache.get(&key, Instant::now());
        let decision = match cached {
            Some(decision) => decision,
            None => self.call(spec, key).await,
        };
        self.metrics.record_decision(name, &decision);
        decision
    }

    async fn call(&self, spec: Value, key: String) -> Decision {
        let review = json!({
            "apiVersion": format!("authorization.k8s.io/{}", self.settings.version),
            "kind": "SubjectAccessReview",
            "metadata": {},
            "spec": spec,
        });
        let name = &self.settings.name;
        let started_at = Instant::now();
        let response = self.settings.server.post_with_retries(&review, self.settings.timeout).await;
        let (response, result) = match response {
            Ok(response) if response.is_object() => (Ok(response), "success"),
            Ok(_) => (Err(anyhow!("the response is not a SubjectAccessReview")), "error"),
            Err(failure) if started_at.elapsed() >= self.settings.timeout => {
                (Err(failure.error), "timeout")
            }
            Err(failure) => (Err(failure.error), "error"),
        };
        self.metrics.record_call(name, result, started_at.elapsed());
        lasting_failures::AUTHORIZATION_WEBHOOK.record(name, &response);
        let decision = match response {
            Ok(response) => parse_status(&response["status"]),
            Err(error) => {
                let error = format!("{error:#}");
                tracing::warn!(name, error, "cannot call the authorization webhook");
                if !self.settings.denies_on_failure {
                    self.metrics.record_fail_open(name, result);
                }
                return self.failure_decision(error);
            }
        };
        let ttl = if decision.is_allowed() {
            self.settings.authorized_ttl
        } else {
            self.settings.unauthorized_ttl
        };
        if !ttl.is_zero() && key.len() <= CACHE_KEY_BYTES_MAX {
            self.cache.insert(key, decision.clone(), ttl, Instant::now());
        }
        decision
    }
}

fn parse_status(status: &Value) -> Decision {
    let reason = status["reason"].as_str().unwrap_or_default().to_owned();
    match (status["allowed"] == true, status["denied"] == true) {
        // A response that is both allowed and denied is an error and counts as a denial.
        (true, true) => {
            let error =
                "webhook subject access review returned both allow and deny response".to_owned();
            Decision::Error(Failure { error, reason, is_denial: true })
        }
        (false, true) => Decision::Deny(reason),
        (true, false) => Decision::Allow(reason),
        (false, false) => Decision::NoOpinion(reason),
    }
}

/// Builds the SubjectAccessReview spec. In v1beta1, the `groups` field is named `group`.
fn review_spec(user: &UserInfo, request: &Attributes, version: &str) -> Value {
    let groups = if version == "v1" { "groups" } else { "group" };
    let mut spec =
        json!({ "user": user.name, groups: user.groups, "uid": user.uid, "extra": user.extra });
    if !request.is_resource() {
        spec["nonResourceAttributes"] = json!({ "path": request.path, "verb": request.verb });
        return spec;
    }
    spec["resourceAttributes"] = json!({
        "namespace": request.namespace,
        "verb": request.verb,
        "group": request.group,
        "version": request.version,
        "resource": request.resource,
        "subresource": request.subresource,
        "name": request.name,
    });
    for (selector, requirements) in [
        ("fieldSelector", field_requirements(&request.field_selector)),
        ("labelSelector", label_requirements(&request.label_selector)),
    ] {
        if !requirements.is_empty() {
            spec["resourceAttributes"][selector] = json!({ "requirements": requirements });
        }
    }
    spec
}

fn field_requirements(selector: &FieldSelector) -> Vec<Value> {
    let requirement = |term: &FieldTerm| {
        let operator = if term.equal { "In" } else { "NotIn" };
        json!({ "key": term.path, "operator": operator, "values": [term.value] })
    };
    selector.terms.iter().map(requirement).collect()
}

/// Converts a label selector. Requirements that a review cannot express are dropped, which only
/// broadens the access being checked.
fn label_requirements(selector: &LabelSelector) -> Vec<Value> {
    let requirement = |requirement: &Requirement| match requirement {
        Requirement::In(key, values) => {
            Some(json!({ "key": key, "operator": "In", "values": values }))
        }
        Requirement::NotIn(key, values) => {
            Some(json!({ "key": key, "operator": "NotIn", "values": values }))
        }
        Requirement::Exists(key) => Some(json!({ "key": key, "operator": "Exists" })),
        Requirement::DoesNotExist(key) => Some(json!({ "key": key, "operator": "DoesNotExist" })),
        Requirement::GreaterThan(..) | Requirement::LessThan(..) => None,
    };
    selector.requirements().iter().filter_map(requirement).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use bytes::Bytes;
    use http::{Method, Request};

    use super::*;
    use crate::{
        authorization::{AuthorizationConfig, AuthorizerConfig},
        testing::{
            self,
            extension::{Extension, json as json_response},
        },
    };

    #[tokio::test]
    async fn webhook_can_allow_requests_that_rbac_does_not() {
        let webhook =
            Extension::start(&["localhost"], None, |request: Request<Bytes>| async move {
                let review: Value = serde_json::from_slice(request.body()).unwrap();
                let attributes = &review["spec"]["resourceAttributes"];
                let requested_resource = &attributes["resource"];
                if *requested_resource == "pods" {
                    return json_response(503, &json!({}));
                }
                let field_selector = json!({
                    "requirements": [{
                        "key": "involvedObject.name",
                        "operator": "In",
                        "values": ["a"],
                    }],
                });
                let label_selector = json!({
                    "requirements": [{ "key": "b", "operator": "NotIn", "values": ["c"] }],
                });
                let has_selectors = attributes["fieldSelector"] == field_selector
                    && attributes["labelSelector"] == label_selector;
                let allowed = *requested_resource != "configmaps"
                    && (*requested_resource != "events" || has_selectors)
                    && review["spec"]["user"] == "ann";
                json_response(
                    200,
                    &json!({ "status": { "allowed": allowed, "reason": "it says so" } }),
                )
            })
            .await;
        let minute = Duration::from_secs(60);
        let server = webhook.kubeconfig_server("/");
        let version = "v1".to_owned();
        let webhook = Settings {
            name: "default".to_owned(),
            server,
            version,
            authorized_ttl: minute,
            unauthorized_ttl: minute,
            timeout: minute,
            denies_on_failure: false,
            conditions: Vec::new(),
        };
        let order = vec![
            AuthorizerConfig::Node,
            AuthorizerConfig::Rbac,
            AuthorizerConfig::Webhook(webhook),
        ];
        let authorization = AuthorizationConfig { order, file: None };
        let settings =
            crate::settings::Settings { authorization, ..crate::settings::Settings::default() };
        let handle =
            testing::server_with(crate::service::Options { settings, ..testing::options() }).await;
        let ann = UserInfo::authenticated("ann", [""; 0]);
        let send = async |method: Method, path: &str, body: Value| {
            testing::call(&handle, &ann, method, path, &body).await
        };
        assert_eq!(send(Method::GET, "/api/v1/secrets", Value::Null).await.0, 200);
        let (code, rejected) = send(Method::GET, "/api/v1/configmaps", Value::Null).await;
        assert!(
            code == 403 && rejected["message"].as_str().unwrap().ends_with(": it says so"),
            "{rejected}"
        );
        let (code, failed) = send(Method::GET, "/api/v1/pods", Value::Null).await;
        assert_eq!(
            (code.as_u16(), &failed["reason"]),
            (500, &json!("InternalError")),
            "an authorizer error is not a denial: {failed}"
        );
        let review = |resource: &str| {
            json!({
                "spec": { "resourceAttributes": { "verb": "list", "resource": resource } },
            })
        };
        let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
        for (resource, allowed) in [("secrets", true), ("configmaps", false)] {
            assert_eq!(
                send(Method::POST, path, review(resource)).await.1["status"]["allowed"],
                allowed,
                "{resource}"
            );
        }
        assert_eq!(send(Method::GET, "/api/v1/events", Value::Null).await.0, 403);
        let with_selectors =
            "/api/v1/events?fieldSelector=involvedObject.name%3Da&labelSelector=b!%3Dc";
        assert_eq!(
            send(Method::GET, with_selectors, Value::Null).await.0,
            200,
            "the webhook allows a list with these selectors"
        );
        let mut with_selectors = review("events");
        with_selectors["spec"]["resourceAttributes"]["fieldSelector"] =
            json!({ "rawSelector": "involvedObject.name=a" });
        let labels = json!([{ "key": "b", "operator": "NotIn", "values": ["c"] }]);
        with_selectors["spec"]["resourceAttributes"]["labelSelector"] =
            json!({ "requirements": labels });
        assert_eq!(send(Method::POST, path, with_selectors).await.1["status"]["allowed"], true);
        let status = &send(Method::POST, path, review("pods")).await.1["status"];
        assert!(status["allowed"] == false && status["evaluationError"].is_string(), "{status}");
    }
}
