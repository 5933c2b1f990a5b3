//! The list-and-watch loop for a collection. It caches nothing.
//!
//! Given a resource and selectors, it delivers objects and changes in order to a [`Sink`], which
//! keeps what it needs; a [`crate::reflector::Reflector`] is a sink that maintains a cache.
//! Invariant: changes that a sink missed while disconnected are reflected in the next list.

use std::{ops::Range, time::Duration};

use kontiki_api::{
    object::{Handoff, SharedObject},
    resources::ResourceKey,
};
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio_util::sync::CancellationToken;

use crate::{
    client::Client,
    error::Error,
    metadata,
    params::{List, ListParams},
    reflector::{ObjectKey, ReflectorOptions},
    watch::{WatchEvent, WatchParams, WatchStream},
    watcher::{Recovery, Source, Watcher},
};

/// Page size of list requests.
const PAGE_SIZE: u32 = 500;
/// Timeout after which a watch is restarted; jittered up to twice this.
const WATCH_TIMEOUT_SECONDS: u32 = 300;

/// An object's key and resource version.
#[derive(Debug)]
pub struct VersionedKey {
    /// The object's namespace and name.
    pub key: ObjectKey,
    /// For a deleted object, the resource version of the deletion.
    pub resource_version: String,
}

/// A released name of [`VersionedKey`].
#[doc(hidden)]
pub type Head = VersionedKey;

impl VersionedKey {
    /// Decodes the key and resource version from an object's JSON.
    ///
    /// # Errors
    /// The input is not a JSON object with valid metadata.
    pub fn decode(object: &[u8]) -> Result<Self, serde_json::Error> {
        let KeyFields { namespace, name, resource_version } = metadata::decode(object)?;
        Ok(Self { key: ObjectKey { namespace, name }, resource_version })
    }

    /// A released name of [`Self::decode`].
    #[doc(hidden)]
    pub fn of(object: &[u8]) -> Result<Self, serde_json::Error> {
        Self::decode(object)
    }
}

/// Receives objects as JSON. `put` and `delete` return the object's resource version. No method may
/// block.
pub trait Sink: Send + 'static {
    /// Starts a full list. Objects that are not put before `end_list` have been deleted. Called
    /// again if the list fails.
    fn begin_list(&mut self);

    /// Handles a listed, added or modified object.
    ///
    /// # Errors
    /// The object cannot be decoded. It is skipped, and its previous state is kept.
    fn put(&mut self, object: &[u8]) -> Result<String, serde_json::Error>;

    /// Like [`Self::put`], for an object from the watch cache of a server in this process.
    #[doc(hidden)]
    fn put_shared(&mut self, object: &SharedObject) -> Result<String, serde_json::Error> {
        self.put(&object.encoded.bytes())
    }

    /// Handles a deletion; `object` is the final state.
    ///
    /// # Errors
    /// The object cannot be decoded. It is skipped.
    fn delete(&mut self, object: &[u8]) -> Result<String, serde_json::Error>;

    /// Marks the list as complete.
    fn end_list(&mut self);

    /// Reports that a watch has been established, or has ended.
    #[doc(hidden)]
    fn set_watching(&mut self, _is_watching: bool) {}
}

/// Spawns the list-and-watch loop, which runs until `cancel` is cancelled.
pub fn start(
    client: Client,
    resource: ResourceKey,
    options: ReflectorOptions,
    sink: impl Sink,
    cancel: CancellationToken,
) {
    let mut watcher =
        Watcher::new(ListWatcher { client, resource, options, sink, version: String::new() }, None);
    // The source passes everything to the sink and never fails, so `next` does not return.
    tokio::spawn(cancel.run_until_cancelled_owned(async move { watcher.next().await }));
}

struct ListWatcher<S> {
    client: Client,
    resource: ResourceKey,
    options: ReflectorOptions,
    sink: S,
    version: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct KeyFields {
    #[serde(default)]
    namespace: String,
    #[serde(default)]
    name: String,
    #[serde(default)]
    resource_version: String,
}

impl<S: Sink> Source for ListWatcher<S> {
    type Item = ();
    type Stream = (WatchStream, Handoff);
    type Error = Error;
    const JITTER: Range<f64> = 0.5..1.0;

    async fn list(&mut self) -> Result<Option<()>, Error> {
        let mut params = ListParams {
            label_selector: self.options.label_selector.clone(),
            field_selector: self.options.field_selector.clone(),
            limit: PAGE_SIZE,
            ..ListParams::default()
        };
        let (client, handoff) = self.client.with_handoff();
        self.sink.begin_list();
        loop {
            let page: List<Box<RawValue>> =
                client.list(self.resource, &self.options.namespace, &params).await?;
            for object in page.items {
                self.deliver(object.get().as_bytes(), S::put)?;
            }
            while let Some(object) = handoff.pop() {
                self.deliver_shared(&object)?;
            }
            if page.metadata.continue_token.is_empty() {
                self.sink.end_list();
                self.version = page.metadata.resource_version;
                return Ok(None);
            }
            params.continue_token = page.metadata.continue_token;
        }
    }

