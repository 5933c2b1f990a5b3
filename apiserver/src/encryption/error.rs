//! Errors of encryption and decryption. The messages are those of Kubernetes, so that users can
//! search for them.

use std::sync::Arc;

use anyhow::bail;

/// A value that a cipher cannot encrypt or decrypt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CipherError {
    #[error("the stored data was shorter than the required size")]
    TooShort,
    #[error("cipher: message too large for GCM")]
    GcmMessageTooLarge,
    #[error("cipher: message authentication failed")]
    GcmAuthentication,
    #[error("the stored data is not a multiple of the block size")]
    PartialBlock,
    #[error("invalid PKCS7 data (empty or not padded)")]
    MissingPadding,
    #[error("invalid padding on input")]
    InvalidPadding,
    #[error("cannot encrypt the data")]
    SecretboxEncryption,
    /// Kubernetes returns this message for every secretbox decryption failure.
    #[error("output array was not large enough for encryption")]
    SecretboxDecryption,
    #[error("failed to derive a key from KDF")]
    KeyDerivation,
}

/// A value that cannot be transformed to or from its stored form.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TransformError {
    #[error(transparent)]
    Cipher(#[from] CipherError),
    #[error("identity transformer tried to read encrypted data")]
    UnexpectedCiphertext,
    /// The value's provider is not configured.
    #[error("no matching prefix found")]
    NoMatchingPrefix,
    #[error("no matching key was found for the provided AES transformer")]
    NoMatchingAesKey,
    #[error("no matching key was found for the provided Secretbox transformer")]
    NoMatchingSecretboxKey,
    /// Shared, because a failed decryption of a seed is cached.
    #[error("{0:#}")]
    Kms(Arc<anyhow::Error>),
    /// The distinct errors of several providers with the same prefix.
    #[error("[{}]", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))]
    Aggregate(Vec<TransformError>),
}

impl TransformError {
    pub(super) fn kms(error: anyhow::Error) -> Self {
        Self::Kms(Arc::new(error))
    }
}

/// Fails if there are any `errors`, with a message in the format of Kubernetes' aggregate errors.
pub(super) fn aggregate(errors: impl IntoIterator<Item = anyhow::Error>) -> anyhow::Result<()> {
    let messages: Vec<String> = errors.into_iter().map(|error| format!("{error:#}")).collect();
    match messages.as_slice() {
        [] => Ok(()),
        [message] => bail!("{message}"),
        several => bail!("[{}]", several.join(", ")),
    }
}
