//! The Watch service: multiplexes many watches over one stream, all served by the stream's task.
//!
//! The task handles client requests and new store revisions, and batches responses into chunks.
//! Watches with the same parameters and position share their events, which are read and encoded
//! once; only the part that identifies the watch is encoded separately. A watch without pending
//! events is parked until one of its keys changes, so writes to other keys do not wake a stream
//! whose watches are all parked.
//! Invariant: one task writes all responses, so a stream-wide progress notification is ordered
//! correctly relative to the events.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::task::{Context, Poll};
use std::time::Duration;

use kontiki_proto::codec::FittingCodec;
use kontiki_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::metadata::MetadataMap;
use tonic::server::NamedService;
use tonic::{Code, Request, Status, Streaming};

use super::progress::Progress;
use super::reply;
use super::watch_response::{Disconnected, EncodedEvents, Outgoing};
use super::{Credentials, Services};
use crate::error::Error;
use crate::fail_points::{self, FailPoint};
use crate::kv::Kv;
use crate::limits::{WATCH_QUEUE_MAX, WATCHES_PER_STREAM_MAX};
use crate::metrics::requests::GaugeGuard;
use crate::service::Handle;
use crate::watch::parking::Parked;
use crate::watch::{History, Position};

/// A stream that requires a leader ends after this many election timeouts without one.
const ELECTIONS_WITHOUT_LEADER: u32 = 3;
/// The watch ID of responses that are not addressed to a single watch.
const BROADCAST_WATCH_ID: i64 = -1;
/// Default and minimum interval between progress notifications, as in etcd.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10 * 60);
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(super) struct WatchServer {
    pub(super) services: Services,
    /// Maximum request size, which is also the maximum fragment size.
    pub(super) bytes_max: usize,
}

impl NamedService for WatchServer {
    const NAME: &'static str = "etcdserverpb.Watch";
}

impl tower::Service<http::Request<Body>> for WatchServer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<http::Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        ready(Ok(self.watch(request).unwrap_or_else(Status::into_http)))
    }
}

impl WatchServer {
    fn watch(&self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        if request.uri().path() != "/etcdserverpb.Watch/Watch" {
            return Err(Status::unimplemented(""));
        }
        let (head, body) = request.into_parts();
        if let Some(encoding) =
            head.headers.get("grpc-encoding").filter(|encoding| *encoding != "identity")
        {
            return Err(Status::unimplemented(format!(
                "compressed messages are not supported (encoding {encoding:?})"
            )));
        }
        let decoder = FittingCodec::<pb::WatchResponse, pb::WatchRequest>::default().decoder();
        let requests = Streaming::new_request(decoder, body, None, Some(self.bytes_max));
        let request =
            Request::from_parts(MetadataMap::from_headers(head.headers), head.extensions, ());
        let leader = LeaderMonitor::from_request(&request, &self.services.handle);
        let services = self.services.clone();
        let credentials = Credentials::from_request(&request);
        let handle = services.handle.clone();
        let (chunks, receiver) = mpsc::channel(WATCH_QUEUE_MAX);
        let outgoing = Outgoing::new(chunks, self.bytes_max, handle.request_metrics().clone());
        let gauge_guard = GaugeGuard::new(&handle.request_metrics().watch_streams);
        let session = Session {
            services,
            credentials,
            parked: Parked::new(handle.core.state.parking.clone()),
            handle,
            _gauge_guard: gauge_guard,
            outgoing,
            watches: BTreeMap::new(),
            progress: Progress::default(),
            next_id: 0,
            progress_due: None,
        };
        tokio::spawn(session.run(requests, leader));
        Ok(reply::Stream::response(receiver))
    }
}

/// Detects leader loss for streams that require a leader.
pub(super) struct LeaderMonitor {
    required: bool,
    leadership: tokio::sync::watch::Receiver<crate::kv::Leadership>,
    timeout: Duration,
}

impl LeaderMonitor {
    /// Reads the `hasleader` metadata of a request.
    pub(super) fn from_request<T>(request: &Request<T>, handle: &Handle) -> Self {
        let required = request.metadata().get("hasleader").is_some_and(|value| value == "true");
        Self {
            required,
            leadership: handle.leadership(),
            timeout: handle.core.options.election.1 * ELECTIONS_WITHOUT_LEADER,
        }
    }

