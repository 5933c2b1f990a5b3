//! Watches that resume after a broken connection, on any server.
//!
//! Invariant: the caller receives each event once, in order. Initial events are not ordered by resource version, so a watch
//! cannot resume partway through them. They are buffered until the bookmark that ends them, and discarded if the stream breaks
//! first.

use std::{collections::VecDeque, time::Duration};

use futures::{StreamExt, stream};
use prost::Message;
use serde_json::Value;
use tokio::time::Instant;

use super::{
    Client, Error, ResponseStream, from_object,
    proto::{Object, TableEvent, WatchEvent, WatchRequest},
    retry::JITTER,
};
use crate::retry::back_off;

/// A stream that lasts this long resets the backoff.
const HEALTHY_AFTER: Duration = Duration::from_secs(10);

impl Client {
    /// Streams changes after the request's resource version. If the request has none, starts with an ADDED event for each object.
    ///
    /// Once open, the watch resumes after every [transient](Error::is_transient) error. Any other error ends it, including an
    /// [expired](Error::is_gone) resource version; use [`Client::list_and_watch`] to recover from that automatically.
    pub async fn watch(&self, request: WatchRequest) -> Result<ResponseStream<WatchEvent>, Error> {
        Watch::start(self.clone(), request).await
    }

    /// Like [`Client::watch`], but streams table rows. The column definitions are sent again after each resumption.
    pub async fn watch_table(&self, request: WatchRequest) -> Result<ResponseStream<TableEvent>, Error> {
        Watch::start(self.clone(), request).await
    }
}

trait Event: Message + Default + 'static {
    const PATH: &'static str;

    fn is_bookmark(&self) -> bool;
    fn resource_version(&self) -> Option<String>;
}

impl Event for WatchEvent {
    const PATH: &'static str = "/kontiki.api.v1.Resources/Watch";

    fn is_bookmark(&self) -> bool {
        self.r#type == "BOOKMARK"
    }

    fn resource_version(&self) -> Option<String> {
        version(&self.resource_version, self.object.as_ref())
    }
}

impl Event for TableEvent {
    const PATH: &'static str = "/kontiki.api.v1.Resources/WatchTable";

    fn is_bookmark(&self) -> bool {
        self.r#type == "BOOKMARK"
    }

    fn resource_version(&self) -> Option<String> {
        let table = self.table.as_ref()?;
        version(&table.resource_version, table.rows.first().and_then(|row| row.object.as_ref()))
    }
}

/// Release 0.1.0 reports the resource version only in the object.
fn version(reported: &str, object: Option<&Object>) -> Option<String> {
    if !reported.is_empty() {
        return Some(reported.to_owned());
    }
    from_object::<Value>(object?).ok()?["metadata"]["resourceVersion"].as_str().map(str::to_owned)
}

struct Watch<E> {
    client: Client,
    /// The request that resumes the watch. `send_initial_events` is set until the initial events are complete.
    request: WatchRequest,
    stream: ResponseStream<E>,
    opened: Instant,
    retries: u32,
    pending: VecDeque<E>,
    wants_bookmarks: bool,
}

impl<E: Event> Watch<E> {
    async fn start(client: Client, mut request: WatchRequest) -> Result<ResponseStream<E>, Error> {
        let wants_bookmarks = request.allow_bookmarks || request.send_initial_events;
        request.allow_bookmarks = true;
        request.send_initial_events |= matches!(request.resource_version.as_str(), "" | "0");
        let stream = client.server_streaming(E::PATH, request.clone()).await?;
        let watch =
            Self { client, request, stream, opened: Instant::now(), retries: 0, pending: VecDeque::new(), wants_bookmarks };
        let events = stream::try_unfold(watch, |mut watch| async move { Ok(Some((watch.next().await?, watch))) });
        Ok(events.fuse().boxed())
    }

    async fn next(&mut self) -> Result<E, Error> {
        loop {
            if !self.request.send_initial_events
                && let Some(event) = self.pending.pop_front()
            {
                return Ok(event);
            }
            match self.stream.next().await {
                Some(Ok(event)) => self.record(event),
                Some(Err(error)) if !error.is_transient() => return Err(error),
                Some(Err(_)) | None => Box::pin(self.resume()).await?,
            }
        }
    }

    fn record(&mut self, event: E) {
        self.request.send_initial_events &= !event.is_bookmark();
        if !self.request.send_initial_events
            && let Some(version) = event.resource_version()
        {
            self.request.resource_version = version;
        }
        if self.wants_bookmarks || !event.is_bookmark() {
            self.pending.push_back(event);
        }
    }

    async fn resume(&mut self) -> Result<(), Error> {
        self.pending.clear();
        if self.opened.elapsed() > HEALTHY_AFTER {
            self.retries = 0;
        }
        loop {
            back_off(&mut self.retries, JITTER).await;
            match self.client.server_streaming(E::PATH, self.request.clone()).await {
                Ok(stream) => {
                    (self.stream, self.opened) = (stream, Instant::now());
                    return Ok(());
                }
                Err(error) if error.is_transient() => tracing::warn!(%error, "cannot resume the watch; retrying"),
                Err(error) => return Err(error),
            }
        }
    }
}
