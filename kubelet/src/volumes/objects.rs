//! Watches the ConfigMaps and Secrets that pods reference, and notifies the pod workers of changes.
//!
//! Each object is watched by name, because a node is only authorized to read the objects that its pods reference. Object contents
//! are fetched on demand.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use k8s_openapi::api::core::v1::Pod;
use kontiki_api::resources::{CONFIG_MAPS, ResourceKey, SECRETS};
use kontiki_client::{
    Client,
    reflector::{Reflector, ReflectorOptions},
};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::pods::{environment, model};

/// Maximum number of watched objects per node. Further ones are polled once a minute.
const WATCHES_MAX: usize = 400;

/// Identifies an object by resource, namespace and name.
pub type Reference = (ResourceKey, String, String);

/// Discards the object's contents, since only change events matter.
#[derive(Deserialize)]
struct Changed {}

/// A pod worker's subscription to changes.
#[derive(Clone, Default)]
pub struct Subscriber {
    /// Notified when a referenced object changes.
    pub wake: Arc<Notify>,
    /// Set when a referenced object changes.
    pub stale: Arc<AtomicBool>,
}

impl Subscriber {
    fn notify(&self) {
        self.stale.store(true, Ordering::Release);
        self.wake.notify_one();
    }
}

struct Watch {
    users: Arc<Mutex<BTreeMap<String, Subscriber>>>,
    cancel: CancellationToken,
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

/// The node's ConfigMap and Secret watches.
pub struct Objects {
    client: Client,
    followed: Mutex<BTreeMap<Reference, Watch>>,
}

impl Objects {
    pub fn new(client: Client) -> Self {
        Self { client, followed: Mutex::default() }
    }

    /// Replaces a pod's subscriptions with `wanted`, starting and stopping watches as needed.
    pub fn follow(&self, pod_uid: &str, wanted: &BTreeSet<Reference>, user: &Subscriber) {
        let mut followed = self.followed.lock();
        followed.retain(|reference, one| {
            if !wanted.contains(reference) {
                one.users.lock().remove(pod_uid);
            }
            !one.users.lock().is_empty()
        });
        for reference in wanted {
            if !followed.contains_key(reference) && followed.len() >= WATCHES_MAX {
                continue;
            }
            let one = followed.entry(reference.clone()).or_insert_with(|| self.start(reference));
            one.users.lock().insert(pod_uid.to_owned(), user.clone());
        }
    }

    /// Makes every subscribed pod refresh its volumes. The default token volume subscribes to `kube-root-ca.crt`.
    pub fn notify_all(&self) {
        for watch in self.followed.lock().values() {
            watch.users.lock().values().for_each(Subscriber::notify);
        }
    }

    fn start(&self, (key, namespace, name): &Reference) -> Watch {
        let users: Arc<Mutex<BTreeMap<String, Subscriber>>> = Arc::default();
        let cancel = CancellationToken::new();
        let shared = Arc::clone(&users);
        let options = ReflectorOptions {
            namespace: namespace.clone(),
            field_selector: format!("metadata.name={name}"),
            ..ReflectorOptions::default()
        };
        let on_change = move |_: &kontiki_client::reflector::Change<Changed>| {
            shared.lock().values().for_each(Subscriber::notify);
        };
        // The reflector's cache is unused. Its callbacks continue until the token is cancelled.
        drop(Reflector::start(self.client.clone(), *key, options, on_change, cancel.clone()));
        Watch { users, cancel }
    }
}

/// The objects that a pod's volumes and environments refer to.
pub fn references(pod: &Pod) -> BTreeSet<Reference> {
    let mut found = BTreeSet::new();
    let mut add = |key: ResourceKey, name: &str| {
        if !name.is_empty() {
            found.insert((key, model::namespace(pod).to_owned(), name.to_owned()));
        }
    };
    for volume in pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default() {
        if let Some(source) = &volume.config_map {
            add(CONFIG_MAPS, &source.name);
        }
        if let Some(source) = &volume.secret {
            add(SECRETS, source.secret_name.as_deref().unwrap_or_default());
        }
        for part in volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten()) {
            if let Some(source) = &part.config_map {
                add(CONFIG_MAPS, &source.name);
            }
            if let Some(source) = &part.secret {
                add(SECRETS, &source.name);
            }
        }
    }
    for container in model::containers(pod).iter().chain(model::init_containers(pod)) {
        let (config_maps, secrets) = environment::references(container);
        config_maps.iter().for_each(|name| add(CONFIG_MAPS, name));
        secrets.iter().for_each(|name| add(SECRETS, name));
    }
    found
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn references_cover_volumes_projections_and_env() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"namespace": "n"}, "spec": {
            "volumes": [
                {"name": "a", "configMap": {"name": "c"}}, {"name": "b", "secret": {"secretName": "s"}},
                {"name": "p", "projected": {"sources": [{"configMap": {"name": "d"}}, {"secret": {"name": "s"}}]}},
            ],
            "containers": [{"name": "x", "envFrom": [{"configMapRef": {"name": "e"}}]}],
        }}))
        .unwrap();
        let names: Vec<_> = references(&pod).into_iter().map(|(key, _, name)| format!("{}/{name}", key.plural)).collect();
        assert_eq!(names, ["configmaps/c", "configmaps/d", "configmaps/e", "secrets/s"]);
    }
}
