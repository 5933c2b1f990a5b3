//! Registers device plugins at the kubelet's socket and watches their device lists.

use std::{
    fs, io,
    os::unix::fs::FileTypeExt,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use async_trait::async_trait;
use futures::{StreamExt, stream};
use kontiki_proto::{
    deviceplugin::{
        DevicePluginOptions, Empty, RegisterRequest,
        device_plugin_client::DevicePluginClient,
        registration_server::{Registration, RegistrationServer},
    },
    plugin,
    pluginregistration::PluginInfo,
};
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, transport::Channel};

use super::{DEADLINE, DevicePlugins, Plugin};
use crate::plugins::Host;

/// The kubelet's socket; plugins that see a new one register again.
const SOCKET: &str = "kubelet.sock";
/// What plugins must speak.
const VERSION: &str = "v1beta1";
/// How long a resource counts as the node's after its plugin went: it may only be starting again.
const PATIENCE: Duration = Duration::from_secs(300);

/// About how long a plugin that does not answer yet is left alone.
const PAUSE: Duration = Duration::from_millis(100);

/// Serves the socket until `cancel`.
pub async fn run(plugins: Arc<DevicePlugins>, cancel: CancellationToken) {
    let listener = match listen(&plugins.folder) {
        Ok(listener) => listener,
        Err(error) => {
            return tracing::error!(%error, "cannot start the device plugin registration server; pods get no plugin devices");
        }
    };
    // A resource whose plugin does not come back must not look as if it were there.
    plugins.notify();
    let incoming = Box::pin(stream::unfold(listener, |listener| async {
        let accepted = listener.accept().await.map(|(stream, _)| stream);
        Some((accepted, listener))
    }));
    let service = RegistrationServer::new(RegistrationService(plugins));
    let server = tonic::transport::Server::builder().add_service(service);
    if let Err(error) = server.serve_with_incoming_shutdown(incoming, cancel.cancelled_owned()).await {
        tracing::error!(%error, "the device plugin registration server stopped");
    }
}

/// Makes the socket. Those of plugins that knew an earlier kubelet go, which tells them to make new ones.
fn listen(folder: &Path) -> io::Result<UnixListener> {
    for entry in fs::read_dir(folder)?.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_socket())) {
        fs::remove_file(entry.path())?;
    }
    UnixListener::bind(folder.join(SOCKET))
}

/// Where plugins register.
struct RegistrationService(Arc<DevicePlugins>);

/// Why a plugin for a resource is not taken.
fn refusal(versions: &[String], name: &str) -> Option<String> {
    if !versions.iter().any(|version| version == VERSION) {
        let versions = versions.join(", ");
        return Some(format!("requested API version {versions:?} is not supported by kubelet. Supported version is {VERSION:?}"));
    }
    let prefix = name.split_once('/').map(|(domain, _)| domain).filter(|domain| !domain.is_empty());
    let is_own = prefix.is_none_or(|domain| domain == "kubernetes.io" || domain.ends_with(".kubernetes.io"));
    let is_extended = !is_own && !name.starts_with("requests.");
    (!is_extended).then(|| format!("the ResourceName {name:?} is invalid"))
}

#[async_trait]
impl Registration for RegistrationService {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<Empty>, Status> {
        let RegisterRequest { version, endpoint, resource_name, .. } = request.into_inner();
        if let Some(refusal) = refusal(&[version], &resource_name) {
            tracing::warn!(resource = resource_name, error = refusal, "a device plugin cannot register");
            return Err(Status::unknown(refusal));
        }
        let endpoint = self.0.folder.join(endpoint);
        let greeted = Arc::clone(&self.0).greet(resource_name.clone(), &endpoint).await;
        greeted.map_err(|error| {
            tracing::warn!(resource = resource_name, error, "a device plugin cannot register");
            Status::unknown(error)
        })?;
        Ok(Response::new(Empty {}))
    }
}

