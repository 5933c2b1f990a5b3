//! Recreates essential objects after deletion: `kubectl delete services --all` also deletes the
//! `kubernetes` Service.
//!
//! In: the cache. Out: missing objects are recreated. Other modifications are repaired when a
//! server starts.

use std::time::Duration;

use kontiki_api::{
    object::meta,
    registry,
    resources::{
        FLOW_SCHEMAS, NAMESPACES, PRIORITY_CLASSES, PRIORITY_LEVEL_CONFIGURATIONS, ResourceKey,
        SERVICE_CIDRS, SERVICES,
    },
};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::{ensure, objects_by_step};
use crate::service::{Handle, Options};

/// Interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Periodically recreates missing objects until cancelled.
pub async fn run(handle: Handle, cancel: CancellationToken) {
    let objects = essential_objects(&handle.server().options);
    while cancel
        .run_until_cancelled(tokio::time::sleep(
            CHECK_INTERVAL.mul_f64(rand::random_range(0.9..1.1)),
        ))
        .await
        .is_some()
    {
        cancel.run_until_cancelled(restore_missing(&handle, &objects)).await;
    }
}

/// The objects to restore. Roles and the DNS Service are excluded, so that an administrator can
/// delete them.
fn essential_objects(options: &Options) -> Vec<(ResourceKey, Value)> {
    let is_essential = |(key, object): &(ResourceKey, Value)| match *key {
        NAMESPACES
        | SERVICE_CIDRS
        | FLOW_SCHEMAS
        | PRIORITY_LEVEL_CONFIGURATIONS
        | PRIORITY_CLASSES => true,
        SERVICES => meta::name(object) == "kubernetes",
        _ => false,
    };
    objects_by_step(options).into_iter().flatten().filter(is_essential).collect()
}

async fn restore_missing(handle: &Handle, objects: &[(ResourceKey, Value)]) {
    for object in objects {
        if !is_cached(handle, object) {
            restore(handle, object).await;
        }
    }
}

/// Creates or reconciles an object.
async fn restore(handle: &Handle, (key, object): &(ResourceKey, Value)) {
    match ensure(handle, key, object).await {
        Ok(()) => tracing::info!(
            kind = key.kind,
            name = meta::name(object),
            "restored a bootstrap object"
        ),
        Err(error) => {
            tracing::debug!(
                kind = key.kind,
                name = meta::name(object),
                message = format!("{error:#}"),
                "cannot restore a bootstrap object"
            );
        }
    }
}

fn is_cached(handle: &Handle, (key, object): &(ResourceKey, Value)) -> bool {
    let storage = &handle.server().storage;
    registry::find_by_key(key).is_some_and(|resource| {
        storage.get_cached(resource, meta::namespace(object), meta::name(object)).is_ok()
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use bytes::Bytes;
    use http::Method;

    use super::*;
    use crate::{
        bootstrap::{Response, send},
        testing,
    };

    #[tokio::test]
    async fn deleted_kubernetes_service_is_recreated() {
        let handle = testing::server().await;
        let objects = essential_objects(&handle.server().options);
        let path = SERVICES.path("default", "kubernetes");
        for _ in 0..2 {
            restore_missing(&handle, &objects).await;
            let Response { status, body: service } =
                send(&handle, Method::GET, &path, Bytes::new()).await.unwrap();
            assert_eq!(status, 200, "{service}");
            send(&handle, Method::DELETE, &path, Bytes::new()).await.unwrap();
            // This consistent read also brings the cache up to date.
            assert_eq!(send(&handle, Method::GET, &path, Bytes::new()).await.unwrap().status, 404);
        }
    }
}
