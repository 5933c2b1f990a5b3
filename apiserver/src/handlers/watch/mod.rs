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
    frames::FrameEncoder,
    options::{Options, Start},
};
use super::{encode, read};
use crate::{
    cache::{CachedObject, Change, Event, ResourceCache, Subscription, WatchScope},
    grpc::EventWriter,
    limits::{WATCH_BATCH_SIZE, watch_batch_delay},
    negotiate::{self, Representation},
    response::{self, Body, Outbox},
    service::{ApiServer, Call},
    storage::{Storage, keys},
};

/// A final bookmark is sent this long before the timeout, so that the client resumes from a recent
/// revision.
const FINAL_BOOKMARK_LEAD_TIME: Duration = Duration::from_secs(2);
/// How long a watch stays open after its CRD is changed or deleted, to deliver pending events such
/// as its objects' deletions.
const CRD_CHANGE_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// From this number of watchers with one scope, an event keeps its JSON for all of them. That costs
/// memory while it is in the window.
const SHARING_WATCHERS_MIN: usize = 4;

/// Signals the end of the watch: a timeout, an error or compacted history.
struct WatchEnded;

struct Watch {
    storage: Storage,
    cache: Arc<ResourceCache>,
    resource: &'static Resource,
    prefix: String,
    scope: WatchScope,
    labels: LabelSelector,
    fields: FieldSelector,
    is_routing_view: bool,
    frames: FrameEncoder,
    allows_bookmarks: bool,
    bookmark_schedule: Schedule,
    deadline: Instant,
    outbox: Outbox,
    /// Whether each event is sent as its own WebSocket message.
    is_websocket: bool,
    /// All matching events up to this revision have been sent.
    sent_revision: i64,
    /// The client has all changes up to this revision from a list or the store's history. They are
    /// skipped if a lagging cache delivers them later.
    client_revision: i64,
}

