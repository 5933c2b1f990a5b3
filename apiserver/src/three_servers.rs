//! Tests of a cluster's API servers while one of them lags, is partitioned or has no leader.
//!
//! No server may present possibly stale data as current, and no request may hang forever. The tests
//! run three real store members in one process, partition one from the others and reconnect it.
#![allow(clippy::unwrap_used)]

mod one_store;

use http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::{
    auth::UserInfo,
    response::Body,
    service::Handle,
    testing::{self, BufferedResponse, eventually, members::Servers},
};

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";

async fn get(handle: &Handle, path: &str) -> BufferedResponse {
    testing::send(handle, Method::GET, path, &[], "").await
}

async fn create(handle: &Handle, name: &str) -> i64 {
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
    let created = testing::send(handle, Method::POST, CONFIG_MAPS_PATH, &[], map.to_string()).await;
    assert_eq!(created.code, StatusCode::CREATED, "{}", created.json());
    version(&created.json())
}

fn version(object: &Value) -> i64 {
    object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

async fn watch(handle: &Handle, from: i64) -> Body {
    let path = format!("{CONFIG_MAPS_PATH}?watch=true&resourceVersion={from}");
    let response = handle
        .call(UserInfo::apiserver(), Request::get(path).body(bytes::Bytes::new()).unwrap())
        .await;
    assert_eq!(response.status(), StatusCode::OK);
    response.into_body()
}

/// Reads at least `count` watch events and returns their object names.
async fn names(body: &mut Body, count: usize) -> Vec<String> {
    let mut text = Vec::new();
    let mut names = Vec::new();
    while names.len() < count {
        text.extend(body.frame().await.unwrap().unwrap().into_data().unwrap());
        let lines: Vec<Value> = text
            .split(|byte| *byte == b'\n')
            .filter_map(|line| serde_json::from_slice(line).ok())
            .collect();
        names = lines
            .iter()
            .map(|line| line["object"]["metadata"]["name"].as_str().unwrap().to_owned())
            .collect();
    }
    names
}

async fn with_namespace() -> (Servers, usize, usize) {
    let servers = Servers::start().await;
    let follower = servers.follower().await;
    let namespace =
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default"}});
    let other = (follower + 1) % 3;
    let created = testing::send(
        &servers.handles[other],
        Method::POST,
        "/api/v1/namespaces",
        &[],
        namespace.to_string(),
    )
    .await;
    assert_eq!(created.code, StatusCode::CREATED);
    (servers, follower, other)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn write_on_one_server_is_readable_on_all() {
    let (servers, follower, other) = with_namespace().await;
    for index in 0..5 {
        let name = format!("m{index}");
        let written = create(&servers.handles[other], &name).await;
        for handle in &servers.handles {
            assert_eq!(
                version(&get(handle, &format!("{CONFIG_MAPS_PATH}/{name}")).await.json()),
                written
            );
        }
    }
    // A follower can serve a `resourceVersion=0` list from its cache.
    let list = get(&servers.handles[follower], &format!("{CONFIG_MAPS_PATH}?resourceVersion=0"))
        .await
        .json();
    assert_eq!(list["items"].as_array().unwrap().len(), 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn partitioned_server_reports_unavailable_and_recovers_without_missing_events() {
    let (servers, partitioned, other) = with_namespace().await;
    let isolated = &servers.handles[partitioned];
    let quorum = &servers.handles[other];
    let first = create(quorum, "first").await;
    let mut before = watch(isolated, first - 1).await;
    assert_eq!(names(&mut before, 1).await, ["first"]);
    servers.partition(partitioned);
    let second = create(quorum, "second").await;

    // Reads of a newer version wait and then fail; `resourceVersion=0` is still served from the
    // cache.
    let ahead =
        format!("{CONFIG_MAPS_PATH}?resourceVersion={second}&resourceVersionMatch=NotOlderThan");
    let consistent = format!("{CONFIG_MAPS_PATH}/first");
    let (ahead, consistent) = tokio::join!(get(isolated, &ahead), get(isolated, &consistent));
    assert_eq!(ahead.code, StatusCode::GATEWAY_TIMEOUT, "{}", ahead.json());
    assert_eq!(ahead.json()["details"]["causes"][0]["reason"], "ResourceVersionTooLarge");
    assert_eq!(
        (consistent.code, consistent.json()["reason"].as_str()),
        (StatusCode::SERVICE_UNAVAILABLE, Some("ServiceUnavailable"))
    );
    assert_eq!(consistent.headers["retry-after"], "1", "client-go asks again by itself");
    let cached = get(isolated, &format!("{CONFIG_MAPS_PATH}/first?resourceVersion=0")).await;
    assert_eq!(cached.code, StatusCode::OK);

    // Writes fail, the server is not ready, and its watches end so that clients fail over.
    let secret =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "unknown"}}).to_string();
    let written =
        testing::send(isolated, Method::POST, "/api/v1/namespaces/default/secrets", &[], secret)
            .await;
    assert!(written.code.is_server_error(), "{}", written.code);
    let ended = eventually(async || {
        (get(isolated, "/readyz").await.code == StatusCode::INTERNAL_SERVER_ERROR).then_some(())
    });
    ended.await;
    while let Some(frame) = before.frame().await {
        drop(frame);
    }
    assert_eq!(get(quorum, "/readyz").await.code, StatusCode::OK);
    assert_eq!(get(quorum, &format!("{CONFIG_MAPS_PATH}/second")).await.code, StatusCode::OK);

    servers.heal();
    eventually(async || (get(isolated, "/readyz").await.code == StatusCode::OK).then_some(()))
        .await;
    let after = eventually(async || {
        Some(get(isolated, &format!("{CONFIG_MAPS_PATH}/second")).await)
            .filter(|found| found.code == StatusCode::OK)
    });
    assert_eq!(version(&after.await.json()), second);
    let third = create(isolated, "third").await;
    let mut resumed = watch(isolated, first).await;
    assert_eq!(names(&mut resumed, 2).await, ["second", "third"], "nothing is left out");
    assert_eq!(version(&get(quorum, &format!("{CONFIG_MAPS_PATH}/third")).await.json()), third);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn consistent_reads_and_watches_fail_without_quorum() {
    let (servers, ..) = with_namespace().await;
    create(&servers.handles[0], "first").await;
    for member in 0..3 {
        servers.partition(member);
    }
    let calls = servers.handles.iter().map(|handle| async move {
        let consistent = get(handle, &format!("{CONFIG_MAPS_PATH}/first")).await;
        let cached = get(handle, &format!("{CONFIG_MAPS_PATH}?resourceVersion=0")).await;
        eventually(async || {
            (get(handle, "/readyz").await.code == StatusCode::INTERNAL_SERVER_ERROR).then_some(())
        })
        .await;
        let watch =
            testing::send(handle, Method::GET, &format!("{CONFIG_MAPS_PATH}?watch=true"), &[], "")
                .await;
        (consistent.code.as_u16(), cached.code.as_u16(), watch.code.as_u16())
    });
    for responses in futures::future::join_all(calls).await {
        assert_eq!(responses, (503, 200, 503));
    }
    servers.heal();
    let handle = &servers.handles[1];
    eventually(async || {
        (get(handle, &format!("{CONFIG_MAPS_PATH}/first")).await.code == StatusCode::OK)
            .then_some(())
    })
    .await;
}
