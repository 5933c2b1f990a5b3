//! Minimal device drivers: a device plugin that exposes the node's `/dev/zero`, and a DRA driver.

use std::{
    process::{Command, Stdio},
    sync::{Arc, Mutex, PoisonError},
};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, stream};
use kontiki_proto::{
    deviceplugin::{
        AllocateRequest, AllocateResponse, ContainerAllocateResponse, Device, DevicePluginOptions,
        DeviceSpec, Empty, ListAndWatchResponse, PreStartContainerRequest,
        PreStartContainerResponse, PreferredAllocationRequest, PreferredAllocationResponse,
        RegisterRequest,
        device_plugin_server::{DevicePlugin, DevicePluginServer},
        registration_client::RegistrationClient,
    },
    dra::v1::{
        self, Claim, NodePrepareResourceResponse, NodePrepareResourcesRequest,
        NodePrepareResourcesResponse, NodeUnprepareResourceResponse, NodeUnprepareResourcesRequest,
        NodeUnprepareResourcesResponse,
        dra_plugin_server::{DraPlugin, DraPluginServer},
    },
    plugin::channel,
};
use tonic::{Request, Response, Status, async_trait, transport::Server};

use crate::{
    cluster::ClusterHandle,
    node::init,
    plugin::{RegistrationService, Sockets},
};

/// The extended resource that the device plugin advertises.
pub const RESOURCE: &str = "vendor.example/zeroes";
/// Name of the DRA driver.
pub const DRIVER: &str = "devices.vendor.example";
const CDI_SPEC_PATH: &str = "/var/run/cdi/vendor.example.json";
/// The CDI spec, with the edits applied to a container that claims the device.
const CDI_SPEC: &str = r#"{"cdiVersion": "0.6.0", "kind": "vendor.example/thing", "devices": [
  {"name": "one", "containerEdits": {"env": ["CLAIMED=one"], "deviceNodes": [{"path": "/dev/claimed", "hostPath": "/dev/zero"}]}}
]}"#;

/// Recorded calls: `prepare` or `unprepare`, followed by the claim's name.
type Calls = Arc<Mutex<Vec<String>>>;

/// The device plugin and DRA driver of one node. Both run until this is dropped.
pub struct DeviceDrivers {
    calls: Calls,
    mount_namespace_flag: String,
    // Dropping this stops the servers.
    _sockets: Sockets,
}

struct ZeroDevicePlugin;

struct DraDriver(Calls);

impl DeviceDrivers {
    /// Registers with a node's kubelet.
    pub fn start(cluster: &ClusterHandle, node: &str) -> Result<Self> {
        let kubelet = cluster.node_directory(node).join("agent/kubelet");
        let mount_namespace_flag = format!("--mount=/proc/{}/ns/mnt", init(cluster, node)?);
        run_in_node(
            &mount_namespace_flag,
            &format!("mkdir -p $(dirname {CDI_SPEC_PATH}) && cat > {CDI_SPEC_PATH}"),
            CDI_SPEC,
        )?;
        let calls = Calls::default();
        let mut sockets = Sockets::new()?;
        let driver =
            Server::builder().add_service(DraPluginServer::new(DraDriver(Arc::clone(&calls))));
        let server =
            driver.add_service(RegistrationService::server("DRAPlugin", DRIVER, "v1.DRAPlugin"));
        sockets.serve(&kubelet.join("plugins_registry/devices.sock"), server)?;
        let plugins = kubelet.join("device-plugins");
        let zeroes = Server::builder().add_service(DevicePluginServer::new(ZeroDevicePlugin));
        sockets.serve(&plugins.join("zeroes.sock"), zeroes)?;
        let request = RegisterRequest {
            version: "v1beta1".to_owned(),
            endpoint: "zeroes.sock".to_owned(),
            resource_name: RESOURCE.to_owned(),
            options: None,
        };
        let registered = async {
            let mut kubelet = RegistrationClient::new(channel(&plugins.join("kubelet.sock")));
            kubelet.register(request).await
        };
        sockets.runtime().block_on(registered).context("register the device plugin")?;
        Ok(Self { calls, mount_namespace_flag, _sockets: sockets })
    }

