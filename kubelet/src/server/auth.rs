//! Authenticates requests by client certificate or token, and delegates their authorization to the
//! API server.
//!
//! <https://kubernetes.io/docs/reference/access-authn-authz/kubelet-authn-authz/>

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use http::{HeaderMap, Method, StatusCode, header};
use kontiki_client::{Client, Error};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Rejection;

/// TTL of a cached authorization decision.
const CACHE_TTL: Duration = Duration::from_secs(30);
/// Maximum number of cached decisions.
const CACHE_MAX: usize = 256;
/// Interval between the reviews of a token that has an open stream.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
/// How long a stream stays open while its token cannot be reviewed.
const UNVERIFIED_MAX: Duration = Duration::from_secs(30);

/// Common name of the API servers' client certificate.
const API_SERVER: &str = "kube-apiserver-kubelet-client";
/// The superuser group. Its members are allowed without a review, even while the API server is
/// unavailable.
const MASTERS: &str = "system:masters";
const AUTHENTICATED: &str = "system:authenticated";

/// The subject of a certificate signed by the client CA.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Subject {
    /// The common name.
    pub name: String,
    /// The organizations.
    pub groups: Vec<String>,
}

impl Subject {
    fn is_master(&self) -> bool {
        self.groups.iter().any(|group| group == MASTERS)
    }

    /// Whether the client is exempt from the connection limit. This grants no permissions.
    pub fn is_exempt_from_connection_limit(&self) -> bool {
        self.name == API_SERVER || self.is_master()
    }
}

#[derive(PartialEq, Eq, Hash)]
enum Credential {
    Certificate(Subject),
    Token(String),
}

/// Credential, verb, and Node subresources. Access to any one subresource suffices.
type AccessRequest = (Credential, &'static str, &'static [&'static str]);

struct CachedDecision {
    decided_at: Instant,
    result: Result<(), Rejection>,
}

/// The response to a TokenReview or a SubjectAccessReview.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Review {
    status: ReviewStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ReviewStatus {
    /// The result of a TokenReview.
    authenticated: Option<bool>,
    /// The token's UserInfo, which is copied into the SubjectAccessReview.
    user: Value,
    /// The result of a SubjectAccessReview.
    allowed: Option<bool>,
}

/// Delegates to the API server and caches its decisions briefly.
pub struct Authorizer {
    client: Client,
    node: String,
    cache: Mutex<HashMap<AccessRequest, CachedDecision>>,
}

/// Maps an HTTP method to an authorization verb.
fn verb(method: &Method) -> &'static str {
    match *method {
        Method::GET | Method::HEAD => "get",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "",
    }
}

/// The Node subresources that authorize a path. `proxy` also covers some read-only paths.
fn subresources(path: &str) -> &'static [&'static str] {
    match path.trim_matches('/').split('/').next().unwrap_or_default() {
        "stats" => &["stats"],
        "metrics" => &["metrics"],
        "logs" => &["log"],
        "pods" | "runningpods" => &["pods", "proxy"],
        "healthz" => &["healthz", "proxy"],
        "configz" => &["configz", "proxy"],
        "flagz" => &["configz"],
        "statusz" => &["statusz"],
        _ => &["proxy"],
    }
}

fn unauthorized() -> Rejection {
    Rejection::new(StatusCode::UNAUTHORIZED, "Unauthorized")
}

pub fn bearer_token(headers: &HeaderMap) -> Option<String> {
    Some(
        headers
            .get(header::AUTHORIZATION)?
            .to_str()
            .ok()?
            .strip_prefix("Bearer ")?
            .trim()
            .to_owned(),
    )
}

impl Authorizer {
    pub fn new(client: Client, node: &str) -> Self {
        Self { client, node: node.to_owned(), cache: Mutex::default() }
    }

