//! From files and names to an API server of this process: beside a store's member, or on somebody's etcd.
//!
//! [`Plan::prepare`] reads every file, so that mistakes are told before anything begins; [`Prepared::start`] begins.

use std::{net::SocketAddr, path::Path, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use kontiki_apiserver::{
    Settings,
    addresses::ServiceNetworks,
    aggregation::Trust,
    audit,
    auth::{
        FrontProxy,
        certificate::{AuthorityFiles, ByName, Followed, Named, Serving},
        front_proxy::UserHeaders,
        keys::Keys,
        signer::Signer,
    },
    bootstrap, encryption,
    kubelet::KubeletClient,
    outbound, server, service,
};
use kontiki_metrics::process;
use kontiki_store::{kv::Kv, tls::Fresh};
use prometheus_client::registry::Registry;
use rustls::{client::ResolvesClientCert, crypto::ring};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// How long a server that ends may take to say goodbye to the others.
const FAREWELL: Duration = Duration::from_secs(2);

/// A certificate and its key, as PEM files.
pub type Pair = (PathBuf, PathBuf);

/// What an API server is made of.
pub struct Plan {
    /// Name of the server.
    pub name: String,
    /// Where its clients come from.
    pub entrances: server::Entrances,
    /// Where it is found.
    pub advertise: SocketAddr,
    /// Networks of Services.
    pub service_networks: ServiceNetworks,
    /// Authority of its clients; without it users are known by tokens alone.
    pub client_authority: Option<PathBuf>,
    /// What it shows to its clients.
    pub certificate: Pair,
    /// What it shows instead to those who call it by other names; without any, by those in the certificate.
    pub named_certificates: Vec<(Pair, Vec<String>)>,
    /// Issuer of service accounts' tokens.
    pub issuer: String,
    /// Who signs them.
    pub signing: Signing,
    /// What it shows to kubelets; without it, only those answer that know nobody.
    pub kubelet_client: Option<Pair>,
    /// Authority of kubelets; without it any certificate is taken.
    pub kubelet_authority: Option<PathBuf>,
    /// What it shows to servers that extend it.
    pub proxy_client: Option<Pair>,
    /// Authority of front proxies, the names that are believed, and headers that users stand in.
    pub front_proxy: Option<(PathBuf, Vec<String>, UserHeaders)>,
    /// What is recorded, and where.
    pub audit: Option<Audit>,
    /// An EncryptionConfiguration, and whether it is read again when it changes.
    pub encryption: Option<(PathBuf, bool)>,
    /// What else may be chosen.
    pub settings: Settings,
}

/// Who signs service accounts' tokens.
pub enum Signing {
    /// This server.
    Here {
        /// Its key.
        key: PathBuf,
        /// Further keys that are believed.
        others: Vec<PathBuf>,
    },
    /// A program that listens on this socket.
    Elsewhere(PathBuf),
}

/// An audit log.
pub struct Audit {
    /// What is recorded.
    pub policy: PathBuf,
    /// A file for it.
    pub place: Option<audit::Place>,
    /// A webhook for it.
    pub webhook: Option<audit::webhook::Settings>,
}

/// An API server all of whose files were read.
pub struct Prepared {
    plan: Plan,
    tls: Arc<Followed>,
    /// Nothing where they are elsewhere.
    keys: Option<Keys>,
    trust: Trust,
    kubelet: KubeletClient,
    policy: Option<audit::Policy>,
}

fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("read {}", path.display()))
}

/// What is shown at each handshake is what the files hold then: whoever renews them does not start the server again.
pub fn renewed((certificate, key): &Pair) -> Result<Arc<Fresh>> {
    let provider = Arc::new(ring::default_provider());
    let fresh = Fresh::new(certificate.clone(), key.clone(), provider);
    fresh.with_context(|| format!("use {} with {}", certificate.display(), key.display()))
}

fn identity(pair: &Pair) -> Result<Arc<dyn ResolvesClientCert>> {
    Ok(renewed(pair)?)
}

fn keys(own: &Path, others: &[PathBuf]) -> Result<Keys> {
    let mut keys = Keys::from_pem(&read(own)?).context("service-account key")?;
    for path in others {
        keys = keys.trusting(&read(path)?).with_context(|| format!("service-account key {}", path.display()))?;
    }
    Ok(keys)
}

