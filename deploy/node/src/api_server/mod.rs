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
        certificate::{CaFiles, ReloadingTls, Serving, SniCertificate, SniResolver},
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

pub use self::options::{Audit, AuditPolicy, Options, Signing};
use crate::{
    files::{Pair, read, reloading_certificate},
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
pub(crate) struct Prepared {
    options: Options,
    tls: Arc<ReloadingTls>,
    /// `None` with an external signer.
    keys: Option<Keys>,
    trust: Trust,
    kubelet: KubeletClient,
    policy: Option<audit::Policy>,
}

fn identity(pair: &Pair) -> Result<Arc<dyn ResolvesClientCert>> {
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
    let longest = signer
        .begin(metrics)
        .await
        .map_err(anyhow::Error::msg)
        .context("while setting up external-jwt-signer")?;
    let wanted = settings.token_life_max;
    if wanted > longest {
        anyhow::bail!(
            "service-account-max-token-expiration cannot be set longer than the token expiration \
             supported by service-account-signing-endpoint: {wanted:?} > {longest:?}"
        );
    }
    settings.token_life_max = if wanted.is_zero() { longest } else { wanted };
    settings.extended_token_life = settings.extended_token_life.map(|life| life.min(longest));
    tokio::spawn(Arc::clone(&signer).follow(cancel.clone()));
    Ok(Keys::of_signer(signer))
}

impl Options {
    pub(crate) fn prepare(self) -> Result<Prepared> {
        let keys = match &self.signing {
            Signing::Local { key, others } => {
                Some(signing_keys::load(key.clone(), others.clone())?)
            }
            Signing::External(_) => None,
        };
        let client_authority = self.client_ca.as_deref().map(read).transpose()?.unwrap_or_default();
        let front_proxy = self.front_proxy.as_ref().map(|(authority, names, headers)| {
            let authority = String::from_utf8(read(authority)?).context("front-proxy CA")?;
            anyhow::Ok(Arc::new(FrontProxy {
                authority,
                allowed_names: names.clone(),
                headers: headers.clone(),
            }))
        });
        let front_proxy = front_proxy.transpose()?;
        let named = self.named_certificates.iter();
        let named = named.map(|(pair, names)| {
            anyhow::Ok(SniCertificate {
                identity: reloading_certificate(pair)?,
                names: names.clone(),
            })
        });
        let own = SniResolver {
            usual: reloading_certificate(&self.certificate)?,
            others: named.collect::<Result<_>>()?,
        };
        let proxies = self
            .front_proxy
            .as_ref()
            .map(|(authority, ..)| authority.clone())
            .zip(front_proxy.clone());
        let authorities = CaFiles { users: self.client_ca.clone(), front_proxy: proxies };
        let only_tls13 = self.settings.only_tls13;
        let cipher_suites = self.settings.cipher_suites.clone();
        let tls = ReloadingTls::new(
            authorities,
            Serving { resolver: Arc::new(own), only_tls13, cipher_suites },
        )
        .context("configure the API server's TLS")?;
        let trust = Trust {
            client_authority: String::from_utf8(client_authority).context("client CA")?,
            identity: self.proxy_client.as_ref().map(identity).transpose()?,
            front_proxy,
        };
        let shown = self.kubelet_client.as_ref().map(identity).transpose()?;
        let kubelet = match &self.kubelet_ca {
            Some(path) => KubeletClient::with_ca_file(path.clone(), shown)
                .with_context(|| format!("read {}", path.display()))?,
            None => KubeletClient::new(outbound::tls::Trust::Anyone, shown)
                .map_err(anyhow::Error::msg)?,
        };
        let policy = |audit: &Audit| match &audit.policy {
            AuditPolicy::File(path) => audit::Policy::parse(&read(path)?)
                .with_context(|| format!("read {}", path.display())),
            AuditPolicy::BuiltIn(policy) => Ok(policy.clone()),
        };
        let policy = self.audit.as_ref().map(policy).transpose()?;
        Ok(Prepared { options: self, tls, keys, trust, kubelet, policy })
    }
}

impl Prepared {
    /// Starts watching the store. The port opens in [`Running::serve`].
    pub(crate) async fn start(
        self,
        kv: Arc<dyn Kv>,
        mut metrics: Registry,
        cancel: &CancellationToken,
    ) -> Result<Running> {
        process::register(&mut metrics);
        let mut options = self.options;
        let keys = match (&options.signing, self.keys) {
            (Signing::External(socket), _) => {
                external_keys(socket, &mut options.settings, &mut metrics, cancel).await?
            }
            (Signing::Local { .. }, keys) => keys.context("no ServiceAccount signing key")?,
        };
        let audit = match (self.policy, options.audit) {
            (Some(policy), Some(Audit { log_file: place, webhook, .. })) => {
                let mut log = audit::Log::new(policy);
                if let Some(place) = place {
                    let path = place.path.display().to_string();
                    log = log.to_file(place).await.with_context(|| format!("open {path}"))?;
                }
                Some(webhook.into_iter().fold(log, audit::Log::to_webhook))
            }
            _ => None,
        };
        let encryption = match options.encryption {
            Some((path, automatic_reload)) => {
                let settings = encryption::Settings {
                    path,
                    automatic_reload,
                    server: options.name,
                    root: options.settings.root.clone(),
                };
                encryption::Encryption::start(settings, &mut metrics, cancel.clone()).await?
            }
            None => encryption::Encryption::default(),
        };
        let service = service::Options {
            kv: options.settings.root.within(kv),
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
        Ok(Running { handle, entrances: options.listen, tls: self.tls, bootstrap })
    }
}

/// A started API server.
pub(crate) struct Running {
    /// For in-process clients.
    pub(crate) handle: service::Handle,
    entrances: server::ListenOptions,
    tls: Arc<ReloadingTls>,
    bootstrap: JoinHandle<()>,
}

impl Running {
    /// Serves until `cancel`.
    pub(crate) async fn serve(self, cancel: &CancellationToken) -> Result<()> {
        // Like kube-apiserver, report readiness when the port opens.
        systemd::ready();
        let served = server::serve(self.handle, self.entrances, self.tls, cancel.clone())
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
