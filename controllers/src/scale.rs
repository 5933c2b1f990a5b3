//! Reads the `scale` subresource of a workload of any kind.

use kontiki_api::resources::ResourceKey;
use kontiki_client::{Client, Error};
use serde::Deserialize;

use crate::model::Meta;

/// A Scale of `autoscaling/v1`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Scale {
    /// What the workload has of it.
    pub metadata: Meta,
    /// What was asked for.
    pub spec: ScaleSpec,
    /// What is.
    pub status: ScaleStatus,
}

/// What was asked for of a workload.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ScaleSpec {
    /// Pods.
    pub replicas: i64,
}

/// What a workload is.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ScaleStatus {
    /// Pods.
    pub replicas: i64,
    /// Selects them, as text.
    pub selector: String,
}

/// Asks for the scale of an object.
///
/// # Errors
/// There is no such object, or it has no scale; the server does not answer.
pub async fn read(client: &Client, key: ResourceKey, namespace: &str, name: &str) -> Result<Scale, Error> {
    client.get_subresource(key, namespace, name, "scale").await
}