    /// Completes once there has been no leader for too long. Never completes if the stream does not
    /// require a leader.
    pub(super) async fn lost(&self) -> Error {
        let mut leadership = self.leadership.clone();
        loop {
            let has_no_leader = self.required
                && leadership.wait_for(|leadership| leadership.leader_id.is_none()).await.is_ok();
            if !has_no_leader {
                // A stream that does not require a leader lasts until the member stops.
                std::future::pending::<()>().await;
            }
            if tokio::time::timeout(
                self.timeout,
                leadership.wait_for(|leadership| leadership.leader_id.is_some()),
            )
            .await
            .is_err()
            {
                return Error::NoLeader;
            }
        }
    }
}

/// Waits until the store reaches `target` and returns the current revision.
async fn wait_for_revision(
    revision: &mut tokio::sync::watch::Receiver<i64>,
    target: i64,
) -> Option<i64> {
    revision.wait_for(|current| *current >= target).await.ok().map(|current| *current)
}

/// The state of one watch on a stream.
struct WatchState {
    position: Position,
    _gauge_guard: GaugeGuard,
    /// Guard that counts the watch in either the synced-watches gauge or the slow-watches gauge.
    _sync_guard: GaugeGuard,
    /// Whether the client requested periodic progress notifications.
    notify: bool,
    /// Whether the client allows large responses to be fragmented.
    fragment: bool,
    last_sent: Instant,
}

/// The state of one gRPC watch stream.
struct Session {
    services: Services,
    /// The client's credentials, verified for each new watch because the token may have expired.
    credentials: Credentials,
    handle: Handle,
    _gauge_guard: GaugeGuard,
    outgoing: Outgoing,
    /// Active watches, which read every revision.
    watches: BTreeMap<i64, WatchState>,
    /// Idle watches, which are woken only when one of their keys changes.
    parked: Parked<WatchState>,
    progress: Progress,
    next_id: i64,
    /// The earliest time at which a periodic progress notification may be due. Clients treat these
    /// as heartbeats, so they are sent even without writes.
    progress_due: Option<Instant>,
}

impl Session {
    async fn run(mut self, mut requests: Streaming<pb::WatchRequest>, leader: LeaderMonitor) {
        let mut revision = self.handle.core.state.revision();
        let mut lost = std::pin::pin!(leader.lost());
        let mut is_receiving = true;
        loop {
            let next = self.watches.values().map(|watch| watch.position.next).min();
            let progress_due = self.progress_due;
            let result = tokio::select! {
                request = requests.message(), if is_receiving => match request {
                    Ok(Some(request)) => self.handle_request(request).await,
                    // After a half-close, keep sending events until the client disconnects.
                    Ok(None) => {
                        is_receiving = false;
                        Ok(())
                    }
                    Err(error) => {
                        if error.code() != Code::Cancelled {
                            self.handle.request_metrics().record_stream_failure("watch");
                        }
                        return self.outgoing.fail(error).await;
                    }
                },
                () = self.outgoing.closed() => return,
                error = &mut lost => return self.outgoing.fail(error.into()).await,
                () = self.parked.wait_for_wakeup() => {
                    let current = self.unpark();
                    self.send_events(current).await
                }
                current = wait_for_revision(&mut revision, next.unwrap_or_default()), if next.is_some() => match current {
                    Some(current) => self.send_events(current).await,
                    // The member has stopped.
                    None => return,
                },
                () = tokio::time::sleep_until(progress_due.unwrap_or_else(Instant::now)), if progress_due.is_some() => self.notify().await,
            };
            if result.is_err() || self.outgoing.send().await.is_err() {
                return;
            }
        }
    }

