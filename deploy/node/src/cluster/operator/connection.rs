//! Finds and reads the operator's kubeconfig, and writes new ones.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use http::HeaderValue;
use kontiki_api::kubeconfig::{self, Kubeconfig, User};
use kontiki_client::{
    Client,
    https::{self, HttpsConfig, HttpsTransport},
    transport::{ResponseBody, Transport},
};
use kontiki_deploy::pki::Pair;
use serde_json::json;

use crate::{client, files};

/// Where a server writes the admin kubeconfig by default.
pub const ADMIN_KUBECONFIG: &str = "/etc/kontiki/admin.kubeconfig";
/// Name of the cluster and the context in generated kubeconfigs.
const NAME: &str = "kontiki";
/// Cluster extension in the admin kubeconfig that lists each server's URL, as a fallback when no server holds the VIP.
const SERVERS_EXTENSION: &str = "kontiki.io/servers";

/// The first existing file of `$KUBECONFIG` if that is set; otherwise [`ADMIN_KUBECONFIG`] if it exists.
#[must_use]
pub fn find_kubeconfig() -> Option<PathBuf> {
    match std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
        Some(list) => std::env::split_paths(&list).find(|path| path.exists()),
        None => Some(PathBuf::from(ADMIN_KUBECONFIG)).filter(|path| path.exists()),
    }
}

/// A cluster, as the current context of a kubeconfig describes it.
pub struct Cluster {
    /// URL of the cluster's API.
    pub url: String,
    /// Whether the current context has the name used in Kontiki's generated kubeconfigs.
    pub is_kontiki: bool,
    /// URLs of the servers when the kubeconfig was written.
    pub known_servers: Vec<String>,
    pub(super) client: Client,
    pub(super) credentials: Credentials,
}

pub(super) struct Credentials {
    pub config: HttpsConfig,
    authorization: Option<HeaderValue>,
}

impl Credentials {
    fn transport_to(&self, servers: Vec<String>) -> Result<Arc<dyn Transport>> {
        let inner = HttpsTransport::new(HttpsConfig { servers, ..self.config.clone() })?;
        Ok(Arc::new(Authorized { inner, header: self.authorization.clone() }))
    }

    fn client_of(&self, servers: Vec<String>) -> Result<Client> {
        Ok(Client::new(self.transport_to(servers)?, &client::user_agent("kontiki")))
    }
}

impl Cluster {
    /// Reads the kubeconfig at `path`. Defaults to the result of [`find_kubeconfig`], or else `~/.kube/config`.
    pub fn open(path: Option<&Path>) -> Result<Self> {
        let in_home = || {
            let is_default = std::env::var_os("KUBECONFIG").is_none_or(|list| list.is_empty());
            Some(std::env::home_dir()?.join(".kube/config")).filter(|path| is_default && path.exists())
        };
        let path = path.map(Path::to_owned).or_else(find_kubeconfig).or_else(in_home).with_context(|| {
            format!("no kubeconfig found: run this on a server, which writes {ADMIN_KUBECONFIG}, or set --kubeconfig")
        })?;
        let text = files::read(&path)?;
        Self::parse(&text, path.parent().unwrap_or(Path::new(""))).with_context(|| path.display().to_string())
    }

    fn parse(text: &[u8], directory: &Path) -> Result<Self> {
        let read = |file: &Path| std::fs::read(directory.join(file));
        let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
        let kubeconfig = Kubeconfig::parse(text)?;
        let ((cluster, user), is_kontiki) = (kubeconfig.resolve()?, kubeconfig.current_context == NAME);
        let is_plain = !cluster.insecure_skip_tls_verify && cluster.proxy_url.is_empty() && cluster.tls_server_name.is_empty();
        ensure!(is_plain, "this command does not support insecure-skip-tls-verify, proxy-url or tls-server-name");
        let ca = cluster.ca_certificates(&read)?.context("the cluster has no certificate-authority")?;
        let authorization = user.authorization(&read)?.map(HeaderValue::try_from).transpose().context("invalid token")?;
        let identity = match (user.certificate(&read)?, user.key(&read)?) {
            (Some(certificate), Some(key)) => Some(https::identity(&String::from_utf8(certificate)?, &String::from_utf8(key)?)?),
            _ if authorization.is_some() => None,
            _ => bail!("the user needs a client certificate or a token; credential plugins are not supported"),
        };
        let config = HttpsConfig { servers: Vec::new(), authority_pem: String::from_utf8(ca)?, identity, token_file: None };
        let credentials = Credentials { config, authorization };
        // The URL may be a VIP that moves during a request. Listing it twice makes the client retry a read once.
        let client = credentials.client_of(vec![cluster.server.clone(); 2])?;
        Ok(Self {
            client,
            known_servers: known_servers(text, &cluster.server).unwrap_or_default(),
            url: cluster.server,
            is_kontiki,
            credentials,
        })
    }

    /// A new connection to the cluster, with the kubeconfig's credentials.
    pub(crate) fn transport(&self) -> Result<Arc<dyn Transport>> {
        self.credentials.transport_to(vec![self.url.clone()])
    }

    /// The CA certificates that verify the API server, PEM.
    pub(crate) fn ca(&self) -> &str {
        &self.credentials.config.authority_pem
    }

    /// Creates a client for the given server URLs with the kubeconfig's credentials.
    pub fn client_of(&self, servers: Vec<String>) -> Result<Client> {
        self.credentials.client_of(servers)
    }
}

/// Adds an `Authorization` header, if there is one, to every request.
struct Authorized {
    inner: HttpsTransport,
    header: Option<HeaderValue>,
}

#[async_trait]
impl Transport for Authorized {
    async fn send(&self, mut request: http::Request<Bytes>) -> Result<http::Response<ResponseBody>, kontiki_client::Error> {
        request.headers_mut().extend(self.header.clone().map(|value| (http::header::AUTHORIZATION, value)));
        self.inner.send(request).await
    }
}

fn known_servers(kubeconfig: &[u8], url: &str) -> Option<Vec<String>> {
    let kubeconfig: serde_json::Value = serde_norway::from_slice(kubeconfig).ok()?;
    let entry = kubeconfig["clusters"].as_array()?.iter().find(|entry| entry["cluster"]["server"] == url)?;
    let extension = entry["cluster"]["extensions"].as_array()?.iter().find(|one| one["name"] == SERVERS_EXTENSION)?;
    serde_json::from_value(extension["extension"]["urls"].clone()).ok()
}

/// A self-contained kubeconfig for one user with a client certificate.
pub(in crate::cluster) fn kubeconfig_text(
    user: &str,
    url: &str,
    servers: &[String],
    ca: &str,
    identity: &Pair,
) -> Result<String> {
    let mut cluster = json!(kubeconfig::Cluster::new(url, ca));
    if !servers.is_empty() {
        cluster["extensions"] = json!([{ "name": SERVERS_EXTENSION, "extension": { "urls": servers } }]);
    }
    Ok(serde_norway::to_string(&json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{ "name": NAME, "cluster": cluster }],
        "users": [{ "name": user, "user": User::with_certificate(&identity.certificate, &identity.key) }],
        "contexts": [{ "name": NAME, "context": { "cluster": NAME, "user": user } }],
        "current-context": NAME,
    }))?)
}