    async fn open(&mut self) -> Result<Self::Stream, Error> {
        let params = WatchParams {
            label_selector: self.options.label_selector.clone(),
            field_selector: self.options.field_selector.clone(),
            resource_version: self.version.clone(),
            timeout_seconds: rand::random_range(WATCH_TIMEOUT_SECONDS..2 * WATCH_TIMEOUT_SECONDS),
        };
        let (client, handoff) = self.client.with_handoff();
        Ok((client.watch(self.resource, &self.options.namespace, &params).await?, handoff))
    }

    async fn next(&mut self, (events, handoff): &mut Self::Stream) -> Result<Option<()>, Error> {
        self.sink.set_watching(true);
        let result = self.forward(events, handoff).await;
        self.sink.set_watching(false);
        result.map(|()| None)
    }

    fn recovery(&self, error: &Error) -> Recovery {
        tracing::debug!(resource = self.resource.plural, %error, "list or watch failed, retrying");
        match error {
            Error::Transport { .. } | Error::Timeout { .. } => Recovery::Resume,
            Error::Status(status) if matches!(status.code, 429 | 500 | 503 | 504) => {
                Recovery::Resume
            }
            // This includes an undecodable event, which a resumed watch would deliver again.
            _ => Recovery::Relist,
        }
    }

    fn was_healthy(age: Duration, has_failed: bool) -> bool {
        !has_failed || age >= Duration::from_secs(1)
    }
}

impl<S: Sink> ListWatcher<S> {
    /// Passes events to the sink until the watch ends.
    async fn forward(&mut self, events: &mut WatchStream, handoff: &Handoff) -> Result<(), Error> {
        while let Some(event) = events.next().await? {
            self.version = match event {
                WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                    let shared = if object == Handoff::PLACEHOLDER { handoff.pop() } else { None };
                    match shared {
                        Some(shared) => self.deliver_shared(&shared)?,
                        None => self.deliver(&object, S::put)?,
                    }
                }
                WatchEvent::Deleted(object) => self.deliver(&object, S::delete)?,
                WatchEvent::Bookmark(object) => self.deliver(&object, |_, object| {
                    Ok(VersionedKey::decode(object)?.resource_version)
                })?,
            };
        }
        Ok(())
    }

    fn deliver_shared(&mut self, object: &SharedObject) -> Result<String, Error> {
        self.sink
            .put_shared(object)
            .or_else(|error| self.deliver(&object.encoded.bytes(), |_, _| Err(error)))
    }

