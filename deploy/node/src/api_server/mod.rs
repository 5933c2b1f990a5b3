//! An API server, either inside a [`crate::server`] or standalone on an external store.
//!
//! Startup has two steps: `prepare` reads the configuration files, so that an invalid file is
//! reported before anything runs, and `start` starts the server.

mod options;
mod signing_keys;

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use kontiki_apiserver::{
    Settings,
    aggregation::Trust,
    audit,
    auth::{
        FrontProxy,
        certificate::{CaFiles, ReloadingTls, ServingOptions, SniCertificate, SniResolver},
        keys::Keys,
        signer::Signer,
    },
    bootstrap, encryption,
    kubelet::KubeletClient,
    outbound, server, service,
};
use kontiki_metrics::process;
use kontiki_store::{ClientFiles, Remote, kv::Kv};
use prometheus_client::registry::Registry;
use rustls::client::ResolvesClientCert;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub use self::options::{
    Audit, AuditPolicy, EncryptionConfigFile, FrontProxyOptions, Options, Signing,
};
use crate::{
    files::{CertKeyPaths, read, reloading_certificate},
    systemd,
};

/// How long a stopping server may take to remove itself from the `kubernetes` Service's endpoints.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a standalone API server on the etcd-compatible store at `endpoints` until `cancel`.
pub async fn run(
    options: Options,
    endpoints: &[String],
    store_tls: &ClientFiles,
    cancel: CancellationToken,
) -> Result<()> {
    let server = options.prepare()?;
    let store = Remote::new(endpoints, store_tls).context("--etcd-servers")?;
    server.start(Arc::new(store), Registry::default(), &cancel).await?.serve(&cancel).await
}

/// An API server whose files have been read.
pub(crate) struct PreparedApiServer {
    options: Options,
    tls: Arc<ReloadingTls>,
    /// `None` with an external signer.
    keys: Option<Keys>,
    trust: Trust,
    kubelet: KubeletClient,
    policy: Option<audit::Policy>,
}

fn client_cert_resolver(pair: &CertKeyPaths) -> Result<Arc<dyn ResolvesClientCert>> {
    Ok(reloading_certificate(pair)?)
}

/// Connects to an external signer, and caps the token lifetime at the maximum that the signer
/// supports.
async fn external_keys(
    socket: &Path,
    settings: &mut Settings,
    metrics: &mut Registry,
    cancel: &CancellationToken,
) -> Result<Keys> {
    let signer = Arc::new(Signer::new(socket));
    let signer_max = signer
        .initialize(metrics)
        .await
        .map_err(anyhow::Error::msg)
        .context("while setting up external-jwt-signer")?;
    let configured_max = settings.token_lifetime_max;
    if configured_max > signer_max {
        anyhow::bail!(
            "service-account-max-token-expiration cannot be set longer than the token expiration \
             supported by service-account-signing-endpoint: {configured_max:?} > {signer_max:?}"
        );
    }
    settings.token_lifetime_max =
        if configured_max.is_zero() { signer_max } else { configured_max };
    settings.extended_token_lifetime =
        settings.extended_token_lifetime.map(|life| life.min(signer_max));
    tokio::spawn(Arc::clone(&signer).refresh_keys(cancel.clone()));
    Ok(Keys::from_signer(signer))
}

