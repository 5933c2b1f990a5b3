//! Tests of behaviour that depends on each server's cache lag and on time.
//!
//! Three API servers share one in-memory store, with the clock paused. Each test controls when a
//! server's watch events are delayed, so results depend neither on elections nor on the speed of
//! the machine.

use std::{sync::Arc, time::Duration};

use http::{Method, StatusCode};
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::{kv::Kv, memory::MemoryStore};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use super::{CONFIG_MAPS_PATH, create, get, version};
use crate::{
    auth::UserInfo,
    service::{Handle, Options},
    testing::{self, faulty::FaultyStore},
};

/// Interval between server starts, and therefore between their compaction attempts.
const START_INTERVAL: Duration = Duration::from_secs(100);

struct Server {
    handle: Handle,
    member: Arc<FaultyStore>,
}

impl Server {
    /// Starts the first server, which creates the system namespaces.
    async fn start_first() -> Self {
        let member = Arc::new(FaultyStore::member_of(&MemoryStore::new()));
        let handle = testing::server_with(Options {
            kv: Arc::<FaultyStore>::clone(&member),
            ..testing::options()
        })
        .await;
        Self { handle, member }
    }

    /// Starts another server on the same store after `START_INTERVAL`.
    async fn start_another(&self) -> Self {
        sleep(START_INTERVAL).await;
        let member = Arc::new(FaultyStore::member_of(&self.member.inner));
        let options = Options {
            kv: Arc::<FaultyStore>::clone(&member),
            ..self.handle.server().options.clone()
        };
        Self { handle: testing::additional_server(options).await, member }
    }

    async fn start_three() -> [Self; 3] {
        let first = Self::start_first().await;
        let second = first.start_another().await;
        let third = second.start_another().await;
        [first, second, third]
    }

    /// Syncs this server's cache with the store, then pauses its watch event delivery.
    async fn fall_behind(&self) {
        self.handle.server().storage.catch_up().await.unwrap();
        self.member.set_lagging(true);
    }

    async fn write(&self, method: Method, name: &str, body: &Value) -> (StatusCode, Value) {
        testing::call(
            &self.handle,
            &UserInfo::apiserver(),
            method,
            &format!("{CONFIG_MAPS_PATH}/{name}"),
            body,
        )
        .await
    }

    /// Merges `data` into a ConfigMap and returns the result.
    async fn patch(&self, name: &str, data: Value) -> Value {
        let (code, patched) = self.write(Method::PATCH, name, &json!({"data": data})).await;
        assert_eq!(code, StatusCode::OK, "{patched}");
        patched
    }

