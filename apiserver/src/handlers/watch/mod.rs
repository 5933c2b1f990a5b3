//! The `watch` handler: sends the initial state that the client lacks, then every change and
//! bookmarks, without gaps or duplicates.
//!
//! A watcher receives the events that match it from the cache's index. If the watch starts at an
//! old version or the client is slow, events that have left the cache's window are read from the
//! store's history until the watcher has caught up with the cache.
//! <https://kubernetes.io/docs/reference/using-api/api-concepts/#efficient-detection-of-changes>

mod bookmarks;
mod frames;
mod history;
pub mod limit;
mod options;
mod websocket;

use std::{pin::pin, sync::Arc, time::Duration};

use http::{Response, StatusCode};
use kontiki_api::{
    registry::Resource,
    selector::{FieldSelector, LabelSelector},
    status::Status,
};
use tokio::time::Instant;

use self::{
    bookmarks::Schedule,
    frames::Frames,
    options::{Options, Start},
};
use super::{encode, read};
use crate::{
    cache::{CachedObject, Change, Event, Interest, ResourceCache, Subscription},
    grpc::EventWriter,
    limits::{WATCH_BATCH, watch_batch_delay},
    negotiate::{self, Form},
    response::{self, Body, Outbox},
    service::{ApiServer, Call},
    storage::{Storage, keys},
};

/// A final bookmark is sent this long before the timeout, so that the client resumes from a recent
/// revision.
const LAST_BOOKMARK: Duration = Duration::from_secs(2);
/// How long a watch stays open after its CRD is changed or deleted, to deliver pending events such
/// as its objects' deletions.
const LAST_EVENTS: Duration = Duration::from_secs(1);

/// From this number of watchers with one scope, an event keeps its JSON for all of them. That costs
/// memory while it is in the window.
const SHARING_WATCHERS_MIN: usize = 4;

/// Signals the end of the watch: a timeout, an error or compacted history.
struct Ended;

struct Watch {
    storage: Storage,
    cache: Arc<ResourceCache>,
    resource: &'static Resource,
    prefix: String,
    interest: Interest,
    labels: LabelSelector,
    fields: FieldSelector,
    is_routing_view: bool,
    frames: Frames,
    bookmarks: bool,
    bookmark_schedule: Schedule,
    deadline: Instant,
    outbox: Outbox,
    /// Whether each event is sent as its own WebSocket message.
    is_socket: bool,
    /// All matching events up to this revision have been sent.
    reached: i64,
    /// The client has all changes up to this revision from a list or the store's history. They are
    /// skipped if a lagging cache delivers them later.
    known: i64,
}

/// Handles `watch`, as a streamed response or over WebSocket.
pub async fn run(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
) -> Result<Response<Body>, Status> {
    let info = &call.info;
    let accepted = negotiate::accept_stream(&call.headers, resource)?;
    let options = Options::of(resource, info, server.options.settings.watch_life)?;
    let cache = server.storage.caches.of(resource).ok_or_else(Status::no_such_path)?;
    let slot = limit::take(&server.watches, &call.user.name)?;
    let long_running = server.counters.long_running(info, &call.headers);
    let socket = websocket::offered(call)?;
    let namespace = info.namespace_of(resource);
    let grpc = call.grpc.filter(|_| accepted.form == Form::Object).map(EventWriter::new);
    let handoff = read::handoff(call, resource, &accepted);
    let is_routing_view = read::is_routing_view(resource, info);
    // A change outside the view can move a node into or out of a selection.
    let interest = if is_routing_view
        && info.parameter("labelSelector").is_empty()
        && options.fields.terms.is_empty()
    {
        Interest::Routing
    } else {
        Interest::of(resource, namespace, &options.labels, &options.fields)
    };
    let mut watch = Watch {
        storage: server.storage.clone(),
        cache: Arc::clone(&cache),
        resource,
        prefix: keys::collection(resource, namespace),
        interest,
        is_routing_view,
        labels: options.labels,
        fields: options.fields,
        frames: Frames::new(
            resource,
            accepted.clone(),
            encode::include_object(info)?,
            grpc.clone(),
            handoff,
        ),
        bookmarks: options.bookmarks,
        bookmark_schedule: Schedule::of((&call.user.name, call.peer)),
        deadline: Instant::now() + options.timeout,
        outbox: Outbox::default(),
        is_socket: socket.is_some(),
        reached: 0,
        known: 0,
    };
    let state = matches!(
        options.start,
        Start::Newest { state: true, .. } | Start::NotOlderThan { state: true, .. }
    );
    match options.start {
        // Without a resourceVersion the watch must start at the latest state, so sync the cache
        // first.
        Start::Newest { .. } => {
            server.storage.catch_up().await?;
        }
        Start::NotOlderThan { version, .. } => server.storage.wait_for(version.max(1)).await?,
        Start::After(_) => {}
    }
    if state {
        server.storage.all_readable(resource, &watch.prefix)?;
    }
    // Get the cancellation token after the sync, so that earlier CRD changes do not end this watch.
    let closed = cache.closed();
    let shutdown = server.shutdown.clone();
    let mut cut_off = server.storage.cut_off.clone();
    let start = options.start;
    let body = watch.outbox.clone().into_body(async move {
        let _guards = (slot, long_running);
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = async {
                closed.cancelled().await;
                tokio::time::sleep(LAST_EVENTS).await;
            } => {}
            _ = cut_off.wait_for(|cut_off| *cut_off) => {}
            _ = watch.follow(start) => {}
        }
    });
    if let Some(socket) = socket {
        return Ok(socket.serve(call, body, &accepted));
    }
    let mut response = response::with_body(StatusCode::OK, frames::media_type(&accepted), body);
    if let Some(writer) = grpc {
        response.extensions_mut().insert(writer);
    }
    Ok(response)
}

