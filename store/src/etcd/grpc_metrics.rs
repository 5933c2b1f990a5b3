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

/// Methods outside this crate's services that also get their own labels.
const BESIDE: [(&str, &str); 3] = [
    ("/grpc.health.v1.Health/Check", "unary"),
    ("/grpc.health.v1.Health/Watch", "server_stream"),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", "bidi_stream"),
];

/// The gRPC metrics of a member.
pub(super) struct Meter {
    /// Known methods by path. The set is fixed, so that arbitrary client-supplied paths cannot
    /// exhaust memory.
    methods: HashMap<String, Arc<Method>>,
    unknown: Arc<Method>,
    started: Family<Labels, Counter>,
    handled: Family<Labels, Counter>,
    /// RPC latency. Optional, because it adds a series per bucket and method.
    durations: Option<Family<Labels, Histogram>>,
    /// Latency above which a unary call is logged as slow; zero disables the logging.
    slow: Duration,
    received: Counter,
    sent: Counter,
    reads: Reads,
    /// Request counts by client API version.
    pub(super) clients: Clients,
}

/// The counters of one method, cached to avoid a lookup per call.
#[derive(Debug)]
struct Method {
    labels: Labels,
    is_unary: bool,
    started: Counter,
    /// Calls completed with `OK`, the common case.
    succeeded: Counter,
    /// Messages received and sent. For unary methods, these alias `started` and `well`.
    received: Counter,
    sent: Counter,
    duration: OnceLock<Histogram>,
    /// Whether the method is `KV.Range`.
    is_read: bool,
}

/// Latency of range requests, excluding the wait for the read index.
struct Reads {
    seconds: Family<[(&'static str, &'static str); 1], Durations>,
    well: Durations,
    failed: Durations,
}

impl Reads {
    fn new() -> Self {
        let seconds = Family::new_with_constructor(
            (|| Durations::doubling(Duration::from_micros(100), 20)) as fn() -> _,
        );
        let of = |success| Durations::clone(&seconds.get_or_create(&[("success", success)]));
        let well = of("true");
        let failed = of("false");
        Self { seconds, well, failed }
    }
}

/// Exports the message counters of all methods.
#[derive(Debug)]
struct Messages(Vec<Arc<Method>>);

impl Collector for Messages {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let received: fn(&Method) -> &Counter = |method| &method.received;
        for (name, help, counter) in [
            ("grpc_server_msg_received", "Number of gRPC messages received from clients", received),
            ("grpc_server_msg_sent", "Number of gRPC messages sent to clients", |method| {
                &method.sent
            }),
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
    /// Whether a call exceeded `bound`. Streams are exempt, because they last as long as the client
    /// keeps them open.
    fn is_slow(&self, taken: Duration, bound: Duration) -> bool {
        !bound.is_zero() && taken > bound && self.is_unary
    }
}

impl Meter {
    /// `timed` enables the latency histograms. Unary calls that take longer than `slow` are logged.
    pub(super) fn new(timed: bool, slow: Duration) -> Self {
        let started = Family::<Labels, Counter>::default();
        let handled = Family::<Labels, Counter>::default();
        let method = |kind: &str, service: &str, method: &str| {
            // Same label order as the Go Prometheus client, for users who grep the output.
            let labels = vec![
                ("grpc_method", method.into()),
                ("grpc_service", service.into()),
                ("grpc_type", kind.into()),
            ];
            let well = handled_labels(&labels, Code::Ok);
            let started = started.get_or_create(&labels).clone();
            let well = handled.get_or_create(&well).clone();
            let is_unary = kind == "unary";
            let (received, sent) =
                if is_unary { (started.clone(), well.clone()) } else { Default::default() };
            let is_read = (service, method) == ("etcdserverpb.KV", "Range");
            Arc::new(Method {
                labels,
                is_unary,
                started,
                succeeded: well,
                received,
                sent,
                duration: OnceLock::new(),
                is_read,
            })
        };
        let known = kinds().into_iter().filter_map(|(path, kind)| {
            let (service, name) = path.strip_prefix('/')?.split_once('/')?;
            let method = method(kind, service, name);
            Some((path, method))
        });
        let methods = known.collect();
        let unknown = method("unary", "unknown", "unknown");
        let (received, sent) = Default::default();
        let durations = timed.then(|| histograms(usual));
        let reads = Reads::new();
        let clients = Clients::default();
        Self { methods, unknown, started, handled, durations, slow, received, sent, reads, clients }
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("grpc_server_started", "Number of RPCs started", self.started.clone());
        registry.register(
            "grpc_server_handled",
            "Number of RPCs completed, by status code",
            self.handled.clone(),
        );
        registry.register_collector(Box::new(Messages(
            self.methods.values().chain([&self.unknown]).cloned().collect(),
        )));
        registry.register(
            "etcd_server_range_duration_seconds",
            "Latency of range requests",
            self.reads.seconds.clone(),
        );
        self.clients.register(registry);
        if let Some(durations) = &self.durations {
            registry.register("grpc_server_handling_seconds", "Latency of RPCs", durations.clone());
        }
        let network = registry.sub_registry_with_prefix("etcd_network");
        network.register(
            "client_grpc_received_bytes",
            "Total bytes received from gRPC clients",
            self.received.clone(),
        );
        network.register(
            "client_grpc_sent_bytes",
            "Total bytes sent to gRPC clients",
            self.sent.clone(),
        );
    }

