//! Watches that resume after a broken connection, on any server.
//!
//! Invariant: the caller receives each event once, in order. Initial events are not ordered by
//! resource version, so a watch cannot resume partway through them. They are buffered until the
//! bookmark that ends them, and discarded if the stream breaks first.

use std::{collections::VecDeque, ops::Range};

use futures::{StreamExt, stream};
use prost::Message;
use serde_json::Value;

use super::{
    Client, Error, ResponseStream, from_object,
    proto::{Object, TableEvent, WatchEvent, WatchRequest},
    retry::JITTER,
};
use crate::watcher::{Recovery, Source, Watcher};

impl Client {
    /// Streams changes after the request's resource version. If the request has none, starts with
    /// an ADDED event for each object.
    ///
    /// Once open, the watch resumes after every [transient](Error::is_transient) error. Any other
    /// error ends it, including an [expired](Error::is_gone) resource version; use
    /// [`Client::list_and_watch`] to recover from that automatically.
    pub async fn watch(&self, request: WatchRequest) -> Result<ResponseStream<WatchEvent>, Error> {
        Watch::start(self.clone(), request).await
    }

    /// Like [`Client::watch`], but streams table rows. The column definitions are sent again after
    /// each resumption.
    pub async fn watch_table(
        &self,
        request: WatchRequest,
    ) -> Result<ResponseStream<TableEvent>, Error> {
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
        event_resource_version(&self.resource_version, self.object.as_ref())
    }
}

impl Event for TableEvent {
    const PATH: &'static str = "/kontiki.api.v1.Resources/WatchTable";

    fn is_bookmark(&self) -> bool {
        self.r#type == "BOOKMARK"
    }

    fn resource_version(&self) -> Option<String> {
        let table = self.table.as_ref()?;
        event_resource_version(
            &table.resource_version,
            table.rows.first().and_then(|row| row.object.as_ref()),
        )
    }
}

/// Release 0.1.0 reports the resource version only in the object.
fn event_resource_version(reported: &str, object: Option<&Object>) -> Option<String> {
    if !reported.is_empty() {
        return Some(reported.to_owned());
    }
    from_object::<Value>(object?).ok()?["metadata"]["resourceVersion"].as_str().map(str::to_owned)
}

struct Watch<E> {
    client: Client,
    /// The request that resumes the watch. `send_initial_events` is set until the initial events
    /// are complete.
    request: WatchRequest,
    pending: VecDeque<E>,
    forwards_bookmarks: bool,
}

impl<E: Event> Watch<E> {
    async fn start(client: Client, mut request: WatchRequest) -> Result<ResponseStream<E>, Error> {
        let forwards_bookmarks = request.allow_bookmarks || request.send_initial_events;
        request.allow_bookmarks = true;
        request.send_initial_events |= matches!(request.resource_version.as_str(), "" | "0");
        let stream = client.server_streaming(E::PATH, request.clone()).await?;
        let watch = Watcher::new(
            Self { client, request, pending: VecDeque::new(), forwards_bookmarks },
            Some(stream),
        );
        let events =
            stream::try_unfold(
                watch,
                |mut watch| async move { Ok(Some((watch.next().await?, watch))) },
            );
        Ok(events.fuse().boxed())
    }

    fn record(&mut self, event: E) {
        self.request.send_initial_events &= !event.is_bookmark();
        if !self.request.send_initial_events
            && let Some(version) = event.resource_version()
        {
            self.request.resource_version = version;
        }
        if self.forwards_bookmarks || !event.is_bookmark() {
            self.pending.push_back(event);
        }
    }
}

impl<E: Event> Source for Watch<E> {
    type Item = E;
    type Stream = ResponseStream<E>;
    type Error = Error;
    const JITTER: Range<f64> = JITTER;

    async fn open(&mut self) -> Result<Self::Stream, Error> {
        self.pending.clear();
        let opened = self.client.server_streaming(E::PATH, self.request.clone()).await;
        if let Err(error) = &opened
            && error.is_transient()
        {
            tracing::warn!(%error, "cannot resume the watch; retrying");
        }
        opened
    }

    async fn next(&mut self, stream: &mut Self::Stream) -> Result<Option<E>, Error> {
        while self.request.send_initial_events || self.pending.is_empty() {
            let Some(event) = stream.next().await else { return Ok(None) };
            self.record(event?);
        }
        Ok(self.pending.pop_front())
    }

    fn recovery(&self, error: &Error) -> Recovery {
        if error.is_transient() { Recovery::Resume } else { Recovery::Fail }
    }
}
