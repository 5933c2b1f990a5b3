//! A minimal CSI driver. Its volumes are host directories, which it bind-mounts at the kubelet's
//! target paths.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use anyhow::Result;
use kontiki_proto::csi::{
    self, Topology,
    node_server::{Node, NodeServer},
    node_service_capability::{self, Rpc, rpc},
};
use tokio::sync::Mutex;
use tonic::{Request, Response, Status, async_trait, transport::Server};

use crate::{
    cluster::ClusterHandle,
    node::init,
    plugin::{RegistrationService, Sockets},
};

/// The calls that the driver has received, in order, as [`CsiCall`] records.
type Calls = Arc<std::sync::Mutex<Vec<CsiCall>>>;

/// A recorded CSI call from a kubelet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CsiCall {
    /// `stage`, `publish`, `unpublish` or `unstage`.
    pub operation: &'static str,
    /// The volume ID.
    pub volume: String,
    /// The publish context for `stage`; the volume context, including pod info, for `publish`.
    pub context: HashMap<String, String>,
}

/// A CSI driver for one node. Runs until it is dropped.
pub struct StorageDriver {
    calls: Calls,
    // Dropping this stops the driver.
    _sockets: Sockets,
}

#[derive(Clone)]
struct Driver {
    /// The `nsenter` flag for the node's mount namespace.
    mount_namespace_flag: String,
    /// Directory with one subdirectory per volume.
    volumes: PathBuf,
    calls: Calls,
    /// Serializes the commands that change the node's mounts.
    mount_lock: Arc<Mutex<()>>,
}

impl StorageDriver {
    /// Registers with a node's kubelet. Volume data is stored under `volumes`.
    pub fn start(cluster: &ClusterHandle, node: &str, name: &str, volumes: &Path) -> Result<Self> {
        let socket =
            cluster.node_directory(node).join("agent/kubelet/plugins_registry/driver.sock");
        let calls = Calls::default();
        let driver = Driver {
            mount_namespace_flag: format!("--mount=/proc/{}/ns/mnt", init(cluster, node)?),
            volumes: volumes.to_owned(),
            calls: Arc::clone(&calls),
            mount_lock: Arc::default(),
        };
        let server = Server::builder().add_service(NodeServer::new(driver));
        let mut sockets = Sockets::new()?;
        sockets.serve(
            &socket,
            server.add_service(RegistrationService::server("CSIPlugin", name, "1.0.0")),
        )?;
        Ok(Self { calls, _sockets: sockets })
    }

    /// Returns the calls received so far.
    #[must_use]
    pub fn calls(&self) -> Vec<CsiCall> {
        self.calls.lock().unwrap_or_else(std::sync::PoisonError::into_inner).clone()
    }
}

impl Driver {
    fn record_call(&self, operation: &'static str, volume: &str, context: HashMap<String, String>) {
        let mut calls = self.calls.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        calls.push(CsiCall { operation, volume: volume.to_owned(), context });
    }

    /// Runs a command in the node's mount namespace.
    async fn run(&self, arguments: &[&str]) -> Result<(), Status> {
        let _guard = self.mount_lock.lock().await;
        let output =
            Command::new("nsenter").arg(&self.mount_namespace_flag).args(arguments).output();
        let output = output.map_err(|error| Status::internal(error.to_string()))?;
        let message = || {
            Status::internal(format!("{arguments:?}: {}", String::from_utf8_lossy(&output.stderr)))
        };
        if output.status.success() { Ok(()) } else { Err(message()) }
    }

    async fn bind(&self, volume: &str, target: &str) -> Result<(), Status> {
        let directory = self.volumes.join(volume);
        std::fs::create_dir_all(&directory)?;
        self.run(&["mkdir", "-p", target]).await?;
        self.run(&["mount", "--bind", &directory.to_string_lossy(), target]).await
    }
}

#[async_trait]
impl Node for Driver {
    async fn node_stage_volume(
        &self,
        request: Request<csi::NodeStageVolumeRequest>,
    ) -> Result<Response<csi::NodeStageVolumeResponse>, Status> {
        let request = request.into_inner();
        self.record_call("stage", &request.volume_id, request.publish_context);
        self.bind(&request.volume_id, &request.staging_target_path).await?;
        Ok(Response::new(csi::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<csi::NodeUnstageVolumeRequest>,
    ) -> Result<Response<csi::NodeUnstageVolumeResponse>, Status> {
        let request = request.into_inner();
        self.record_call("unstage", &request.volume_id, HashMap::new());
        self.run(&["umount", &request.staging_target_path]).await?;
        Ok(Response::new(csi::NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<csi::NodePublishVolumeRequest>,
    ) -> Result<Response<csi::NodePublishVolumeResponse>, Status> {
        let request = request.into_inner();
        self.record_call("publish", &request.volume_id, request.volume_context);
        self.bind(&request.volume_id, &request.target_path).await?;
        Ok(Response::new(csi::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<csi::NodeUnpublishVolumeRequest>,
    ) -> Result<Response<csi::NodeUnpublishVolumeResponse>, Status> {
        let request = request.into_inner();
        self.record_call("unpublish", &request.volume_id, HashMap::new());
        self.run(&["umount", &request.target_path]).await?;
        self.run(&["rmdir", &request.target_path]).await?;
        Ok(Response::new(csi::NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        _: Request<csi::NodeGetVolumeStatsRequest>,
    ) -> Result<Response<csi::NodeGetVolumeStatsResponse>, Status> {
        Err(Status::unimplemented("no figures"))
    }

    async fn node_expand_volume(
        &self,
        _: Request<csi::NodeExpandVolumeRequest>,
    ) -> Result<Response<csi::NodeExpandVolumeResponse>, Status> {
        Err(Status::unimplemented("folders need not grow"))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<csi::NodeGetCapabilitiesRequest>,
    ) -> Result<Response<csi::NodeGetCapabilitiesResponse>, Status> {
        let rpc = Rpc { r#type: rpc::Type::StageUnstageVolume.into() };
        let capability =
            csi::NodeServiceCapability { r#type: Some(node_service_capability::Type::Rpc(rpc)) };
        Ok(Response::new(csi::NodeGetCapabilitiesResponse { capabilities: vec![capability] }))
    }

    async fn node_get_info(
        &self,
        _: Request<csi::NodeGetInfoRequest>,
    ) -> Result<Response<csi::NodeGetInfoResponse>, Status> {
        let segments =
            HashMap::from([("topology.driver.example/disk".to_owned(), "folder".to_owned())]);
        Ok(Response::new(csi::NodeGetInfoResponse {
            node_id: "the-node".to_owned(),
            max_volumes_per_node: 7,
            accessible_topology: Some(Topology { segments }),
        }))
    }
}
