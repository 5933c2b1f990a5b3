//! The rustls configurations of listeners and connectors, rebuilt whenever a certificate, key or CA
//! file changes.
//!
//! Each configuration has its own session cache, so no session is resumed with certificates from
//! before the change.

use std::path::PathBuf;
use std::sync::Arc;

use kontiki_host::reload::Reloading;
use rustls::client::danger::ServerCertVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, ServerConfig};

use super::names::{NameAllowlist, insecure_verifier};
use super::revocation::Revocation;
use super::verifier::Verifier;
use super::{
    ClientFiles, ReloadingCert, TlsError, TlsFiles, client_verifier, load_cas, server_verifier,
};

pub(crate) type ServerTls = Arc<Reloading<Server>>;
pub(super) type ClientTls = Arc<Reloading<Client>>;

/// A listener's configuration for one state of its files.
pub(crate) struct Server {
    pub(super) config: Arc<ServerConfig>,
    /// Verifies the clients of open connections again; `None` if there is no CA file.
    pub(super) verifier: Option<Arc<dyn ClientCertVerifier>>,
}

/// A connector's configuration for one state of its files.
pub(super) struct Client {
    pub(super) config: Arc<ClientConfig>,
    /// Verifies the servers of open connections again.
    pub(super) verifier: Arc<dyn ServerCertVerifier>,
}

/// The configuration of a client or peer listener.
pub(crate) fn server_tls(files: &TlsFiles) -> Result<ServerTls, TlsError> {
    let provider = files.provider()?;
    let files = files.clone();
    // The identity reloads separately, so that an invalid certificate does not keep a removed CA
    // trusted.
    let identity = ReloadingCert::new(files.cert.clone(), files.key.clone(), provider.clone())?;
    let paths = [&files.cert, &files.key].into_iter().chain(&files.ca).cloned().collect();
    let load = move || -> Result<Server, TlsError> {
        let verifier: Option<Arc<dyn ClientCertVerifier>> = match &files.ca {
            Some(ca) => {
                let (ca_certificates, roots) = load_cas(Some(ca))?;
                let initial_verifier = client_verifier(&files, &roots, &provider)?;
                let revocation = Revocation::from_files(&files, roots, provider.clone());
                let verifier: Arc<dyn ClientCertVerifier> = Verifier::<dyn ClientCertVerifier>::new(
                    ca_certificates,
                    NameAllowlist::from_files(&files),
                    initial_verifier,
                    revocation,
                );
                Some(verifier)
            }
            None => None,
        };
        let mut config = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&files.versions())?
            .with_client_cert_verifier(
                verifier.clone().unwrap_or_else(WebPkiClientVerifier::no_client_auth),
            )
            .with_cert_resolver(identity.clone());
        if files.revoked.is_some() {
            // A resumed session presents no certificate and would bypass the revocation check.
            config.session_storage = Arc::new(NoServerSessionStorage {});
        }
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Server { config: Arc::new(config), verifier })
    };
    Reloading::new(paths, load).map(Arc::new)
}

/// The configuration with which a member connects to its peers.
pub(super) fn member_tls(files: &TlsFiles) -> Result<ClientTls, TlsError> {
    let pair = files.client.clone().unwrap_or_else(|| (files.cert.clone(), files.key.clone()));
    outgoing_tls(files.clone(), Some(pair))
}

/// The configuration of a client that is not a member.
pub(super) fn client_tls(files: &ClientFiles) -> Result<ClientTls, TlsError> {
    let trust = TlsFiles {
        ca: files.ca.clone(),
        trusts_anyone: files.trusts_anyone,
        ..TlsFiles::default()
    };
    outgoing_tls(trust, files.identity.clone())
}

/// Takes the trust and protocol settings from `files`, and the client certificate and key from
/// `pair`.
fn outgoing_tls(files: TlsFiles, pair: Option<(PathBuf, PathBuf)>) -> Result<ClientTls, TlsError> {
    let provider = files.provider()?;
    let paths = pair.iter().flat_map(|(cert, key)| [cert, key]).chain(&files.ca).cloned().collect();
    let identity =
        pair.map(|(cert, key)| ReloadingCert::new(cert, key, provider.clone())).transpose()?;
    let load = move || -> Result<Client, TlsError> {
        let verifier = if files.trusts_anyone {
            insecure_verifier(provider.clone())
        } else {
            server_verifier(files.ca.as_deref(), NameAllowlist::from_files(&files), &provider)?
        };
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&files.versions())?;
        let builder = builder.dangerous().with_custom_certificate_verifier(verifier.clone());
        let mut config = match &identity {
            Some(identity) => builder.with_client_cert_resolver(identity.clone()),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Client { config: Arc::new(config), verifier })
    };
    Reloading::new(paths, load).map(Arc::new)
}
