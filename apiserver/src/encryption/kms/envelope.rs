//! The KMS v2 envelope: a value encrypted with its own key, stored with the seed from which that
//! key is derived. Only the KMS plugin can decrypt the seed. Pure except for nonces.
//!
//! <https://kubernetes.io/docs/tasks/administer-cluster/kms-provider/>

use std::collections::HashMap;

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use kontiki_api::names;
use kontiki_proto::kmsv2::{EncryptedDekSourceType, EncryptedObject};
use prost::Message;
use ring::hkdf;
use sha2::{Digest, Sha256};

use crate::encryption::{
    cipher::{Algorithm, Cipher},
    error::CipherError,
};

/// Length in bytes of a seed, of the per-value HKDF info, and of the derived key.
const SEED_BYTES: usize = 32;
/// Maximum length in bytes of an encrypted seed and of a key ID.
const FIELD_BYTES_MAX: usize = 1024;
/// Maximum total size of the annotations, in bytes.
const ANNOTATIONS_BYTES_MAX: usize = 32 * 1024;

/// A decrypted data encryption key (DEK) source.
pub enum DataKey {
    /// A seed from which a key is derived for each value.
    Seed(hkdf::Prk),
    /// An AES-GCM key used directly for all values.
    Key(Box<dyn Cipher>),
}

impl DataKey {
    /// Generates a random seed and also returns its raw bytes.
    pub fn generate() -> (Self, Bytes) {
        let seed: [u8; SEED_BYTES] = rand::random();
        (Self::from_seed(&seed), Bytes::copy_from_slice(&seed))
    }

    /// The seed is uniformly random, so the HKDF extract step is skipped.
    fn from_seed(seed: &[u8]) -> Self {
        Self::Seed(hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, seed))
    }

    /// Builds the key from a DEK source that the plugin has decrypted.
    pub fn new(kind: EncryptedDekSourceType, source: &[u8]) -> anyhow::Result<Self> {
        let invalid_length = |field: &str| {
            anyhow!("invalid {field} length {} used for key generation", source.len())
        };
        match kind {
            EncryptedDekSourceType::HkdfSha256XnonceAesGcmSeed if source.len() < SEED_BYTES => {
                Err(invalid_length("seed"))
            }
            EncryptedDekSourceType::HkdfSha256XnonceAesGcmSeed => Ok(Self::from_seed(source)),
            EncryptedDekSourceType::AesGcmKey => Algorithm::AesGcm
                .with_key(source)
                .map(Self::Key)
                .ok_or_else(|| invalid_length("key")),
        }
    }

    /// Encrypts with the store key `store_key` as associated data.
    pub fn encrypt(&self, plaintext: &[u8], store_key: &[u8]) -> Result<Bytes, CipherError> {
        match self {
            Self::Seed(seed) => {
                let info: [u8; SEED_BYTES] = rand::random();
                let ciphertext = derive_cipher(seed, &info)?.encrypt(plaintext, store_key)?;
                Ok([&info[..], &ciphertext].concat().into())
            }
            Self::Key(cipher) => Ok(cipher.encrypt(plaintext, store_key)?.into()),
        }
    }

    /// Decrypts a value read from the store key `store_key`.
    pub fn decrypt(&self, stored: &[u8], store_key: &[u8]) -> Result<Vec<u8>, CipherError> {
        match self {
            Self::Seed(seed) => {
                let (info, ciphertext) =
                    stored.split_first_chunk::<SEED_BYTES>().ok_or(CipherError::TooShort)?;
                derive_cipher(seed, info)?.decrypt(ciphertext, store_key)
            }
            Self::Key(cipher) => cipher.decrypt(stored, store_key),
        }
    }
}