    /// Returns the calls that the DRA driver has received.
    #[must_use]
    pub fn calls(&self) -> Vec<String> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Drop for DeviceDrivers {
    fn drop(&mut self) {
        // The node may already be gone.
        let _ = run_in_node(&self.mount_namespace_flag, &format!("rm -f {CDI_SPEC_PATH}"), "");
    }
}

/// Runs a shell command in the node's mount namespace.
fn run_in_node(mount_namespace_flag: &str, script: &str, input: &str) -> Result<()> {
    let mut shell = Command::new("nsenter")
        .args([mount_namespace_flag, "sh", "-c", script])
        .stdin(Stdio::piped())
        .spawn()?;
    std::io::Write::write_all(&mut shell.stdin.take().context("no input")?, input.as_bytes())?;
    ensure!(shell.wait()?.success(), "{script} failed");
    Ok(())
}

#[async_trait]
impl DevicePlugin for ZeroDevicePlugin {
    async fn get_device_plugin_options(
        &self,
        _: Request<Empty>,
    ) -> Result<Response<DevicePluginOptions>, Status> {
        Ok(Response::new(DevicePluginOptions::default()))
    }

    type ListAndWatchStream = stream::BoxStream<'static, Result<ListAndWatchResponse, Status>>;

    async fn list_and_watch(
        &self,
        _: Request<Empty>,
    ) -> Result<Response<Self::ListAndWatchStream>, Status> {
        let device = |(id, health): (&str, &str)| Device {
            id: id.to_owned(),
            health: health.to_owned(),
            topology: None,
        };
        let devices = [("first", "Healthy"), ("second", "Healthy"), ("broken", "Unhealthy")]
            .map(device)
            .to_vec();
        let initial = stream::once(async { Ok(ListAndWatchResponse { devices }) });
        Ok(Response::new(initial.chain(stream::pending()).boxed()))
    }

    async fn get_preferred_allocation(
        &self,
        _: Request<PreferredAllocationRequest>,
    ) -> Result<Response<PreferredAllocationResponse>, Status> {
        Err(Status::unimplemented("one is like the other"))
    }

    async fn allocate(
        &self,
        request: Request<AllocateRequest>,
    ) -> Result<Response<AllocateResponse>, Status> {
        let responses = request.into_inner().container_requests.into_iter().map(|container| {
            ContainerAllocateResponse {
                envs: [("ZEROES".to_owned(), container.device_ids.join(","))].into(),
                devices: vec![DeviceSpec {
                    container_path: "/dev/zeroes".to_owned(),
                    host_path: "/dev/zero".to_owned(),
                    permissions: "r".to_owned(),
                }],
                ..ContainerAllocateResponse::default()
            }
        });
        Ok(Response::new(AllocateResponse { container_responses: responses.collect() }))
    }

    async fn pre_start_container(
        &self,
        _: Request<PreStartContainerRequest>,
    ) -> Result<Response<PreStartContainerResponse>, Status> {
        Err(Status::unimplemented("they are always ready"))
    }
}

impl DraDriver {
    fn record_call(&self, operation: &str, claim: &Claim) {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(format!("{operation} {}", claim.name));
    }
}

#[async_trait]
impl DraPlugin for DraDriver {
    async fn node_prepare_resources(
        &self,
        request: Request<NodePrepareResourcesRequest>,
    ) -> Result<Response<NodePrepareResourcesResponse>, Status> {
        let device = v1::Device {
            cdi_device_ids: vec!["vendor.example/thing=one".to_owned()],
            ..v1::Device::default()
        };
        let ready = NodePrepareResourceResponse { devices: vec![device], error: String::new() };
        let claims = request.into_inner().claims.into_iter().map(|claim| {
            self.record_call("prepare", &claim);
            (claim.uid, ready.clone())
        });
        Ok(Response::new(NodePrepareResourcesResponse { claims: claims.collect() }))
    }

    async fn node_unprepare_resources(
        &self,
        request: Request<NodeUnprepareResourcesRequest>,
    ) -> Result<Response<NodeUnprepareResourcesResponse>, Status> {
        let claims = request.into_inner().claims.into_iter().map(|claim| {
            self.record_call("unprepare", &claim);
            (claim.uid, NodeUnprepareResourceResponse::default())
        });
        Ok(Response::new(NodeUnprepareResourcesResponse { claims: claims.collect() }))
    }
}
