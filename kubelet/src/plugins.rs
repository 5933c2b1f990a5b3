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

use async_trait::async_trait;
use kontiki_proto::{
    plugin,
    pluginregistration::{
        InfoRequest, PluginInfo, RegistrationStatus, registration_client::RegistrationClient,
    },
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The directory of registration sockets, relative to the kubelet root.
pub const FOLDER: &str = "plugins_registry";
/// Interval between scans of the directory.
const PERIOD: Duration = Duration::from_secs(1);
/// Timeout for registration calls to a plugin.
const DEADLINE: Duration = Duration::from_secs(10);
/// Initial and maximum backoff after a failed registration.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(120));

/// The handler for one type of plugin.
#[async_trait]
pub trait PluginHandler: Send + Sync {
    /// The type that its plugins report, such as `CSIPlugin`.
    fn plugin_type(&self) -> &'static str;
    /// Validates and registers the plugin that serves at `endpoint`.
    async fn take(self: Arc<Self>, endpoint: &Path, info: &PluginInfo) -> Result<(), String>;
    /// Deregisters a plugin whose socket is gone.
    async fn forget(self: Arc<Self>, endpoint: &Path, name: &str);
}

/// The inode and ctime of each socket, by path. They change when a socket is recreated.
type Sockets = BTreeMap<PathBuf, (u64, i64)>;

/// A registered plugin.
struct Registered {
    host: Arc<dyn PluginHandler>,
    endpoint: PathBuf,
    name: String,
}

/// The registration state of a socket.
struct Known {
    identity: (u64, i64),
    taken: Option<Registered>,
    /// The time of the next retry, and the current backoff.
    again: Option<(Instant, Duration)>,
}

impl Known {
    fn is_due(&self, identity: (u64, i64)) -> bool {
        self.identity != identity || self.again.is_some_and(|(at, _)| at <= Instant::now())
    }
}

/// Discovers and registers plugins under the kubelet root until cancelled.
pub async fn run(root: &Path, hosts: Vec<Arc<dyn PluginHandler>>, cancel: CancellationToken) {
    let directory = root.join(FOLDER);
    let look = async {
        let mut known: BTreeMap<PathBuf, Known> = BTreeMap::new();
        let mut period = tokio::time::interval(PERIOD);
        period.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            period.tick().await;
            let sockets = sockets(&directory);
            let gone: Vec<PathBuf> =
                known.keys().filter(|path| !sockets.contains_key(*path)).cloned().collect();
            for path in gone {
                if let Some(taken) = known.remove(&path).and_then(|known| known.taken) {
                    taken.host.forget(&taken.endpoint, &taken.name).await;
                }
            }
            let due = sockets.into_iter().filter(|(path, identity)| {
                known.get(path).is_none_or(|known| known.is_due(*identity))
            });
            let calls = due.map(|(path, identity)| {
                let before = known
                    .get(&path)
                    .filter(|known| known.identity == identity)
                    .and_then(|known| known.again);
                let hosts = &hosts;
                async move { (register(hosts, &path).await, path, identity, before) }
            });
            for ((taken, is_reported), path, identity, before) in
                futures::future::join_all(calls).await
            {
                let wait = before.map_or(RETRY.0, |(_, wait)| (wait * 2).min(RETRY.1));
                let again = (!is_reported).then(|| (Instant::now() + wait, wait));
                let earlier = known.remove(&path).filter(|known| known.identity == identity);
                let taken = taken.or_else(|| earlier.and_then(|known| known.taken));
                known.insert(path, Known { identity, taken, again });
            }
        }
    };
    tokio::select! {
        () = look => {}
        () = cancel.cancelled() => {}
    }
}

