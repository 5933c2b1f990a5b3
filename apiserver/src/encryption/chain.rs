//! The ordered list of encryption providers. The first provider encrypts; the provider that matches
//! a value's prefix decrypts it.
//!
//! A value decrypted by any provider but the first is stale: the next write of its object rewrites
//! it, even if the object is unchanged.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use jiff::Timestamp;

use super::{cipher::Cipher, error::TransformError, kms, metrics::Metrics};

/// Prefix of encrypted values. Plaintext never has it: JSON starts with `{`, protobuf with `k8s\0`.
pub const ENCRYPTED: &[u8] = b"k8s:enc:";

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
    /// The error for a value that matches no prefix.
    unmatched: TransformError,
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
    pub fn new(links: Vec<(String, Provider)>, unmatched: TransformError) -> Self {
        Self { links, unmatched }
    }

    /// Appends the providers of `other`.
    pub fn extend(&mut self, other: Self) {
        self.links.extend(other.links);
    }

    /// Encrypts a value with the first provider and prepends its prefix.
    pub fn seal(
        &self,
        value: &Bytes,
        place: TransformContext<'_>,
    ) -> Result<Bytes, TransformError> {
        let Some((prefix, provider)) = self.links.first() else { return Ok(value.clone()) };
        let began = Instant::now();
        let sealed = match provider {
            Provider::Identity => Ok(value.clone()),
            Provider::Key(cipher) => cipher
                .encrypt(value, place.key.as_bytes())
                .map(Bytes::from)
                .map_err(TransformError::Cipher),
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
    pub fn open(
        &self,
        stored: &Bytes,
        place: TransformContext<'_>,
    ) -> Result<Opened, TransformError> {
        let began = Instant::now();
        let mut errors: Vec<TransformError> = Vec::new();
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
                Err(error) if errors.iter().any(|other| other.to_string() == error.to_string()) => {
                }
                Err(error) => errors.push(error),
            }
        }
        if errors.len() > 1 {
            return Err(TransformError::Aggregate(errors));
        }
        Err(errors.pop().unwrap_or_else(|| {
            place.metrics.transformed(
                place.resource,
                "from_storage",
                "unknown",
                began.elapsed(),
                false,
            );
            self.unmatched.clone()
        }))
    }
}

impl Provider {
    fn open(&self, stored: &Bytes, place: TransformContext<'_>) -> Result<Opened, TransformError> {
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
pub fn open_plain(stored: &Bytes) -> Result<Opened, TransformError> {
    if stored.starts_with(ENCRYPTED) {
        return Err(TransformError::UnexpectedCiphertext);
    }
    Ok(Opened { value: stored.clone(), stale: false })
}
