//! The configuration of an API server.

use std::{net::SocketAddr, path::PathBuf};

use kontiki_apiserver::{
    Settings, addresses::ServiceNetworks, audit, auth::front_proxy::UserHeaders, server,
};

use crate::files::CertKeyPaths;

/// Configuration of an API server.
pub struct Options {
    /// Name of the server.
    pub name: String,
    /// The sockets that the API server listens on.
    pub listen: server::ListenOptions,
    /// The address published in the endpoints of the `kubernetes` Service.
    pub advertise: SocketAddr,
    /// Service CIDRs.
    pub service_networks: ServiceNetworks,
    /// CA of client certificates. Without it only tokens authenticate.
    pub client_ca: Option<PathBuf>,
    /// The default serving certificate.
    pub certificate: CertKeyPaths,
    /// Serving certificates selected by SNI, each with its host names. If the list of host names is
    /// empty, the names in the certificate are used.
    pub named_certificates: Vec<(CertKeyPaths, Vec<String>)>,
    /// Issuer of ServiceAccount tokens.
    pub issuer: String,
    /// How ServiceAccount tokens are signed.
    pub signing: Signing,
    /// Client certificate for kubelets. Without it only kubelets that allow anonymous requests
    /// respond.
    pub kubelet_client: Option<CertKeyPaths>,
    /// CA of the kubelets' serving certificates. If `None`, kubelet certificates are not verified.
    pub kubelet_ca: Option<PathBuf>,
    /// Client certificate for aggregated API servers.
    pub proxy_client: Option<CertKeyPaths>,
    /// Request-header authentication.
    pub front_proxy: Option<FrontProxyOptions>,
    /// Audit policy and backends.
    pub audit: Option<Audit>,
    /// Encryption at rest.
    pub encryption: Option<EncryptionConfigFile>,
    /// Settings that need no further preparation.
    pub settings: Settings,
}

/// Authentication by the request headers of a front proxy.
pub struct FrontProxyOptions {
    /// CA of the front proxies' client certificates.
    pub ca: PathBuf,
    /// The common names that those certificates may have.
    pub allowed_names: Vec<String>,
    /// The headers that carry the user.
    pub headers: UserHeaders,
}

/// The file with an EncryptionConfiguration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncryptionConfigFile {
    pub path: PathBuf,
    /// Whether the file is reloaded when it changes.
    pub automatic_reload: bool,
}

/// The signer of ServiceAccount tokens.
pub enum Signing {
    /// This server signs tokens with a local key.
    Local {
        key: PathBuf,
        /// Additional verification keys.
        verification_keys: Vec<PathBuf>,
    },
    /// An external signer that listens on this socket.
    External(PathBuf),
}

/// The source of the audit Policy.
pub enum AuditPolicy {
    File(PathBuf),
    BuiltIn(audit::Policy),
}

/// Audit logging.
pub struct Audit {
    pub policy: AuditPolicy,
    /// The log file backend.
    pub log_file: Option<audit::FileSettings>,
    /// The webhook backend.
    pub webhook: Option<audit::webhook::Settings>,
}
