//! Errors in the configuration of an outbound client. Each message includes its cause.

use std::{io, sync::Arc};

use http::header::InvalidHeaderValue;
use rustls::client::VerifierBuilderError;
use rustls_pki_types::pem;

/// An unusable `clientConfig`, CA bundle or client certificate.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("Unparsable URL: {0}")]
    UnparsableUrl(url::ParseError),
    #[error("unable to load root certificates: not base64")]
    CaBundleNotBase64,
    #[error("unable to load root certificates: {0}")]
    InvalidCaBundle(VerifierBuilderError),
    /// The client certificate or its key is not valid PEM.
    #[error("{0:?}")]
    Pem(Arc<pem::Error>),
    #[error("{0}")]
    Tls(rustls::Error),
}

/// A kubeconfig, or a file that it references, that cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("{0}")]
    Read(io::Error),
    #[error("{0}")]
    Kubeconfig(kontiki_api::kubeconfig::Error),
    #[error("server {url:?}: {error}")]
    InvalidServerUrl { url: String, error: url::ParseError },
    /// Omits the URL, which may contain a password.
    #[error("proxy-url is not an http, https or socks5 URL")]
    InvalidProxyUrl,
    /// The user's credentials are not valid in an `Authorization` header.
    #[error("{0}")]
    InvalidAuthorization(InvalidHeaderValue),
    #[error(transparent)]
    Config(#[from] ConfigError),
}
