//! Client for one CSI driver.

use std::{path::Path, time::Duration};

use anyhow::{Result, anyhow, bail};
use kontiki_proto::{
    csi::{
        NodeExpandVolumeRequest, NodeGetCapabilitiesRequest, NodeGetInfoRequest,
        NodeGetInfoResponse, NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse,
        NodePublishVolumeRequest, NodeStageVolumeRequest, NodeUnpublishVolumeRequest,
        NodeUnstageVolumeRequest,
        node_client::NodeClient,
        node_service_capability::{Type, rpc},
    },
    plugin,
};
use tonic::{Code, Status, transport::Channel};

/// Timeout for volume operations, as in Kubernetes.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout for info and capability calls, which block the registration of other drivers.
const INFO_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the error is non-final: the operation may still be in progress, or may never have
/// reached the driver.
pub fn is_non_final(status: &Status) -> bool {
    use Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
    // A status with a source is a transport error, not a response from the driver.
    std::error::Error::source(status).is_some()
        || matches!(
            status.code(),
            Cancelled | DeadlineExceeded | Unavailable | ResourceExhausted | Aborted
        )
}

/// The error of a failed call, with the text that Kubernetes shows.
pub fn rpc_error(status: &Status) -> anyhow::Error {
    anyhow!(plugin::error_message(status))
}

/// A driver that has registered.
#[derive(Clone, Debug)]
pub struct Driver {
    node: NodeClient<Channel>,
    capabilities: Vec<rpc::Type>,
}

macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($request:ty) = $method:ident;)*) => {
        $($(#[$doc])*
        pub async fn $name(&self, request: $request) -> Result<()> {
            plugin::within(OPERATION_TIMEOUT, self.node.clone().$method(request)).await.map(drop).map_err(|status| rpc_error(&status))
        })*
    };
}

impl Driver {
    /// Connects to the driver's socket and queries its capabilities and node info.
    pub async fn connect(endpoint: &Path) -> Result<(Self, NodeGetInfoResponse)> {
        let mut node = NodeClient::new(plugin::channel(endpoint));

        let info = plugin::within(INFO_TIMEOUT, node.node_get_info(NodeGetInfoRequest {}))
            .await
            .map_err(|status| rpc_error(&status))?;
        if info.node_id.is_empty() {
            bail!("error adding CSI driver node info: driverNodeID must not be empty");
        }
        let response =
            plugin::within(INFO_TIMEOUT, node.node_get_capabilities(NodeGetCapabilitiesRequest {}))
                .await
                .map_err(|status| rpc_error(&status))?;
        let capabilities = response
            .capabilities
            .into_iter()
            .filter_map(|capability| capability.r#type.map(|Type::Rpc(rpc)| rpc.r#type()));
        Ok((Self { capabilities: capabilities.collect(), node }, info))
    }

    /// Calls `NodeGetInfo`.
    pub async fn node_info(&self) -> Result<NodeGetInfoResponse> {
        let response =
            plugin::within(INFO_TIMEOUT, self.node.clone().node_get_info(NodeGetInfoRequest {}))
                .await;
        response.map_err(|status| rpc_error(&status))
    }

    /// Whether the driver has the capability.
    pub fn supports(&self, capability: rpc::Type) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Queries a volume's usage and health.
    pub async fn stats(
        &self,
        request: NodeGetVolumeStatsRequest,
    ) -> Result<NodeGetVolumeStatsResponse> {
        let response =
            plugin::within(OPERATION_TIMEOUT, self.node.clone().node_get_volume_stats(request))
                .await;
        response.map_err(|status| rpc_error(&status))
    }

    /// Expands a file system to fill its volume. Returns the gRPC status because error handling
    /// depends on the code.
    pub async fn expand(&self, request: NodeExpandVolumeRequest) -> Result<(), Status> {
        plugin::within(OPERATION_TIMEOUT, self.node.clone().node_expand_volume(request))
            .await
            .map(drop)
    }

    /// Stages a volume on the node. Returns the gRPC status because the code determines whether it
    /// must be unstaged.
    pub async fn stage(&self, request: NodeStageVolumeRequest) -> Result<(), Status> {
        plugin::within(OPERATION_TIMEOUT, self.node.clone().node_stage_volume(request))
            .await
            .map(drop)
    }

    calls! {
        /// Unstages a volume from the node.
        unstage(NodeUnstageVolumeRequest) = node_unstage_volume;
        /// Mounts a volume at a pod's target path.
        publish(NodePublishVolumeRequest) = node_publish_volume;
        /// Unmounts a volume from a pod's target path.
        unpublish(NodeUnpublishVolumeRequest) = node_unpublish_volume;
    }
}