/// Handles `watch`, as a streamed response or over WebSocket.
pub async fn handle(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
) -> Result<Response<Body>, Status> {
    let info = &call.info;
    let accepted = negotiate::accept_stream(&call.headers, resource)?;
    let options = Options::parse(resource, info, server.options.settings.min_watch_timeout)?;
    let cache = server.storage.caches.get(resource).ok_or_else(Status::no_such_path)?;
    let slot = limit::acquire(&server.watches, &call.user.name)?;
    let long_running = server.request_metrics.long_running(info, &call.headers);
    let socket = websocket::parse_upgrade(call)?;
    let namespace = info.namespace_of(resource);
    let grpc = call
        .grpc
        .filter(|_| accepted.representation == Representation::Object)
        .map(EventWriter::new);
    let handoff = read::handoff(call, resource, &accepted);
    let is_routing_view = read::is_routing_view(resource, info);
    // A change outside the view can move a node into or out of a selection.
    let scope = if is_routing_view
        && info.parameter("labelSelector").is_empty()
        && options.fields.terms.is_empty()
    {
        WatchScope::Routing
    } else {
        WatchScope::for_request(resource, namespace, &options.labels, &options.fields)
    };
    let mut watch = Watch {
        storage: server.storage.clone(),
        cache: Arc::clone(&cache),
        resource,
        prefix: keys::collection(resource, namespace),
        scope,
        is_routing_view,
        labels: options.labels,
        fields: options.fields,
        frames: FrameEncoder::new(
            resource,
            accepted.clone(),
            encode::include_object(info)?,
            grpc.clone(),
            handoff,
        ),
        allows_bookmarks: options.allows_bookmarks,
        bookmark_schedule: Schedule::for_client((&call.user.name, call.peer)),
        deadline: Instant::now() + options.timeout,
        outbox: Outbox::default(),
        is_websocket: socket.is_some(),
        sent_revision: 0,
        client_revision: 0,
    };
    let send_initial_events = matches!(
        options.start,
        Start::Latest { send_initial_events: true, .. }
            | Start::NotOlderThan { send_initial_events: true, .. }
    );
    match options.start {
        // Without a resourceVersion the watch must start at the latest state, so sync the cache
        // first.
        Start::Latest { .. } => {
            server.storage.catch_up().await?;
        }
        Start::NotOlderThan { version, .. } => server.storage.wait_for(version.max(1)).await?,
        Start::After(_) => {}
    }
    if send_initial_events {
        server.storage.check_readable(resource, &watch.prefix)?;
    }
    // Get the cancellation token after the sync, so that earlier CRD changes do not end this watch.
    let cache_closed = cache.watch_cancellation();
    let shutdown = server.shutdown.clone();
    let mut leader_lost = server.storage.leader_lost.clone();
    let start = options.start;
    let body = watch.outbox.clone().into_body(async move {
        let _guards = (slot, long_running);
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = async {
                cache_closed.cancelled().await;
                tokio::time::sleep(CRD_CHANGE_GRACE_PERIOD).await;
            } => {}
            _ = leader_lost.wait_for(|leader_lost| *leader_lost) => {}
            _ = watch.stream_events(start) => {}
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
    async fn stream_events(&mut self, start: Start) -> Result<(), WatchEnded> {
        let mut subscription = match start {
            Start::Latest { send_initial_events, send_end_bookmark }
            | Start::NotOlderThan { send_initial_events, send_end_bookmark, .. } => Some(
                Box::pin(self.send_initial_state(send_initial_events, send_end_bookmark)).await?,
            ),
            Start::After(version) => {
                Box::pin(self.reject_future_revision(version)).await?;
                self.sent_revision = version;
                self.client_revision = version;
                self.cache.subscribe(self.scope.clone(), version).ok()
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
    async fn reject_future_revision(&mut self, version: i64) -> Result<(), WatchEnded> {
        if version <= self.storage.caches.current_revision() {
            return Ok(());
        }
        match self.storage.catch_up().await {
            Ok(latest) if latest < version => {
                let message = format!("Too large resource version: {version}, current: {latest}");
                self.end_with(&Status::expired(message)).await
            }
            _ => Ok(()),
        }
    }

    /// Subscribes to the cache and sends the initial events, if requested.
    async fn send_initial_state(
        &mut self,
        send_initial_events: bool,
        send_end_bookmark: bool,
    ) -> Result<Subscription, WatchEnded> {
        let synced_revision = self.storage.caches.current_revision();
        let (objects, last_revision, subscription) =
            self.cache.snapshot_and_subscribe(self.scope.clone());
        if send_initial_events {
            let candidates: Vec<_> = objects
                .candidates(&self.scope, &self.labels, &self.prefix, &self.prefix)
                .cloned()
                .collect();
            for batch in candidates.chunks(WATCH_BATCH_SIZE) {
                let objects = self.select_and_convert(batch.to_vec()).await?;
                self.frames.reserve_frames(objects.len());
                for object in objects {
                    let object = self.view(&object);
                    self.frames.write_object("ADDED", object);
                    self.flush_if_full().await;
                }
            }
        }
        self.sent_revision = synced_revision.max(last_revision);
        if send_end_bookmark {
            self.frames.write_bookmark(self.sent_revision, true);
        }
        self.flush().await;
        Ok(subscription)
    }

    /// Filters objects by the selectors and converts them to the watched API version in one batch.
    async fn select_and_convert(
        &mut self,
        mut objects: Vec<Arc<CachedObject>>,
    ) -> Result<Vec<Arc<CachedObject>>, WatchEnded> {
        let selected = |object: &Arc<CachedObject>| {
            object.matches_selectors(self.resource, &self.labels, &self.fields)
        };
        if !self.selects_custom_fields() {
            objects.retain(selected);
        }
        match self.storage.convert_all(self.resource, objects).await {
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
    async fn stream_from_cache(&mut self, subscription: &Subscription) -> Result<(), WatchEnded> {
        let mut next_bookmark =
            self.bookmark_schedule.next(Instant::now()).min(self.final_bookmark_time());
        let mut next_send_at = Instant::now();
        let mut timer = pin!(tokio::time::sleep_until(self.next_wakeup(next_bookmark)));
        loop {
            // The queue already holds every event up to this revision.
            let synced_revision = self.storage.caches.current_revision();
            loop {
                let Ok(events) = subscription.take(WATCH_BATCH_SIZE) else { return Ok(()) };
                if events.is_empty() {
                    break;
                }
                self.frames.reserve_frames(events.len());
                let watcher_count = subscription.watcher_count();
                for event in &events {
                    self.write_event(event, watcher_count).await?;
                }
                self.flush().await;
                let now = Instant::now();
                // Check here too: a client that never catches up never reaches the `select!` below.
                if now >= self.deadline {
                    return Err(WatchEnded);
                }
                next_send_at = now + watch_batch_delay(watcher_count);
            }
            self.sent_revision = self.sent_revision.max(synced_revision);
            let now = Instant::now();
            if self.allows_bookmarks && now >= next_bookmark {
                // A closed cache misses the events of a recreated CRD, so it must not report
                // progress.
                if !self.cache.watch_cancellation().is_cancelled() {
                    self.frames.write_bookmark(self.sent_revision, false);
                }
                self.flush().await;
                next_bookmark = self.bookmark_schedule.next(now);
                if now < self.final_bookmark_time() {
                    next_bookmark = next_bookmark.min(self.final_bookmark_time());
                }
            }
            if timer.deadline() != self.next_wakeup(next_bookmark) {
                timer.as_mut().reset(self.next_wakeup(next_bookmark));
            }
            tokio::select! {
                () = async {
                    subscription.wait_for_events().await;
                    if Instant::now() < next_send_at {
                        tokio::time::sleep_until(next_send_at).await;
                    }
                } => {}
                () = &mut timer => if Instant::now() >= self.deadline {
                    return Err(WatchEnded);
                },
            }
        }
    }

    /// The next timer expiry: a bookmark or the deadline.
    fn next_wakeup(&self, next_bookmark: Instant) -> Instant {
        if self.allows_bookmarks { next_bookmark.min(self.deadline) } else { self.deadline }
    }

    fn final_bookmark_time(&self) -> Instant {
        self.deadline.checked_sub(FINAL_BOOKMARK_LEAD_TIME).unwrap_or(self.deadline)
    }

    async fn write_event(&mut self, event: &Event, watcher_count: usize) -> Result<(), WatchEnded> {
        // Events at `sent_revision` are not skipped, because one revision may change several
        // objects.
        if event.revision <= self.client_revision || event.revision < self.sent_revision {
            return Ok(());
        }
        self.sent_revision = event.revision;
        let converted = if self.selects_custom_fields() {
            Some(Box::pin(self.convert_change(&event.change)).await?)
        } else {
            None
        };
        let (new, old) = converted.as_ref().unwrap_or(&event.change).states();
        let selected = |object: &&Arc<CachedObject>| {
            object.key.starts_with(&self.prefix)
                && object.matches_selectors(self.resource, &self.labels, &self.fields)
        };
        let (event_type, object) = match (new.filter(selected), old.filter(selected)) {
            (Some(object), None) => ("ADDED", object),
            (Some(_), Some(_)) if self.is_routing_view && !event.change.affects_routing() => {
                return Ok(());
            }
            (Some(object), Some(_)) => ("MODIFIED", object),
            // An object that stops matching is reported as deleted, with its previous state.
            (None, Some(old)) => ("DELETED", old),
            (None, None) => return Ok(()),
        };
        let is_served = converted.is_some() || self.resource.strategy.custom().is_none();
        let served =
            if is_served { None } else { Some(Box::pin(self.convert_object(object)).await?) };
        let object = self.view(served.as_ref().unwrap_or(object));
        match event_type {
            "DELETED" => self.frames.write_deletion(event, object),
            _ if watcher_count >= SHARING_WATCHERS_MIN => {
                match self.frames.shared_chunk(event_type, event, object) {
                    Some(chunk) => self.outbox.send(chunk).await,
                    None => self.frames.write_shared_object(event_type, event, object),
                }
            }
            _ => self.frames.write_object(event_type, object),
        }
        self.flush_if_full().await;
        Ok(())
    }

    fn view<'a>(&self, object: &'a CachedObject) -> &'a CachedObject {
        if self.is_routing_view { object.routing_node().object.as_ref() } else { object }
    }

    /// Whether the field selector uses custom resource fields. Their paths can differ by version,
    /// so objects are converted before matching.
    fn selects_custom_fields(&self) -> bool {
        self.resource.strategy.custom().is_some() && self.fields.needs_object_fields()
    }

    async fn convert_change(&mut self, change: &Change) -> Result<Change, WatchEnded> {
        Ok(match change {
            Change::Put(object, before) => {
                let before = match before {
                    Some(before) => Some(self.convert_object(before).await?),
                    None => None,
                };
                Change::Put(self.convert_object(object).await?, before)
            }
            Change::Delete(before) => Change::Delete(self.convert_object(before).await?),
        })
    }

    /// Converts an object to the watched API version, ending the watch on failure.
    async fn convert_object(
        &mut self,
        object: &Arc<CachedObject>,
    ) -> Result<Arc<CachedObject>, WatchEnded> {
        match self.storage.convert_shared(self.resource, Arc::clone(object)).await {
            Ok(object) => Ok(object),
            Err(status) => self.end_with(&status).await,
        }
    }

    async fn end_with<T>(&mut self, status: &Status) -> Result<T, WatchEnded> {
        self.frames.write_error(status);
        self.flush().await;
        Err(WatchEnded)
    }

    async fn flush_if_full(&mut self) {
        if self.is_websocket || self.frames.is_full() {
            self.flush().await;
        }
    }

    /// Flushes the buffered frames to the client.
    async fn flush(&mut self) {
        if let Some(frames) = self.frames.take() {
            self.outbox.send(frames).await;
        }
    }
}
