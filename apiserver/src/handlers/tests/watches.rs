//! Tests of watches: their events, encodings and termination.

use std::{pin::pin, sync::Arc};

use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt;
use kontiki_api::{registry, resources::CONFIG_MAPS};
use kontiki_store::memory::MemoryStore;

use super::*;
use crate::{
    addresses::ServiceNetworks, auth::UserInfo, cache::WatchScope, response::Body, service::Options,
};

struct Watcher {
    body: Body,
    buffer: Vec<u8>,
}

async fn watch(handle: &Handle, query: &str, accept: &str) -> Watcher {
    watch_all(handle, &format!("{CONFIG_MAPS_PATH}?watch=true&{query}"), accept).await
}

async fn watch_all(handle: &Handle, path: &str, accept: &str) -> Watcher {
    let request = Request::builder().uri(path).header("accept", accept).body(Bytes::new()).unwrap();
    let response = handle.call(UserInfo::apiserver(), request).await;
    assert_eq!(response.status(), StatusCode::OK);
    Watcher { body: response.into_body(), buffer: Vec::new() }
}

impl Watcher {
    /// Parses the next event line; `None` at the end of the stream.
    async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).unwrap());
            }
            let frame = self.body.frame().await?.unwrap();
            self.buffer.extend_from_slice(&frame.into_data().unwrap());
        }
    }

    /// Type and name of the next event.
    async fn event(&mut self) -> (String, String) {
        let event = self.next().await.unwrap();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        (text(&event["type"]), text(&event["object"]["metadata"]["name"]))
    }
}

fn event(kind: &str, name: &str) -> (String, String) {
    (kind.to_owned(), name.to_owned())
}

async fn label(handle: &Handle, name: &str, value: Value) -> i64 {
    let media = ("content-type", "application/merge-patch+json");
    let patch = json!({"metadata": {"labels": {"l": value}}}).to_string();
    version(
        &testing::send(
            handle,
            Method::PATCH,
            &format!("{CONFIG_MAPS_PATH}/{name}"),
            &[media],
            patch,
        )
        .await
        .json(),
    )
}

