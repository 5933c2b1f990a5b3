//! Starts a single-member cluster and connects to it.

use std::net::SocketAddr;
use std::time::Duration;

use kontiki_store::{Options, Service};
use tonic::transport::Channel;

use crate::common::{Running, unique_loopback_address};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a single-member cluster under `directory` and waits until it is ready.
pub async fn member(directory: &tempfile::TempDir) -> Running {
    member_with(directory, |_| {}).await
}

/// Like `member`, with options modified by `change`.
pub async fn member_with(
    directory: &tempfile::TempDir,
    change: impl FnOnce(&mut Options),
) -> Running {
    let ip = unique_loopback_address();
    let clients = SocketAddr::new(ip, 2379);
    let peers = SocketAddr::new(ip, 2380);
    let mut options = Options::new("a", directory.path().join("a"), clients, peers);
    options.initial_cluster = vec![("a".to_owned(), format!("http://{peers}"))];
    options.advertise_client_urls = vec![format!("http://{clients}")];
    options.watch_progress_interval = Duration::from_millis(200);
    change(&mut options);
    let handle = Running(Service::start(options).await.unwrap());
    with_timeout(handle.ready()).await.unwrap();
    handle
}

/// Opens a gRPC client channel to a member.
pub async fn channel(handle: &Running) -> Channel {
    with_timeout(
        Channel::from_shared(format!("http://{}", handle.client_address())).unwrap().connect(),
    )
    .await
    .unwrap()
}

/// Awaits a future; panics after `TIMEOUT`.
pub async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.unwrap()
}