/// The way in which plugins register that have their sockets among those of all kinds.
#[async_trait]
impl Host for DevicePlugins {
    fn plugin_type(&self) -> &'static str {
        "DevicePlugin"
    }

    async fn take(self: Arc<Self>, endpoint: &Path, info: &PluginInfo) -> Result<(), String> {
        if let Some(refusal) = refusal(&info.supported_versions, &info.name) {
            return Err(refusal);
        }
        self.greet(info.name.clone(), endpoint).await
    }

    async fn forget(self: Arc<Self>, _endpoint: &Path, _name: &str) {
        // The end of its list says so.
    }
}

/// What a plugin can. One that registers while its own server still starts is asked again.
async fn options(client: &mut DevicePluginClient<Channel>) -> Result<Response<DevicePluginOptions>, Status> {
    loop {
        match client.get_device_plugin_options(Empty {}).await {
            Err(status) if status.code() == Code::Unavailable => {
                tokio::time::sleep(PAUSE.mul_f64(rand::random_range(0.5..1.5))).await;
            }
            told => return told,
        }
    }
}

impl DevicePlugins {
    /// Follows a plugin in the background, once it has told what it can.
    async fn greet(self: Arc<Self>, resource: String, endpoint: &Path) -> Result<(), String> {
        let mut client = DevicePluginClient::new(plugin::channel(endpoint));
        let options = plugin::within(DEADLINE, options(&mut client)).await;
        let options =
            options.map_err(|status| format!("failed to get device plugin options: {}", plugin::error_message(&status)))?;
        tokio::spawn(async move {
            tokio::select! {
                () = self.follow(resource, options, client) => {}
                () = self.cancel.cancelled() => {}
            }
        });
        Ok(())
    }

    /// Takes a plugin's devices as the node's for as long as it tells of them.
    async fn follow(&self, resource: String, options: DevicePluginOptions, mut client: DevicePluginClient<Channel>) {
        let number = self.registered.fetch_add(1, Ordering::Relaxed);
        let plugin = Plugin { client: client.clone(), options, number };
        self.plugins.lock().insert(resource.clone(), plugin);
        // One that never tells its devices has none.
        self.inventory.lock().resources.entry(resource.clone()).or_default();
        self.notify();
        // Some look for their devices before they say anything, for as long as that takes.
        let told = client.list_and_watch(Empty {}).await.inspect_err(|status| {
            tracing::warn!(resource, error = plugin::error_message(status), "cannot list the devices of a device plugin");
        });
        let mut devices = stream::iter(told.map(Response::into_inner)).flatten();
        let is_newest = || self.plugins.lock().get(&resource).is_some_and(|plugin| plugin.number == number);
        tracing::info!(resource, "a device plugin has registered");
        while let Some(Ok(list)) = devices.next().await {
            if !is_newest() {
                return;
            }
            self.inventory.lock().resources.insert(resource.clone(), list.devices);
            self.record();
            self.notify();
        }
        if !is_newest() {
            return;
        }
        tracing::warn!(resource, "a device plugin disconnected");
        self.plugins.lock().remove(&resource);
        if let Some(devices) = self.inventory.lock().resources.get_mut(&resource) {
            devices.iter_mut().for_each(|device| device.health = "Unhealthy".into());
        }
        self.notify();
        tokio::time::sleep(PATIENCE).await;
        if self.plugins.lock().get(&resource).is_none() {
            self.inventory.lock().resources.insert(resource, Vec::new());
            self.notify();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_plugin_has_a_name_of_its_own_and_speaks_the_right_version() {
        let with = |version: &str, name: &str| refusal(&[version.to_owned()], name);
        assert_eq!(with("v1beta1", "nvidia.com/gpu"), None);
        assert!(with("v1alpha", "nvidia.com/gpu").unwrap().contains("is not supported by kubelet"));
        for name in ["gpu", "kubernetes.io/gpu", "x.kubernetes.io/gpu", "requests.a.com/gpu"] {
            assert_eq!(with("v1beta1", name).unwrap(), format!("the ResourceName {name:?} is invalid"));
        }
    }
}