#[tokio::test]
async fn initial_events_end_with_an_annotated_bookmark() {
    let handle = with_config_maps(&["a", "b"]).await;
    let query = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut watcher = watch(&handle, query, "application/json").await;
    assert_eq!(
        (watcher.event().await, watcher.event().await),
        (event("ADDED", "a"), event("ADDED", "b"))
    );
    let bookmark = watcher.next().await.unwrap();
    assert_eq!(bookmark["type"], "BOOKMARK");
    assert_eq!(bookmark["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    post(&handle, CONFIG_MAPS_PATH, &config_map("c")).await;
    assert_eq!(watcher.event().await, event("ADDED", "c"));
    // With `sendInitialEvents=false`, only later changes are sent.
    let mut changes_only = watch(
        &handle,
        "sendInitialEvents=false&resourceVersionMatch=NotOlderThan",
        "application/json",
    )
    .await;
    post(&handle, CONFIG_MAPS_PATH, &config_map("d")).await;
    assert_eq!(changes_only.event().await, event("ADDED", "d"));
}

#[tokio::test]
async fn entering_and_leaving_a_selector_produce_added_and_deleted() {
    let handle = with_config_maps(&["a"]).await;
    let mut watcher = watch(&handle, "labelSelector=l%3D1", "application/json").await;
    label(&handle, "a", json!("1")).await;
    assert_eq!(watcher.event().await, event("ADDED", "a"));
    let left = label(&handle, "a", json!("2")).await;
    let deleted = watcher.next().await.unwrap();
    assert_eq!((&deleted["type"], version(&deleted["object"])), (&json!("DELETED"), left));
    assert_eq!(deleted["object"]["metadata"]["labels"]["l"], "1");
    let mut named = watch(&handle, "fieldSelector=metadata.name%3Db", "application/json").await;
    post(&handle, CONFIG_MAPS_PATH, &config_map("c")).await;
    post(&handle, CONFIG_MAPS_PATH, &config_map("b")).await;
    testing::send(&handle, Method::DELETE, &format!("{CONFIG_MAPS_PATH}/b"), &[], "").await;
    assert_eq!(
        (named.event().await, named.event().await),
        (event("ADDED", "b"), event("DELETED", "b"))
    );
}

/// Enough updates of a large object to overflow the cache's window.
const CHANGES: usize = 50;

#[tokio::test]
async fn watch_receives_all_objects_of_one_revision() {
    let service_networks =
        ServiceNetworks::parse("10.96.0.0/16,fd00::/112", [10, 0, 0, 1].into()).unwrap();
    let handle = testing::server_with(Options { service_networks, ..testing::options() }).await;
    let path = "/apis/networking.k8s.io/v1/ipaddresses?watch=true";
    let mut watcher = watch_all(&handle, path, "application/json").await;
    let spec = json!({ "ipFamilyPolicy": "RequireDualStack", "ports": [{ "port": 80 }] });
    let service =
        json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": "a" }, "spec": spec });
    let created = testing::call(
        &handle,
        &UserInfo::apiserver(),
        Method::POST,
        "/api/v1/namespaces/default/services",
        &service,
    )
    .await
    .1;
    let expected: std::collections::BTreeSet<_> = created["spec"]["clusterIPs"]
        .as_array()
        .unwrap()
        .iter()
        .map(|address| event("ADDED", address.as_str().unwrap()))
        .collect();
    let mut missing = expected.clone();
    // IPAddresses of the server's own Services may arrive first.
    while !missing.is_empty() {
        let next = tokio::time::timeout(std::time::Duration::from_secs(10), watcher.event())
            .await
            .unwrap();
        missing.remove(&next);
    }
    assert_eq!(expected.len(), 2);
}

#[tokio::test]
async fn old_events_come_from_store_history_until_compacted() {
    let handle = testing::server().await;
    let mut large = config_map("a");
    large["data"]["k"] = "x".repeat(400_000).into();
    let old_revision = version(&post(&handle, CONFIG_MAPS_PATH, &large).await.json());
    post(&handle, CONFIG_MAPS_PATH, &config_map("b")).await;
    // Produce more events than the cache's window holds.
    for index in 0..CHANGES {
        label(&handle, "a", json!(index.to_string())).await;
    }
    let mut watcher =
        watch(&handle, &format!("resourceVersion={old_revision}"), "application/json").await;
    assert_eq!(watcher.event().await, event("ADDED", "b"));
    let mut last = old_revision;
    let mut first = None;
    for _ in 0..CHANGES {
        let next = watcher.next().await.unwrap();
        assert!(version(&next["object"]) > last);
        last = version(&next["object"]);
        first.get_or_insert(last);
    }
    post(&handle, CONFIG_MAPS_PATH, &config_map("c")).await;
    assert_eq!(watcher.event().await, event("ADDED", "c"));
    // The first case resumes just before the compacted revision, whose event remains but has lost
    // its previous value.
    let first = first.unwrap();
    for (compacted, from) in [(first, first - 1), (last, old_revision)] {
        let request = kontiki_proto::etcdserverpb::CompactionRequest {
            revision: compacted,
            ..Default::default()
        };
        handle.server().options.kv.compact(request).await.unwrap();
        let mut late = watch(&handle, &format!("resourceVersion={from}"), "application/json").await;
        let error = late.next().await.unwrap();
        assert_eq!(
            (&error["type"], &error["object"]["code"], &error["object"]["reason"]),
            (&json!("ERROR"), &json!(410), &json!("Expired"))
        );
        assert!(late.next().await.is_none());
    }
}

#[tokio::test]
async fn node_watch_resumes_before_cache_window_despite_other_nodes_compacted_events() {
    const PODS: &str = "/api/v1/namespaces/default/pods";
    let handle = testing::server().await;
    post(
        &handle,
        "/api/v1/namespaces/default/serviceaccounts",
        &json!({"metadata": {"name": "default"}}),
    )
    .await;
    let create = async |name: &str, node: &str| {
        let pod = json!({
            "metadata": {"name": name},
            "spec": {"nodeName": node, "containers": [{"name": "a", "image": "b"}]},
        });
        version(&post(&handle, PODS, &pod).await.json())
    };
    let annotate = async |name: &str, value: String| {
        let patch = json!({"metadata": {"annotations": {"a": value}}});
        version(
            &testing::call(
                &handle,
                &UserInfo::apiserver(),
                Method::PATCH,
                &format!("{PODS}/{name}"),
                &patch,
            )
            .await
            .1,
        )
    };
    let compact = async |revision: i64| {
        let request =
            kontiki_proto::etcdserverpb::CompactionRequest { revision, ..Default::default() };
        handle.server().options.kv.compact(request).await.unwrap();
    };
    let old_revision = create("old", "quiet").await;
    create("busy", "other").await;
    let before_changes = annotate("busy", "first".into()).await;
    let added = create("new", "quiet").await;
    let modified = annotate("new", "changed".into()).await;
    testing::send(&handle, Method::DELETE, &format!("{PODS}/old?gracePeriodSeconds=0"), &[], "")
        .await;
    for index in 0..CHANGES {
        annotate("busy", format!("{index}{}", "x".repeat(200_000))).await;
    }
    handle.server().storage.catch_up().await.unwrap();
    // Compact the other node's early changes, so that replaying the history of all pods would fail.
    compact(before_changes).await;

    let path = format!(
        "/api/v1/pods?watch=true&fieldSelector=spec.nodeName%3Dquiet&resourceVersion={old_revision}"
    );
    let mut watcher = watch_all(&handle, &path, "application/json").await;
    let last = create("last", "quiet").await;
    let mut versions = Vec::new();
    for (kind, name) in [
        ("ADDED", "new"),
        ("MODIFIED", "new"),
        ("MODIFIED", "old"),
        ("DELETED", "old"),
        ("ADDED", "last"),
    ] {
        let event = watcher.next().await.unwrap();
        assert_eq!(
            (&event["type"], &event["object"]["metadata"]["name"]),
            (&json!(kind), &json!(name)),
            "{event}"
        );
        versions.push(version(&event["object"]));
    }
    assert_eq!([versions[0], versions[1], versions[4]], [added, modified, last]);
    assert!(versions.is_sorted_by(|previous, next| previous < next), "{versions:?}");

    compact(modified).await;
    let error = watch_all(&handle, &path, "application/json").await.next().await.unwrap();
    assert_eq!(
        (&error["type"], &error["object"]["code"]),
        (&json!("ERROR"), &json!(410)),
        "the node's own changes have been compacted"
    );
}

#[tokio::test]
async fn watch_from_revision_ahead_of_store_ends_with_expired() {
    let handle = with_config_maps(&["a"]).await;
    let mut watcher =
        watch(&handle, "resourceVersion=1000000&timeoutSeconds=5", "application/json").await;
    let error = watcher.next().await.expect("it waits for what never comes");
    assert_eq!((&error["type"], &error["object"]["reason"]), (&json!("ERROR"), &json!("Expired")));
    assert!(watcher.next().await.is_none());
}

#[tokio::test]
async fn idle_watch_resumed_on_new_server_switches_to_the_cache() {
    let store = MemoryStore::new();
    let options = || Options { kv: Arc::new(store.clone()), ..testing::options() };
    let before = testing::server_with(options()).await;
    let old_revision = version(&post(&before, CONFIG_MAPS_PATH, &config_map("a")).await.json());
    let other_namespace = CONFIG_MAPS_PATH.replace("default", "kube-public");
    post(&before, &other_namespace, &config_map("b")).await;

    let after = testing::additional_server(options()).await;
    let mut watcher =
        watch(&after, &format!("resourceVersion={old_revision}"), "application/json").await;
    let cache =
        after.server().storage.caches.get(registry::find_by_key(&CONFIG_MAPS).unwrap()).unwrap();
    let subscription = cache
        .subscribe(WatchScope::Namespace("/registry/configmaps/default/".to_owned()), i64::MAX)
        .unwrap();
    tokio::select! {
        event = watcher.event() => panic!("nothing has happened: {event:?}"),
        () = testing::eventually(async || (subscription.watcher_count() == 2).then_some(())) => {}
    }
    post(&after, CONFIG_MAPS_PATH, &config_map("c")).await;
    assert_eq!(watcher.event().await, event("ADDED", "c"));
}

#[tokio::test]
async fn lagging_cache_does_not_resend_events_up_to_start_revision() {
    let handle = testing::server().await;
    let start_revision = version(&post(&handle, CONFIG_MAPS_PATH, &config_map("a")).await.json());
    assert!(
        handle.server().storage.caches.current_revision() < start_revision,
        "the cache lags behind"
    );
    let mut watcher =
        watch(&handle, &format!("resourceVersion={start_revision}"), "application/json").await;
    let mut next = pin!(watcher.event());
    assert!(futures::poll!(next.as_mut()).is_pending());
    post(&handle, CONFIG_MAPS_PATH, &config_map("b")).await;
    assert_eq!(next.await, event("ADDED", "b"));
}

#[tokio::test]
async fn watch_events_use_the_negotiated_representation() {
    let handle = with_config_maps(&["a"]).await;
    let mut tables = watch(&handle, "", "application/json;as=Table;v=v1;g=meta.k8s.io").await;
    let first = tables.next().await.unwrap();
    assert!(first["object"]["columnDefinitions"].is_array());
    assert_eq!(first["object"]["rows"][0]["cells"][0], "a");
    post(&handle, CONFIG_MAPS_PATH, &config_map("b")).await;
    assert_eq!(tables.next().await.unwrap()["object"]["columnDefinitions"], Value::Null);
    let mut metadata =
        watch(&handle, "", "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io").await;
    assert_eq!(metadata.next().await.unwrap()["object"]["kind"], "PartialObjectMetadata");
    let mut protobuf = watch(&handle, "", "application/vnd.kubernetes.protobuf").await;
    // Pending events share one chunk, each with a length prefix.
    let frames = protobuf.body.frame().await.unwrap().unwrap().into_data().unwrap();
    let mut rest = &frames[..];
    while let Some((length, payload)) = rest.split_first_chunk::<4>() {
        let (event, next) = payload.split_at(u32::from_be_bytes(*length) as usize);
        assert!(event.starts_with(b"\x0a\x05ADDED"));
        rest = next;
    }
    assert!(rest.is_empty());
}

#[tokio::test]
async fn watch_sends_bookmarks_and_ends_at_timeout() {
    let handle = with_config_maps(&["a"]).await;
    let mut watcher =
        watch(&handle, "allowWatchBookmarks=true&timeoutSeconds=3", "application/json").await;
    let started_at = tokio::time::Instant::now();
    assert_eq!(watcher.event().await, event("ADDED", "a"));
    assert_eq!(watcher.next().await.unwrap()["type"], "BOOKMARK");
    let last = watcher.next().await.unwrap();
    assert_eq!((&last["type"], &last["object"]["kind"]), (&json!("BOOKMARK"), &json!("ConfigMap")));
    assert!(watcher.next().await.is_none());
    let elapsed_seconds = started_at.elapsed().as_secs();
    assert!((2..=4_u64).contains(&elapsed_seconds), "{elapsed_seconds}");
}

#[tokio::test]
async fn force_deleted_pod_produces_modified_then_deleted() {
    let handle = testing::server().await;
    post(
        &handle,
        "/api/v1/namespaces/default/serviceaccounts",
        &json!({"metadata": {"name": "default"}}),
    )
    .await;
    let pods = "/api/v1/namespaces/default/pods";
    let pod = json!({
        "metadata": {"name": "a"},
        "spec": {"nodeName": "n", "containers": [{"name": "a", "image": "b"}]},
    });
    let created = post(&handle, pods, &pod).await;
    assert_eq!(created.code, StatusCode::CREATED);
    let path = format!("{pods}?watch=true&resourceVersion={}", version(&created.json()));
    let mut watcher = watch_all(&handle, &path, "application/json").await;
    let deleted =
        testing::send(&handle, Method::DELETE, &format!("{pods}/a?gracePeriodSeconds=0"), &[], "")
            .await;
    assert_eq!(
        (deleted.code, &deleted.json()["metadata"]["deletionGracePeriodSeconds"]),
        (StatusCode::OK, &json!(0))
    );
    for expected in ["MODIFIED", "DELETED"] {
        let event = watcher.next().await.unwrap();
        assert_eq!(
            (&event["type"], &event["object"]["metadata"]["deletionGracePeriodSeconds"]),
            (&json!(expected), &json!(0))
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn cache_applies_multi_object_revision_atomically() {
    use kontiki_proto::etcdserverpb as pb;
    const COUNT: usize = 1000;
    let handle = testing::server().await;
    let storage = &handle.server().storage;
    let prefix = "/registry/configmaps/many/";
    for name in (0..COUNT).map(|index| index.to_string()) {
        let key = format!("{prefix}{name}").into();
        let value = config_map(&name).to_string().into();
        storage.kv.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
    }
    storage.catch_up().await.unwrap();
    let cache = storage.caches.get(registry::find_by_key(&CONFIG_MAPS).unwrap()).unwrap();
    let range_end = crate::storage::keys::range_end(prefix);
    storage
        .kv
        .delete_range(pb::DeleteRangeRequest {
            key: prefix.into(),
            range_end,
            ..Default::default()
        })
        .await
        .unwrap();
    let changed =
        async || Some(cache.snapshot().with_prefix(prefix).count()).filter(|count| *count != COUNT);
    assert_eq!(testing::eventually(changed).await, 0);
}

#[tokio::test]
async fn watch_ends_at_timeout_despite_pending_events() {
    let handle = testing::server().await;
    let old_revision = version(&get(&handle, CONFIG_MAPS_PATH).await.json());
    for index in 0..=crate::limits::WATCH_BATCH_SIZE {
        post(&handle, CONFIG_MAPS_PATH, &config_map(&index.to_string())).await;
    }
    handle.server().storage.catch_up().await.unwrap();
    let mut watcher = watch(
        &handle,
        &format!("resourceVersion={old_revision}&timeoutSeconds=1"),
        "application/json",
    )
    .await;
    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_secs(2)).await;
    let mut count = 0;
    while watcher.next().await.is_some() {
        count += 1;
    }
    assert!(count <= crate::limits::WATCH_BATCH_SIZE, "{count}");
}

#[tokio::test]
async fn corrupted_object_fails_reads_and_watches_with_500() {
    let handle = with_config_maps(&["a", "b"]).await;
    let old_revision = version(&get(&handle, CONFIG_MAPS_PATH).await.json());
    let key = "/registry/configmaps/default/a".into();
    let value = "[]".into();
    let broken = kontiki_proto::etcdserverpb::PutRequest { key, value, ..Default::default() };
    handle.server().storage.kv.put(broken).await.unwrap();
    for (path, code) in [("/a", 500), ("", 500), ("/b", 200)] {
        assert_eq!(get(&handle, &format!("{CONFIG_MAPS_PATH}{path}")).await.code, code, "{path}");
    }
    let mut watcher =
        watch(&handle, &format!("resourceVersion={old_revision}"), "application/json").await;
    let error = watcher.next().await.unwrap();
    assert_eq!((&error["type"], &error["object"]["code"]), (&json!("ERROR"), &json!(500)));
}

#[tokio::test]
async fn per_user_watch_limit_returns_429_without_affecting_other_users() {
    let handle = with_config_maps(&["a"]).await;
    let greedy = UserInfo::authenticated("greedy", ["system:masters"]);
    let mut open = Vec::new();
    for index in 0..10_000 {
        let request = Request::get("/api/v1/namespaces/kube-public/pods?watch=true")
            .body(Bytes::new())
            .unwrap();
        let response = handle.call(greedy.clone(), request).await;
        let expected = if index < crate::limits::WATCHES_PER_USER_MAX {
            StatusCode::OK
        } else {
            StatusCode::TOO_MANY_REQUESTS
        };
        assert_eq!(response.status(), expected, "{index}");
        open.push(response);
    }
    let mut other = watch(&handle, "allowWatchBookmarks=false", "application/json").await;
    assert_eq!(other.event().await, event("ADDED", "a"));
    assert_eq!(post(&handle, CONFIG_MAPS_PATH, &config_map("b")).await.code, StatusCode::CREATED);
    assert_eq!(other.event().await, event("ADDED", "b"));
    drop(open);
}

#[tokio::test]
async fn routing_view_reports_only_changes_that_affect_routes() {
    let handle = testing::server().await;
    post(&handle, "/api/v1/nodes", &json!({"metadata": {"name": "a", "labels": {"l": "1"}}})).await;
    let list = get(&handle, "/api/v1/nodes?view=routing").await.json();
    assert_eq!((names(&list), list["items"][0]["metadata"].get("labels")), (vec!["a"], None));
    let path = format!("/api/v1/nodes?view=routing&watch=true&resourceVersion={}", version(&list));
    let live = watch_all(&handle, &path, "application/json").await;
    let selecting =
        watch_all(&handle, &format!("{path}&labelSelector=l"), "application/json").await;
    let ready = |at: &str| {
        json!({
            "status": {
                "conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": at}],
            },
        })
    };
    let mut expected = Vec::new();
    for (subresource, patch, is_reported) in [
        ("/status", ready("2026-01-01T00:00:00Z"), true),
        ("/status", ready("2026-01-01T00:05:00Z"), false),
        ("", json!({"metadata": {"labels": {"l": "2"}, "annotations": {"other": "1"}}}), false),
        ("", json!({"spec": {"podCIDR": "10.0.0.0/24", "podCIDRs": ["10.0.0.0/24"]}}), true),
        (
            "/status",
            json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}}),
            true,
        ),
        ("", json!({"metadata": {"annotations": {"kontiki.io/pod-network": "{}"}}}), true),
    ] {
        let media = ("content-type", "application/merge-patch+json");
        let node = testing::send(
            &handle,
            Method::PATCH,
            &format!("/api/v1/nodes/a{subresource}"),
            &[media],
            patch.to_string(),
        )
        .await;
        expected.extend(is_reported.then(|| version(&node.json())));
    }
    testing::send(&handle, Method::DELETE, "/api/v1/nodes/a", &[], "").await;
    for mut watcher in [live, selecting] {
        for revision in &expected {
            assert_eq!(version(&watcher.next().await.unwrap()["object"]), *revision);
        }
        let last = watcher.next().await.unwrap();
        assert_eq!(last["type"], "DELETED");
        assert_eq!(
            last["object"]["metadata"]["annotations"],
            json!({"kontiki.io/pod-network": "{}"})
        );
    }
}

