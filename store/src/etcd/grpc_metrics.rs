//! gRPC metrics: counts calls and bytes under the names that etcd's dashboards use.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Error;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use kontiki_metrics::{Durations, histograms, usual};
use kontiki_proto::FILE_DESCRIPTOR_SET;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use prost_reflect::DescriptorPool;
use tonic::body::Body;
use tonic::{Code, Status};

use super::clients::Clients;
use crate::metrics::body::Counted;

type Labels = Vec<(&'static str, String)>;

/// What is counted under a name beside this crate's own services.
const BESIDE: [(&str, &str); 3] = [
    ("/grpc.health.v1.Health/Check", "unary"),
    ("/grpc.health.v1.Health/Watch", "server_stream"),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", "bidi_stream"),
];

/// The counters.
pub(super) struct Meter {
    /// What there is to call. Names that somebody made up must not fill the memory.
    methods: HashMap<String, Arc<Method>>,
    unknown: Arc<Method>,
    started: Family<Labels, Counter>,
    handled: Family<Labels, Counter>,
    /// How long calls take, where somebody wants to know: it costs a figure for each bound and method.
    durations: Option<Family<Labels, Histogram>>,
    /// A call with one answer that takes longer is told to the log; zero is never.
    slow: Duration,
    received: Counter,
    sent: Counter,
    reads: Reads,
    /// Who calls.
    pub(super) clients: Clients,
}

/// The counters of one method, found once and not at each call.
#[derive(Debug)]
struct Method {
    labels: Labels,
    is_unary: bool,
    started: Counter,
    /// Of calls that ended well: nearly all.
    well: Counter,
    /// Messages from clients, and to them. Where each call has one of them, they are the two above.
    received: Counter,
    sent: Counter,
    duration: OnceLock<Histogram>,
    /// Whether it reads keys, and nothing else.
    is_read: bool,
}

/// How long reads of keys took, without the time in which a quorum is asked whether they may be answered.
struct Reads {
    seconds: Family<[(&'static str, &'static str); 1], Durations>,
    well: Durations,
    failed: Durations,
}

impl Reads {
    fn new() -> Self {
        let seconds = Family::new_with_constructor((|| Durations::doubling(Duration::from_micros(100), 20)) as fn() -> _);
        let of = |success| Durations::clone(&seconds.get_or_create(&[("success", success)]));
        let (well, failed) = (of("true"), of("false"));
        Self { seconds, well, failed }
    }
}

/// Tells the messages of all methods.
#[derive(Debug)]
struct Messages(Vec<Arc<Method>>);

impl Collector for Messages {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let received: fn(&Method) -> &Counter = |method| &method.received;
        for (name, help, counter) in [
            ("grpc_server_msg_received", "Number of gRPC messages received from clients", received),
            ("grpc_server_msg_sent", "Number of gRPC messages sent to clients", |method| &method.sent),
        ] {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for method in &self.0 {
                counter(method).encode(family.encode_family(&method.labels)?)?;
            }
        }
        Ok(())
    }
}

impl Method {
    /// Whether a call took longer than it should. Streams take as long as somebody listens.
    fn is_slow(&self, taken: Duration, bound: Duration) -> bool {
        !bound.is_zero() && taken > bound && self.is_unary
    }
}