    /// Records the start of a call.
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

/// Maps the path of each gRPC method to its `grpc_type` label.
fn kinds() -> BTreeMap<String, &'static str> {
    let mut kinds: BTreeMap<String, &'static str> =
        BESIDE.iter().map(|(path, kind)| ((*path).to_owned(), *kind)).collect();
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
    pub(super) fn is_unary(&self) -> bool {
        self.method.is_unary
    }

    /// Wraps a request body to count its bytes and messages.
    pub(super) fn request<B: HttpBody<Data = Bytes>>(&self, body: B) -> Counted<B> {
        let messages = (!self.method.is_unary).then(|| self.method.received.clone());
        Counted::new(body, self.meter.received.clone()).with_messages(messages)
    }

    /// Wraps a response to count its bytes and messages and record its status.
    pub(super) fn response(self, response: Response<Body>) -> Response<Body> {
        let bytes = self.meter.sent.clone();
        let messages = (!self.method.is_unary).then(|| self.method.sent.clone());
        let mut ending = self.ending();
        ending.note(response.headers());
        response.map(|body| {
            Body::new(Answer { body: Counted::new(body, bytes).with_messages(messages), ending })
        })
    }

    /// Returns the completion guard, for callers that report sizes and status themselves.
    pub(super) fn ending(self) -> Ending {
        Ending { call: self, code: None, confirmed: None }
    }
}

/// Records a call's completion on drop. A call without a status counts as cancelled by the client.
pub(super) struct Ending {
    call: Call,
    code: Option<Code>,
    /// When a quorum confirmed the read index, for a linearizable read.
    confirmed: Option<Instant>,
}

impl Ending {
    /// Completes the call with the request size and either the response size or the error code.
    pub(super) fn end(mut self, received: usize, answered: Result<usize, Code>) {
        self.call.meter.received.inc_by(received as u64);
        self.call.meter.sent.inc_by(answered.unwrap_or(0) as u64);
        self.code = Some(answered.err().unwrap_or(Code::Ok));
    }

    /// Records when a quorum confirmed the read index.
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
            let reads =
                if self.code == Some(Code::Ok) { &meter.reads.well } else { &meter.reads.failed };
            reads.observe(now - self.confirmed.unwrap_or(*begin));
        }
        if let Some(durations) = &meter.durations {
            let duration =
                method.duration.get_or_init(|| durations.get_or_create(&method.labels).clone());
            duration.observe(taken.as_secs_f64());
        }
        if method.is_slow(taken, meter.slow) {
            let code = self
                .code
                .map_or("none: the client disconnected".to_owned(), |code| format!("{code:?}"));
            let method =
                method.labels.iter().map(|(_, value)| value.as_str()).collect::<Vec<_>>().join(" ");
            tracing::warn!("time spent" = ?taken, method, code, "request stats");
        }
        match self.code.unwrap_or(Code::Cancelled) {
            Code::Ok => method.succeeded.inc(),
            other => meter.handled.get_or_create(&handled_labels(&method.labels, other)).inc(),
        };
    }
}

/// A response body that records the call's status from its trailers.
struct Answer {
    body: Counted<Body>,
    ending: Ending,
}

impl HttpBody for Answer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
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
    fn method_labels_follow_grpc_conventions() {
        let meter = Meter::new(false, Duration::ZERO);
        let text = |path: &str| {
            meter
                .method(path)
                .labels
                .iter()
                .map(|(_, value)| value.as_str())
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(text("/etcdserverpb.KV/Put"), "Put etcdserverpb.KV unary");
        assert_eq!(text("/etcdserverpb.Watch/Watch"), "Watch etcdserverpb.Watch bidi_stream");
        assert_eq!(
            text("/etcdserverpb.Maintenance/Snapshot"),
            "Snapshot etcdserverpb.Maintenance server_stream"
        );
        assert_eq!(text("/etcdserverpb.KV/Thing"), "unknown unknown unary");
        assert_eq!(text("/made.up/Thing"), "unknown unknown unary");
    }
    #[test]
    fn only_unary_calls_are_reported_as_slow() {
        let meter = Meter::new(false, Duration::ZERO);
        let long = Duration::from_secs(1);
        let bound = Duration::from_millis(300);
        assert!(meter.method("/etcdserverpb.KV/Put").is_slow(long, bound));
        assert!(!meter.method("/etcdserverpb.KV/Put").is_slow(bound, bound));
        assert!(
            !meter.method("/etcdserverpb.KV/Put").is_slow(long, Duration::ZERO),
            "a threshold of zero disables the check"
        );
        assert!(!meter.method("/etcdserverpb.Watch/Watch").is_slow(long, bound));
    }
}
