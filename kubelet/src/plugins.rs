//! Plugin watcher. A plugin creates a socket in `plugins_registry` and identifies itself over it;
//! removing the socket deregisters it.
//!
//! Each plugin is passed to the handler for its type ([`PluginHandler`]).

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::anyhow;
use async_trait::async_trait;
use kontiki_backoff::{Backoff, Exponential};
use kontiki_proto::{
    plugin,
    pluginregistration::{
        InfoRequest, PluginInfo, RegistrationStatus, registration_client::RegistrationClient,
    },
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::lasting_failures;

/// The directory of registration sockets, relative to the kubelet root.
pub const DIRECTORY: &str = "plugins_registry";
/// Interval between scans of the directory.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for registration calls to a plugin.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The backoff after a failed registration.
const BACKOFF: Exponential = Exponential::new(Duration::from_secs(1), Duration::from_secs(120));

/// The handler for one type of plugin.
#[async_trait]
pub trait PluginHandler: Send + Sync {
    /// The type that its plugins report, such as `CSIPlugin`.
    fn plugin_type(&self) -> &'static str;
    /// Validates and registers the plugin that serves at `endpoint`.
    async fn register(self: Arc<Self>, endpoint: &Path, info: &PluginInfo) -> anyhow::Result<()>;
    /// Deregisters a plugin whose socket is gone.
    async fn deregister(self: Arc<Self>, endpoint: &Path, name: &str);
}

/// Changes when a socket is recreated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SocketId {
    inode: u64,
    /// Nanoseconds since the epoch.
    ctime: i64,
}

/// A registered plugin.
struct RegisteredPlugin {
    handler: Arc<dyn PluginHandler>,
    endpoint: PathBuf,
    name: String,
}

/// The registration state of a socket.
struct SocketState {
    id: SocketId,
    plugin: Option<RegisteredPlugin>,
    backoff: Backoff,
    /// `None` once the plugin has been notified of its registration.
    retry_at: Option<Instant>,
}

/// The result of an attempt to register a plugin.
#[derive(Default)]
struct RegistrationOutcome {
    plugin: Option<RegisteredPlugin>,
    /// Whether the plugin was notified of the success, which some plugins wait for.
    was_notified: bool,
}

impl SocketState {
    fn new(id: SocketId) -> Self {
        Self { id, plugin: None, backoff: BACKOFF.start(), retry_at: None }
    }

    fn needs_registration(&self, id: SocketId) -> bool {
        self.id != id || self.retry_at.is_some_and(|retry_at| retry_at <= Instant::now())
    }

    /// A failed retry keeps the plugin of an earlier attempt, so that it is still deregistered.
    fn record(&mut self, outcome: RegistrationOutcome) {
        self.plugin = outcome.plugin.or(self.plugin.take());
        self.retry_at = (!outcome.was_notified).then(|| Instant::now() + self.backoff.next_delay());
    }
}

/// Discovers and registers plugins under the kubelet root until cancelled.
pub async fn run(root: &Path, handlers: Vec<Arc<dyn PluginHandler>>, cancel: CancellationToken) {
    let directory = root.join(DIRECTORY);
    let watch = async {
        let mut states: BTreeMap<PathBuf, SocketState> = BTreeMap::new();
        let mut period = tokio::time::interval(SCAN_INTERVAL);
        period.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            period.tick().await;
            let sockets = list_sockets(&directory);
            let removed: Vec<PathBuf> =
                states.keys().filter(|path| !sockets.contains_key(*path)).cloned().collect();
            for path in removed {
                if let Some(plugin) = states.remove(&path).and_then(|state| state.plugin) {
                    plugin.handler.deregister(&plugin.endpoint, &plugin.name).await;
                }
            }
            let due = sockets.into_iter().filter(|(path, id)| {
                states.get(path).is_none_or(|state| state.needs_registration(*id))
            });
            let attempts = due.map(|(path, id)| {
                let handlers = &handlers;
                async move { (register(handlers, &path).await, path, id) }
            });
            for (outcome, path, id) in futures::future::join_all(attempts).await {
                let previous = states.remove(&path).filter(|state| state.id == id);
                let mut state = previous.unwrap_or_else(|| SocketState::new(id));
                state.record(outcome);
                states.insert(path, state);
            }
        }
    };
    tokio::select! {
                () = watch => {}
                () = cancel.cancelled() => {}
    }
}