impl Options {
    pub(crate) fn prepare(self) -> Result<PreparedApiServer> {
        let keys = match &self.signing {
            Signing::Local { key, verification_keys } => {
                Some(signing_keys::load(key.clone(), verification_keys.clone())?)
            }
            Signing::External(_) => None,
        };
        let client_ca_pem = self.client_ca.as_deref().map(read).transpose()?.unwrap_or_default();
        let front_proxy =
            self.front_proxy.as_ref().map(|FrontProxyOptions { ca, allowed_names, headers }| {
                let ca_pem = String::from_utf8(read(ca)?).context("front-proxy CA")?;
                anyhow::Ok(Arc::new(FrontProxy {
                    ca_bundle: ca_pem,
                    allowed_names: allowed_names.clone(),
                    headers: headers.clone(),
                }))
            });
        let front_proxy = front_proxy.transpose()?;
        let sni_certificates = self.named_certificates.iter();
        let sni_certificates = sni_certificates.map(|(pair, names)| {
            anyhow::Ok(SniCertificate {
                identity: reloading_certificate(pair)?,
                names: names.clone(),
            })
        });
        let resolver = SniResolver {
            default: reloading_certificate(&self.certificate)?,
            named: sni_certificates.collect::<Result<_>>()?,
        };
        let proxies =
            self.front_proxy.as_ref().map(|proxy| proxy.ca.clone()).zip(front_proxy.clone());
        let ca_files = CaFiles { client_ca: self.client_ca.clone(), front_proxy: proxies };
        let only_tls13 = self.settings.only_tls13;
        let cipher_suites = self.settings.cipher_suites.clone();
        let tls = ReloadingTls::new(
            ca_files,
            ServingOptions { resolver: Arc::new(resolver), only_tls13, cipher_suites },
        )
        .context("configure the API server's TLS")?;
        let trust = Trust {
            client_ca: String::from_utf8(client_ca_pem).context("client CA")?,
            identity: self.proxy_client.as_ref().map(client_cert_resolver).transpose()?,
            front_proxy,
        };
        let client_certificate =
            self.kubelet_client.as_ref().map(client_cert_resolver).transpose()?;
        let kubelet = match &self.kubelet_ca {
            Some(path) => KubeletClient::with_ca_file(path.clone(), client_certificate)
                .with_context(|| format!("read {}", path.display()))?,
            None => KubeletClient::new(outbound::tls::Trust::Insecure, client_certificate)
                .map_err(anyhow::Error::msg)?,
        };
        let policy = |audit: &Audit| match &audit.policy {
            AuditPolicy::File(path) => audit::Policy::parse(&read(path)?)
                .with_context(|| format!("read {}", path.display())),
            AuditPolicy::BuiltIn(policy) => Ok(policy.clone()),
        };
        let policy = self.audit.as_ref().map(policy).transpose()?;
        Ok(PreparedApiServer { options: self, tls, keys, trust, kubelet, policy })
    }
}

impl PreparedApiServer {
    /// Starts watching the store. The port opens in [`RunningApiServer::serve`].
    pub(crate) async fn start(
        self,
        kv: Arc<dyn Kv>,
        mut metrics: Registry,
        cancel: &CancellationToken,
    ) -> Result<RunningApiServer> {
        process::register(&mut metrics);
        let mut options = self.options;
        let keys = match (&options.signing, self.keys) {
            (Signing::External(socket), _) => {
                external_keys(socket, &mut options.settings, &mut metrics, cancel).await?
            }
            (Signing::Local { .. }, keys) => keys.context("no ServiceAccount signing key")?,
        };
        let audit = match (self.policy, options.audit) {
            (Some(policy), Some(Audit { log_file, webhook, .. })) => {
                let mut log = audit::Log::new(policy);
                if let Some(log_file) = log_file {
                    let path = log_file.path.display().to_string();
                    log = log.with_file(log_file).await.with_context(|| format!("open {path}"))?;
                }
                Some(webhook.into_iter().fold(log, audit::Log::with_webhook))
            }
            _ => None,
        };
        let encryption = match options.encryption {
            Some(EncryptionConfigFile { path, automatic_reload }) => {
                let settings = encryption::Settings {
                    path,
                    automatic_reload,
                    server: options.name,
                    key_prefix: options.settings.key_prefix.clone(),
                };
                encryption::Encryption::start(settings, &mut metrics, cancel.clone()).await?
            }
            None => encryption::Encryption::default(),
        };
        let service = service::Options {
            kv: options.settings.key_prefix.wrap(kv),
            advertise: options.advertise,
            service_networks: options.service_networks,
            service_account_keys: Arc::new(keys),
            issuer: options.issuer,
            audit,
            kubelet: Some(Arc::new(self.kubelet)),
            encryption,
            trust: self.trust,
            settings: options.settings,
        };
        let handle = service::start(service, metrics, cancel.clone());
        let bootstrap =
            tokio::spawn(bootstrap::run(handle.clone(), Arc::clone(&self.tls), cancel.clone()));
        Ok(RunningApiServer { handle, listen_options: options.listen, tls: self.tls, bootstrap })
    }
}

/// A started API server.
pub(crate) struct RunningApiServer {
    /// For in-process clients.
    pub(crate) handle: service::Handle,
    listen_options: server::ListenOptions,
    tls: Arc<ReloadingTls>,
    bootstrap: JoinHandle<()>,
}

impl RunningApiServer {
    /// Serves until `cancel`.
    pub(crate) async fn serve(self, cancel: &CancellationToken) -> Result<()> {
        // Like kube-apiserver, report readiness when the port opens.
        systemd::notify_ready();
        let served = server::serve(self.handle, self.listen_options, self.tls, cancel.clone())
            .await
            .context("serve the API");
        // Wait for the bootstrap task to remove this server from the `kubernetes` endpoints. The
        // timeout is needed because the removal blocks while the store is unavailable.
        let _ = tokio::time::timeout(DEREGISTER_TIMEOUT, self.bootstrap).await;
        served
    }
}

#[cfg(test)]
mod tests;
