//! Tests of a server that receives requests before its watch cache has synced.

use std::sync::{Arc, atomic::Ordering};

use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::{
    service::{self, Options},
    testing::faulty::FaultyStore,
};

fn start(kv: &Arc<FaultyStore>) -> Handle {
    let options = Options { kv: Arc::clone(kv) as _, ..testing::options() };
    service::start(options, Registry::default(), CancellationToken::new())
}

#[tokio::test]
async fn requests_wait_for_initial_cache_sync() {
    let kv = Arc::<FaultyStore>::default();
    let before =
        testing::server_with(Options { kv: Arc::clone(&kv) as _, ..testing::options() }).await;
    assert_eq!(post(&before, CONFIG_MAPS_PATH, &config_map("a")).await.code, StatusCode::CREATED);
    let limit = json!({"type": "PersistentVolumeClaim", "max": {"storage": "1Gi"}});
    let range = json!({
        "apiVersion": "v1",
        "kind": "LimitRange",
        "metadata": {"name": "a"},
        "spec": {"limits": [limit]},
    });
    assert_eq!(
        post(&before, "/api/v1/namespaces/default/limitranges", &range).await.code,
        StatusCode::CREATED
    );

    assert_eq!(
        get(&start(&kv), &format!("{CONFIG_MAPS_PATH}/a?resourceVersion=0")).await.code,
        StatusCode::OK
    );
    assert_eq!(
        names(&get(&start(&kv), &format!("{CONFIG_MAPS_PATH}?resourceVersion=0")).await.json()),
        ["a"]
    );
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}});
    let claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "a"},
        "spec": spec,
    });
    let rejected =
        post(&start(&kv), "/api/v1/namespaces/default/persistentvolumeclaims", &claim).await;
    assert_eq!(
        rejected.code,
        StatusCode::FORBIDDEN,
        "what bounds it is known: {}",
        rejected.json()
    );
}

#[tokio::test]
async fn unsynced_cache_returns_429() {
    let kv = Arc::<FaultyStore>::default();
    kv.hangs_reads.store(true, Ordering::Relaxed);
    let rejected = get(&start(&kv), &format!("{CONFIG_MAPS_PATH}/a?resourceVersion=0")).await;
    assert_eq!(
        (rejected.code, &rejected.json()["message"]),
        (StatusCode::TOO_MANY_REQUESTS, &json!("storage is (re)initializing"))
    );
    assert_eq!(rejected.headers["retry-after"], "1");
}