impl Meter {
    /// Nothing was called yet. `timed` measures how long calls take, too; those that take longer than `slow` are told.
    pub(super) fn new(timed: bool, slow: Duration) -> Self {
        let (started, handled) = (Family::<Labels, Counter>::default(), Family::<Labels, Counter>::default());
        let method = |kind: &str, service: &str, method: &str| {
            // In the order of Go's pages, for those who look with grep.
            let labels = vec![("grpc_method", method.into()), ("grpc_service", service.into()), ("grpc_type", kind.into())];
            let well = handled_labels(&labels, Code::Ok);
            let (started, well) = (started.get_or_create(&labels).clone(), handled.get_or_create(&well).clone());
            let is_unary = kind == "unary";
            let (received, sent) = if is_unary { (started.clone(), well.clone()) } else { Default::default() };
            let is_read = (service, method) == ("etcdserverpb.KV", "Range");
            Arc::new(Method { labels, is_unary, started, well, received, sent, duration: OnceLock::new(), is_read })
        };
        let known = kinds().into_iter().filter_map(|(path, kind)| {
            let (service, name) = path.strip_prefix('/')?.split_once('/')?;
            let method = method(kind, service, name);
            Some((path, method))
        });
        let (methods, unknown) = (known.collect(), method("unary", "unknown", "unknown"));
        let (received, sent) = Default::default();
        let durations = timed.then(|| histograms(usual));
        let (reads, clients) = (Reads::new(), Clients::default());
        Self { methods, unknown, started, handled, durations, slow, received, sent, reads, clients }
    }

    /// Adds them to a registry.
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("grpc_server_started", "Number of RPCs started", self.started.clone());
        registry.register("grpc_server_handled", "Number of RPCs completed, by status code", self.handled.clone());
        registry.register_collector(Box::new(Messages(self.methods.values().chain([&self.unknown]).cloned().collect())));
        registry.register("etcd_server_range_duration_seconds", "Latency of range requests", self.reads.seconds.clone());
        self.clients.register(registry);
        if let Some(durations) = &self.durations {
            registry.register("grpc_server_handling_seconds", "Latency of RPCs", durations.clone());
        }
        let network = registry.sub_registry_with_prefix("etcd_network");
        network.register("client_grpc_received_bytes", "Total bytes received from gRPC clients", self.received.clone());
        network.register("client_grpc_sent_bytes", "Total bytes sent to gRPC clients", self.sent.clone());
    }

    /// A call begins.
    pub(super) fn begin(self: &Arc<Self>, path: &str) -> Call {
        let method = self.method(path).clone();
        method.started.inc();
        Call { meter: self.clone(), method, begin: Instant::now() }
    }

    fn method(&self, path: &str) -> &Arc<Method> {
        self.methods.get(path).unwrap_or(&self.unknown)
    }
}

fn handled_labels(method: &Labels, code: Code) -> Labels {
    let code = match code {
        Code::Ok => "OK".to_owned(),
        Code::Cancelled => "Canceled".to_owned(),
        other => format!("{other:?}"),
    };
    [("grpc_code", code)].into_iter().chain(method.iter().cloned()).collect()
}

/// The paths of all methods, each with its kind.
fn kinds() -> BTreeMap<String, &'static str> {
    let mut kinds: BTreeMap<String, &'static str> = BESIDE.iter().map(|(path, kind)| ((*path).to_owned(), *kind)).collect();
    let Ok(pool) = DescriptorPool::decode(FILE_DESCRIPTOR_SET) else { return kinds };
    for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
        let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
            (true, true) => "bidi_stream",
            (true, false) => "client_stream",
            (false, true) => "server_stream",
            (false, false) => "unary",
        };
        kinds.insert(format!("/{}/{}", method.parent_service().full_name(), method.name()), kind);
    }
    kinds
}

/// A call that is counted when it ends.
pub(super) struct Call {
    meter: Arc<Meter>,
    method: Arc<Method>,
    begin: Instant,
}

impl Call {
    /// Whether it has one request and one answer.
    pub(super) fn is_unary(&self) -> bool {
        self.method.is_unary
    }

    /// Counts what comes in.
    pub(super) fn request<B: HttpBody<Data = Bytes>>(&self, body: B) -> Counted<B> {
        let messages = (!self.method.is_unary).then(|| self.method.received.clone());
        Counted::new(body, self.meter.received.clone()).with_messages(messages)
    }

    /// Counts what goes out, and how the call ends.
    pub(super) fn response(self, response: Response<Body>) -> Response<Body> {
        let bytes = self.meter.sent.clone();
        let messages = (!self.method.is_unary).then(|| self.method.sent.clone());
        let mut ending = self.ending();
        ending.note(response.headers());
        response.map(|body| Body::new(Answer { body: Counted::new(body, bytes).with_messages(messages), ending }))
    }

