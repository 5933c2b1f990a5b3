//! One server with static tokens and an audit log, and plain REST and gRPC clients that neither
//! retry nor fail over.

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, Response, request::Builder};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use kontiki_chaos_tests::{
    cluster::eventually,
    host::{Host, WAIT_TIMEOUT},
    machine::Machine,
};
use kontiki_proto::api::{self as pb, pods_client::PodsClient, resources_client::ResourcesClient};
use prost::Message;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Value, json};
use tonic::transport::{Certificate, Channel, ClientTlsConfig};

/// Each user's token is the user's name. `ann` has only the rights that a test grants.
const TOKENS: &str = "admin,admin,1,system:masters\nann,ann,2\njailed,jailed,3\n";
const AUDIT_POLICY: &str = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: \
                            [RequestReceived], rules: [{level: Request, users: [admin, ann, \
                            jailed, 'system:anonymous']}]}";
const USER_AGENT: &str = "test/1";

pub struct Server {
    url: String,
    http: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    channel: Channel,
    audit_log: PathBuf,
}

/// Starts a server on a machine, with extra flags, and runs a test against it.
pub fn run(
    host: &Host,
    machine: &mut Machine<'_>,
    flags: &str,
    test: impl AsyncFnOnce(&Server, &mut Machine<'_>) -> Result<()>,
) -> Result<()> {
    let tokens = host.write("tokens.csv", TOKENS)?;
    let policy = host.write("audit.yaml", AUDIT_POLICY)?;
    let audit_log = host.directory().join("audit.log");
    machine.start(&format!(
        "server --cluster-init --token-auth-file {} --audit-policy-file {} --audit-log-path {} \
         {flags}",
        tokens.display(),
        policy.display(),
        audit_log.display()
    ))?;
    let started = eventually(WAIT_TIMEOUT, "the server is ready", || {
        Ok(machine.log().contains("  kontiki agent").then_some(()))
    });
    started.with_context(|| machine.log())?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let server = Server::connect(machine, audit_log).await?;
        tokio::time::timeout(3 * WAIT_TIMEOUT, Box::pin(test(&server, machine)))
            .await
            .context("the test hangs")?
    })
}

impl Server {
    async fn connect(machine: &Machine<'_>, audit_log: PathBuf) -> Result<Self> {
        let ca = fs::read(machine.data("server/pki/ca.crt"))?;
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(&ca)?)?;
        let tls = rustls::ClientConfig::builder_with_provider(Arc::new(
            rustls::crypto::ring::default_provider(),
        ))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
        let connector =
            HttpsConnectorBuilder::new().with_tls_config(tls).https_only().enable_http2().build();
        let endpoint = Channel::from_shared(machine.url())?.user_agent(USER_AGENT)?;
        let channel = endpoint
            .tls_config(ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)))?
            .connect()
            .await?;
        Ok(Self {
            url: machine.url(),
            http: Client::builder(TokioExecutor::new()).build(connector),
            channel,
            audit_log,
        })
    }

    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    pub fn resources(&self) -> ResourcesClient<Channel> {
        ResourcesClient::new(self.channel())
    }

    pub fn pods(&self) -> PodsClient<Channel> {
        PodsClient::new(self.channel())
    }

    /// Returns an HTTP request builder. See [`credentials`] for `user`.
    pub fn http(&self, user: &str, method: Method, path: &str) -> Builder {
        let request = http::Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url))
            .header("user-agent", USER_AGENT);
        credentials(user)
            .into_iter()
            .fold(request, |request, (name, value)| request.header(name, value))
    }

    pub async fn send(
        &self,
        request: Builder,
        body: impl Into<Bytes>,
    ) -> Result<Response<Incoming>> {
        Ok(self.http.request(request.body(Full::new(body.into()))?).await?)
    }

    /// The body of a successful REST GET by the administrator.
    pub async fn get(&self, path: &str, accept: &str) -> Result<Bytes> {
        let (head, body) = self
            .send(self.http("admin", Method::GET, path).header("accept", accept), "")
            .await?
            .into_parts();
        let body = body.collect().await?.to_bytes();
        ensure!(head.status.is_success(), "GET {path}: {}", String::from_utf8_lossy(&body));
        Ok(body)
    }

    pub async fn get_json(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_slice(&self.get(path, "application/json").await?)?)
    }

    /// Applies objects as the administrator.
    pub async fn apply(&self, objects: impl IntoIterator<Item = Value>) -> Result<()> {
        for object in objects {
            self.resources()
                .apply(request("admin", apply_request(&object)))
                .await
                .with_context(|| object.to_string())?;
        }
        Ok(())
    }

    /// Creates a namespace, and waits until pods can be created in it.
    pub async fn create_namespace(&self, name: &str) -> Result<()> {
        self.apply([
            json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } }),
        ])
        .await?;
        let path = format!("/api/v1/namespaces/{name}/serviceaccounts/default");
        wait("the default ServiceAccount exists", async || self.get_json(&path).await.map(drop))
            .await
    }

    /// Waits for the final audit event of a request.
    pub async fn audit_event(&self, id: &str) -> Result<Value> {
        let needle = format!("\"auditID\":\"{id}\"");
        wait(&format!("request {id} is audited"), async || {
            let log = fs::read_to_string(&self.audit_log)?;
            let line = log
                .lines()
                .find(|line| line.contains(&needle) && line.contains("\"ResponseComplete\""));
            Ok(serde_json::from_str(line.context("no event")?)?)
        })
        .await
    }
}

