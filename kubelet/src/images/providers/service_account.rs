//! The ServiceAccount data of the pulling pod that is passed to a credential provider.

use std::collections::BTreeMap;

use async_trait::async_trait;
use sha2::{Digest, Sha256};

use super::configuration::{CacheType, TokenAttributes};

/// A service account.
#[derive(Clone, Debug, Default)]
pub struct Account {
    /// Namespace and name.
    pub name: String,
    /// UID.
    pub uid: String,
    /// All of its annotations.
    pub annotations: BTreeMap<String, String>,
}

/// Whoever can ask the API for a pod's account.
#[async_trait]
pub trait Owner: Send + Sync {
    /// The pod's account.
    async fn account(&self) -> Result<Account, String>;
    /// A token of it for somebody.
    async fn token(&self, audience: &str) -> Result<String, String>;
}

/// What a program is told of an account.
pub(super) struct AccountInfo {
    /// The account's UID.
    pub uid: String,
    /// Annotations that the program has asked for.
    pub annotations: BTreeMap<String, String>,
    /// A token of it.
    pub token: String,
    /// Answers to whom it is told the same are good for this one too.
    pub key: String,
}

impl AccountInfo {
    /// Nothing where the account lacks an annotation that the program needs: who does not want it asked leaves that out.
    pub async fn of(owner: &dyn Owner, attributes: &TokenAttributes) -> Result<Option<Self>, String> {
        let Account { name, uid, mut annotations } = owner.account().await?;
        let required = &attributes.required_service_account_annotation_keys;
        if !required.iter().all(|key| annotations.contains_key(key)) {
            return Ok(None);
        }
        annotations.retain(|key, _| required.contains(key) || attributes.optional_service_account_annotation_keys.contains(key));
        let token = owner.token(&attributes.service_account_token_audience).await?;
        let mut key = format!("{name} {uid} {annotations:?}");
        if attributes.cache_type == CacheType::Token {
            key = format!("{key} {}", hex::encode(Sha256::digest(&token)));
        }
        Ok(Some(Self { uid, annotations, token, key }))
    }
}