impl Watch {
    /// There is about one idle watch for each pod, so the rare steps are boxed to keep this future
    /// small.
    async fn follow(&mut self, start: Start) -> Result<(), Ended> {
        let mut subscription = match start {
            Start::Newest { state, end_mark } | Start::NotOlderThan { state, end_mark, .. } => {
                Some(Box::pin(self.begin(state, end_mark)).await?)
            }
            Start::After(version) => {
                Box::pin(self.reject_future_revision(version)).await?;
                self.reached = version;
                self.known = version;
                self.cache.subscribe(self.interest.clone(), version).ok()
            }
        };
        loop {
            subscription = match subscription {
                Some(subscription) => {
                    self.stream_from_cache(&subscription).await?;
                    None
                }
                None => Some(Box::pin(self.catch_up()).await?),
            };
        }
    }

    /// Ends the watch with 410 if `version` is ahead of the store, as after a restore from backup.
    /// The client would otherwise miss every event up to that version. A cache that merely lags
    /// catches up instead.
    async fn reject_future_revision(&mut self, version: i64) -> Result<(), Ended> {
        if version <= self.storage.caches.current_revision() {
            return Ok(());
        }
        match self.storage.catch_up().await {
            Ok(newest) if newest < version => {
                let why = format!("Too large resource version: {version}, current: {newest}");
                self.end_with(&Status::expired(why)).await
            }
            _ => Ok(()),
        }
    }

    /// Subscribes to the cache and sends the initial events, if requested.
    async fn begin(&mut self, state: bool, end_mark: bool) -> Result<Subscription, Ended> {
        let complete = self.storage.caches.current_revision();
        let (objects, last, subscription) =
            self.cache.snapshot_and_subscribe(self.interest.clone());
        if state {
            let all: Vec<_> = objects
                .candidates(&self.interest, &self.labels, &self.prefix, &self.prefix)
                .cloned()
                .collect();
            for some in all.chunks(WATCH_BATCH) {
                let objects = self.selected_state(some.to_vec()).await?;
                self.frames.expect(objects.len());
                for object in objects {
                    let object = self.view(&object);
                    self.frames.state("ADDED", object);
                    self.send_if_full().await;
                }
            }
        }
        self.reached = complete.max(last);
        if end_mark {
            self.frames.bookmark(self.reached, true);
        }
        self.send().await;
        Ok(subscription)
    }

    /// Filters objects by the selectors and converts them to the watched API version in one batch.
    async fn selected_state(
        &mut self,
        mut objects: Vec<Arc<CachedObject>>,
    ) -> Result<Vec<Arc<CachedObject>>, Ended> {
        let selected =
            |object: &Arc<CachedObject>| object.selected(self.resource, &self.labels, &self.fields);
        if !self.selects_custom_fields() {
            objects.retain(selected);
        }
        match self.storage.serve_all(self.resource, objects).await {
            Ok(mut objects) => {
                if self.selects_custom_fields() {
                    objects.retain(selected);
                }
                Ok(objects)
            }
            Err(status) => self.end_with(&status).await,
        }
    }

