//! Watches the ConfigMaps and Secrets that pods reference, and notifies the pod workers of changes.
//!
//! Each object is watched by name, because a node is only authorized to read the objects that its
//! pods reference. Object contents are fetched on demand, and reused for refreshes while the watch
//! is open and shows the same version.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use base64::{Engine, engine::general_purpose::STANDARD};
use k8s_openapi::api::core::v1::Pod;
use kontiki_api::{
    object::meta,
    resources::{CONFIG_MAPS, ResourceKey, SECRETS},
};
use kontiki_client::{
    Client, Error,
    reflector::{Reflector, ReflectorOptions},
};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::pods::{environment, model};

/// Maximum number of watched objects per node. Further ones are polled once a minute.
const WATCHES_MAX: usize = 400;
/// Larger contents are not kept in memory, and are fetched for each refresh.
const CACHED_BYTES_MAX: usize = 64 << 10;

/// Identifies an object by resource, namespace and name.
pub type Reference = (ResourceKey, String, String);

/// The data of a ConfigMap or Secret, by key.
pub type Contents = BTreeMap<String, Vec<u8>>;

/// What a watch keeps of its object.
#[derive(Deserialize)]
struct Versioned {
    metadata: Version,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Version {
    resource_version: String,
}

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
    subscribers: Arc<Mutex<BTreeMap<String, Subscriber>>>,
    latest: Reflector<Versioned>,
    /// The resource version and the contents that were last fetched.
    fetched: Option<(String, Contents)>,
    cancel: CancellationToken,
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

/// The node's ConfigMap and Secret watches.
pub struct ObjectCache {
    client: Client,
    watches: Mutex<BTreeMap<Reference, Watch>>,
}

impl ObjectCache {
    pub fn new(client: Client) -> Self {
        Self { client, watches: Mutex::default() }
    }

    /// Replaces a pod's subscriptions with `references`, starting and stopping watches as needed.
    pub fn subscribe(
        &self,
        pod_uid: &str,
        references: &BTreeSet<Reference>,
        subscriber: &Subscriber,
    ) {
        let mut watches = self.watches.lock();
        watches.retain(|reference, watch| {
            if !references.contains(reference) {
                watch.subscribers.lock().remove(pod_uid);
            }
            !watch.subscribers.lock().is_empty()
        });
        for reference in references {
            if !watches.contains_key(reference) && watches.len() >= WATCHES_MAX {
                continue;
            }
            let watch = watches.entry(reference.clone()).or_insert_with(|| self.start(reference));
            watch.subscribers.lock().insert(pod_uid.to_owned(), subscriber.clone());
        }
    }

    /// Makes every subscribed pod refresh its volumes. The default token volume subscribes to
    /// `kube-root-ca.crt`.
    pub fn notify_all(&self) {
        for watch in self.watches.lock().values() {
            watch.subscribers.lock().values().for_each(Subscriber::notify);
        }
    }

    /// An object's contents. A watch can lag, so only a refresh relies on it; a starting pod gets
    /// the latest version.
    pub async fn contents(
        &self,
        reference: &Reference,
        is_refresh: bool,
    ) -> Result<Contents, Error> {
        if is_refresh && let Some(contents) = self.cached_contents(reference) {
            return Ok(contents);
        }
        let (key, namespace, name) = reference;
        let found = self.client.get::<Value>(*key, namespace, name).await;
        let found = found.map(|object| {
            (meta::resource_version(&object).to_owned(), decode_contents(&object, *key == SECRETS))
        });
        if let Some(watch) = self.watches.lock().get_mut(reference) {
            let size = |contents: &Contents| {
                contents.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>()
            };
            watch.fetched = found
                .as_ref()
                .ok()
                .filter(|(_, contents)| size(contents) <= CACHED_BYTES_MAX)
                .cloned();
        }
        found.map(|(_, contents)| contents)
    }

    fn cached_contents(&self, reference: &Reference) -> Option<Contents> {
        let watches = self.watches.lock();
        let (_, namespace, name) = reference;
        let watch = watches.get(reference).filter(|watch| watch.latest.is_watching())?;
        let (version, contents) = watch.fetched.as_ref()?;
        (watch.latest.get(namespace, name)?.metadata.resource_version == *version)
            .then(|| contents.clone())
    }