/// Lists the sockets in the directory and its immediate subdirectories.
fn list_sockets(directory: &Path) -> BTreeMap<PathBuf, SocketId> {
    let entries = |directory: &Path| {
        fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let paths = entries(directory)
        .flat_map(|path| if path.is_dir() { entries(&path).collect() } else { vec![path] });
    let socket_id = |path: &Path| {
        let metadata =
            fs::metadata(path).ok().filter(|metadata| metadata.file_type().is_socket())?;
        let ctime = metadata.ctime_nsec() + metadata.ctime() * 1_000_000_000;
        Some(SocketId { inode: metadata.ino(), ctime })
    };
    paths.filter_map(|path| socket_id(&path).map(|socket_id| (path, socket_id))).collect()
}

/// Queries the plugin at `socket` and registers it with the handler for its type.
async fn register(handlers: &[Arc<dyn PluginHandler>], socket: &Path) -> RegistrationOutcome {
    let mut client = RegistrationClient::new(plugin::channel(socket));
    let info = match plugin::within(CALL_TIMEOUT, client.get_info(InfoRequest {})).await {
        Ok(info) => info,
        Err(status) => {
            tracing::debug!(
                socket = %socket.display(),
                error = plugin::error_message(&status),
                "cannot get plugin info from a socket",
            );
            return RegistrationOutcome::default();
        }
    };
    let endpoint = if info.endpoint.is_empty() { socket } else { Path::new(&info.endpoint) };
    let handler = handlers.iter().find(|handler| handler.plugin_type() == info.r#type);
    let registered = match handler {
        Some(handler) => {
            Arc::clone(handler).register(endpoint, &info).await.map(|()| Arc::clone(handler))
        }
        None => Err(anyhow!("no handler registered for plugin type: {}", info.r#type)),
    };
    let error = registered.as_ref().err().map(|error| format!("{error:#}")).unwrap_or_default();
    let status = RegistrationStatus { plugin_registered: registered.is_ok(), error: error.clone() };
    let response = plugin::within(CALL_TIMEOUT, client.notify_registration_status(status)).await;
    if let Err(status) = &response {
        tracing::debug!(
            plugin = info.name,
            error = plugin::error_message(status),
            "cannot notify a plugin of its registration status"
        );
    }
    lasting_failures::PLUGIN.record(&info.name, &registered);
    match registered {
        Ok(handler) => {
            tracing::info!(r#type = info.r#type, plugin = info.name, "a plugin has registered");
            let plugin =
                RegisteredPlugin { handler, endpoint: endpoint.to_owned(), name: info.name };
            RegistrationOutcome { plugin: Some(plugin), was_notified: response.is_ok() }
        }
        Err(_) => {
            tracing::warn!(plugin = info.name, error, "a plugin cannot register");
            RegistrationOutcome::default()
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_proto::pluginregistration::{
        RegistrationStatusResponse,
        registration_server::{Registration, RegistrationServer},
    };
    use tonic::{Request, Response, Status, transport::Server};

    use super::*;
    use crate::testing;

    /// A handler that accepts every plugin.
    struct AcceptingHandler;

    #[async_trait]
    impl PluginHandler for AcceptingHandler {
        fn plugin_type(&self) -> &'static str {
            "any"
        }

        async fn register(self: Arc<Self>, _: &Path, _: &PluginInfo) -> anyhow::Result<()> {
            Ok(())
        }

        async fn deregister(self: Arc<Self>, _: &Path, _: &str) {}
    }

    /// A mock plugin. With `fails_notification`, `NotifyRegistrationStatus` fails.
    struct Plugin {
        fails_notification: bool,
    }

    #[async_trait]
    impl Registration for Plugin {
        async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
            Ok(Response::new(PluginInfo {
                r#type: "any".to_owned(),
                name: "a".to_owned(),
                ..PluginInfo::default()
            }))
        }

        async fn notify_registration_status(
            &self,
            _: Request<RegistrationStatus>,
        ) -> Result<Response<RegistrationStatusResponse>, Status> {
            if self.fails_notification {
                Err(Status::internal("not now"))
            } else {
                Ok(Response::new(RegistrationStatusResponse {}))
            }
        }
    }

    #[tokio::test]
    async fn failed_registration_notification_is_flagged_for_retry() {
        let directory = tempfile::tempdir().unwrap();
        let handlers: Vec<Arc<dyn PluginHandler>> = vec![Arc::new(AcceptingHandler)];
        for fails_notification in [false, true] {
            let socket = directory.path().join(fails_notification.to_string());
            testing::serve(
                &socket,
                Server::builder()
                    .add_service(RegistrationServer::new(Plugin { fails_notification })),
            );
            let outcome = register(&handlers, &socket).await;
            assert_eq!(
                (outcome.plugin.is_some(), outcome.was_notified),
                (true, !fails_notification)
            );
        }
    }

    #[test]
    fn scan_finds_only_sockets_and_detects_recreated_ones() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("file"), "").unwrap();
        fs::create_dir(directory.path().join("below")).unwrap();
        let socket_path = directory.path().join("below/a.sock");
        let _first = std::os::unix::net::UnixListener::bind(&socket_path).unwrap();
        let before = list_sockets(directory.path());
        assert_eq!(before.keys().collect::<Vec<_>>(), [&socket_path]);
        fs::rename(&socket_path, directory.path().join("b.sock")).unwrap();
        let _second = std::os::unix::net::UnixListener::bind(&socket_path).unwrap();
        assert_ne!(before[&socket_path], list_sockets(directory.path())[&socket_path]);
    }
}