    /// For whoever counts by himself.
    pub(super) fn ending(self) -> Ending {
        Ending { call: self, code: None, confirmed: None }
    }
}

/// Waits for a call's status; without one the client went away.
pub(super) struct Ending {
    call: Call,
    code: Option<Code>,
    /// When a quorum had confirmed that it may be answered, if one was asked.
    confirmed: Option<Instant>,
}

impl Ending {
    /// So many bytes were asked, and so many are the answer, or this is why there is none.
    pub(super) fn end(mut self, received: usize, answered: Result<usize, Code>) {
        self.call.meter.received.inc_by(received as u64);
        self.call.meter.sent.inc_by(answered.unwrap_or(0) as u64);
        self.code = Some(answered.err().unwrap_or(Code::Ok));
    }

    /// A quorum was asked, and had confirmed it then.
    pub(super) fn confirmed(&mut self, when: Option<Instant>) {
        self.confirmed = when;
    }

    fn note(&mut self, headers: &HeaderMap) {
        if let Some(status) = headers.get("grpc-status") {
            self.code = Some(Code::from_bytes(status.as_bytes()));
        }
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        let Call { meter, method, begin } = &self.call;
        let now = Instant::now();
        let taken = now - *begin;
        if method.is_read {
            let reads = if self.code == Some(Code::Ok) { &meter.reads.well } else { &meter.reads.failed };
            reads.observe(now - self.confirmed.unwrap_or(*begin));
        }
        if let Some(durations) = &meter.durations {
            let duration = method.duration.get_or_init(|| durations.get_or_create(&method.labels).clone());
            duration.observe(taken.as_secs_f64());
        }
        if method.is_slow(taken, meter.slow) {
            let code = self.code.map_or("none: the client disconnected".to_owned(), |code| format!("{code:?}"));
            let method = method.labels.iter().map(|(_, value)| value.as_str()).collect::<Vec<_>>().join(" ");
            tracing::warn!("time spent" = ?taken, method, code, "request stats");
        }
        match self.code.unwrap_or(Code::Cancelled) {
            Code::Ok => method.well.inc(),
            other => meter.handled.get_or_create(&handled_labels(&method.labels, other)).inc(),
        };
    }
}

/// A body that ends a call.
struct Answer {
    body: Counted<Body>,
    ending: Ending,
}

impl HttpBody for Answer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(trailers) = frame.trailers_ref()
        {
            self.ending.note(trailers);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_named_as_grpc_names_them() {
        let meter = Meter::new(false, Duration::ZERO);
        let text = |path: &str| meter.method(path).labels.iter().map(|(_, value)| value.as_str()).collect::<Vec<_>>().join(" ");
        assert_eq!(text("/etcdserverpb.KV/Put"), "Put etcdserverpb.KV unary");
        assert_eq!(text("/etcdserverpb.Watch/Watch"), "Watch etcdserverpb.Watch bidi_stream");
        assert_eq!(text("/etcdserverpb.Maintenance/Snapshot"), "Snapshot etcdserverpb.Maintenance server_stream");
        assert_eq!(text("/etcdserverpb.KV/Thing"), "unknown unknown unary");
        assert_eq!(text("/made.up/Thing"), "unknown unknown unary");
    }
    #[test]
    fn only_calls_with_one_answer_can_be_slow() {
        let meter = Meter::new(false, Duration::ZERO);
        let (long, bound) = (Duration::from_secs(1), Duration::from_millis(300));
        assert!(meter.method("/etcdserverpb.KV/Put").is_slow(long, bound));
        assert!(!meter.method("/etcdserverpb.KV/Put").is_slow(bound, bound));
        assert!(!meter.method("/etcdserverpb.KV/Put").is_slow(long, Duration::ZERO), "nobody wants to know");
        assert!(!meter.method("/etcdserverpb.Watch/Watch").is_slow(long, bound));
    }
}
