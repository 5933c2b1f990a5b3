//! The ordered list of encryption providers. The first provider encrypts; the provider that matches
//! a value's prefix decrypts it.
//!
//! A value decrypted by any provider but the first is stale: the next write of its object rewrites
//! it, even if the object is unchanged.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use jiff::Timestamp;

use super::{cipher::Cipher, kms, metrics::Metrics};

/// Prefix of encrypted values. Plaintext never has it: JSON starts with `{`, protobuf with `k8s\0`.
pub const ENCRYPTED: &[u8] = b"k8s:enc:";
/// Error returned when the identity provider reads an encrypted value.
pub const NOT_PLAIN: &str = "identity transformer tried to read encrypted data";

/// A decrypted value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Opened {
    pub value: Bytes,
    /// Whether the value should be rewritten with the current provider and key.
    pub stale: bool,
}

/// An encryption provider.
pub enum Provider {
    /// No encryption.
    Identity,
    /// A single local key.
    Key(Box<dyn Cipher>),
    /// Several local keys, selected by the key name in the value's prefix.
    Keys(Chain),
    /// Envelope encryption with a key held by a KMS plugin.
    Kms(Arc<kms::Service>),
}

/// Providers in configuration order, each with its value prefix.
pub struct Chain {
    links: Vec<(String, Provider)>,
    /// Error message for a value that matches no prefix.
    unmatched: &'static str,
}

/// The context of an encryption or decryption: the value's location, and the metrics to update.
#[derive(Clone, Copy)]
pub struct TransformContext<'a> {
    /// The key in the store.
    pub key: &'a str,
    /// The resource name, such as `deployments.apps`.
    pub resource: &'a str,
    pub metrics: &'a Metrics,
}

impl Chain {
    pub fn new(links: Vec<(String, Provider)>, unmatched: &'static str) -> Self {
        Self { links, unmatched }
    }

    /// Appends the providers of `other`.
    pub fn extend(&mut self, other: Self) {
        self.links.extend(other.links);
    }

    /// Encrypts a value with the first provider and prepends its prefix.
    pub fn seal(&self, value: &Bytes, place: TransformContext<'_>) -> Result<Bytes, String> {
        let Some((prefix, provider)) = self.links.first() else { return Ok(value.clone()) };
        let began = Instant::now();
        let sealed = match provider {
            Provider::Identity => Ok(value.clone()),
            Provider::Key(cipher) => {
                cipher.encrypt(value, place.key.as_bytes()).map(Bytes::from).map_err(str::to_owned)
            }
            Provider::Keys(keys) => keys.seal(value, place),
            Provider::Kms(service) => service.seal(value, place.key.as_bytes(), Timestamp::now()),
        };
        place.metrics.transformed(
            place.resource,
            "to_storage",
            prefix,
            began.elapsed(),
            sealed.is_ok(),
        );
        let sealed = sealed?;
        Ok(if prefix.is_empty() { sealed } else { [prefix.as_bytes(), &sealed].concat().into() })
    }

    /// Decrypts a stored value, trying in order every provider whose prefix matches.
    pub fn open(&self, stored: &Bytes, place: TransformContext<'_>) -> Result<Opened, String> {
        let began = Instant::now();
        let mut errors: Vec<String> = Vec::new();
        for (index, (prefix, provider)) in self.links.iter().enumerate() {
            if !stored.starts_with(prefix.as_bytes()) {
                continue;
            }
            let opened = provider.open(&stored.slice(prefix.len()..), place);
            // The identity provider's empty prefix also matches encrypted values. Ignore its error,
            // so that plaintext and encrypted values can coexist while encryption is turned on or
            // off.
            if prefix.is_empty() && opened.is_err() {
                continue;
            }
            let name = if prefix.is_empty() { "identity" } else { prefix };
            place.metrics.transformed(
                place.resource,
                "from_storage",
                name,
                began.elapsed(),
                opened.is_ok(),
            );
            match opened {
                Ok(opened) => return Ok(Opened { stale: opened.stale || index > 0, ..opened }),
                Err(error) if errors.contains(&error) => {}
                Err(error) => errors.push(error),
            }
        }
        Err(kms::joined(errors).unwrap_or_else(|| {
            place.metrics.transformed(
                place.resource,
                "from_storage",
                "unknown",
                began.elapsed(),
                false,
            );
            self.unmatched.to_owned()
        }))
    }
}

impl Provider {
    fn open(&self, stored: &Bytes, place: TransformContext<'_>) -> Result<Opened, String> {
        match self {
            Self::Identity => open_plain(stored),
            Self::Key(cipher) => {
                let value = cipher.decrypt(stored, place.key.as_bytes())?;
                Ok(Opened { value: value.into(), stale: false })
            }
            Self::Keys(keys) => keys.open(stored, place),
            Self::Kms(service) => service.open(stored, place.key.as_bytes()),
        }
    }
}

/// Returns a plaintext value unchanged, and rejects an encrypted one.
pub fn open_plain(stored: &Bytes) -> Result<Opened, String> {
    if stored.starts_with(ENCRYPTED) {
        return Err(NOT_PLAIN.to_owned());
    }
    Ok(Opened { value: stored.clone(), stale: false })
}