    fn start(&self, (key, namespace, name): &Reference) -> Watch {
        let subscribers: Arc<Mutex<BTreeMap<String, Subscriber>>> = Arc::default();
        let cancel = CancellationToken::new();
        let shared = Arc::clone(&subscribers);
        let options = ReflectorOptions {
            namespace: namespace.clone(),
            field_selector: format!("metadata.name={name}"),
            ..ReflectorOptions::default()
        };
        let on_change = move |_: &kontiki_client::reflector::Change<Versioned>| {
            shared.lock().values().for_each(Subscriber::notify);
        };
        let latest =
            Reflector::start(self.client.clone(), *key, options, on_change, cancel.clone());
        Watch { subscribers, latest, fetched: None, cancel }
    }
}

/// Contents of a ConfigMap or Secret by key.
pub fn decode_contents(object: &Value, secret: bool) -> Contents {
    let decode = |text: &str| STANDARD.decode(text).unwrap_or_default();
    let fields = |name: &str| object[name].as_object().into_iter().flatten();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let plain = fields("data").map(|(key, value)| {
        let contents = if secret { decode(&text(value)) } else { text(value).into_bytes() };
        (key.clone(), contents)
    });
    let binary = fields("binaryData").map(|(key, value)| (key.clone(), decode(&text(value))));
    plain.chain(binary).collect()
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
        for part in volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten())
        {
            if let Some(source) = &part.config_map {
                add(CONFIG_MAPS, &source.name);
            }
            if let Some(source) = &part.secret {
                add(SECRETS, &source.name);
            }
        }
    }
    for container in model::containers(pod).iter().chain(model::init_containers(pod)) {
        let environment::References { config_maps, secrets } = environment::references(container);
        config_maps.iter().for_each(|name| add(CONFIG_MAPS, name));
        secrets.iter().for_each(|name| add(SECRETS, name));
    }
    found
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use bytes::Bytes;
    use futures::{StreamExt, stream};
    use http::{Request, Response};
    use http_body_util::{BodyExt, Full, StreamBody};
    use kontiki_client::{
        reflector::ObjectKey,
        transport::{ResponseBody, Transport},
    };
    use serde_json::json;

    use super::*;
    use crate::testing;

    #[tokio::test]
    async fn refresh_reuses_contents_only_while_the_watch_shows_their_version() {
        let object = |version: &str| {
            json!({
                "metadata": {"resourceVersion": version},
                "data": {"key": version},
            })
        };
        let serving = |version| testing::client(&[(CONFIG_MAPS, "n", "c", object(version))]);
        let mut objects = ObjectCache::new(serving("1"));
        let reference = (CONFIG_MAPS, "n".to_owned(), "c".to_owned());
        objects.subscribe("pod", &[reference.clone()].into(), &Subscriber::default());
        for (stored, watched, is_refresh, expected, why) in [
            ("1", "1", true, "1", "nothing is cached"),
            ("2", "1", true, "1", "no request is sent without an event"),
            ("2", "2", true, "2", "the watch shows a change"),
            ("3", "2", false, "3", "a starting pod does not wait for the watch"),
            ("3", "2", true, "3", "a lagging watch does not revert the volume"),
        ] {
            objects.client = serving(stored);
            let watched = Reflector::fixed([(
                ObjectKey::new("n", "c"),
                serde_json::from_value(object(watched)).unwrap(),
            )]);
            objects.watches.lock().get_mut(&reference).unwrap().latest = watched;
            assert_eq!(
                objects.contents(&reference, is_refresh).await.unwrap()["key"],
                expected.as_bytes(),
                "{why}"
            );
        }
    }

    /// Serves one ConfigMap, and watches without events. Once `overloaded` is cancelled, it ends
    /// and rejects all watches.
    #[derive(Default)]
    struct Server {
        version: Mutex<u8>,
        overloaded: CancellationToken,
        watch_requested: Notify,
    }

    #[async_trait::async_trait]
    impl Transport for Server {
        async fn send(&self, request: Request<Bytes>) -> Result<Response<ResponseBody>, Error> {
            let version = self.version.lock().to_string();
            let metadata = json!({"namespace": "n", "name": "c", "resourceVersion": version});
            let object = json!({"metadata": metadata, "data": {"key": version}});
            let (code, body) = if request.uri().path().ends_with("/c") {
                (200, object)
            } else if request.uri().query().unwrap().contains("watch=true") {
                self.watch_requested.notify_one();
                if !self.overloaded.is_cancelled() {
                    let events =
                        stream::pending().take_until(self.overloaded.clone().cancelled_owned());
                    return Ok(Response::new(ResponseBody::new(StreamBody::new(events.map(Ok)))));
                }
                (
                    429,
                    json!({
                        "kind": "Status",
                        "status": "Failure",
                        "reason": "TooManyRequests",
                        "code": 429,
                    }),
                )
            } else {
                (200, json!({"metadata": {"resourceVersion": version}, "items": [object]}))
            };
            let body = Full::new(Bytes::from(body.to_string())).map_err(Into::into).boxed_unsync();
            Ok(Response::builder().status(code).body(body).unwrap())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn refresh_fetches_contents_while_the_server_rejects_watches() {
        let server = Arc::new(Server::default());
        let objects = ObjectCache::new(Client::new(Arc::<Server>::clone(&server), "test"));
        let reference = (CONFIG_MAPS, "n".to_owned(), "c".to_owned());
        let refresh =
            async || objects.contents(&reference, true).await.unwrap().remove("key").unwrap();
        let next_watch = async || {
            tokio::time::timeout(Duration::from_secs(30), server.watch_requested.notified())
                .await
                .unwrap();
        };
        objects.subscribe("pod", &[reference.clone()].into(), &Subscriber::default());
        next_watch().await;
        assert_eq!(refresh().await, b"0");
        *server.version.lock() = 1;
        assert_eq!(refresh().await, b"0", "an open watch is trusted");
        server.overloaded.cancel();
        next_watch().await;
        assert_eq!(refresh().await, b"1", "a rejected watch is not trusted");
    }

    #[test]
    fn references_cover_volumes_projections_and_env() {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"namespace": "n"},
            "spec": {
                "volumes": [
                    {"name": "a", "configMap": {"name": "c"}},
                    {"name": "b", "secret": {"secretName": "s"}},
                    {
                        "name": "p",
                        "projected": {
                            "sources": [{"configMap": {"name": "d"}}, {"secret": {"name": "s"}}],
                        },
                    },
                ],
                "containers": [{"name": "x", "envFrom": [{"configMapRef": {"name": "e"}}]}],
            },
        }))
        .unwrap();
        let names: Vec<_> = references(&pod)
            .into_iter()
            .map(|(key, _, name)| format!("{}/{name}", key.plural))
            .collect();
        assert_eq!(names, ["configmaps/c", "configmaps/d", "configmaps/e", "secrets/s"]);
    }
}
