//! Client for a DRA driver, using the newest API version that the driver supports.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Result, anyhow, bail};
use kontiki_proto::{
    dra::{
        v1::{
            Claim, NodePrepareResourcesRequest, NodeUnprepareResourcesRequest,
            dra_plugin_client::DraPluginClient as V1,
        },
        v1beta1::dra_plugin_client::DraPluginClient as V1Beta1,
    },
    plugin,
};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::Device;

/// Timeout for calls to a driver.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);

/// A driver on this node.
#[derive(Clone)]
pub struct Driver {
    /// The path of the driver's socket.
    pub endpoint: PathBuf,
    pub channel: Channel,
    /// Cancelled when the driver is deregistered.
    pub deregistered: CancellationToken,
    client: Client,
}

#[derive(Clone)]
enum Client {
    V1(V1<Channel>),
    V1Beta1(V1Beta1<Channel>),
}

impl Driver {
    /// Creates a client for the newest supported API version in `versions`.
    pub fn new(endpoint: &Path, versions: &[String]) -> Result<Self> {
        let supports = |version: &str| versions.iter().any(|offered| offered == version);
        let channel = plugin::channel(endpoint);
        let client = if supports("v1.DRAPlugin") {
            Client::V1(V1::new(channel.clone()))
        } else if supports("v1beta1.DRAPlugin") {
            Client::V1Beta1(V1Beta1::new(channel.clone()))
        } else {
            let offered_list = versions.join(", ");
            bail!(
                "none of the DRA gRPC services in supported versions {offered_list} are supported"
            );
        };
        Ok(Self {
            endpoint: endpoint.to_owned(),
            channel,
            deregistered: CancellationToken::new(),
            client,
        })
    }

    /// Calls `NodePrepareResources`. Returns the devices or the error for each claim UID.
    pub async fn prepare(&self, claims: &[Claim]) -> Result<BTreeMap<String, Result<Vec<Device>>>> {
        let request = NodePrepareResourcesRequest { claims: claims.to_vec() };
        let response = match self.client.clone() {
            Client::V1(mut client) => {
                plugin::within(CALL_TIMEOUT, client.node_prepare_resources(request)).await
            }
            Client::V1Beta1(mut client) => {
                plugin::within(CALL_TIMEOUT, client.node_prepare_resources(request)).await
            }
        };
        let response = response.map_err(|status| {
            anyhow!("NodePrepareResources: {}", plugin::error_message(&status))
        })?;
        let device = |device: kontiki_proto::dra::v1::Device| Device {
            requests: device.request_names,
            cdi: device.cdi_device_ids,
            pool: device.pool_name,
            name: device.device_name,
            share: device.share_id,
        };
        let claims = response.claims.into_iter().map(|(uid, claim)| {
            let devices = claim.devices.into_iter().map(device).collect();
            (uid, if claim.error.is_empty() { Ok(devices) } else { Err(anyhow!(claim.error)) })
        });
        Ok(claims.collect())
    }

    /// Calls `NodeUnprepareResources` for one claim.
    pub async fn unprepare(&self, claim: &Claim) -> Result<()> {
        let request = NodeUnprepareResourcesRequest { claims: vec![claim.clone()] };
        let response = match self.client.clone() {
            Client::V1(mut client) => {
                plugin::within(CALL_TIMEOUT, client.node_unprepare_resources(request)).await
            }
            Client::V1Beta1(mut client) => {
                plugin::within(CALL_TIMEOUT, client.node_unprepare_resources(request)).await
            }
        };
        let mut response = response.map_err(|status| {
            anyhow!("NodeUnprepareResources: {}", plugin::error_message(&status))
        })?;
        match response.claims.remove(&claim.uid) {
            Some(result) if result.error.is_empty() => Ok(()),
            Some(result) => Err(anyhow!(
                "NodeUnprepareResources failed for ResourceClaim {}: {}",
                claim.name,
                result.error
            )),
            None => Err(anyhow!(
                "NodeUnprepareResources returned no result for ResourceClaim {}",
                claim.name
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn newest_supported_api_version_is_used() {
        let with = |versions: &[&str]| {
            let versions: Vec<_> = versions.iter().map(|version| (*version).to_owned()).collect();
            Driver::new(Path::new("/none"), &versions)
                .map(|driver| matches!(driver.client, Client::V1(_)))
        };
        assert!(with(&["v1beta1.DRAPlugin", "v1.DRAPlugin"]).unwrap());
        assert!(!with(&["v1beta1.DRAPlugin"]).unwrap());
        assert!(with(&["v1alpha4"]).is_err());
    }
}