#[tokio::test]
async fn informer_in_the_process_receives_cached_objects_if_authorized() {
    let handle = with_config_maps(&["a"]).await;
    let handoff = kontiki_api::object::Handoff::default();
    let request = |path: &str| {
        Request::builder().uri(path).extension(handoff.clone()).body(Bytes::new()).unwrap()
    };
    let denied = handle.call(UserInfo::anonymous(), request(CONFIG_MAPS_PATH)).await;
    assert!(denied.status() == StatusCode::FORBIDDEN && handoff.pop().is_none());
    let list = handle
        .call(UserInfo::apiserver(), request(CONFIG_MAPS_PATH))
        .await
        .into_body()
        .collect()
        .await
        .unwrap()
        .to_bytes();
    let list: Value = serde_json::from_slice(&list).unwrap();
    assert!(names(&list).is_empty());
    assert_eq!(handoff.pop().unwrap().name, "a");
    let path = format!("{CONFIG_MAPS_PATH}?watch=true&resourceVersion={}", version(&list));
    let mut watcher = Watcher {
        body: handle.call(UserInfo::apiserver(), request(&path)).await.into_body(),
        buffer: Vec::new(),
    };
    let created = post(&handle, CONFIG_MAPS_PATH, &config_map("b")).await.json();
    assert_eq!(watcher.next().await.unwrap(), json!({"type": "ADDED", "object": null}));
    assert_eq!(handoff.pop().unwrap().encoded.value(), created);
}
