//! Connects to the cluster of a kubeconfig's current context.

use std::{path::Path, sync::Arc};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use http::HeaderValue;
use kontiki_api::kubeconfig::Kubeconfig;
use kontiki_client::{
    Client,
    grpc::{self, CredentialPlugin},
    https::{self, HttpsConfig, HttpsTransport},
    transport::{ResponseBody, Transport},
};

use crate::{client, files};

pub struct CurrentContext {
    pub name: String,
    /// URL of the cluster's API.
    pub url: String,
    pub config: HttpsConfig,
    authorization: Option<HeaderValue>,
    plugin: Option<Arc<CredentialPlugin>>,
}

impl CurrentContext {
    pub fn read(path: &Path) -> Result<Self> {
        let mut context = Self::parse(&files::read(path)?, path.parent().unwrap_or(Path::new("")))
            .with_context(|| path.display().to_string())?;
        if context.config.identity.is_none() && context.authorization.is_none() {
            let config = grpc::Config::load(Some(path), None)?;
            context.config.identity = config.identity;
            context.plugin = config.credential_plugin;
            ensure!(
                context.plugin.is_some(),
                "{}: the user needs a client certificate, a token or a credential plugin",
                path.display()
            );
        }
        Ok(context)
    }

    fn parse(text: &[u8], directory: &Path) -> Result<Self> {
        let read = |file: &Path| std::fs::read(directory.join(file));
        let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
        let kubeconfig = Kubeconfig::parse(text)?;
        let (cluster, user) = kubeconfig.resolve()?;
        let name = kubeconfig.current_context;
        let is_supported = !cluster.insecure_skip_tls_verify
            && cluster.proxy_url.is_empty()
            && cluster.tls_server_name.is_empty();
        ensure!(
            is_supported,
            "this command does not support insecure-skip-tls-verify, proxy-url or tls-server-name"
        );
        let ca =
            cluster.ca_certificates(&read)?.context("the cluster has no certificate-authority")?;
        let authorization = user
            .authorization(&read)?
            .map(HeaderValue::try_from)
            .transpose()
            .context("invalid token")?;
        let identity = match (user.certificate(&read)?, user.key(&read)?) {
            (Some(certificate), Some(key)) => {
                Some(https::identity(&String::from_utf8(certificate)?, &String::from_utf8(key)?)?)
            }
            _ => None,
        };
        let config = HttpsConfig {
            servers: Vec::new(),
            authority_pem: String::from_utf8(ca)?,
            identity,
            token_file: None,
        };
        Ok(Self { name, url: cluster.server, config, authorization, plugin: None })
    }

    /// A new connection to `servers`, with the context's credentials.
    pub(crate) fn transport(&self, servers: Vec<String>) -> Result<Arc<dyn Transport>> {
        let inner = HttpsTransport::new(HttpsConfig { servers, ..self.config.clone() })?;
        Ok(Arc::new(AuthenticatingTransport {
            inner,
            header: self.authorization.clone(),
            plugin: self.plugin.clone(),
        }))
    }

    pub fn client(&self, servers: Vec<String>) -> Result<Client> {
        Ok(Client::new(self.transport(servers)?, &client::user_agent("kontiki")))
    }
}

/// Adds an `Authorization` header, if there is one, to every request.
struct AuthenticatingTransport {
    inner: HttpsTransport,
    header: Option<HeaderValue>,
    plugin: Option<Arc<CredentialPlugin>>,
}

#[async_trait]
impl Transport for AuthenticatingTransport {
    async fn send(
        &self,
        mut request: http::Request<Bytes>,
    ) -> Result<http::Response<ResponseBody>, kontiki_client::Error> {
        request
            .headers_mut()
            .extend(self.header.clone().map(|value| (http::header::AUTHORIZATION, value)));
        match &self.plugin {
            Some(plugin) => plugin.send(&self.inner, request).await,
            None => self.inner.send(request).await,
        }
    }
}
