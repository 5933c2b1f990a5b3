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
pub const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";

/// A decrypted value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decrypted {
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
    providers_by_prefix: Vec<(String, Provider)>,
    /// The error for a value that matches no prefix.
    no_match_error: TransformError,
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
    pub fn new(
        providers_by_prefix: Vec<(String, Provider)>,
        no_match_error: TransformError,
    ) -> Self {
        Self { providers_by_prefix, no_match_error }
    }

    /// Appends the providers of `other`.
    pub fn extend(&mut self, other: Self) {
        self.providers_by_prefix.extend(other.providers_by_prefix);
    }

    /// Encrypts a value with the first provider and prepends its prefix.
    pub fn encrypt(
        &self,
        value: &Bytes,
        context: TransformContext<'_>,
    ) -> Result<Bytes, TransformError> {
        let Some((prefix, provider)) = self.providers_by_prefix.first() else {
            return Ok(value.clone());
        };
        let started_at = Instant::now();
        let encrypted = match provider {
            Provider::Identity => Ok(value.clone()),
            Provider::Key(cipher) => cipher
                .encrypt(value, context.key.as_bytes())
                .map(Bytes::from)
                .map_err(TransformError::Cipher),
            Provider::Keys(keys) => keys.encrypt(value, context),
            Provider::Kms(service) => {
                service.encrypt(value, context.key.as_bytes(), Timestamp::now())
            }
        };
        context.metrics.record_transform(
            context.resource,
            "to_storage",
            prefix,
            started_at.elapsed(),
            encrypted.is_ok(),
        );
        let encrypted = encrypted?;
        Ok(if prefix.is_empty() {
            encrypted
        } else {
            [prefix.as_bytes(), &encrypted].concat().into()
        })
    }

    /// Decrypts a stored value, trying in order every provider whose prefix matches.
    pub fn decrypt(
        &self,
        stored: &Bytes,
        context: TransformContext<'_>,
    ) -> Result<Decrypted, TransformError> {
        let started_at = Instant::now();
        let mut errors: Vec<TransformError> = Vec::new();
        for (index, (prefix, provider)) in self.providers_by_prefix.iter().enumerate() {
            if !stored.starts_with(prefix.as_bytes()) {
                continue;
            }
            let decrypted = provider.decrypt(&stored.slice(prefix.len()..), context);
            // The identity provider's empty prefix also matches encrypted values. Ignore its error,
            // so that plaintext and encrypted values can coexist while encryption is turned on or
            // off.
            if prefix.is_empty() && decrypted.is_err() {
                continue;
            }
            let name = if prefix.is_empty() { "identity" } else { prefix };
            context.metrics.record_transform(
                context.resource,
                "from_storage",
                name,
                started_at.elapsed(),
                decrypted.is_ok(),
            );
            match decrypted {
                Ok(decrypted) => {
                    return Ok(Decrypted { stale: decrypted.stale || index > 0, ..decrypted });
                }
                Err(error) if errors.iter().any(|other| other.to_string() == error.to_string()) => {
                }
                Err(error) => errors.push(error),
            }
        }
        if errors.len() > 1 {
            return Err(TransformError::Aggregate(errors));
        }
        Err(errors.pop().unwrap_or_else(|| {
            context.metrics.record_transform(
                context.resource,
                "from_storage",
                "unknown",
                started_at.elapsed(),
                false,
            );
            self.no_match_error.clone()
        }))
    }
}

impl Provider {
    fn decrypt(
        &self,
        stored: &Bytes,
        context: TransformContext<'_>,
    ) -> Result<Decrypted, TransformError> {
        match self {
            Self::Identity => read_plaintext(stored),
            Self::Key(cipher) => {
                let value = cipher.decrypt(stored, context.key.as_bytes())?;
                Ok(Decrypted { value: value.into(), stale: false })
            }
            Self::Keys(keys) => keys.decrypt(stored, context),
            Self::Kms(service) => service.decrypt(stored, context.key.as_bytes()),
        }
    }
}

/// Returns a plaintext value unchanged, and rejects an encrypted one.
pub fn read_plaintext(stored: &Bytes) -> Result<Decrypted, TransformError> {
    if stored.starts_with(ENCRYPTED_PREFIX) {
        return Err(TransformError::UnexpectedCiphertext);
    }
    Ok(Decrypted { value: stored.clone(), stale: false })
}
