//! The ServiceAccount data of the pulling pod that is passed to a credential provider.

use std::collections::BTreeMap;

use anyhow::Result;
use async_trait::async_trait;
use sha2::{Digest, Sha256};

use super::configuration::{CacheType, TokenAttributes};

/// The metadata of a ServiceAccount.
#[derive(Clone, Debug, Default)]
pub struct ServiceAccountMetadata {
    /// Namespace and name.
    pub name: String,
    pub uid: String,
    pub annotations: BTreeMap<String, String>,
}

/// Fetches the pulling pod's ServiceAccount and tokens from the API.
#[async_trait]
pub trait ServiceAccountSource: Send + Sync {
    /// Fetches the pod's ServiceAccount.
    async fn service_account(&self) -> Result<ServiceAccountMetadata>;
    /// Requests a ServiceAccount token for `audience`.
    async fn token(&self, audience: &str) -> Result<String>;
}

/// The ServiceAccount data that is passed to a provider.
pub(super) struct ServiceAccountInfo {
    pub uid: String,
    /// Only the annotations that the provider is configured to receive.
    pub annotations: BTreeMap<String, String>,
    pub token: String,
    /// The cache key: requests with the same key share a response.
    pub key: String,
}

impl ServiceAccountInfo {
    /// Returns `None` if the ServiceAccount lacks a required annotation, which is how it opts out
    /// of the provider.
    pub async fn fetch(
        source: &dyn ServiceAccountSource,
        attributes: &TokenAttributes,
    ) -> Result<Option<Self>> {
        let ServiceAccountMetadata { name, uid, mut annotations } =
            source.service_account().await?;
        let required = &attributes.required_service_account_annotation_keys;
        if !required.iter().all(|key| annotations.contains_key(key)) {
            return Ok(None);
        }
        annotations.retain(|key, _| {
            required.contains(key)
                || attributes.optional_service_account_annotation_keys.contains(key)
        });
        let token = source.token(&attributes.service_account_token_audience).await?;
        let mut key = format!("{name} {uid} {annotations:?}");
        if attributes.cache_type == CacheType::Token {
            key = format!("{key} {}", hex::encode(Sha256::digest(&token)));
        }
        Ok(Some(Self { uid, annotations, token, key }))
    }
}
