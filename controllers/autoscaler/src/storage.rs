//! Reads and writes the [`State`] in its ConfigMap. Each write is conditional on the version that
//! was read.

use crate::state::Summary;
use anyhow::{Context, Result};
use jiff::Timestamp;
use kontiki_api::object::Metadata;
use kontiki_api::resources::{CONFIG_MAPS, LEASES};
use kontiki_client::{Client, events::ObjectReference};
use serde::Deserialize;
use serde_json::json;

use crate::{COMPONENT, state::State};

const NAMESPACE: &str = "kube-system";
const NAME: &str = "kontiki-autoscaler";

/// A reference to the state ConfigMap. Events about node groups are recorded on this object.
pub fn reference() -> ObjectReference {
    ObjectReference {
        api_version: "v1".to_owned(),
        kind: "ConfigMap".to_owned(),
        namespace: NAMESPACE.to_owned(),
        name: NAME.to_owned(),
        ..ObjectReference::default()
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ConfigMap {
    metadata: Metadata,
    data: Option<ConfigMapData>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ConfigMapData {
    /// The [`State`] as JSON.
    state: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Lease {
    spec: LeaseSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LeaseSpec {
    holder_identity: Option<String>,
}

/// The state as it was last read or written.
#[derive(Default)]
pub struct StoredState {
    pub state: State,
    /// Absent if the ConfigMap does not exist.
    version: Option<String>,
}

impl StoredState {
    pub async fn load(client: &Client) -> Result<Self> {
        let object = match client.get::<ConfigMap>(CONFIG_MAPS, NAMESPACE, NAME).await {
            Err(error) if error.is_not_found() => return Ok(Self::default()),
            object => object?,
        };
        let state = serde_json::from_str(&object.data.unwrap_or_default().state);
        let state = state.with_context(|| {
            format!("the ConfigMap {NAME} in {NAMESPACE} is damaged; delete it to start afresh")
        })?;
        Ok(Self { state, version: Some(object.metadata.resource_version) })
    }

    /// Stores `state`. On a conflict, reloads the ConfigMap and returns whether it equals `state`.
    /// After an error, the write may or may not have taken effect, and the call is safe to retry.
    pub async fn save(&mut self, client: &Client, state: &State) -> Result<bool> {
        if *state == self.state {
            return Ok(true);
        }
        let object = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {
                "name": NAME,
                "resourceVersion": self.version.clone().unwrap_or_default(),
            },
            "data": { "state": serde_json::to_string_pretty(state)? },
        });
        let written = match self.version {
            Some(_) => client.update::<ConfigMap>(CONFIG_MAPS, NAMESPACE, NAME, &object).await,
            None => client.create::<ConfigMap>(CONFIG_MAPS, NAMESPACE, &object).await,
        };
        match written {
            Ok(written) => {
                *self =
                    Self { state: state.clone(), version: Some(written.metadata.resource_version) }
            }
            Err(error) if error.is_conflict() || error.is_already_exists() => {
                *self = Self::load(client).await?;
            }
            Err(error) => {
                if error.is_not_found() {
                    // The ConfigMap was deleted. The next call recreates it from the in-memory
                    // state.
                    self.version = None;
                }
                return Err(error.into());
            }
        }
        Ok(self.state == *state)
    }
}

/// For `kontiki status`: a line for each node group, and the autoscaler's problems. Both are empty
/// if no autoscaler runs.
pub async fn status(client: &Client) -> Result<Summary> {
    let lease = match client.get::<Lease>(LEASES, NAMESPACE, COMPONENT).await {
        Err(error) if error.is_not_found() => Lease::default(),
        lease => lease?,
    };
    if lease.spec.holder_identity.as_deref().is_none_or(str::is_empty) {
        return Ok(Summary::default());
    }
    Ok(StoredState::load(client).await?.state.summary(Timestamp::now()))
}
