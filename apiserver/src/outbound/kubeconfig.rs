//! A client for webhooks that the operator configures with a kubeconfig file instead of registering
//! them through the API.
//!
//! The client is built from the kubeconfig and a function that reads referenced files. It sends
//! JSON requests with a deadline.
//! <https://kubernetes.io/docs/reference/access-authn-authz/webhook/#configuration-file-format>

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, header};
use http_body_util::Full;
use kontiki_api::kubeconfig::{Kubeconfig, ReadFile, User};
use kontiki_backoff::{Backoff, Exponential};
use rustls::ClientConfig;
use serde_json::Value;

use super::{
    BufferedResponse, Connections, Credential, Identity, LoadError, Target, proxy,
    reload::Reloading, tls,
};

/// Maximum number of attempts for a request that is retried.
const ATTEMPTS: u32 = 5;
/// Initial retry backoff. It grows by a factor of 1.5 per retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);

/// kube-apiserver's backoff between calls of a webhook. The number of attempts bounds it.
pub(crate) fn webhook_backoff(initial: Duration) -> Backoff {
    Exponential { initial, max: Duration::MAX, growth_percent: 150 }.start()
}

/// A webhook server and its connection pool.
#[derive(Clone, Debug)]
pub struct Server {
    endpoint: Reloading<Endpoint>,
    connections: Arc<Connections>,
}

/// Address, TLS settings and credentials, loaded from the kubeconfig and its referenced files.
struct Endpoint {
    target: Target,
    /// `None` for plain HTTP.
    tls: Option<Arc<ClientConfig>>,
    credential: Credential,
}

impl Server {
    /// Parses a kubeconfig. `read` loads each referenced file and receives the path exactly as
    /// written in the kubeconfig.
    pub fn parse(
        text: &[u8],
        read: impl Fn(&Path) -> io::Result<Vec<u8>> + Send + Sync + 'static,
    ) -> Result<Self, LoadError> {
        let text = text.to_vec();
        Ok(Self {
            endpoint: Reloading::new(move || Endpoint::parse(&text, &read))?,
            connections: Arc::default(),
        })
    }

    /// Reads a kubeconfig file. Relative paths are resolved against the file's directory.
    pub fn load(path: &Path) -> Result<Self, LoadError> {
        let text = std::fs::read(path).map_err(LoadError::Read)?;
        let directory = path.parent().unwrap_or(Path::new("")).to_owned();
        Self::parse(&text, move |file| std::fs::read(directory.join(file)))
    }

    /// Posts JSON and returns the parsed response body, or null if the body is not JSON.
    pub async fn post(&self, body: &Value, timeout: Duration) -> anyhow::Result<Value> {
        self.exchange(body, tokio::time::Instant::now() + timeout)
            .await
            .map_err(|failure| failure.error)
    }

    /// Like [`Self::post`], but retries temporary failures with backoff.
    pub async fn post_with_retries(
        &self,
        body: &Value,
        timeout: Duration,
    ) -> Result<Value, RequestError> {
        let deadline = tokio::time::Instant::now() + timeout;
        let mut backoff = webhook_backoff(INITIAL_BACKOFF);
        for _ in 1..ATTEMPTS {
            let delay = backoff.next_delay();
            match self.exchange(body, deadline).await {
                Err(failure)
                    if failure.is_temporary && tokio::time::Instant::now() + delay < deadline => {}
                result => return result,
            }
            tokio::time::sleep(delay.mul_f64(rand::random_range(1.0..1.2))).await;
        }
        self.exchange(body, deadline).await
    }

    async fn exchange(
        &self,
        body: &Value,
        deadline: tokio::time::Instant,
    ) -> Result<Value, RequestError> {
        let endpoint = self.endpoint.at(Instant::now());
        let target = &endpoint.target;
        let request = if endpoint.tls.is_some() {
            Request::builder().uri(&target.path)
        } else {
            proxy::plain_request(target)
        };
        let mut request = request.method(Method::POST);
        request = request
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::ACCEPT, "application/json");
        request = request.header(header::HOST, target.host_header()?);
        if let Some(authorization) = &endpoint.credential.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let request =
            request.body(Full::new(Bytes::from(body.to_string()))).map_err(anyhow::Error::new)?;
        let addresses = vec![target.authority()];
        let exchange = self.connections.send(
            addresses,
            target,
            endpoint.credential.identity.as_ref(),
            || Ok(endpoint.tls.clone()),
            request,
            deadline,
        );
        let result = tokio::time::timeout_at(deadline, exchange).await;
        let BufferedResponse { code, headers, body } =
            result.unwrap_or_else(|_| Err(anyhow!("context deadline exceeded")))?;
        if !code.is_success() {
            let error =
                anyhow!("the server returned {code}: {}", String::from_utf8_lossy(&body).trim());
            let is_temporary = matches!(code.as_u16(), 429 | 500 | 504)
                || headers.contains_key(header::RETRY_AFTER);
            return Err(RequestError { error, code: Some(code), is_temporary });
        }
        Ok(serde_json::from_slice(&body).unwrap_or_default())
    }
}

/// A failed request.
pub struct RequestError {
    pub error: anyhow::Error,
    /// `None` if there was no response.
    pub code: Option<http::StatusCode>,
    /// Whether a retry may succeed.
    is_temporary: bool,
}

impl From<anyhow::Error> for RequestError {
    fn from(error: anyhow::Error) -> Self {
        Self { error, code: None, is_temporary: false }
    }
}

