//! The controller's own watches. Those of Gateway API run only while their CRDs exist.

use std::{sync::Arc, time::Duration};

use kontiki_api::resources::{CONFIG_MAPS, CUSTOM_RESOURCE_DEFINITIONS, ResourceKey};
use kontiki_client::{
    Client,
    reflector::{Change, Reflector, ReflectorOptions},
};
use parking_lot::RwLock;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::{
    index::{Index, key},
    objects::{Crd, GATEWAY_GROUP, Object},
    view::GatewayCaches,
};
use crate::context::{SYNC_CACHE, SYNC_ERROR};
use crate::load_balancer::PoolConfigMap;

const GATEWAY_KINDS: [(&str, &str); 5] = [
    ("GatewayClass", "gatewayclasses"),
    ("Gateway", "gateways"),
    ("HTTPRoute", "httproutes"),
    ("GRPCRoute", "grpcroutes"),
    ("ReferenceGrant", "referencegrants"),
];

#[derive(Clone)]
pub struct Watches {
    pub client: Client,
    pub index: Arc<Index>,
    pub cancel: CancellationToken,
}

impl Watches {
    /// Enqueues each changed object, and also its readers if its spec changed. Without a resource,
    /// the cache stays empty.
    pub fn watch<S>(&self, resource: Option<ResourceKey>) -> Reflector<Object<S>>
    where
        S: Default + DeserializeOwned + Send + Sync + 'static,
    {
        let Some(resource) = resource else { return Reflector::fixed([]) };
        let index = Arc::clone(&self.index);
        let kind = resource.kind;
        let on_change = move |change: &Change<Object<S>>| {
            let namespace = &change.key.namespace;
            let name = &change.key.name;
            index.queue.add(key(kind, namespace, name));
            let version =
                |object: &Arc<Object<S>>| (object.metadata.uid.clone(), object.metadata.generation);
            if kind == "IngressClass"
                || change.old.as_ref().map(version) != change.new.as_ref().map(version)
            {
                index.enqueue_readers(kind, namespace, name);
                index.enqueue_readers(kind, namespace, "");
                if kind.ends_with("Route") {
                    index.routes_changed();
                }
            }
        };
        Reflector::start(
            self.client.clone(),
            resource,
            ReflectorOptions::default(),
            on_change,
            self.cancel.clone(),
        )
    }

    /// Keeps the index's addresses from the load balancer's pool current.
    pub fn watch_pool(&self) -> Reflector<PoolConfigMap> {
        let index = Arc::clone(&self.index);
        let on_change = move |change: &Change<PoolConfigMap>| {
            let record = change.new.as_ref().map(|map| map.record()).unwrap_or_default();
            index.replace_pool_addresses(record.ingress_addresses().collect());
        };
        Reflector::start(
            self.client.clone(),
            CONFIG_MAPS,
            PoolConfigMap::selector(),
            on_change,
            self.cancel.clone(),
        )
    }

    /// Keeps `current` set to synced caches of the installed Gateway API kinds. Never returns.
    pub async fn watch_gateway_api(&self, current: &RwLock<Option<Arc<GatewayCaches>>>) {
        let changed = Arc::new(Notify::new());
        let notify = Arc::clone(&changed);
        let on_change = move |change: &Change<Crd>| {
            if change.key.name.ends_with(GATEWAY_GROUP) {
                notify.notify_one();
            }
        };
        let client = self.client.clone();
        let options = ReflectorOptions::default();
        let crds = Reflector::start(
            client,
            CUSTOM_RESOURCE_DEFINITIONS,
            options,
            on_change,
            self.cancel.clone(),
        );
        wait_for_sync(&crds, "CRDs").await;
        loop {
            let watches = Self { cancel: self.cancel.child_token(), ..self.clone() };
            let install = async {
                let caches = watches.gateway_caches(&crds).await;
                *current.write() = Some(Arc::new(caches));
                self.index.enqueue_readers("CRD", "", "");
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = changed.notified() => {}
                () = install => {}
            }
            *current.write() = None;
            watches.cancel.cancel();
        }
    }

    async fn gateway_caches(&self, crds: &Reflector<Crd>) -> GatewayCaches {
        let resources = GATEWAY_KINDS.map(|(kind, plural)| {
            let crd = crds.get("", &format!("{plural}.{GATEWAY_GROUP}"))?;
            let is_served = |name: &&str| {
                crd.spec.versions.iter().any(|version| version.served && version.name == *name)
            };
            let version = ["v1", "v1beta1"].into_iter().find(is_served)?;
            Some(ResourceKey {
                group: GATEWAY_GROUP,
                version,
                plural,
                kind,
                namespaced: kind != "GatewayClass",
            })
        });
        let [classes, gateways, http_routes, grpc_routes, grants] = resources;
        let caches = GatewayCaches {
            resources: resources.into_iter().flatten().collect(),
            classes: self.watch(classes),
            gateways: self.watch(gateways),
            http_routes: self.watch(http_routes),
            grpc_routes: self.watch(grpc_routes),
            grants: self.watch(grants),
        };
        wait_for_sync(&caches.classes, "GatewayClasses").await;
        wait_for_sync(&caches.gateways, "Gateways").await;
        wait_for_sync(&caches.http_routes, "HTTPRoutes").await;
        wait_for_sync(&caches.grpc_routes, "GRPCRoutes").await;
        wait_for_sync(&caches.grants, "ReferenceGrants").await;
        caches
    }
}

/// Waits for a cache's first list. It never returns if the watch stops before that: an empty cache
/// would withdraw routes.
pub async fn wait_for_sync<T: DeserializeOwned + Send + Sync + 'static>(
    cache: &Reflector<T>,
    kind: &str,
) {
    while tokio::time::timeout(Duration::from_secs(30), cache.synced()).await.is_err() {
        SYNC_CACHE.fail(kind, SYNC_ERROR);
        tracing::warn!(
            kind,
            "the ingress controller cannot list a kind; routes that depend on it are not updated"
        );
    }
    SYNC_CACHE.resolve(kind);
    if !cache.is_synced() {
        std::future::pending::<()>().await;
    }
}
