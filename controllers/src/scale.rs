//! Reads the `scale` subresource of a workload of any kind.

use kontiki_api::resources::ResourceKey;
use kontiki_client::{Client, Error};
use serde::Deserialize;

use crate::model::Meta;

/// A Scale of `autoscaling/v1`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Scale {
    /// Taken from the workload's metadata.
    pub metadata: Meta,
    pub spec: ScaleSpec,
    pub status: ScaleStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ScaleSpec {
    /// Desired number of pods.
    pub replicas: i64,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ScaleStatus {
    /// Observed number of pods.
    pub replicas: i64,
    /// The pods' label selector, in string form.
    pub selector: String,
}

/// Gets an object's `scale` subresource.
pub async fn read(
    client: &Client,
    key: ResourceKey,
    namespace: &str,
    name: &str,
) -> Result<Scale, Error> {
    client.get_subresource(key, namespace, name, "scale").await
}