    /// Watches for five seconds. Returns each event's type with the object name or error code.
    async fn watch_events(&self, from: i64) -> Vec<String> {
        let response = get(
            &self.handle,
            &format!("{CONFIG_MAPS_PATH}?watch=true&timeoutSeconds=5&resourceVersion={from}"),
        )
        .await;
        assert_eq!(response.code, StatusCode::OK);
        let describe = |line: &str| {
            let event: Value = serde_json::from_str(line).unwrap();
            let event_type = event["type"].as_str().unwrap();
            let object = &event["object"];
            match object["metadata"]["name"].as_str() {
                Some(name) => format!("{event_type} {name}"),
                None => format!("{event_type} {}", object["code"]),
            }
        };
        std::str::from_utf8(&response.body).unwrap().lines().map(describe).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn change_based_on_stale_cache_is_recomputed() {
    let [first, second, lagging] = Server::start_three().await;
    create(&first.handle, "a").await;
    let mut stale = first.patch("a", json!({"k": "old"})).await;
    lagging.fall_behind().await;
    second.patch("a", json!({"k": "new"})).await;

    let patched = lagging.patch("a", json!({"mine": "1"})).await;
    assert_eq!(patched["data"], json!({"k": "new", "mine": "1"}), "what another has written stays");

    // A no-op according to the stale cache.
    let mut newest = lagging.patch("a", json!({"k": "old"})).await;
    assert_eq!(newest["data"], json!({"k": "old", "mine": "1"}));
    assert!(version(&newest) > version(&patched));

    // The resourceVersion matches the store but not the stale cache.
    newest["data"] = json!({"k": "updated"});
    let (code, updated) = lagging.write(Method::PUT, "a", &newest).await;
    assert_eq!((code, &updated["data"]), (StatusCode::OK, &newest["data"]), "{updated}");

    // The resourceVersion matches the stale cache but not the store.
    stale["data"] = json!({"k": "lost"});
    let (code, rejected) = lagging.write(Method::PUT, "a", &stale).await;
    assert_eq!(code, StatusCode::CONFLICT, "{rejected}");

    let cached =
        get(&lagging.handle, &format!("{CONFIG_MAPS_PATH}/a?resourceVersion=0")).await.json();
    assert_eq!(version(&cached), version(&stale), "it has lagged all the time");
    let stored = get(&first.handle, &format!("{CONFIG_MAPS_PATH}/a")).await.json();
    assert_eq!((version(&stored), &stored["data"]), (version(&updated), &updated["data"]));
}

#[tokio::test(start_paused = true)]
async fn lagging_server_responds_if_it_catches_up_within_three_seconds() {
    let [first, second, lagging] = Server::start_three().await;
    for (name, lag, code) in
        [("soon", 2900, StatusCode::OK), ("late", 3100, StatusCode::GATEWAY_TIMEOUT)]
    {
        lagging.fall_behind().await;
        let written = create(&first.handle, name).await;
        let paths = [
            format!("{CONFIG_MAPS_PATH}/{name}"),
            format!("{CONFIG_MAPS_PATH}/{name}?resourceVersion={written}"),
            format!(
                "{CONFIG_MAPS_PATH}?resourceVersion={written}&resourceVersionMatch=NotOlderThan"
            ),
        ];
        assert_eq!(
            version(&get(&second.handle, &paths[0]).await.json()),
            written,
            "the others do not wait for it"
        );
        let responses =
            futures::future::join_all(paths.iter().map(|path| get(&lagging.handle, path)));
        let (replies, ()) = tokio::join!(responses, async {
            sleep(Duration::from_millis(lag)).await;
            lagging.member.set_lagging(false);
        });
        for (path, response) in paths.iter().zip(replies) {
            let body = response.json();
            assert_eq!(response.code, code, "{path}: {body}");
            if code == StatusCode::OK {
                assert_eq!(version(body.pointer("/items/0").unwrap_or(&body)), written, "{path}");
            } else {
                assert_eq!(
                    body["details"]["causes"][0]["reason"], "ResourceVersionTooLarge",
                    "{path}"
                );
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn watch_from_before_server_start_uses_history_until_compacted() {
    let first = Server::start_first().await;
    let second = first.start_another().await;
    let from = create(&first.handle, "a").await;
    create(&second.handle, "b").await;
    assert_eq!(first.write(Method::DELETE, "a", &Value::Null).await.0, StatusCode::OK);
    let changed = version(&second.patch("b", json!({"k": "v"})).await);
    // The new server's event window has none of these changes.
    let late = second.start_another().await;

    let all_events = ["ADDED b", "DELETED a", "MODIFIED b", "ADDED c"];
    let (events, _) = tokio::join!(late.watch_events(from), async {
        sleep(Duration::from_secs(1)).await;
        create(&first.handle, "c").await
    });
    assert_eq!(events, all_events);

    first
        .member
        .inner
        .compact(pb::CompactionRequest { revision: changed, physical: false })
        .await
        .unwrap();
    assert_eq!(late.watch_events(from).await, ["ERROR 410"]);
    assert_eq!(
        late.watch_events(changed).await,
        ["ADDED c"],
        "what is left of history is enough for this one"
    );
    assert_eq!(second.watch_events(from).await, all_events, "a window needs no history");
}

#[tokio::test(start_paused = true)]
async fn one_server_compacts_every_five_minutes_and_another_takes_over() {
    let started_at = Instant::now();
    let sleep_until_second = |seconds: u64| sleep_until(started_at + Duration::from_secs(seconds));
    // The three servers first attempt compaction at 300 s, 400 s and 500 s respectively, then every
    // 300 s.
    let servers = Server::start_three().await;
    let compactions = || servers.each_ref().map(|server| server.member.compactions.lock().clone());
    let counts = || compactions().map(|revisions| revisions.len());
    let writer = &servers[2].handle;
    let old = create(writer, "old").await;
    sleep_until_second(350).await;
    let newer = create(writer, "newer").await;
    sleep_until_second(550).await;
    assert_eq!(counts(), [0, 0, 0], "each has only taken note");

    sleep_until_second(850).await;
    assert_eq!(counts(), [1, 0, 0]);
    assert!((old..newer).contains(&compactions()[0][0]), "at 600 s goes what was there at 300 s");

    servers[0].handle.server().shutdown.cancel();
    let newest = create(writer, "newest").await;
    sleep_until_second(1150).await;
    assert_eq!(counts(), [1, 1, 0]);
    assert!(
        (newer..newest).contains(&compactions()[1][0]),
        "at 1000 s goes what was there at 700 s"
    );

    let store = &servers[2].member.inner;
    let rounds = pb::RangeRequest { key: "compact_rev_key".into(), ..pb::RangeRequest::default() };
    assert!(
        store.range(pb::RangeRequest { revision: newer, ..rounds.clone() }).await.is_err(),
        "history is gone"
    );
    assert_eq!(
        store.range(rounds).await.unwrap().kvs[0].version,
        3,
        "under the key that kube-apiserver compares too"
    );
}
