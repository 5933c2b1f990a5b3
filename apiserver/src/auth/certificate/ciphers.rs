//! Cipher suite selection. Like kube-apiserver, prefers AES-128, which costs a sixth less than
//! AES-256, the first choice of most TLS libraries. If a client lists `ChaCha20` first, as clients
//! do on CPUs without AES instructions, the client's order is used.

use std::sync::Arc;

use kontiki_store::tls::is_suite_name;
use rustls::{CipherSuite, ServerConfig, crypto::CryptoProvider, server::Acceptor};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};

fn uses_cipher(suite: CipherSuite, cipher: &str) -> bool {
    suite.as_str().is_some_and(|name| name.contains(cipher))
}

/// A crypto provider with the cipher suites in the server's order of preference. If `allowed` is
/// not empty, TLS 1.2 is limited to the suites in it. Unsupported names are ignored, because common
/// cipher suite lists include some.
pub(super) fn provider(allowed: &[String]) -> CryptoProvider {
    let mut provider = rustls::crypto::ring::default_provider();
    let is_allowed = |suite: CipherSuite| {
        allowed.is_empty() || allowed.iter().any(|name| is_suite_name(name, suite))
    };
    provider.cipher_suites.retain(|suite| suite.tls13().is_some() || is_allowed(suite.suite()));
    provider.cipher_suites.sort_by_key(|suite| !uses_cipher(suite.suite(), "AES_128"));
    provider
}

/// Performs the server side of a TLS handshake.
pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
    mut config: Arc<ServerConfig>,
    stream: S,
) -> std::io::Result<TlsStream<S>> {
    let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
    let first = handshake
        .client_hello()
        .cipher_suites()
        .iter()
        .copied()
        .find(|suite| suite.as_str().is_some());
    if first.is_some_and(|first| uses_cipher(first, "CHACHA20")) {
        Arc::make_mut(&mut config).ignore_client_order = false;
    }
    handshake.into_stream(config).await
}