    /// Passes an object to the sink and returns its resource version. An undecodable object is
    /// skipped, because a retry would fail again and block the objects after it.
    fn deliver(
        &mut self,
        bytes: &[u8],
        deliver: impl FnOnce(&mut S, &[u8]) -> Result<String, serde_json::Error>,
    ) -> Result<String, Error> {
        let resource = self.resource.plural;
        deliver(&mut self.sink, bytes).or_else(|error| match VersionedKey::decode(bytes) {
            Ok(versioned) => {
                tracing::warn!(
                    resource,
                    object = %versioned.key,
                    %error,
                    "skipping an undecodable object; write it again",
                );
                Ok(versioned.resource_version)
            }
            Err(_) => Err(Error::Decode { path: resource.to_owned(), message: error.to_string() }),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    };

    use async_trait::async_trait;
    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use kontiki_api::resources::PODS;
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        reflector::Reflector,
        transport::{ResponseBody, Transport},
    };

    #[derive(Deserialize)]
    struct Number {
        value: u8,
    }

    fn object(name: &str, version: u32, value: Value) -> Value {
        json!({"metadata": {"name": name, "resourceVersion": version.to_string()}, "value": value})
    }

    /// Lists `a`, `b` and an undecodable object. The watch then makes `b` undecodable and adds `c`.
    struct UndecodableObjects;

    #[async_trait]
    impl Transport for UndecodableObjects {
        async fn send(
            &self,
            request: http::Request<Bytes>,
        ) -> Result<http::Response<ResponseBody>, Error> {
            let query = request.uri().query().unwrap_or_default();
            let event =
                |object: Value| json!({"type": "MODIFIED", "object": object}).to_string() + "\n";
            let body = if !query.contains("watch=true") {
                let items = [
                    object("a", 1, json!(1)),
                    object("b", 2, json!(2)),
                    object("bad", 3, json!("x")),
                ];
                json!({"metadata": {"resourceVersion": "3"}, "items": items}).to_string()
            } else if query.contains("resourceVersion=3") {
                event(object("b", 4, json!("x"))) + &event(object("c", 5, json!(3)))
            } else {
                return std::future::pending().await;
            };
            Ok(http::Response::new(Full::new(Bytes::from(body)).map_err(Into::into).boxed_unsync()))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn undecodable_object_does_not_block_other_objects() {
        skips_undecodable(Arc::new(UndecodableObjects)).await;
        skips_undecodable(Arc::new(InProcess)).await;
    }

    async fn skips_undecodable(server: Arc<dyn Transport>) {
        let client = Client::new(server, "test");
        let cancel = CancellationToken::new();
        let (sender, mut changes) = tokio::sync::mpsc::channel(8);
        let on_change = move |change: &crate::reflector::Change<Number>| {
            drop(sender.try_send(change.key.name.clone()));
        };
        let numbers =
            Reflector::start(client, PODS, ReflectorOptions::default(), on_change, cancel.clone());
        let wait = async { while changes.recv().await.is_some_and(|name| name != "c") {} };
        tokio::time::timeout(Duration::from_secs(60), wait).await.unwrap();
        let cached: Vec<_> =
            numbers.entries().into_iter().map(|(key, number)| (key.name, number.value)).collect();
        assert_eq!(
            cached,
            [("a".to_owned(), 1), ("b".to_owned(), 2), ("c".to_owned(), 3)],
            "b keeps its last decodable state"
        );
        cancel.cancel();
    }

    /// Like [`UndecodableObjects`], but hands the objects over as a server in this process does.
    struct InProcess;

    #[async_trait]
    impl Transport for InProcess {
        async fn send(
            &self,
            request: http::Request<Bytes>,
        ) -> Result<http::Response<ResponseBody>, Error> {
            let query = request.uri().query().unwrap_or_default();
            let (body, objects) = if !query.contains("watch=true") {
                let list = json!({"metadata": {"resourceVersion": "3"}}).to_string();
                (list, vec![("a", 1, json!(1)), ("b", 2, json!(2)), ("bad", 3, json!("x"))])
            } else if query.contains("resourceVersion=3") {
                (
                    "{\"type\":\"MODIFIED\",\"object\":null}\n".repeat(2),
                    vec![("b", 4, json!("x")), ("c", 5, json!(3))],
                )
            } else {
                return std::future::pending().await;
            };
            for (name, version, value) in objects {
                let encoded =
                    kontiki_api::object::Encoded::from_value(&object(name, 0, value), version)
                        .unwrap();
                request.extensions().get::<Handoff>().unwrap().push("", name, &encoded);
            }
            Ok(http::Response::new(Full::new(Bytes::from(body)).map_err(Into::into).boxed_unsync()))
        }
    }

    /// Each list returns one object, `a`, whose value is the number of lists so far. Every watch
    /// gets the same fixed response.
    struct FailingWatch {
        lists: AtomicU32,
        watch: (http::StatusCode, &'static str),
    }

    #[async_trait]
    impl Transport for FailingWatch {
        async fn send(
            &self,
            request: http::Request<Bytes>,
        ) -> Result<http::Response<ResponseBody>, Error> {
            let (code, body) = if request.uri().query().unwrap_or_default().contains("watch=true") {
                (self.watch.0, self.watch.1.to_owned())
            } else {
                let lists = self.lists.fetch_add(1, Ordering::Relaxed) + 1;
                let list = json!({
                    "metadata": {"resourceVersion": "1"},
                    "items": [object("a", lists, json!(lists))],
                });
                (http::StatusCode::OK, list.to_string())
            };
            let mut response = http::Response::new(
                Full::new(Bytes::from(body)).map_err(Into::into).boxed_unsync(),
            );
            *response.status_mut() = code;
            Ok(response)
        }
    }

    /// Runs a reflector for a minute and returns the number of lists that it made.
    async fn lists_in_a_minute(code: http::StatusCode, body: &'static str) -> u64 {
        let client = Client::new(
            Arc::new(FailingWatch { lists: AtomicU32::new(0), watch: (code, body) }),
            "test",
        );
        let cancel = CancellationToken::new();
        let cache = Reflector::<Value>::start(
            client,
            PODS,
            ReflectorOptions::default(),
            |_| {},
            cancel.clone(),
        );
        tokio::time::sleep(Duration::from_secs(60)).await;
        cancel.cancel();
        cache.get("", "a").unwrap()["value"].as_u64().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn undecodable_watch_event_triggers_relist() {
        assert!(lists_in_a_minute(http::StatusCode::OK, "no event\n").await > 1);
    }

    #[tokio::test(start_paused = true)]
    async fn relists_back_off_when_watch_is_forbidden() {
        let lists = lists_in_a_minute(http::StatusCode::FORBIDDEN, "no").await;
        assert!((2..40).contains(&lists), "{lists}");
    }
}
