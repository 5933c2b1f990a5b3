//! A client for any runtime that implements CRI v1, such as containerd or CRI-O.
//!
//! The runtime owns sandboxes, containers, images and the pod network; the kubelet owns the pods'
//! cgroups. Nothing is stored on disk: after a restart of either side, the state is read from the
//! runtime. Invariant: a runtime that cannot be reached yields an error, never an empty pod, so no
//! pod is started twice.

mod cgroups;
mod config;
mod endpoint;
mod features;
mod image_contents;
mod images;
mod monitor;
mod oom;
mod pod_cache;
mod service;
mod streaming;

/// Generated from `proto/cri.proto`.
#[allow(clippy::all, clippy::large_futures)]
mod api {
    include!(concat!(env!("OUT_DIR"), "/runtime.v1.rs"));
}

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use kontiki_proto::plugin;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tonic::{Code, Response, Status, transport::Channel};

pub use self::endpoint::{Endpoint, ParseEndpointError};
use self::{
    api::{image_service_client::ImageServiceClient, runtime_service_client::RuntimeServiceClient},
    images::PrivatePulls,
    monitor::{ImageFs, RuntimeInfo},
    pod_cache::PodCache,
};
use super::{RuntimeError, RuntimeStatus};
use crate::{
    cgroups::{CgroupDriver, Hierarchies},
    network::{addresses::PodCidr, load_balancers::LoopbackRange},
};

/// Deadline of a call: Kubernetes' default `runtimeRequestTimeout`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum size of a response, as in Kubernetes.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// How long startup waits for the runtime, so that a kubelet restart does not make a healthy node
/// NotReady.
const STARTUP_WAIT: Duration = Duration::from_secs(10);

pub struct Options {
    /// The runtime's socket.
    pub endpoint: Endpoint,
    /// The node's cgroups.
    pub hierarchies: Hierarchies,
    /// The KubeletConfiguration's `cgroupDriver`; used if the runtime does not report its own.
    pub cgroup_driver: Option<CgroupDriver>,
    /// A directory whose file system is used as the image file system until the runtime reports its
    /// own.
    pub data: PathBuf,
    /// The node's pod CIDRs, which are passed on to the runtime.
    pub pod_ranges: watch::Receiver<Vec<PodCidr>>,
    /// LoadBalancer addresses in 127.0.0.0/8, which are routed from pods to the node.
    pub load_balancers: Option<LoopbackRange>,
    /// Limit on concurrent image pulls.
    pub pulls_max: usize,
}

/// A CRI runtime. Cheap to clone.
#[derive(Clone)]
pub struct Cri {
    shared: Arc<Shared>,
}

struct Shared {
    options: Options,
    channel: Channel,
    /// `None` until the runtime has responded once.
    info: watch::Sender<Option<Arc<RuntimeInfo>>>,
    status: Mutex<RuntimeStatus>,
    image_fs: Mutex<ImageFs>,
    pods: PodCache,
    pulls: Semaphore,
    private_pulls: PrivatePulls,
    /// First host IDs of the user namespaces of sandboxes that are being created.
    reserved_id_ranges: Mutex<BTreeSet<u32>>,
}

impl Cri {
    /// Starts monitoring the runtime. Succeeds even if the runtime is down; the status then reports
    /// the error.
    pub async fn start(options: Options) -> Self {
        let shared = Shared {
            channel: plugin::channel(options.endpoint.socket()),
            info: watch::Sender::new(None),
            status: Mutex::new(monitor::initial_status()),
            image_fs: Mutex::new(ImageFs { mount_point: options.data.clone(), used_bytes: 0 }),
            pods: PodCache::default(),
            pulls: Semaphore::new(options.pulls_max.min(Semaphore::MAX_PERMITS)),
            private_pulls: PrivatePulls::default(),
            reserved_id_ranges: Mutex::default(),
            options,
        };
        let cri = Self { shared: Arc::new(shared) };
        let first_check = async {
            cri.check_status(&mut None).await;
            cri.relist().await
        };
        // The loops below repeat both steps and report their errors.
        let _ = tokio::time::timeout(STARTUP_WAIT, Box::pin(first_check)).await;
        tokio::spawn(cri.clone().monitor_status());
        tokio::spawn(cri.clone().monitor_image_fs());
        tokio::spawn(cri.clone().monitor_pods());
        cri
    }

    fn runtime_client(&self) -> RuntimeServiceClient<Channel> {
        RuntimeServiceClient::new(self.shared.channel.clone())
            .max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    fn image_client(&self) -> ImageServiceClient<Channel> {
        ImageServiceClient::new(self.shared.channel.clone())
            .max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    fn info(&self) -> Result<Arc<RuntimeInfo>, RuntimeError> {
        self.shared.info.borrow().clone().ok_or_else(|| self.not_connected())
    }

    fn not_connected(&self) -> RuntimeError {
        failed(
            "connect",
            format!("the container runtime at {} is not ready", self.shared.options.endpoint),
        )
    }

    /// Awaits a call with the default deadline.
    async fn call<T>(
        &self,
        operation: &'static str,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, RuntimeError> {
        plugin::within(REQUEST_TIMEOUT, call).await.map_err(|status| self.error(operation, &status))
    }

    /// Like [`Self::call`], but with a custom deadline, and returns `None` on a `NotFound` error.
    async fn call_if_exists<T>(
        &self,
        operation: &'static str,
        call_timeout: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<Option<T>, RuntimeError> {
        match plugin::within(call_timeout, call).await {
            Err(status) if status.code() == Code::NotFound => Ok(None),
            result => result.map(Some).map_err(|status| self.error(operation, &status)),
        }
    }

    fn error(&self, operation: &'static str, status: &Status) -> RuntimeError {
        failed(operation, self.describe(operation, status))
    }

    fn describe(&self, operation: &str, status: &Status) -> String {
        let endpoint = &self.shared.options.endpoint;
        let message = status.message();
        match (status.code(), self.info()) {
            (Code::Unimplemented, Ok(info)) => {
                format!("{info} does not support the operation {operation:?}: {message}")
            }
            (Code::Unimplemented, Err(_)) => {
                format!(
                    "{endpoint} does not serve CRI v1 (is \"cri\" among containerd's \
                     disabled_plugins?): {message}"
                )
            }
            // Only errors of the transport have a source.
            _ if std::error::Error::source(status).is_some() => {
                format!("cannot reach {endpoint}: {message}")
            }
            _ => message.to_owned(),
        }
    }
}

fn failed(operation: &'static str, error: impl std::fmt::Display) -> RuntimeError {
    RuntimeError::Failed { operation, message: format!("{error:#}") }
}
