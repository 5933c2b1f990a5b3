//! A Secret reduced to its TLS certificate and key, which are validated once, on first use.

use std::sync::OnceLock;

use base64::{Engine, prelude::BASE64_STANDARD};
use rustls::{crypto::ring::default_provider, sign::CertifiedKey};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Secret {
    data: KeyPair,
    #[serde(skip)]
    decoded: OnceLock<Result<KeyPair, KeyPairError>>,
    /// The last valid pair of an earlier version.
    #[serde(skip)]
    previous: OnceLock<KeyPair>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub struct KeyPair {
    #[serde(rename = "tls.crt")]
    pub chain: String,
    #[serde(rename = "tls.key")]
    pub key: String,
}

/// Why a Secret's key pair is unusable. The message never quotes the Secret's contents.
#[derive(Clone, Debug, thiserror::Error)]
pub enum KeyPairError {
    #[error("tls.crt is not a PEM certificate")]
    InvalidCertificate,
    #[error("tls.key is not a PEM private key")]
    InvalidKey,
    #[error("unusable key pair: {0}")]
    Unusable(rustls::Error),
}

impl Secret {
    /// Remembers the pair that was served, so that replacing the certificate and the key in two
    /// writes fails no request.
    pub fn inherit_key_pair(&self, old: &Self) {
        if let Some(pair) =
            old.decoded.get().and_then(|decoded| decoded.as_ref().ok()).or(old.previous.get())
        {
            self.previous.get_or_init(|| pair.clone());
        }
    }

    pub fn previous(&self) -> Option<KeyPair> {
        self.previous.get().cloned()
    }

    /// Returns the chain and the key in PEM.
    pub fn key_pair(&self) -> Result<KeyPair, KeyPairError> {
        self.decoded
            .get_or_init(|| {
                validate(KeyPair { chain: decode(&self.data.chain), key: decode(&self.data.key) })
            })
            .clone()
    }
}

fn decode(data: &str) -> String {
    String::from_utf8_lossy(&BASE64_STANDARD.decode(data).unwrap_or_default())
        .replace('\u{feff}', "")
}

fn validate(pair: KeyPair) -> Result<KeyPair, KeyPairError> {
    let chain =
        CertificateDer::pem_slice_iter(pair.chain.as_bytes()).collect::<Result<Vec<_>, _>>();
    let chain =
        chain.ok().filter(|chain| !chain.is_empty()).ok_or(KeyPairError::InvalidCertificate)?;
    let key =
        PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).map_err(|_| KeyPairError::InvalidKey)?;
    CertifiedKey::from_der(chain, key, &default_provider()).map_err(KeyPairError::Unusable)?;
    Ok(pair)
}