/// Derives the key for one value.
fn derive_cipher(
    seed: &hkdf::Prk,
    info: &[u8; SEED_BYTES],
) -> Result<Box<dyn Cipher>, CipherError> {
    let mut key = [0; SEED_BYTES];
    let expanded =
        seed.expand(&[&info[..]], hkdf::HKDF_SHA256).and_then(|stream| stream.fill(&mut key));
    let cipher = expanded.ok().and_then(|()| Algorithm::AesGcm.with_key(&key));
    cipher.ok_or(CipherError::KeyDerivation)
}

/// Decodes and validates the envelope that follows the provider prefix.
pub fn decode(stored: Bytes) -> anyhow::Result<EncryptedObject> {
    let object = EncryptedObject::decode(stored).map_err(anyhow::Error::msg)?;
    if object.encrypted_data.is_empty() {
        bail!("encrypted data is empty");
    }
    check(&object)?;
    Ok(object)
}

/// Validates an envelope's DEK source, key ID and annotations.
pub fn check(object: &EncryptedObject) -> anyhow::Result<()> {
    if EncryptedDekSourceType::try_from(object.encrypted_dek_source_type).is_err() {
        bail!("unknown encryptedDEKSourceType: {}", object.encrypted_dek_source_type);
    }
    let source = object.encrypted_dek_source.len();
    check_length("encrypted DEK source", source)
        .context("failed to validate encrypted DEK source")?;
    check_key_id(&object.key_id).context("failed to validate key id")?;
    check_annotations(&object.annotations).context("failed to validate annotations")
}

fn check_length(field: &str, length: usize) -> anyhow::Result<()> {
    match length {
        0 => Err(anyhow!("{field} is empty")),
        1..=FIELD_BYTES_MAX => Ok(()),
        _ => Err(anyhow!(
            "{field} is {length} bytes, which exceeds the max size of {FIELD_BYTES_MAX}"
        )),
    }
}

/// Validates the length of a key ID.
pub fn check_key_id(key_id: &str) -> anyhow::Result<()> {
    check_length("keyID", key_id.len())
}

fn check_annotations(annotations: &HashMap<String, Bytes>) -> anyhow::Result<()> {
    if let Some(name) = annotations
        .keys()
        .find(|name| !name.contains('.') || !names::dns_subdomain(name).is_empty())
    {
        bail!(
            "annotations: Invalid value: {name:?}: should be a domain with at least two segments \
             separated by dots"
        );
    }
    let bytes: usize = annotations.iter().map(|(name, value)| name.len() + value.len()).sum();
    if bytes > ANNOTATIONS_BYTES_MAX {
        bail!(
            "total size of annotations is {bytes}, which exceeds the max size of \
             {ANNOTATIONS_BYTES_MAX}"
        );
    }
    Ok(())
}