    /// Streams events from the cache. Returns `Ok` if the watcher lags so far that its next event
    /// has left the cache's window.
    async fn stream_from_cache(&mut self, subscription: &Subscription) -> Result<(), Ended> {
        let mut next_bookmark =
            self.bookmark_schedule.next(Instant::now()).min(self.last_bookmark());
        let mut rested = Instant::now();
        let mut due = pin!(tokio::time::sleep_until(self.due(next_bookmark)));
        loop {
            // The queue already holds every event up to this revision.
            let complete = self.storage.caches.current_revision();
            loop {
                let Ok(events) = subscription.take(WATCH_BATCH) else { return Ok(()) };
                if events.is_empty() {
                    break;
                }
                self.frames.expect(events.len());
                let watcher_count = subscription.watcher_count();
                for event in &events {
                    self.write_event(event, watcher_count).await?;
                }
                self.send().await;
                let now = Instant::now();
                // Check here too: a client that never catches up never reaches the `select!` below.
                if now >= self.deadline {
                    return Err(Ended);
                }
                rested = now + watch_batch_delay(watcher_count);
            }
            self.reached = self.reached.max(complete);
            let now = Instant::now();
            if self.bookmarks && now >= next_bookmark {
                // A closed cache misses the events of a recreated CRD, so it must not report
                // progress.
                if !self.cache.closed().is_cancelled() {
                    self.frames.bookmark(self.reached, false);
                }
                self.send().await;
                next_bookmark = self.bookmark_schedule.next(now);
                if now < self.last_bookmark() {
                    next_bookmark = next_bookmark.min(self.last_bookmark());
                }
            }
            if due.deadline() != self.due(next_bookmark) {
                due.as_mut().reset(self.due(next_bookmark));
            }
            tokio::select! {
                () = async {
                    subscription.filled().await;
                    if Instant::now() < rested {
                        tokio::time::sleep_until(rested).await;
                    }
                } => {}
                () = &mut due => if Instant::now() >= self.deadline {
                    return Err(Ended);
                },
            }
        }
    }

    /// The next timer expiry: a bookmark or the deadline.
    fn due(&self, next_bookmark: Instant) -> Instant {
        if self.bookmarks { next_bookmark.min(self.deadline) } else { self.deadline }
    }

    fn last_bookmark(&self) -> Instant {
        self.deadline.checked_sub(LAST_BOOKMARK).unwrap_or(self.deadline)
    }

    async fn write_event(&mut self, event: &Event, watcher_count: usize) -> Result<(), Ended> {
        // Events at `reached` are not skipped, because one revision may change several objects.
        if event.revision <= self.known || event.revision < self.reached {
            return Ok(());
        }
        self.reached = event.revision;
        let converted = if self.selects_custom_fields() {
            Some(Box::pin(self.served_change(&event.change)).await?)
        } else {
            None
        };
        let (now, before) = converted.as_ref().unwrap_or(&event.change).states();
        let selected = |object: &&Arc<CachedObject>| {
            object.key.starts_with(&self.prefix)
                && object.selected(self.resource, &self.labels, &self.fields)
        };
        let (event_type, object) = match (now.filter(selected), before.filter(selected)) {
            (Some(object), None) => ("ADDED", object),
            (Some(_), Some(_)) if self.is_routing_view && !event.change.affects_routing() => {
                return Ok(());
            }
            (Some(object), Some(_)) => ("MODIFIED", object),
            // An object that stops matching is reported as deleted, with its previous state.
            (None, Some(before)) => ("DELETED", before),
            (None, None) => return Ok(()),
        };
        let is_served = converted.is_some() || self.resource.strategy.custom().is_none();
        let served = if is_served { None } else { Some(Box::pin(self.served(object)).await?) };
        let object = self.view(served.as_ref().unwrap_or(object));
        match event_type {
            "DELETED" => self.frames.deletion(event, object),
            _ if watcher_count >= SHARING_WATCHERS_MIN => {
                match self.frames.shared_chunk(event_type, event, object) {
                    Some(chunk) => self.outbox.send(chunk).await,
                    None => self.frames.shared_state(event_type, event, object),
                }
            }
            _ => self.frames.state(event_type, object),
        }
        self.send_if_full().await;
        Ok(())
    }

    fn view<'a>(&self, object: &'a CachedObject) -> &'a CachedObject {
        if self.is_routing_view { object.routing_node().object.as_ref() } else { object }
    }

    /// Whether the field selector uses custom resource fields. Their paths can differ by version,
    /// so objects are converted before matching.
    fn selects_custom_fields(&self) -> bool {
        self.resource.strategy.custom().is_some() && self.fields.looks_inside()
    }

    async fn served_change(&mut self, change: &Change) -> Result<Change, Ended> {
        Ok(match change {
            Change::Put(object, before) => {
                let before = match before {
                    Some(before) => Some(self.served(before).await?),
                    None => None,
                };
                Change::Put(self.served(object).await?, before)
            }
            Change::Delete(before) => Change::Delete(self.served(before).await?),
        })
    }

    /// Converts an object to the watched API version, ending the watch on failure.
    async fn served(&mut self, object: &Arc<CachedObject>) -> Result<Arc<CachedObject>, Ended> {
        match self.storage.serve_one(self.resource, Arc::clone(object)).await {
            Ok(object) => Ok(object),
            Err(status) => self.end_with(&status).await,
        }
    }

    async fn end_with<T>(&mut self, status: &Status) -> Result<T, Ended> {
        self.frames.error(status);
        self.send().await;
        Err(Ended)
    }

    async fn send_if_full(&mut self) {
        if self.is_socket || self.frames.is_full() {
            self.send().await;
        }
    }

    /// Flushes the buffered frames to the client.
    async fn send(&mut self) {
        if let Some(frames) = self.frames.take() {
            self.outbox.send(frames).await;
        }
    }
}
