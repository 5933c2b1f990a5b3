//! Tests of members that serve clients and peers on Unix sockets instead of TCP ports.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::kv::Kv;
use kontiki_store::{Address, EndpointUrl, Options, Service, StartError, backup};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};

use crate::certificates::certificates;
use crate::common::{Running, unique_loopback_address};

const TIMEOUT: Duration = Duration::from_secs(20);

fn unix_url(path: &Path, tls: bool) -> EndpointUrl {
    EndpointUrl { address: Address::File(path.to_owned()), tls }
}

/// Options for a single member with a TCP peer listener.
fn single_member_options(directory: &Path, client: EndpointUrl) -> Options {
    let peer = std::net::SocketAddr::new(unique_loopback_address(), 2380);
    let mut options = Options::new("a", directory.join("a"), client, peer);
    options.initial_cluster = vec![("a".to_owned(), format!("http://{peer}"))];
    options
}

async fn start(options: Options) -> Running {
    let handle = Running(Service::start(options).await.unwrap());
    tokio::time::timeout(TIMEOUT, handle.ready()).await.unwrap().unwrap();
    handle
}

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: "here".into(), ..Default::default() }
}

fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

/// Connects with the given HTTP/2 authority, which varies between gRPC clients for Unix sockets.
async fn connect(path: &Path, authority: &str) -> Channel {
    let path = path.to_owned();
    let endpoint = Endpoint::from_shared(format!("http://{authority}")).unwrap();
    let connector = tower::service_fn(move |_| {
        let path = path.clone();
        async move { UnixStream::connect(path).await.map(TokioIo::new) }
    });
    endpoint.connect_with_connector(connector).await.unwrap()
}

async fn http_get(path: &Path, url_path: &str) -> String {
    let mut stream = UnixStream::connect(path).await.unwrap();
    stream
        .write_all(
            format!("GET {url_path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").as_bytes(),
        )
        .await
        .unwrap();
    let mut response = String::new();
    tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut response)).await.unwrap().unwrap();
    response
}

/// The permission bits that the process's umask allows.
fn umask_permissions() -> u32 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let umask = status.lines().find_map(|line| line.strip_prefix("Umask:")).unwrap();
    0o777 & !u32::from_str_radix(umask.trim(), 8).unwrap()
}