/// Cache key of an envelope's DEK source. Envelopes with equal IDs share a seed.
pub fn source_id(object: &EncryptedObject) -> [u8; 32] {
    let mut annotations: Vec<_> = object.annotations.iter().collect();
    annotations.sort();
    let parts = [&object.encrypted_dek_source[..], object.key_id.as_bytes()];
    let parts = parts
        .into_iter()
        .chain(annotations.into_iter().flat_map(|(name, value)| [name.as_bytes(), &value[..]]));
    let mut hash = Sha256::new_with_prefix(object.encrypted_dek_source_type.to_be_bytes());
    for part in parts {
        hash.update(part.len().to_be_bytes());
        hash.update(part);
    }
    hash.finalize().into()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use base64::{Engine, prelude::BASE64_STANDARD};

    use super::*;

    const PLAINTEXT: &[u8] =
        br#"{"kind":"Secret","apiVersion":"v1","metadata":{"name":"s"},"data":{"a":"dmFsdWU="}}"#;
    const STORE_KEY: &[u8] = b"/registry/secrets/default/s";

    /// Pairs of DEK source and envelope, produced by Kubernetes v1.36 from `PLAINTEXT` at store key
    /// `STORE_KEY`.
    const FROM_KUBERNETES: [(&str, &str); 2] = [
        (
            "6Q+WOmdT3xlnQa1ZgIXmCMudfTvCiZazzLqsbojysW0=",
            "Co8BC+LyHswYOXRStQULQSyZ9yu31Iv9PFg07U1s/qAxVZSPhIG45ULy28RoEbBAF2ly6kq0Wsk0mWl+6qV3Asmu2CvUt2eQDxWxHMlDTaVbbKJVDXKW25aPFeB8+otbRSdSdSRMTNVLsV4DAt3qhjujwU9inz74pPFUffIbmv0GTYNleKMMqW0fLWHM5oeHnnISA29uZRoGc2VhbGVkIg4KCWEuZXhhbXBsZRIBYigB",
        ),
        (
            "Q/p5wRJxs7LRFRvK3TfPvsRuoht+GF2u4zZNX6muGQI=",
            "Cm8EL78LAcqaOwAAAADu1G7WEwnzVN8sK069+0P5rF0rVBhgnVvjJt84Sdz6+hPz1Pii9CJQZ46nHAJA6mS3vMr9UW8MrKXC1q5ND0GSS6DX6DCym77wWEAZL4PpRFqlxsslNFc7WFi3i/fkxinqZ8gSA29uZRoGc2VhbGVkIg4KCWEuZXhhbXBsZRIBYg==",
        ),
    ];

    #[test]
    fn decrypts_kubernetes_envelopes() {
        for (source, stored) in FROM_KUBERNETES.map(|(source, stored)| {
            (BASE64_STANDARD.decode(source), BASE64_STANDARD.decode(stored))
        }) {
            let object = decode(stored.unwrap().into()).unwrap();
            assert_eq!(
                (object.key_id.as_str(), &object.encrypted_dek_source[..]),
                ("one", &b"sealed"[..])
            );
            assert_eq!(object.annotations["a.example"], "b");
            let key = DataKey::new(object.encrypted_dek_source_type(), &source.unwrap()).unwrap();
            assert_eq!(key.decrypt(&object.encrypted_data, STORE_KEY).unwrap(), PLAINTEXT);
            assert!(
                key.decrypt(&object.encrypted_data, b"/registry/secrets/default/other").is_err()
            );
            assert_eq!(
                key.decrypt(&key.encrypt(PLAINTEXT, STORE_KEY).unwrap(), STORE_KEY).unwrap(),
                PLAINTEXT
            );
        }
    }

    #[test]
    fn envelope_fields_from_plugin_are_validated() {
        let valid = EncryptedObject {
            key_id: "one".into(),
            encrypted_dek_source: "a".into(),
            ..EncryptedObject::default()
        };
        let annotated = |name: &str, bytes: usize| EncryptedObject {
            annotations: [(name.to_owned(), vec![0; bytes].into())].into(),
            ..valid.clone()
        };
        check(&valid).unwrap();
        for (object, expected) in [
            (
                EncryptedObject { key_id: String::new(), ..valid.clone() },
                "failed to validate key id: keyID is empty",
            ),
            (
                EncryptedObject { encrypted_dek_source: vec![0; 1025].into(), ..valid.clone() },
                "failed to validate encrypted DEK source: encrypted DEK source is 1025 bytes, \
                 which exceeds the max size of 1024",
            ),
            (
                EncryptedObject { encrypted_dek_source_type: 7, ..valid.clone() },
                "unknown encryptedDEKSourceType: 7",
            ),
            (
                annotated("plain", 1),
                "failed to validate annotations: annotations: Invalid value: \"plain\"",
            ),
            (
                annotated("a.example", 33_000),
                "failed to validate annotations: total size of annotations is 33009",
            ),
        ] {
            assert!(
                format!("{:#}", check(&object).unwrap_err()).starts_with(expected),
                "{expected}"
            );
        }
        let first = annotated("a.example", 1);
        let other = annotated("a.example", 2);
        assert!(
            source_id(&first) != source_id(&other)
                && source_id(&first) == source_id(&first.clone())
        );
    }
}
