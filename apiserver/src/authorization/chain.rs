//! The authorizer chain: the built-in authorizers (Node and RBAC) and webhooks, evaluated in order.
//!
//! In: the order, from flags or from a file. Out: the current chain. A changed file is reloaded; if
//! it is invalid, the previous chain is kept. The first authorizer decides, unless it has no
//! opinion and defers to the next.

use std::{path::PathBuf, sync::Arc, time::Duration};

use jiff::Timestamp;
use kontiki_store::tls::stamp;
use parking_lot::RwLock;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use super::{
    Attributes, Authorizer, Decision, Failure,
    authorizer::BuiltInAuthorizers,
    configuration,
    metrics::Metrics,
    webhook::{self, Webhook},
};
use crate::{auth::UserInfo, lasting_failures, metrics::reloads::hash};

/// Interval at which the file is polled for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// One entry of the authorizer chain.
#[derive(Clone, Debug)]
pub enum AuthorizerConfig {
    /// The Node authorizer.
    Node,
    /// RBAC.
    Rbac,
    Webhook(webhook::Settings),
}

/// Configuration of the authorizer chain.
#[derive(Clone, Debug)]
pub struct AuthorizationConfig {
    /// The authorizers, in evaluation order.
    pub order: Vec<AuthorizerConfig>,
    /// Path and contents of the configuration file, if one is used.
    pub file: Option<(PathBuf, Vec<u8>)>,
}

impl Default for AuthorizationConfig {
    fn default() -> Self {
        Self { order: vec![AuthorizerConfig::Node, AuthorizerConfig::Rbac], file: None }
    }
}

impl AuthorizationConfig {
    /// The enabled built-in authorizers.
    #[must_use]
    pub fn built_in_authorizers(&self) -> BuiltInAuthorizers {
        built_in_authorizers(&self.order)
    }
}

fn built_in_authorizers(order: &[AuthorizerConfig]) -> BuiltInAuthorizers {
    BuiltInAuthorizers {
        node: order.iter().any(|authorizer| matches!(authorizer, AuthorizerConfig::Node)),
        rbac: order.iter().any(|authorizer| matches!(authorizer, AuthorizerConfig::Rbac)),
    }
}

/// A step of the chain. Adjacent built-in authorizers are merged into one step.
pub enum Step {
    /// Built-in authorizers.
    BuiltIn(BuiltInAuthorizers),
    Webhook(Box<Webhook>),
}

/// The active chain, which a reload replaces.
pub struct AuthorizerChain {
    steps: RwLock<Arc<[Step]>>,
    metrics: Metrics,
}

impl AuthorizerChain {
    /// Builds the initial chain and polls its configuration file for changes. `server` identifies
    /// this server in metrics.
    #[must_use]
    pub fn start(
        config: &AuthorizationConfig,
        server: &str,
        registry: &mut Registry,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        let metrics = Metrics::new(server);
        metrics.register(registry);
        let chain =
            Arc::new(Self { steps: RwLock::new(build_steps(&config.order, &metrics)), metrics });
        if let Some((path, text)) = config.file.clone() {
            chain.metrics.reloads.set_active_hash(&hash(&text));
            let file = WatchedFile { path, text, built_in: config.built_in_authorizers() };
            tokio::spawn(poll_file(file, Arc::clone(&chain), shutdown));
        }
        chain
    }

    /// Returns the current steps.
    pub fn steps(&self) -> Arc<[Step]> {
        Arc::clone(&self.steps.read())
    }

    /// Whether the chain contains a webhook.
    pub fn has_webhook(&self) -> bool {
        self.steps.read().iter().any(|step| matches!(step, Step::Webhook(_)))
    }

    /// Fast path: whether the first step is built in and allows the request, so that no other step
    /// is needed.
    pub fn first_step_allows(
        &self,
        authorizer: &Authorizer,
        user: &UserInfo,
        attributes: &Attributes,
    ) -> bool {
        let allows = |step: &Step| match step {
            Step::BuiltIn(enabled) => {
                authorizer.authorize_with(*enabled, user, attributes).is_allowed()
            }
            Step::Webhook(_) => false,
        };
        self.steps.read().first().is_some_and(allows)
    }
}

fn build_steps(order: &[AuthorizerConfig], metrics: &Metrics) -> Arc<[Step]> {
    let mut steps: Vec<Step> = Vec::new();
    for authorizer in order {
        let enabled = match authorizer {
            AuthorizerConfig::Webhook(settings) => {
                steps
                    .push(Step::Webhook(Box::new(Webhook::new(settings.clone(), metrics.clone()))));
                continue;
            }
            built_in => built_in_authorizers(std::slice::from_ref(built_in)),
        };
        match steps.last_mut() {
            Some(Step::BuiltIn(merged)) => {
                merged.node |= enabled.node;
                merged.rbac |= enabled.rbac;
            }
            _ => steps.push(Step::BuiltIn(enabled)),
        }
    }
    steps.into()
}

/// Accumulates the reasons and errors of authorizers that had no opinion.
#[derive(Default)]
pub struct Undecided {
    reasons: Vec<String>,
    errors: Vec<String>,
}