impl Endpoint {
    fn parse(text: &[u8], read: &impl Fn(&Path) -> io::Result<Vec<u8>>) -> Result<Self, LoadError> {
        let (cluster, user) = Kubeconfig::parse(text)
            .and_then(|config| config.resolve())
            .map_err(LoadError::Kubeconfig)?;
        let url = url::Url::parse(&cluster.server)
            .map_err(|error| LoadError::InvalidServerUrl { url: cluster.server.clone(), error })?;
        let ca_bundle = cluster.ca_certificates(read).map_err(LoadError::Kubeconfig)?;
        let config = serde_json::json!({ "url": cluster.server });
        let mut target = Target::from_client_config(&config)?;
        target.insecure = cluster.insecure_skip_tls_verify;
        target.proxy = cluster.proxy_url;
        target.server_name = cluster.tls_server_name;
        if !target.proxy.is_empty() && proxy::from_kubeconfig(&target).is_none() {
            return Err(LoadError::InvalidProxyUrl);
        }
        let credential = credential(&user, read)?;
        let identity = credential.identity.as_ref().map(Identity::resolver).transpose()?;
        let trust = match &ca_bundle {
            _ if target.insecure => tls::Trust::Insecure,
            Some(ca_bundle) => tls::Trust::CaBundle(ca_bundle),
            None => tls::Trust::SystemRoots,
        };
        let tls = match url.scheme() {
            "http" => None,
            _ => Some(tls::config(trust, identity)?),
        };
        // A plain HTTP target has no TLS configuration with which to verify an HTTPS proxy.
        target.ca_bundle = ca_bundle.unwrap_or_default();
        Ok(Self { target, tls, credential })
    }
}

/// The user entries of a kubeconfig.
pub(super) struct Users {
    pub(super) by_name: BTreeMap<String, Credential>,
    /// The name of the current context's user.
    pub(super) current: Option<String>,
}

/// Loads the credentials of every user of a kubeconfig.
pub(super) fn load_users(
    text: &[u8],
    read: &impl Fn(&Path) -> io::Result<Vec<u8>>,
) -> Result<Users, LoadError> {
    let config = Kubeconfig::parse(text).map_err(LoadError::Kubeconfig)?;
    let current = config.context().map(|context| context.user.clone());
    let users =
        config.users.into_iter().map(|named| Ok((named.name, credential(&named.user, read)?)));
    Ok(Users { by_name: users.collect::<Result<_, LoadError>>()?, current })
}

fn credential(user: &User, read: ReadFile<'_>) -> Result<Credential, LoadError> {
    let authorization = user.authorization(read).map_err(LoadError::Kubeconfig)?;
    let authorization = authorization
        .map(HeaderValue::try_from)
        .transpose()
        .map_err(LoadError::InvalidAuthorization)?;
    let certificate = user.certificate(read).map_err(LoadError::Kubeconfig)?;
    let key = user.key(read).map_err(LoadError::Kubeconfig)?;
    let identity = certificate.zip(key).map(|(certificate, key)| Identity { certificate, key });
    Ok(Credential { authorization, identity })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::testing::extension::{Extension, json as answer_json};

    #[test]
    fn current_context_selects_cluster_and_user() {
        let text = "{current-context: b, contexts: [{name: b, context: {cluster: two, user: \
                    me}}], clusters: [{name: one, cluster: {server: 'https://one'}}, {name: two, \
                    cluster: {server: 'http://two:81/x', certificate-authority: ca}}],users: \
                    [{name: me, user: {token: t}}]}";
        let endpoint = Endpoint::parse(text.as_bytes(), &|_: &Path| Ok(Vec::new())).unwrap();
        assert_eq!(
            (endpoint.target.host.as_str(), endpoint.target.port, endpoint.target.path.as_str()),
            ("two", 81, "/x")
        );
        assert!(endpoint.tls.is_none() && endpoint.credential.authorization.unwrap() == "Bearer t");
        let missing = Server::parse(text.as_bytes(), |_| Err(io::ErrorKind::NotFound.into()))
            .unwrap_err()
            .to_string();
        assert!(missing.starts_with("ca: "), "{missing}");
        assert_eq!(
            Server::parse(b"{}", |_| Ok(Vec::new())).unwrap_err().to_string(),
            "the kubeconfig selects no cluster"
        );
    }

    #[tokio::test]
    async fn only_temporary_failures_are_retried() {
        for (code, expected) in [(500, 2), (503, 1)] {
            let calls = Arc::new(AtomicUsize::new(0));
            let count = Arc::clone(&calls);
            let webhook = Extension::start(&["localhost"], None, move |_| {
                let is_first = count.fetch_add(1, Ordering::SeqCst) == 0;
                async move { answer_json(if is_first { code } else { 200 }, &serde_json::json!({})) }
            });
            let response = webhook
                .await
                .kubeconfig_server("/")
                .post_with_retries(&Value::Null, Duration::from_secs(60))
                .await;
            assert_eq!(
                (response.is_ok(), calls.load(Ordering::SeqCst)),
                (expected == 2, expected),
                "{code}"
            );
        }
    }

    #[tokio::test]
    async fn tls_server_name_overrides_the_verified_host_name() {
        let webhook = Extension::start(&["webhook.example"], None, |_| async {
            answer_json(200, &serde_json::json!({}))
        })
        .await;
        let config = webhook.client_config("/");
        for (name, is_trusted) in [("webhook.example", true), ("", false)] {
            let cluster = serde_json::json!({
                "server": config["url"],
                "certificate-authority-data": config["caBundle"],
                "tls-server-name": name,
            });
            let kubeconfig =
                serde_json::json!({ "clusters": [{ "cluster": cluster }] }).to_string();
            let server = Server::parse(kubeconfig.as_bytes(), |_| Ok(Vec::new())).unwrap();
            let response = server.post(&Value::Null, Duration::from_secs(60)).await;
            assert_eq!(response.is_ok(), is_trusted, "{name}: {response:?}");
        }
    }
}