/// The keys of a signer that listens on a socket. It says how long tokens may live.
async fn keys_elsewhere(
    socket: &Path,
    settings: &mut Settings,
    metrics: &mut Registry,
    cancel: &CancellationToken,
) -> Result<Keys> {
    let signer = Arc::new(Signer::new(socket));
    let longest = signer.begin(metrics).await.map_err(anyhow::Error::msg).context("while setting up external-jwt-signer")?;
    let wanted = settings.token_life_max;
    if wanted > longest {
        anyhow::bail!(
            "service-account-max-token-expiration cannot be set longer than the token expiration supported by \
             service-account-signing-endpoint: {wanted:?} > {longest:?}"
        );
    }
    settings.token_life_max = if wanted.is_zero() { longest } else { wanted };
    settings.extended_token_life = settings.extended_token_life.map(|life| life.min(longest));
    tokio::spawn(Arc::clone(&signer).follow(cancel.clone()));
    Ok(Keys::of_signer(signer))
}

impl Plan {
    /// Reads all files.
    pub fn prepare(self) -> Result<Prepared> {
        let keys = match &self.signing {
            Signing::Here { key, others } => Some(keys(key, others)?),
            Signing::Elsewhere(_) => None,
        };
        let client_authority = self.client_authority.as_deref().map(read).transpose()?.unwrap_or_default();
        let front_proxy = self.front_proxy.as_ref().map(|(authority, names, headers)| {
            let authority = String::from_utf8(read(authority)?).context("authority of front proxies")?;
            anyhow::Ok(Arc::new(FrontProxy { authority, allowed_names: names.clone(), headers: headers.clone() }))
        });
        let front_proxy = front_proxy.transpose()?;
        let named = self.named_certificates.iter();
        let named = named.map(|(pair, names)| anyhow::Ok(Named { identity: renewed(pair)?, names: names.clone() }));
        let own = ByName { usual: renewed(&self.certificate)?, others: named.collect::<Result<_>>()? };
        let proxies = self.front_proxy.as_ref().map(|(authority, ..)| authority.clone()).zip(front_proxy.clone());
        let authorities = AuthorityFiles { users: self.client_authority.clone(), front_proxy: proxies };
        let (only_tls13, cipher_suites) = (self.settings.only_tls13, self.settings.cipher_suites.clone());
        let tls = Followed::new(authorities, Serving { resolver: Arc::new(own), only_tls13, cipher_suites })
            .context("TLS of the API server")?;
        let trust = Trust {
            client_authority: String::from_utf8(client_authority).context("authority of clients")?,
            identity: self.proxy_client.as_ref().map(identity).transpose()?,
            front_proxy,
        };
        let authority = self.kubelet_authority.as_deref().map(read).transpose()?;
        let trusted = authority.as_deref().map_or(outbound::tls::Trust::Anyone, outbound::tls::Trust::Authorities);
        let shown = self.kubelet_client.as_ref().map(identity).transpose()?;
        let kubelet = KubeletClient::new(trusted, shown).map_err(anyhow::Error::msg).context("certificate for kubelets")?;
        let policy = |audit: &Audit| {
            audit::Policy::parse(&read(&audit.policy)?).with_context(|| format!("read {}", audit.policy.display()))
        };
        let policy = self.audit.as_ref().map(policy).transpose()?;
        Ok(Prepared { plan: self, tls, keys, trust, kubelet, policy })
    }
}

impl Prepared {
    /// Begins to follow the store. The port opens with [`Running::serve`].
    pub async fn start(self, kv: Arc<dyn Kv>, mut metrics: Registry, cancel: &CancellationToken) -> Result<Running> {
        process::register(&mut metrics);
        let mut plan = self.plan;
        let keys = match (&plan.signing, self.keys) {
            (Signing::Elsewhere(socket), _) => keys_elsewhere(socket, &mut plan.settings, &mut metrics, cancel).await?,
            (Signing::Here { .. }, keys) => keys.context("no key signs service accounts' tokens")?,
        };
        let audit = match (self.policy, plan.audit) {
            (Some(policy), Some(Audit { place, webhook, .. })) => {
                let mut log = audit::Log::new(policy);
                if let Some(place) = place {
                    let path = place.path.display().to_string();
                    log = log.to_file(place).await.with_context(|| format!("open {path}"))?;
                }
                Some(webhook.into_iter().fold(log, audit::Log::to_webhook))
            }
            _ => None,
        };
        let encryption = match plan.encryption {
            Some((path, automatic_reload)) => {
                let settings =
                    encryption::Settings { path, automatic_reload, server: plan.name, root: plan.settings.root.clone() };
                encryption::Encryption::start(settings, &mut metrics, cancel.clone()).await?
            }
            None => encryption::Encryption::default(),
        };
        let options = service::Options {
            kv: plan.settings.root.within(kv),
            advertise: plan.advertise,
            service_networks: plan.service_networks,
            service_account_keys: Arc::new(keys),
            issuer: plan.issuer,
            audit,
            kubelet: Some(Arc::new(self.kubelet)),
            encryption,
            trust: self.trust,
            settings: plan.settings,
        };
        let handle = service::start(options, metrics, cancel.clone());
        let bootstrap = tokio::spawn(bootstrap::run(handle.clone(), Arc::clone(&self.tls), cancel.clone()));
        Ok(Running { handle, entrances: plan.entrances, tls: self.tls, bootstrap })
    }
}

