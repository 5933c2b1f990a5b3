//! Join tokens: `K1.<SHA-256 of the CA certificate>.<ID>.<secret>`, all in hexadecimal.
//!
//! The joining machine never sends the secret. Instead, two values are derived from it. The proof
//! is sent to the cluster, which stores only its hash. The seal key encrypts the cluster's keys for
//! a joining server.

use std::{fmt, str::FromStr};

use anyhow::{Context, Result, anyhow};
use base64::{Engine, prelude::BASE64_STANDARD};
use ring::{aead, hmac};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use sha2::{Digest, Sha256};

const PREFIX: &str = "K1";

/// A join token. Its `Display` output is the whole token, secret included.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    ca_hash: [u8; 32],
    id: [u8; 4],
    secret: [u8; 16],
}

impl Token {
    /// A random token for the cluster that has this CA certificate.
    pub fn generate(ca_pem: &str) -> Result<Self> {
        Ok(Self { ca_hash: ca_hash(ca_pem)?, id: rand::random(), secret: rand::random() })
    }

    /// Parses a token that was saved as UTF-8 or UTF-16.
    pub fn from_file_contents(contents: &[u8]) -> Result<Self> {
        String::from_utf8_lossy(
            &kontiki_apiserver::handlers::yaml::to_utf8(contents).map_err(anyhow::Error::msg)?,
        )
        .parse()
    }

    /// The public part, by which the cluster finds the token.
    #[must_use]
    pub fn id(&self) -> String {
        hex::encode(self.id)
    }

    /// Whether `ca_pem` contains exactly the CA certificate that the token pins.
    #[must_use]
    pub fn pins(&self, ca_pem: &str) -> bool {
        ca_hash(ca_pem).is_ok_and(|hash| hash == self.ca_hash)
    }

    /// The result of [`ca_pin`] for the CA certificate for which the token was generated.
    pub(super) fn pin(&self) -> String {
        hex::encode(self.ca_hash)
    }

    pub(super) fn proof(&self) -> String {
        self.derive("kontiki join proof")
    }

    pub(super) fn seal_key(&self) -> String {
        self.derive("kontiki join seal")
    }

    fn derive(&self, label: &str) -> String {
        hex::encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.secret), label.as_bytes()))
    }
}

impl FromStr for Token {
    type Err = anyhow::Error;

    /// Ignores surrounding white space and a byte-order mark. The error does not quote the input,
    /// which may be secret.
    fn from_str(text: &str) -> Result<Self> {
        fn bytes<const N: usize>(part: &str) -> Option<[u8; N]> {
            hex::decode(part).ok()?.try_into().ok()
        }
        let parts: Vec<&str> = text.trim_start_matches('\u{feff}').trim().split('.').collect();
        let parse = || match parts[..] {
            [PREFIX, ca_hash, id, secret] => {
                Some(Self { ca_hash: bytes(ca_hash)?, id: bytes(id)?, secret: bytes(secret)? })
            }
            _ => None,
        };
        parse().context(
            "not a join token: expected the whole line that `kontiki token create` prints, which \
             starts with K1.",
        )
    }
}

impl fmt::Display for Token {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{PREFIX}.{}.{}.{}",
            hex::encode(self.ca_hash),
            self.id(),
            hex::encode(self.secret)
        )
    }
}

/// Hashes all certificates in `pem`, so that appending a second CA to the pinned CA changes the
/// hash.
fn ca_hash(pem: &str) -> Result<[u8; 32]> {
    let certificates: Vec<_> =
        CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>()?;
    anyhow::ensure!(!certificates.is_empty(), "the cluster's CA certificate is missing");
    Ok(certificates
        .iter()
        .fold(Sha256::new(), |hash, certificate| hash.chain_update(certificate))
        .finalize()
        .into())
}

/// The hexadecimal hash with which a token pins `ca_pem`.
pub(super) fn ca_pin(ca_pem: &str) -> Result<String> {
    ca_hash(ca_pem).map(hex::encode)
}

/// Hashes a token proof or a node secret for storage. Both are random values, so no salt or key
/// stretching is needed.
pub(super) fn hash(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

fn aead_key(key: &str) -> Result<aead::LessSafeKey> {
    let key = aead::UnboundKey::new(&aead::AES_256_GCM, &hex::decode(key)?)
        .map_err(|_| anyhow!("invalid sealing key"))?;
    Ok(aead::LessSafeKey::new(key))
}

/// Encrypts with AES-256-GCM; returns the random nonce and the ciphertext in base64.
pub(super) fn seal(key: &str, mut data: Vec<u8>) -> Result<String> {
    let nonce: [u8; aead::NONCE_LEN] = rand::random();
    let sealed = aead_key(key)?.seal_in_place_append_tag(
        aead::Nonce::assume_unique_for_key(nonce),
        aead::Aad::empty(),
        &mut data,
    );
    sealed.map_err(|_| anyhow!("cannot seal the cluster's keys"))?;
    Ok(BASE64_STANDARD.encode([&nonce[..], &data].concat()))
}

/// Reverses [`seal`].
pub(super) fn open(key: &str, sealed: &str) -> Result<Vec<u8>> {
    let mut sealed = BASE64_STANDARD.decode(sealed)?;
    let (nonce, data) =
        sealed.split_first_chunk_mut().context("the cluster's keys are truncated")?;
    let opened = aead_key(key)?.open_in_place(
        aead::Nonce::assume_unique_for_key(*nonce),
        aead::Aad::empty(),
        data,
    );
    Ok(opened.map_err(|_| anyhow!("the cluster's keys were not sealed with this token"))?.to_vec())
}

#[cfg(test)]
mod tests {
    use kontiki_pki::CertificateAuthority;

    use super::*;

    fn ca() -> String {
        CertificateAuthority::generate("test").unwrap().certificate().to_owned()
    }

    #[test]
    fn token_parsing_ignores_whitespace_and_bom_and_rejects_malformed_input() {
        let token = Token::generate(&ca()).unwrap();
        for text in [format!("{token}"), format!("{token}\n"), format!("\u{feff} {token}\r\n\r\n")]
        {
            assert!(text.parse::<Token>().unwrap() == token);
        }
        let encoded = token.to_string();
        for text in ["", "abcdef.0123456789abcdef", &encoded[..encoded.len() - 1], &encoded[3..]] {
            assert!(
                text.parse::<Token>().err().unwrap().to_string().starts_with("not a join token")
            );
        }
    }

    #[test]
    fn a_token_pins_exactly_one_ca() {
        let pinned = ca();
        let other = ca();
        let token = Token::generate(&pinned).unwrap();
        assert!(token.pins(&pinned));
        assert!(!token.pins(&other) && !token.pins(&format!("{pinned}{other}")) && !token.pins(""));
    }

    #[test]
    fn sealed_keys_decrypt_with_seal_key_but_not_with_proof() {
        let token = Token::generate(&ca()).unwrap();
        let sealed = seal(&token.seal_key(), b"keys".to_vec()).unwrap();
        assert_eq!(open(&token.seal_key(), &sealed).unwrap(), b"keys");
        assert!(open(&token.proof(), &sealed).is_err());
    }
}
