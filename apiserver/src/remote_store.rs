//! Tests an API server whose store is a remote member, reached over the network through two
//! endpoints.
//!
//! The server must behave as it does with an embedded store, and keep serving when one endpoint
//! fails. The test runs a real member on a local port behind two TCP forwarders, and stops one of
//! them.
#![allow(clippy::unwrap_used)]

use std::{net::SocketAddr, sync::Arc, time::Duration};

use http::{Method, StatusCode};
use http_body_util::BodyExt;
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::{
    Address, ClientFiles, Handle as Store, Options as StoreOptions, Remote, Service, kv::Kv,
};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

use crate::{
    auth::UserInfo,
    service::{Handle, Options},
    testing,
};

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";

async fn member(directory: &tempfile::TempDir) -> Store {
    let any_address = SocketAddr::from(([127, 0, 0, 1], 0));
    let mut options = StoreOptions::new("a", directory.path().join("a"), any_address, any_address);
    options.initial_cluster = vec![("a".to_owned(), "http://127.0.0.1:1".to_owned())];
    let store = Service::start(options).await.unwrap();
    store.ready().await.unwrap();
    store
}

/// A TCP forwarder that provides one endpoint of the store.
struct Forwarder {
    address: SocketAddr,
    store: String,
    task: Option<tokio::task::JoinHandle<()>>,
}

impl Forwarder {
    async fn new(store: &Store) -> Self {
        let Address::Port(store) = store.client_address().clone() else { panic!("no port") };
        let address = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let mut forwarder = Self { address, store, task: None };
        forwarder.open().await;
        forwarder
    }

    async fn open(&mut self) {
        let listener = TcpListener::bind(self.address).await.unwrap();
        let store = self.store.clone();
        self.task = Some(tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((mut client, _)) = listener.accept().await {
                let mut member = TcpStream::connect(&store).await.unwrap();
                connections.spawn(async move {
                    drop(tokio::io::copy_bidirectional(&mut client, &mut member).await);
                });
            }
        }));
    }

    /// Closes the listener and all open connections.
    async fn close(&mut self) {
        let open = self.task.take().unwrap();
        open.abort();
        assert!(open.await.unwrap_err().is_cancelled());
    }
}

async fn send(handle: &Handle, method: Method, path: &str, body: &Value) -> (StatusCode, Value) {
    testing::call(handle, &UserInfo::apiserver(), method, path, body).await
}

fn version(object: &Value) -> i64 {
    object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_with_remote_store_survives_endpoint_failure() {
    let directory = tempfile::tempdir().unwrap();
    let store = member(&directory).await;
    let mut forwarders = [Forwarder::new(&store).await, Forwarder::new(&store).await];
    let urls = forwarders.each_ref().map(|forwarder| format!("http://{}", forwarder.address));
    let remote = Remote::new(&urls, &ClientFiles::default()).unwrap();
    let handle = testing::server_with(Options { kv: Arc::new(remote), ..testing::options() }).await;

    let map = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "a"},
        "data": {"k": "1"},
    });
    let (code, created) = send(&handle, Method::POST, CONFIG_MAPS_PATH, &map).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    let key = "/registry/configmaps/default/a";
    assert_eq!(
        store
            .range(pb::RangeRequest { key: key.into(), ..Default::default() })
            .await
            .unwrap()
            .count,
        1
    );
    let watch = http::Request::get(format!(
        "{CONFIG_MAPS_PATH}?watch=true&resourceVersion={}",
        version(&created)
    ));
    let mut watch = handle
        .call(UserInfo::apiserver(), watch.body(bytes::Bytes::new()).unwrap())
        .await
        .into_body();
    let (code, patched) = send(
        &handle,
        Method::PATCH,
        &format!("{CONFIG_MAPS_PATH}/a"),
        &json!({"data": {"k": "2"}}),
    )
    .await;
    assert_eq!((code, &patched["data"]["k"]), (StatusCode::OK, &json!("2")));
    let event = tokio::time::timeout(Duration::from_secs(10), watch.frame())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    let event: Value = serde_json::from_slice(&event.into_data().unwrap()).unwrap();
    assert_eq!(
        (&event["type"], version(&event["object"])),
        (&json!("MODIFIED"), version(&patched))
    );

    // Writes to unrelated keys also advance the store's revision, and must not block reads.
    store.put(pb::PutRequest { key: "other".into(), ..Default::default() }).await.unwrap();
    assert_eq!(
        send(&handle, Method::GET, &format!("{CONFIG_MAPS_PATH}/a"), &Value::Null).await.1,
        patched
    );
    store
        .compact(pb::CompactionRequest { revision: version(&patched) + 1, physical: false })
        .await
        .unwrap();
    let old = format!("{CONFIG_MAPS_PATH}?resourceVersion=1&resourceVersionMatch=Exact");
    assert_eq!(send(&handle, Method::GET, &old, &Value::Null).await.0, StatusCode::GONE);

    // A kube-apiserver on the same store writes protobuf.
    let upstream_object = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "a", "namespace": "default"},
        "data": {"k": "3"},
    });
    let value = kontiki_api::protobuf::encode::encode_any(&upstream_object).unwrap();
    store.put(pb::PutRequest { key: key.into(), value, ..Default::default() }).await.unwrap();
    assert_eq!(
        send(&handle, Method::GET, &format!("{CONFIG_MAPS_PATH}/a"), &Value::Null).await.1["data"]
            ["k"],
        "3"
    );

    // Disconnect each endpoint in turn, since the client may be using either.
    for (index, forwarder) in forwarders.iter_mut().enumerate() {
        forwarder.close().await;
        let map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": format!("b{index}")},
        });
        // A write in flight when the connection breaks has an unknown outcome.
        let written = testing::eventually(async || {
            Some(send(&handle, Method::POST, CONFIG_MAPS_PATH, &map).await)
                .filter(|(code, _)| !code.is_server_error())
        });
        assert!(matches!(written.await.0.as_u16(), 201 | 409));
        let (code, list) = send(&handle, Method::GET, CONFIG_MAPS_PATH, &Value::Null).await;
        assert_eq!(
            (code, list["items"].as_array().map(Vec::len)),
            (StatusCode::OK, Some(index + 2))
        );
        forwarder.open().await;
    }
    handle.server().shutdown.cancel();
    store.shutdown().await;
}