    /// Authenticates and authorizes a request. The bearer token is used only without a client
    /// certificate.
    pub(super) async fn authorize(
        &self,
        client_subject: Option<&Subject>,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<(), Rejection> {
        let credential = match client_subject {
            Some(subject) if subject.is_master() => return Ok(()),
            Some(subject) => Credential::Certificate(subject.clone()),
            None => Credential::Token(bearer_token(headers).ok_or_else(unauthorized)?),
        };
        let key = (credential, verb(method), subresources(path));
        let now = Instant::now();
        if let Some(cached) = self.cache.lock().get(&key)
            && now.duration_since(cached.decided_at) < CACHE_TTL
        {
            return cached.result.clone();
        }
        let decision = match self.review(&key).await {
            Ok(decision) => decision,
            Err(error) => {
                tracing::warn!(%error, "cannot authorize a request with the API server");
                return Err(Rejection::new(StatusCode::SERVICE_UNAVAILABLE, "Authorization error"));
            }
        };
        let mut cache = self.cache.lock();
        cache.retain(|_, cached| now.duration_since(cached.decided_at) < CACHE_TTL);
        if cache.len() < CACHE_MAX {
            cache.insert(key, CachedDecision { decided_at: now, result: decision.clone() });
        }
        decision
    }

    /// Waits until a token is invalid or cannot be verified, and then forgets the decisions about
    /// it.
    pub async fn wait_until_invalid(&self, token: String) {
        let credential = Credential::Token(token);
        let mut deadline = tokio::time::Instant::now() + UNVERIFIED_MAX;
        loop {
            let review = async {
                tokio::time::sleep(REVIEW_INTERVAL.mul_f64(rand::random_range(0.8..1.2))).await;
                self.authenticate(&credential).await
            };
            match tokio::time::timeout_at(deadline, review).await {
                Ok(Ok(Some(_))) => deadline = tokio::time::Instant::now() + UNVERIFIED_MAX,
                Ok(Err(error)) => tracing::debug!(%error, "cannot review the token of a stream"),
                Ok(Ok(None)) | Err(_) => break,
            }
        }
        self.cache.lock().retain(|(cached, ..), _| *cached != credential);
    }

    /// The credential's UserInfo; `None` for an invalid token.
    async fn authenticate(&self, credential: &Credential) -> Result<Option<Value>, Error> {
        match credential {
            Credential::Certificate(Subject { name, groups }) => {
                let groups: Vec<&str> =
                    groups.iter().map(String::as_str).chain([AUTHENTICATED]).collect();
                Ok(Some(json!({ "username": name, "groups": groups })))
            }
            Credential::Token(token) => {
                let review = json!({
                    "apiVersion": "authentication.k8s.io/v1",
                    "kind": "TokenReview",
                    "spec": { "token": token },
                });
                let status =
                    self.post("/apis/authentication.k8s.io/v1/tokenreviews", &review).await?;
                Ok((status.authenticated == Some(true)).then_some(status.user))
            }
        }
    }

    async fn review(
        &self,
        (credential, verb, subresources): &AccessRequest,
    ) -> Result<Result<(), Rejection>, Error> {
        let Some(user) = self.authenticate(credential).await? else {
            return Ok(Err(unauthorized()));
        };
        for subresource in *subresources {
            let review = json!({
                "apiVersion": "authorization.k8s.io/v1",
                "kind": "SubjectAccessReview",
                "spec": {
                    "user": user["username"],
                    "uid": user["uid"],
                    "groups": user["groups"],
                    "extra": user["extra"],
                    "resourceAttributes": {
                        "verb": verb,
                        "version": "v1",
                        "resource": "nodes",
                        "subresource": subresource,
                        "name": self.node,
                    },
                },
            });
            let status =
                self.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", &review).await?;
            if status.allowed == Some(true) {
                return Ok(Ok(()));
            }
        }
        let name = user["username"].as_str().unwrap_or_default();
        let subresource_list = subresources.join(" ");
        let message = format!(
            "Forbidden (user={name}, verb={verb}, resource=nodes, \
             subresource(s)=[{subresource_list}])"
        );
        Ok(Err(Rejection::new(StatusCode::FORBIDDEN, message)))
    }

    async fn post(&self, path: &str, body: &Value) -> Result<ReviewStatus, Error> {
        let body = body.to_string().into();
        let response =
            self.client.request(Method::POST, path.to_owned(), "application/json", body).await?;
        // An unparsable response denies access.
        Ok(serde_json::from_slice::<Review>(&response).unwrap_or_default().status)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use async_trait::async_trait;
    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use kontiki_client::transport::{ResponseBody, Transport};

    use super::*;

    /// A fake API server that rejects all tokens and allows the group `monitors` to read metrics.
    struct Monitors;

    #[async_trait]
    impl Transport for Monitors {
        async fn send(
            &self,
            request: http::Request<Bytes>,
        ) -> Result<http::Response<ResponseBody>, Error> {
            let review: Value = serde_json::from_slice(request.body()).unwrap();
            let spec = &review["spec"];
            let allowed = spec["groups"] == json!(["monitors", "system:authenticated"])
                && spec["resourceAttributes"]["subresource"] == "metrics";
            let body = Bytes::from(json!({"status": {"allowed": allowed}}).to_string());
            Ok(http::Response::new(Full::new(body).map_err(Into::into).boxed_unsync()))
        }
    }

    #[tokio::test]
    async fn client_certificate_is_authorized_by_subject_access_review() {
        let authorizer = Authorizer::new(Client::new(Arc::new(Monitors), "test"), "a");
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, "Bearer nobody".parse().unwrap());
        for (name, group, path, expected_status) in [
            ("scraper", "monitors", "/metrics", None),
            ("scraper", "monitors", "/exec/n/p/c", Some(StatusCode::FORBIDDEN)),
            ("scraper", "others", "/metrics", Some(StatusCode::FORBIDDEN)),
            (API_SERVER, "others", "/exec/n/p/c", Some(StatusCode::FORBIDDEN)),
            ("admin", MASTERS, "/exec/n/p/c", None),
        ] {
            let subject = Subject { name: name.to_owned(), groups: vec![group.to_owned()] };
            let decision = authorizer.authorize(Some(&subject), &Method::GET, path, &headers).await;
            assert_eq!(
                decision.err().map(|rejection| rejection.status),
                expected_status,
                "{name} of {group} at {path}"
            );
        }
        assert_eq!(
            authorizer.authorize(None, &Method::GET, "/metrics", &headers).await,
            Err(unauthorized())
        );
    }

    /// A fake API server that responds to every TokenReview with this HTTP code and verdict.
    struct Reviews(u16, bool);

    #[async_trait]
    impl Transport for Reviews {
        async fn send(
            &self,
            _: http::Request<Bytes>,
        ) -> Result<http::Response<ResponseBody>, Error> {
            let body = Bytes::from(json!({"status": {"authenticated": self.1}}).to_string());
            Ok(http::Response::builder()
                .status(self.0)
                .body(Full::new(body).map_err(Into::into).boxed_unsync())
                .unwrap())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stream_ends_when_its_token_is_rejected_or_stays_unverified() {
        for (reviews, within, ends) in [
            (Reviews(201, true), 10 * UNVERIFIED_MAX, false),
            (Reviews(201, false), 2 * REVIEW_INTERVAL, true),
            (Reviews(503, false), UNVERIFIED_MAX / 2, false),
            (Reviews(503, false), 2 * UNVERIFIED_MAX, true),
        ] {
            let authorizer = Authorizer::new(Client::new(Arc::new(reviews), "test"), "a");
            assert_eq!(
                tokio::time::timeout(within, authorizer.wait_until_invalid("token".to_owned()))
                    .await
                    .is_ok(),
                ends,
                "{within:?}"
            );
        }
    }

    #[test]
    fn paths_map_to_node_subresources() {
        let cases: [(&str, &[&str]); 6] = [
            ("/flagz", &["configz"]),
            ("/metrics/resource", &["metrics"]),
            ("/healthz", &["healthz", "proxy"]),
            ("/pods", &["pods", "proxy"]),
            ("/exec/n/p/c", &["proxy"]),
            ("/containerLogs/n/p/c", &["proxy"]),
        ];
        for (path, expected) in cases {
            assert_eq!(subresources(path), expected, "{path}");
        }
        assert_eq!((verb(&Method::GET), verb(&Method::POST)), ("get", "create"));
    }
}