/// Lists the sockets in the directory and its immediate subdirectories.
fn sockets(directory: &Path) -> Sockets {
    let entries = |directory: &Path| {
        fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let all = entries(directory)
        .flat_map(|path| if path.is_dir() { entries(&path).collect() } else { vec![path] });
    let identity = |path: &Path| {
        let metadata =
            fs::metadata(path).ok().filter(|metadata| metadata.file_type().is_socket())?;
        Some((metadata.ino(), metadata.ctime_nsec() + metadata.ctime() * 1_000_000_000))
    };
    all.filter_map(|path| identity(&path).map(|identity| (path, identity))).collect()
}

/// Queries the plugin at `socket` and registers it with the handler for its type. Also returns
/// whether the plugin was notified of the success, which some plugins wait for.
async fn register(hosts: &[Arc<dyn PluginHandler>], socket: &Path) -> (Option<Registered>, bool) {
    let mut client = RegistrationClient::new(plugin::channel(socket));
    let info = match plugin::within(DEADLINE, client.get_info(InfoRequest {})).await {
        Ok(info) => info,
        Err(status) => {
            tracing::debug!(
                socket = %socket.display(),
                error = plugin::error_message(&status),
                "cannot get plugin info from a socket",
            );
            return (None, false);
        }
    };
    let endpoint = if info.endpoint.is_empty() { socket } else { Path::new(&info.endpoint) };
    let host = hosts.iter().find(|host| host.plugin_type() == info.r#type);
    let taken = match host {
        Some(host) => Arc::clone(host).take(endpoint, &info).await.map(|()| Arc::clone(host)),
        None => Err(format!("no handler registered for plugin type: {}", info.r#type)),
    };
    let error = taken.as_ref().err().cloned().unwrap_or_default();
    let status = RegistrationStatus { plugin_registered: taken.is_ok(), error: error.clone() };
    let response = plugin::within(DEADLINE, client.notify_registration_status(status)).await;
    if let Err(status) = &response {
        tracing::debug!(
            plugin = info.name,
            error = plugin::error_message(status),
            "cannot notify a plugin of its registration status"
        );
    }
    match taken {
        Ok(host) => {
            tracing::info!(r#type = info.r#type, plugin = info.name, "a plugin has registered");
            (
                Some(Registered { host, endpoint: endpoint.to_owned(), name: info.name }),
                response.is_ok(),
            )
        }
        Err(_) => {
            tracing::warn!(plugin = info.name, error, "a plugin cannot register");
            (None, false)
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
    struct Anyone;

    #[async_trait]
    impl PluginHandler for Anyone {
        fn plugin_type(&self) -> &'static str {
            "any"
        }

        async fn take(self: Arc<Self>, _: &Path, _: &PluginInfo) -> Result<(), String> {
            Ok(())
        }

        async fn forget(self: Arc<Self>, _: &Path, _: &str) {}
    }

    /// A mock plugin. With `is_deaf`, `NotifyRegistrationStatus` fails.
    struct Plugin {
        is_deaf: bool,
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
            if self.is_deaf {
                Err(Status::internal("not now"))
            } else {
                Ok(Response::new(RegistrationStatusResponse {}))
            }
        }
    }

    #[tokio::test]
    async fn failed_registration_notification_is_flagged_for_retry() {
        let directory = tempfile::tempdir().unwrap();
        let hosts: Vec<Arc<dyn PluginHandler>> = vec![Arc::new(Anyone)];
        for is_deaf in [false, true] {
            let socket = directory.path().join(is_deaf.to_string());
            testing::serve(
                &socket,
                Server::builder().add_service(RegistrationServer::new(Plugin { is_deaf })),
            );
            let (taken, is_reported) = register(&hosts, &socket).await;
            assert_eq!((taken.is_some(), is_reported), (true, !is_deaf));
        }
    }

    #[test]
    fn scan_finds_only_sockets_and_detects_recreated_ones() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("file"), "").unwrap();
        fs::create_dir(directory.path().join("below")).unwrap();
        let at = directory.path().join("below/a.sock");
        let _first = std::os::unix::net::UnixListener::bind(&at).unwrap();
        let before = sockets(directory.path());
        assert_eq!(before.keys().collect::<Vec<_>>(), [&at]);
        fs::rename(&at, directory.path().join("b.sock")).unwrap();
        let _second = std::os::unix::net::UnixListener::bind(&at).unwrap();
        assert_ne!(before[&at], sockets(directory.path())[&at]);
    }
}
