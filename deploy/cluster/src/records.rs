//! Token, node and rotation records, each stored as JSON in a Secret in `kube-system`.
//!
//! Only cluster administrators can write a record, but any reader of Secrets can read it, so it
//! must not hold a credential.

use std::net::IpAddr;

use anyhow::{Context, Result};
use jiff::Timestamp;
use kontiki_api::{
    records::{self as stored, NAMESPACE},
    resources::SECRETS,
};
use kontiki_client::{Client, DeleteOptions, ListParams};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::protocol::Role;

/// A kind of record. The Secret is named `kontiki-KIND-KEY` and has the type `kontiki.io/KIND`.
pub trait Record: Serialize + DeserializeOwned {
    const KIND: &str;
    fn key(&self) -> &str;
}

/// A join token, without its secret.
#[derive(Clone, Serialize, Deserialize)]
pub struct TokenRecord {
    /// The token's public part.
    pub id: String,
    /// The role in which a machine may join with this token.
    pub role: Role,
    /// Expiry time; `None` if the token never expires.
    pub expires: Option<Timestamp>,
    /// Set for a one-time token, with which only one machine may join.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub one_time: Option<OneTime>,
    pub(super) proof_hash: String,
    pub(super) seal_key: String,
}

/// The state of a one-time token.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OneTime {
    /// The only node name that may join with the token. Set when the token is created for a
    /// specific node, or else on first use.
    pub node: Option<String>,
    /// Hash of the node secret of the machine that used the token. Only that machine may use the
    /// token again, to retry its join.
    pub(super) used_by: Option<String>,
}

impl OneTime {
    /// Whether a machine has joined with the token.
    #[must_use]
    pub fn is_used(&self) -> bool {
        self.used_by.is_some()
    }
}

impl Record for TokenRecord {
    const KIND: &str = "token";
    fn key(&self) -> &str {
        &self.id
    }
}

/// The owner of a node name, and the state of its certificates. The API server reads `role` and
/// `secret_hash` to expel a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Name of the node.
    pub name: String,
    pub role: Role,
    /// The node's primary address.
    pub address: IpAddr,
    /// When the machine claimed the name.
    pub joined: Timestamp,
    /// When the node's newest certificates expire. `None` for a joining server that has not signed
    /// its own certificates yet.
    pub expires: Option<Timestamp>,
    /// ID of the rotation request that the node's certificates satisfy.
    pub rotation: String,
    pub(super) secret_hash: String,
}

impl Record for NodeRecord {
    const KIND: &str = stored::NODE;
    fn key(&self) -> &str {
        &self.name
    }
}

/// The operator's latest request for new certificates.
#[derive(Clone, Serialize, Deserialize)]
pub struct RotationRequest {
    pub id: String,
}

impl Record for RotationRequest {
    const KIND: &str = "rotation";
    fn key(&self) -> &str {
        "certificates"
    }
}

/// The ID of the latest [`RotationRequest`]; empty if there was none.
pub async fn read_rotation_id(client: &Client) -> Result<String> {
    Ok(get::<RotationRequest>(client, "certificates")
        .await?
        .map(|(rotation, _)| rotation.id)
        .unwrap_or_default())
}

fn secret_name<R: Record>(key: &str) -> String {
    stored::secret_name(R::KIND, key)
}

fn decode<R: Record>(secret: &Value) -> Result<R> {
    stored::decode(R::KIND, secret).with_context(|| {
        format!("the Secret {} in {NAMESPACE} is damaged", secret["metadata"]["name"])
    })
}

/// Returns a record and its resourceVersion.
pub async fn get<R: Record>(client: &Client, key: &str) -> Result<Option<(R, String)>> {
    match client.get::<Value>(SECRETS, NAMESPACE, &secret_name::<R>(key)).await {
        Err(error) if error.is_not_found() => Ok(None),
        secret => {
            let secret = secret?;
            Ok(Some((
                decode(&secret)?,
                secret["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned(),
            )))
        }
    }
}

pub async fn list<R: Record>(client: &Client) -> Result<Vec<R>> {
    let params = ListParams {
        field_selector: format!("type={}", stored::secret_type(R::KIND)),
        ..ListParams::default()
    };
    client.list::<Value>(SECRETS, NAMESPACE, &params).await?.items.iter().map(decode).collect()
}

/// Creates a record, or updates it if `resource_version` holds its current resourceVersion. Fails
/// on a write conflict.
pub async fn put<R: Record>(
    client: &Client,
    record: &R,
    resource_version: Option<&str>,
) -> Result<()> {
    let name = secret_name::<R>(record.key());
    let mut secret = stored::encode(R::KIND, record.key(), record)?;
    match resource_version {
        None => client.create::<Value>(SECRETS, NAMESPACE, &secret).await?,
        Some(version) => {
            secret["metadata"]["resourceVersion"] = version.into();
            client.update(SECRETS, NAMESPACE, &name, &secret).await?
        }
    };
    Ok(())
}

/// Deletes a record unless it has changed since the resourceVersion `version`.
pub async fn delete_version<R: Record>(client: &Client, key: &str, version: String) -> Result<()> {
    let mut options = DeleteOptions::default();
    options.preconditions.get_or_insert_default().resource_version = Some(version);
    match client.delete(SECRETS, NAMESPACE, &secret_name::<R>(key), &options).await {
        Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Returns whether the record existed.
pub async fn delete<R: Record>(client: &Client, key: &str) -> Result<bool> {
    match client.delete(SECRETS, NAMESPACE, &secret_name::<R>(key), &DeleteOptions::default()).await
    {
        Err(error) if error.is_not_found() => Ok(false),
        deleted => Ok(deleted.map(|()| true)?),
    }
}