impl Undecided {
    /// Returns an authorizer's decision if it is final; otherwise records its reason or error.
    pub fn record(&mut self, step_decision: Decision) -> Option<Decision> {
        match step_decision {
            Decision::NoOpinion(reason) if reason.is_empty() => {}
            Decision::NoOpinion(reason) => self.reasons.push(reason),
            Decision::Error(failure) if !failure.is_denial => self.errors.push(failure.error),
            decision => return Some(decision),
        }
        None
    }

    /// The result when no authorizer made a final decision.
    pub fn finish(self) -> Decision {
        let reason = self.reasons.join("\n");
        let error = match self.errors.as_slice() {
            [] => return Decision::NoOpinion(reason),
            [message] => message.clone(),
            errors => format!("[{}]", errors.join(", ")),
        };
        Decision::Error(Failure { error, reason, is_denial: false })
    }
}

/// A failure to apply a changed configuration file.
#[derive(Debug, thiserror::Error)]
enum ReloadError {
    #[error(transparent)]
    Read(std::io::Error),
    #[error(transparent)]
    Invalid(#[from] configuration::ConfigError),
    #[error("the Node and RBAC authorizers cannot be added or removed without a restart")]
    BuiltInChanged,
}

/// The configuration file and its last read contents.
struct WatchedFile {
    path: PathBuf,
    text: Vec<u8>,
    built_in: BuiltInAuthorizers,
}

impl WatchedFile {
    /// Reloads the file and applies it if it changed.
    async fn reload(&mut self, chain: &AuthorizerChain, now: Timestamp) -> Result<(), ReloadError> {
        let text = tokio::fs::read(&self.path).await;
        if text.as_ref().is_ok_and(|text| *text == self.text) {
            return Ok(());
        }
        let order = text.map_err(ReloadError::Read).and_then(|text| {
            self.text = text;
            let order = configuration::parse(&self.text)?;
            if built_in_authorizers(&order) == self.built_in {
                Ok(order)
            } else {
                Err(ReloadError::BuiltInChanged)
            }
        });
        chain.metrics.reloads.record_reload(order.is_ok(), now);
        let new_steps = build_steps(&order?, &chain.metrics);
        *chain.steps.write() = new_steps;
        chain.metrics.reloads.set_active_hash(&hash(&self.text));
        Ok(())
    }
}

async fn poll_file(
    mut file: WatchedFile,
    chain: Arc<AuthorizerChain>,
    shutdown: CancellationToken,
) {
    // Always read the file on the first iteration, in case it changed since startup.
    let mut last_stamp = None;
    let mut tracker = lasting_failures::ReloadTracker::default();
    loop {
        let current_stamp = Some(stamp(&file.path));
        if current_stamp != last_stamp {
            last_stamp = current_stamp;
            let previous = file.text.clone();
            let reloaded = file.reload(&chain, Timestamp::now()).await;
            tracker.record(&file.path, file.text != previous, reloaded.as_ref().err());
            if let Err(error) = reloaded {
                let path = file.path.display();
                tracing::error!(
                    %path,
                    error = error.to_string(),
                    "cannot reload the authorization configuration; keeping the previous one",
                );
            }
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(RELOAD_INTERVAL) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use bytes::Bytes;
    use http::{Method, Request};
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        settings::Settings,
        testing::{
            self,
            extension::{Extension, json as json_response},
        },
    };

    /// A webhook that denies Secrets, fails for pods, and has no opinion otherwise.
    async fn fake_webhook(denies_on_failure: bool) -> (Extension, AuthorizerConfig) {
        let webhook =
            Extension::start(&["localhost"], None, |request: Request<Bytes>| async move {
                let review: Value = serde_json::from_slice(request.body()).unwrap();
                match review["spec"]["resourceAttributes"]["resource"].as_str() {
                    Some("pods") => json_response(503, &json!({})),
                    Some("secrets") => json_response(
                        200,
                        &json!({ "status": { "denied": true, "reason": "they are secret" } }),
                    ),
                    _ => json_response(200, &json!({ "status": {} })),
                }
            })
            .await;
        let second = Duration::from_secs(1);
        let settings = webhook::Settings {
            name: "warden".to_owned(),
            server: webhook.kubeconfig_server("/"),
            version: "v1".to_owned(),
            authorized_ttl: second,
            unauthorized_ttl: second,
            timeout: 10 * second,
            denies_on_failure,
            conditions: Vec::new(),
        };
        (webhook, AuthorizerConfig::Webhook(settings))
    }

    #[tokio::test]
    async fn webhook_before_rbac_can_deny_requests_that_rbac_allows() {
        for (denies_on_failure, pods_result) in [(true, 500), (false, 200)] {
            let (_webhook, fake_webhook) = fake_webhook(denies_on_failure).await;
            let config = AuthorizationConfig {
                order: vec![fake_webhook, AuthorizerConfig::Rbac],
                file: None,
            };
            let settings = Settings { authorization: config, ..Settings::default() };
            let handle =
                testing::server_with(crate::service::Options { settings, ..testing::options() })
                    .await;
            let admin = UserInfo::apiserver();
            let ann = UserInfo::authenticated("ann", [""; 0]);
            let group = "/apis/rbac.authorization.k8s.io/v1";
            let rule = json!({ "apiGroups": ["*"], "resources": ["*"], "verbs": ["*"] });
            let role = json!({
                "apiGroup": "rbac.authorization.k8s.io",
                "kind": "ClusterRole",
                "name": "all",
            });
            let subject =
                json!({ "apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "ann" });
            for (kind, object) in [
                ("clusterroles", json!({ "metadata": { "name": "all" }, "rules": [rule] })),
                (
                    "clusterrolebindings",
                    json!({
                        "metadata": { "name": "all" },
                        "roleRef": role,
                        "subjects": [subject],
                    }),
                ),
            ] {
                let (code, body) = testing::call(
                    &handle,
                    &admin,
                    Method::POST,
                    &format!("{group}/{kind}"),
                    &object,
                )
                .await;
                assert_eq!(code, 201, "{body}");
            }
            for (resource, expected) in
                [("configmaps", 200), ("secrets", 403), ("pods", pods_result)]
            {
                let path = format!("/api/v1/{resource}");
                let (code, body) =
                    testing::call(&handle, &ann, Method::GET, &path, &Value::Null).await;
                assert_eq!(code, expected, "{body}");
                assert_eq!(
                    testing::call(&handle, &admin, Method::GET, &path, &Value::Null).await.0,
                    200,
                    "system:masters bypasses the webhook"
                );
            }
            let status = async |resource: &str| {
                let review = json!({
                    "spec": { "resourceAttributes": { "verb": "list", "resource": resource } },
                });
                let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
                testing::call(&handle, &ann, Method::POST, path, &review).await.1["status"].clone()
            };
            let rejected = json!({ "allowed": false, "denied": true, "reason": "they are secret" });
            assert_eq!(status("secrets").await, rejected);
            let pods_result = status("pods").await;
            assert_eq!(
                (pods_result["denied"] == true, pods_result["evaluationError"].is_string()),
                (denies_on_failure, denies_on_failure),
                "{pods_result}"
            );
        }
    }

    #[test]
    fn failure_includes_denial_reasons_of_other_authorizers() {
        let mut undecided = Undecided::default();
        let failure = Failure { error: "no answer".to_owned(), ..Failure::default() };
        for decision in
            [Decision::NoOpinion("no such role".to_owned()), Decision::Error(failure.clone())]
        {
            assert_eq!(undecided.record(decision), None);
        }
        assert_eq!(
            undecided.finish(),
            Decision::Error(Failure { reason: "no such role".to_owned(), ..failure })
        );
    }

    #[tokio::test]
    async fn changed_file_is_reloaded_and_invalid_file_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("authorization.yaml");
        let kubeconfig = directory.path().join("webhook.yaml");
        std::fs::write(&kubeconfig, "clusters: [{cluster: {server: 'http://a.example/x'}}]")
            .unwrap();
        let write = |entries: Value| {
            let kind = ("apiserver.config.k8s.io/v1", "AuthorizationConfiguration");
            let file =
                json!({ "apiVersion": kind.0, "kind": kind.1, "authorizers": entries }).to_string();
            std::fs::write(&path, &file).unwrap();
            file.into_bytes()
        };
        let nodes = json!({ "type": "Node", "name": "node" });
        let roles = json!({ "type": "RBAC", "name": "rbac" });
        let webhook = json!({ "type": "Webhook", "name": "a.example", "webhook": {
            "timeout": "1s", "failurePolicy": "Deny", "subjectAccessReviewVersion": "v1",
            "connectionInfo": { "type": "KubeConfigFile", "kubeConfigFile": kubeconfig },
        } });
        let text = write(json!([nodes, roles]));
        let config =
            AuthorizationConfig { order: configuration::parse(&text).unwrap(), file: None };
        let mut registry = Registry::default();
        let shutdown = CancellationToken::new();
        let chain = AuthorizerChain::start(&config, "a", &mut registry, shutdown);
        let mut watched_file =
            WatchedFile { path: path.clone(), text, built_in: config.built_in_authorizers() };
        write(json!([webhook, nodes, roles]));
        watched_file.reload(&chain, Timestamp::UNIX_EPOCH).await.unwrap();
        assert!(chain.has_webhook());
        for invalid in [json!([nodes]), json!([{ "type": "Other" }])] {
            write(invalid);
            assert!(watched_file.reload(&chain, Timestamp::UNIX_EPOCH).await.is_err());
            assert!(chain.has_webhook());
        }
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for (status, count) in [("success", 1), ("failure", 2)] {
            let line = format!(
                "apiserver_authorization_config_controller_automatic_reloads_total{{status=\"{status}\""
            );
            let found = text.lines().find(|found| found.starts_with(&line));
            assert!(found.is_some_and(|found| found.ends_with(&format!(" {count}"))), "{text}");
        }
    }
}