async fn wait_until_removed(paths: &[&Path]) {
    let gone = async {
        while paths.iter().any(|path| path.exists()) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, gone).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_are_served_on_unix_sockets_alongside_tcp() {
    let directory = tempfile::tempdir().unwrap();
    let first = directory.path().join("localhost:2379");
    let http = directory.path().join("http");
    let metrics = directory.path().join("metrics");
    // A member that was killed left its socket behind.
    drop(std::os::unix::net::UnixListener::bind(&first).unwrap());
    let port = std::net::SocketAddr::new(unique_loopback_address(), 2379);
    let mut options = single_member_options(directory.path(), unix_url(&first, false));
    options.listen_client.push(port.into());
    options.listen_client_http = vec![unix_url(&http, false)];
    options.listen_metrics = vec![unix_url(&metrics, false)];
    options.advertise_client_urls = vec![format!("unix://{}", first.display())];
    let member = start(options.clone()).await;
    assert_eq!(*member.client_address(), Address::File(first.clone()));
    let metadata = first.symlink_metadata().unwrap();
    assert!(metadata.file_type().is_socket());
    assert_eq!(metadata.mode() & 0o777, umask_permissions());

    for authority in ["localhost", "localhost:2379", "etcd.sock", "localhost:m10"] {
        let mut client = pb::kv_client::KvClient::new(connect(&first, authority).await);
        client.put(put(authority)).await.unwrap();
        let mut over_port =
            pb::kv_client::KvClient::connect(format!("http://{port}")).await.unwrap();
        assert_eq!(
            over_port.range(get(authority)).await.unwrap().into_inner().count,
            1,
            "{authority}"
        );
    }
    let mut cluster = pb::cluster_client::ClusterClient::new(connect(&first, "localhost").await);
    let members =
        cluster.member_list(pb::MemberListRequest::default()).await.unwrap().into_inner().members;
    assert_eq!(members[0].client_ur_ls, options.advertise_client_urls);
    assert!(http_get(&http, "/version").await.contains(r#""etcdserver":"3.6"#));
    assert!(http_get(&metrics, "/metrics").await.contains("etcd_server_has_leader 1"));

    member.shutdown().await;
    wait_until_removed(&[&first, &http, &metrics]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unusable_socket_path_fails_startup_with_actionable_error() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("s");
    let start_error = |path: PathBuf| {
        let options = single_member_options(directory.path(), unix_url(&path, false));
        async {
            let rejected: Result<_, StartError> = Service::start(options).await;
            format!("{:#}", anyhow::Error::from(rejected.err().unwrap()))
        }
    };
    std::fs::write(&path, "precious").unwrap();
    let expected = "cannot listen for clients on";
    let message = start_error(path.clone()).await;
    assert!(
        message.starts_with(expected) && message.contains("not a socket: move it away"),
        "{message}"
    );
    std::fs::remove_file(&path).unwrap();
    let other = std::os::unix::net::UnixListener::bind(&path).unwrap();
    let message = start_error(path.clone()).await;
    assert!(message.contains("another process is listening on the socket: stop it"), "{message}");
    drop(other);
    let message = start_error(directory.path().join("none/s")).await;
    assert!(message.contains("its directory must exist"), "{message}");
    let message = start_error(directory.path().join("s".repeat(108))).await;
    assert!(message.contains("at most 107 bytes"), "{message}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_replicate_over_unix_sockets_with_and_without_tls() {
    for tls in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let scheme = if tls { "unixs" } else { "unix" };
        let files = certificates(directory.path(), &["peer", "client"]);
        let names = ["a", "b", "c"];
        let socket_path = |name: &str, socket: &str| directory.path().join(name).join(socket);
        let mut members = Vec::new();
        for name in names {
            std::fs::create_dir(directory.path().join(name)).unwrap();
            let client = unix_url(&socket_path(name, "client"), false);
            let peer = unix_url(&socket_path(name, "peer:2380"), false);
            let mut options =
                Options::new(name, directory.path().join(name).join("data"), client, peer);
            let url = |name: &str| {
                (
                    name.to_owned(),
                    format!("{scheme}://{}", socket_path(name, "peer:2380").display()),
                )
            };
            options.initial_cluster = names.map(url).to_vec();
            if tls {
                options = options.with_client_tls(files.clone()).with_peer_tls(files.clone());
            }
            members.push(Running(Service::start(options).await.unwrap()));
        }
        for member in &members {
            tokio::time::timeout(TIMEOUT, member.ready()).await.unwrap().unwrap();
            let key = format!("from-{}", member.member_id());
            member.put(put(&key)).await.unwrap();
            for reader in &members {
                assert_eq!(reader.range(get(&key)).await.unwrap().count, 1);
            }
        }
        let backup_client = |scheme: &str, cacert: bool| backup::Client {
            endpoint: format!("{scheme}://{}", socket_path("a", "client").display()),
            cacert: cacert.then(|| files.ca.clone()).flatten(),
            identity: cacert.then(|| (files.cert.clone(), files.key.clone())),
        };
        let saved = directory.path().join("saved");
        backup_client(scheme, tls).save(&saved).await.unwrap();
        assert!(backup::status(&saved, false).unwrap().total_keys >= 3);
        if tls {
            assert!(
                backup_client("unix", true).save(&saved).await.is_err(),
                "a TLS socket rejects plaintext clients"
            );
        }
        for (name, member) in names.iter().zip(&members) {
            member.shutdown().await;
            wait_until_removed(&[&socket_path(name, "client"), &socket_path(name, "peer:2380")])
                .await;
        }
    }
}
