//! Client for one CSI driver.

use std::{path::Path, time::Duration};

use kontiki_proto::{
    csi::{
        NodeExpandVolumeRequest, NodeGetCapabilitiesRequest, NodeGetInfoRequest, NodeGetInfoResponse, NodeGetVolumeStatsRequest,
        NodeGetVolumeStatsResponse, NodePublishVolumeRequest, NodeStageVolumeRequest, NodeUnpublishVolumeRequest,
        NodeUnstageVolumeRequest,
        node_client::NodeClient,
        node_service_capability::{Type, rpc},
    },
    plugin,
};
use tonic::{Code, Status, transport::Channel};

/// How long a driver may take for anything, as Kubernetes has it.
const DEADLINE: Duration = Duration::from_secs(120);

/// How long it may take to say what it is: other drivers wait meanwhile.
const MEETING_MAX: Duration = Duration::from_secs(30);

/// Whether a driver that answers so may be at work, or never have heard the request.
pub fn may_still_work(status: &Status) -> bool {
    use Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
    // What has a cause was never the driver's word.
    std::error::Error::source(status).is_some()
        || matches!(status.code(), Cancelled | DeadlineExceeded | Unavailable | ResourceExhausted | Aborted)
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
        pub async fn $name(&self, request: $request) -> Result<(), String> {
            plugin::within(DEADLINE, self.node.clone().$method(request)).await.map(drop).map_err(|status| plugin::error_message(&status))
        })*
    };
}

impl Driver {
    /// Asks the driver behind a socket for what it can, and what it calls this node.
    pub async fn meet(endpoint: &Path) -> Result<(Self, NodeGetInfoResponse), String> {
        let mut node = NodeClient::new(plugin::channel(endpoint));
        let words = |status| plugin::error_message(&status);
        let info = plugin::within(MEETING_MAX, node.node_get_info(NodeGetInfoRequest {})).await.map_err(words)?;
        if info.node_id.is_empty() {
            return Err("error adding CSI driver node info: driverNodeID must not be empty".to_owned());
        }
        let said = plugin::within(MEETING_MAX, node.node_get_capabilities(NodeGetCapabilitiesRequest {})).await.map_err(words)?;
        let capabilities = said.capabilities.into_iter().filter_map(|one| one.r#type.map(|Type::Rpc(rpc)| rpc.r#type()));
        Ok((Self { capabilities: capabilities.collect(), node }, info))
    }

    /// Asks again what the driver says of this node.
    pub async fn describe_node(&self) -> Result<NodeGetInfoResponse, String> {
        let asked = plugin::within(MEETING_MAX, self.node.clone().node_get_info(NodeGetInfoRequest {})).await;
        asked.map_err(|status| plugin::error_message(&status))
    }

    /// Whether it can do something.
    pub fn can(&self, what: rpc::Type) -> bool {
        self.capabilities.contains(&what)
    }

    /// Asks how full and how well a volume is.
    pub async fn stats(&self, request: NodeGetVolumeStatsRequest) -> Result<NodeGetVolumeStatsResponse, String> {
        let asked = plugin::within(DEADLINE, self.node.clone().node_get_volume_stats(request)).await;
        asked.map_err(|status| plugin::error_message(&status))
    }

    /// Lets a file system fill its disk. What is to follow depends on why a driver does not.
    pub async fn expand(&self, request: NodeExpandVolumeRequest) -> Result<(), Status> {
        plugin::within(DEADLINE, self.node.clone().node_expand_volume(request)).await.map(drop)
    }

    /// Makes a volume usable on the node. Whether it is to be taken back depends on why a driver does not.
    pub async fn stage(&self, request: NodeStageVolumeRequest) -> Result<(), Status> {
        plugin::within(DEADLINE, self.node.clone().node_stage_volume(request)).await.map(drop)
    }

    calls! {
        /// Makes a volume unusable on the node.
        unstage(NodeUnstageVolumeRequest) = node_unstage_volume;
        /// Shows a volume to a pod.
        publish(NodePublishVolumeRequest) = node_publish_volume;
        /// The way back.
        unpublish(NodeUnpublishVolumeRequest) = node_unpublish_volume;
    }
}