/// Returns the authentication headers for `user`: `NAME`, `NAME as OTHER` to impersonate, or an
/// empty string for the anonymous user.
fn credentials(user: &str) -> Vec<(&'static str, String)> {
    match user.split_once(" as ") {
        Some((user, other)) => vec![
            ("authorization", format!("Bearer {user}")),
            ("impersonate-user", other.to_owned()),
        ],
        None if user.is_empty() => Vec::new(),
        None => vec![("authorization", format!("Bearer {user}"))],
    }
}

/// A gRPC request. See [`credentials`] for `user`.
pub fn request<T>(user: &str, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    for (name, value) in credentials(user) {
        value
            .parse()
            .into_iter()
            .for_each(|value| drop(request.metadata_mut().insert(name, value)));
    }
    request
}

/// A gRPC request with an audit ID.
pub fn audited<T>(user: &str, id: &str, message: T) -> tonic::Request<T> {
    let mut request = request(user, message);
    id.parse().into_iter().for_each(|id| drop(request.metadata_mut().insert("audit-id", id)));
    request
}

/// Parses `[GROUP/]VERSION PLURAL[/SUBRESOURCE]`.
pub fn resource(text: &str, namespace: &str) -> pb::Resource {
    let (api_version, path) = text.split_once(' ').unwrap_or_default();
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let (resource, subresource) = path.split_once('/').unwrap_or((path, ""));
    let [group, version, resource, namespace, subresource] =
        [group, version, resource, namespace, subresource].map(String::from);
    pb::Resource { group, version, resource, namespace, subresource }
}

pub fn json_object(object: &Value) -> pb::Object {
    pb::Object { json: object.to_string().into(), ..Default::default() }
}

/// Builds an apply request without a `resource` field, so that the server infers the resource from
/// the object.
pub fn apply_request(object: &Value) -> pb::ApplyRequest {
    let options = pb::WriteOptions { field_manager: "test".into(), ..Default::default() };
    pb::ApplyRequest {
        object: Some(json_object(object)),
        options: Some(options),
        ..Default::default()
    }
}

/// The Kubernetes Status in an error's details.
pub fn kubernetes_status(details: &pb::ErrorDetails) -> Result<Value> {
    let detail = details.details.first().with_context(|| format!("no details: {details:?}"))?;
    ensure!(detail.type_url == "type.googleapis.com/kontiki.api.v1.KubernetesStatus", "{detail:?}");
    Ok(serde_json::from_slice(&pb::KubernetesStatus::decode(detail.value.clone())?.json)?)
}

/// Checks that a call has failed with a code, a message that contains `text`, and a Kubernetes
/// Status.
pub fn fails<T>(result: Result<T, tonic::Status>, code: tonic::Code, text: &str) -> Result<()> {
    let error =
        result.err().with_context(|| format!("succeeded instead of failing with {text:?}"))?;
    ensure!(
        error.code() == code && error.message().contains(text),
        "expected {code:?} {text:?}: {error}"
    );
    kubernetes_status(&pb::ErrorDetails::decode(error.details())?)
        .with_context(|| error.to_string())
        .map(drop)
}

/// Retries `check` until it succeeds.
pub async fn wait<T>(description: &str, mut check: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let end = tokio::time::Instant::now() + WAIT_TIMEOUT;
    loop {
        match check().await {
            Ok(value) => return Ok(value),
            Err(error) if tokio::time::Instant::now() > end => {
                return Err(error.context(format!("timed out until {description}")));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}