/// An API server that has begun.
pub struct Running {
    /// The way into it.
    pub handle: service::Handle,
    entrances: server::Entrances,
    tls: Arc<Followed>,
    bootstrap: JoinHandle<()>,
}

impl Running {
    /// Serves the port until it is told to end.
    pub async fn serve(self, cancel: &CancellationToken) -> Result<()> {
        // Like kube-apiserver, once it listens: that is the next thing to happen.
        crate::init_daemon::ready();
        let served = server::serve(self.handle, self.entrances, self.tls, cancel.clone()).await.context("serve the API");
        // It takes this server out of the endpoints; without a store it cannot.
        let _ = tokio::time::timeout(FAREWELL, self.bootstrap).await;
        served
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_deploy::pki::{Authority, Leaf, service_account_key};
    use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConnection, pki_types::pem::PemObject};

    use super::*;

    /// The certificate that a client sees.
    fn shown(server: &Arc<rustls::ServerConfig>, client: &Arc<ClientConfig>) -> Vec<u8> {
        let mut server = ServerConnection::new(server.clone()).unwrap();
        let mut client = ClientConnection::new(client.clone(), "localhost".try_into().unwrap()).unwrap();
        while client.is_handshaking() {
            let mut said = Vec::new();
            client.write_tls(&mut said).unwrap();
            server.read_tls(&mut said.as_slice()).unwrap();
            server.process_new_packets().unwrap();
            let mut answered = Vec::new();
            while server.wants_write() {
                server.write_tls(&mut answered).unwrap();
            }
            let mut answered = answered.as_slice();
            while !answered.is_empty() {
                client.read_tls(&mut answered).unwrap();
                client.process_new_packets().unwrap();
            }
        }
        client.peer_certificates().unwrap()[0].to_vec()
    }

    #[test]
    fn a_certificate_that_was_renewed_is_shown_at_the_next_handshake() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str| folder.path().join(name);
        let authority = Authority::read_or_generate(folder.path(), "ca", "kubernetes").unwrap();
        let renew = || {
            let names = ["localhost".to_owned()];
            let pair = authority.sign(&Leaf { common_name: "kube-apiserver", dns_names: &names, ..Leaf::default() }).unwrap();
            pair.write(folder.path(), "apiserver").unwrap();
            rustls::pki_types::CertificateDer::from_pem_slice(pair.certificate.as_bytes()).unwrap().to_vec()
        };
        std::fs::write(file("service-account.key"), service_account_key().unwrap().0).unwrap();
        let first = renew();
        let address: SocketAddr = "127.0.0.1:6443".parse().unwrap();
        let plan = Plan {
            name: "a".to_owned(),
            entrances: server::Entrances { address, handover: None, components: vec![] },
            advertise: address,
            service_networks: ServiceNetworks::parse("10.96.0.0/16", address.ip()).unwrap(),
            client_authority: Some(file("ca.crt")),
            certificate: (file("apiserver.crt"), file("apiserver.key")),
            named_certificates: vec![],
            issuer: String::new(),
            signing: Signing::Here { key: file("service-account.key"), others: vec![] },
            kubelet_client: None,
            kubelet_authority: None,
            proxy_client: None,
            front_proxy: None,
            audit: None,
            encryption: None,
            settings: Settings::default(),
        };
        let server = plan.prepare().unwrap().tls.now().config;
        let mut roots = RootCertStore::empty();
        roots.add(rustls::pki_types::CertificateDer::from_pem_slice(authority.certificate().as_bytes()).unwrap()).unwrap();
        let client = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let client = client.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots).with_no_client_auth();
        let client = Arc::new(client);
        assert_eq!(shown(&server, &client), first);
        let second = renew();
        assert_ne!(first, second);
        assert_eq!(shown(&server, &client), second);
    }
}