    async fn handle_request(&mut self, request: pb::WatchRequest) -> Result<(), Disconnected> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await,
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id).await,
            Some(RequestUnion::ProgressRequest(_)) => {
                self.progress.request(self.handle.revision());
                self.send_progress().await
            }
            None => Ok(()),
        }
    }

    fn response(&self, watch_id: i64, revision: i64) -> pb::WatchResponse {
        pb::WatchResponse {
            header: Some(self.handle.header(revision)),
            watch_id,
            ..Default::default()
        }
    }

    async fn create(&mut self, mut create: pb::WatchCreateRequest) -> Result<(), Disconnected> {
        let current = self.handle.revision();
        if let Some(reason) = self.rejection_reason(&create).await {
            let rejection = self.response(BROADCAST_WATCH_ID, current);
            let rejection = pb::WatchResponse {
                created: true,
                canceled: true,
                cancel_reason: reason,
                ..rejection
            };
            return self.outgoing.push_response(&rejection).await;
        }
        let id = match create.watch_id {
            0 => self.allocate_id(),
            requested => requested,
        };
        if create.start_revision == 0 {
            create.start_revision = current + 1;
        }
        let position = Position::new(&create, current);
        self.progress.register(id, position.next - 1);
        let notify = create.progress_notify;
        let fragment = create.fragment;
        let gauge_guard = GaugeGuard::new(&self.handle.request_metrics().watches);
        let sync_guard = if position.is_live() {
            &self.outgoing.synced_watches
        } else {
            &self.handle.request_metrics().slow_watches
        };
        let sync_guard = GaugeGuard::new(sync_guard);
        let last_sent_at = Instant::now();
        if notify {
            let due = last_sent_at + self.progress_interval();
            self.progress_due.get_or_insert(due);
        }
        self.park(
            id,
            WatchState {
                position,
                _gauge_guard: gauge_guard,
                _sync_guard: sync_guard,
                notify,
                fragment,
                last_sent: last_sent_at,
            },
        );
        let created = self.response(id, current);
        self.outgoing.push_response(&pb::WatchResponse { created: true, ..created }).await
    }

    /// The reason to reject a create request, if any.
    async fn rejection_reason(&self, create: &pb::WatchCreateRequest) -> Option<String> {
        let (key, range_end) = crate::watch::watched_range(create);
        if create.start_revision < 0 {
            return Some(Error::Compacted.to_string());
        }
        let permitted = async {
            self.services
                .handle_for_credentials(&self.credentials)
                .await?
                .may_read(&key, &range_end)
        };
        if let Err(error) = permitted.await {
            // Go's format for a gRPC error.
            return Some(format!("rpc error: code = {:?} desc = {error}", error.code()));
        }
        if !range_end.is_empty() && range_end != *b"\0".as_slice() && key >= range_end {
            return Some("mvcc: watcher range is empty".to_owned());
        }
        if create.watch_id != 0 && self.has(create.watch_id) {
            return Some("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
        }
        (self.watches.len() + self.parked.count() >= WATCHES_PER_STREAM_MAX).then(|| {
            format!("too many watches on one stream: the limit is {WATCHES_PER_STREAM_MAX}")
        })
    }

    fn has(&self, id: i64) -> bool {
        self.watches.contains_key(&id) || self.parked.contains(id)
    }

    /// Parks a watch if it has no pending events; otherwise keeps it active.
    fn park(&mut self, id: i64, watch: WatchState) {
        if let Err(watch) = watch.position.clone().park(
            self.handle.core.state.as_ref(),
            &mut self.parked,
            id,
            watch,
        ) {
            self.watches.insert(id, watch);
        }
    }

    /// Reactivates the watches whose keys have changed. Returns a revision up to which the
    /// remaining parked watches have no events.
    fn unpark(&mut self) -> i64 {
        let current = self.handle.revision();
        for (id, mut watch, revision) in self.parked.take_woken() {
            watch.position.wake_at(revision);
            self.progress.advance(id, watch.position.next - 1);
            self.watches.insert(id, watch);
        }
        current
    }

    fn allocate_id(&mut self) -> i64 {
        while self.has(self.next_id) {
            self.next_id += 1;
        }
        let id = self.next_id;
        self.next_id += 1;
        id
    }

    async fn cancel(&mut self, id: i64) -> Result<(), Disconnected> {
        if self.watches.remove(&id).or_else(|| self.parked.remove(id)).is_none() {
            return Ok(());
        }
        self.progress.unregister(id);
        let ended = self.response(id, self.handle.revision());
        self.outgoing.push_response(&pb::WatchResponse { canceled: true, ..ended }).await?;
        self.send_progress().await
    }

    /// Sends each active watch at most one batch of its events up to `current`.
    async fn send_events(&mut self, current: i64) -> Result<(), Disconnected> {
        let state = self.handle.core.state.clone();
        // The previous watch's starting position and events, reused if the next watch has the same
        // position.
        let mut cached: Option<(Position, EncodedEvents)> = None;
        let mut ended = Vec::new();
        let mut idle = Vec::new();
        for (id, watch) in
            self.watches.iter_mut().filter(|(_, watch)| !watch.position.is_ahead(current))
        {
            let cached = match &mut cached {
                Some((before, cached)) if *before == watch.position => cached,
                cached => {
                    let before = watch.position.clone();
                    let read = EncodedEvents::read(before.clone(), state.as_ref(), current).await;
                    match read {
                        Ok(read) => &mut cached.insert((before, read)).1,
                        Err(error) => {
                            self.outgoing
                                .push_response(&crate::watch::cancel_response(
                                    state.as_ref(),
                                    *id,
                                    error,
                                    current,
                                ))
                                .await?;
                            ended.push(*id);
                            continue;
                        }
                    }
                }
            };
            if cached.position.is_live() && !watch.position.is_live() {
                watch._sync_guard = GaugeGuard::new(&self.outgoing.synced_watches);
            }
            watch.position.clone_from(&cached.position);
            let revision = watch.position.next - 1;
            if cached.is_empty() {
                idle.push(*id);
            } else {
                let head = pb::WatchResponse {
                    header: Some(state.header(revision)),
                    watch_id: *id,
                    ..Default::default()
                };
                fail_points::evaluate_async(FailPoint::BeforeWatchResponse).await;
                self.outgoing.push_events(head, cached, watch.fragment).await?;
                self.handle.request_metrics().events.inc_by(cached.count() as u64);
                self.progress.record_sent(*id, revision);
                watch.last_sent = Instant::now();
            }
            self.progress.advance(*id, revision);
        }
        for id in ended {
            self.watches.remove(&id);
            self.progress.unregister(id);
        }
        for id in idle {
            if let Some(watch) = self.watches.remove(&id) {
                self.park(id, watch);
            }
        }
        self.send_progress().await
    }

    /// Responds to a pending progress request once all watches have caught up.
    async fn send_progress(&mut self) -> Result<(), Disconnected> {
        if !self.progress.is_requested() {
            return Ok(());
        }
        let current = self.unpark();
        self.parked.iter_mut().for_each(|(id, _)| self.progress.advance(*id, current));
        match self.progress.take_reportable(current) {
            Some(revision) => {
                self.outgoing.push_response(&self.response(BROADCAST_WATCH_ID, revision)).await
            }
            None => Ok(()),
        }
    }

    /// How long a watch must be idle before it gets a progress notification.
    fn progress_interval(&self) -> Duration {
        let configured = self.handle.core.options.watch_progress_interval;
        if configured.is_zero() { PROGRESS_INTERVAL } else { configured.max(PROGRESS_INTERVAL_MIN) }
    }

    /// Sends progress notifications to the idle watches that requested them.
    async fn notify(&mut self) -> Result<(), Disconnected> {
        let now = Instant::now();
        let interval = self.progress_interval();
        let current = self.unpark();
        let active = self
            .watches
            .iter_mut()
            .map(|(id, watch)| (*id, current.min(watch.position.next - 1), watch));
        let all = active.chain(self.parked.iter_mut().map(|(id, watch)| (*id, current, watch)));
        let mut due = Vec::new();
        let mut progress_due = None;
        for (id, revision, watch) in all.filter(|(_, _, watch)| watch.notify) {
            if watch.last_sent + interval <= now {
                watch.last_sent = now;
                // A resumed watch may be ahead of this member. A lower revision would make its
                // client rewind and receive events twice.
                due.extend(
                    (revision > 0 && revision >= watch.position.next - 1).then_some((id, revision)),
                );
            }
            progress_due = progress_due.into_iter().chain([watch.last_sent + interval]).min();
        }
        self.progress_due = progress_due;
        for (id, revision) in due {
            self.outgoing.push_response(&self.response(id, revision)).await?;
            self.progress.record_sent(id, revision);
        }
        Ok(())
    }
}
