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
use kontiki_metrics::{Durations, default_histogram, histogram_family};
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

use super::clients::ClientVersions;
use crate::metrics::body::CountingBody;

type Labels = Vec<(&'static str, String)>;

/// Methods outside this crate's services that also get their own labels.
const EXTERNAL_METHODS: [(&str, &str); 3] = [
    ("/grpc.health.v1.Health/Check", "unary"),
    ("/grpc.health.v1.Health/Watch", "server_stream"),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", "bidi_stream"),
];

/// The gRPC metrics of a member.
pub(super) struct GrpcMetrics {
    /// Known methods by path. The set is fixed, so that arbitrary client-supplied paths cannot
    /// exhaust memory.
    methods: HashMap<String, Arc<Method>>,
    unknown: Arc<Method>,
    started: Family<Labels, Counter>,
    handled: Family<Labels, Counter>,
    /// RPC latency. Optional, because it adds a series per bucket and method.
    durations: Option<Family<Labels, Histogram>>,
    /// Latency above which a unary call is logged as slow; zero disables the logging.
    slow_threshold: Duration,
    received: Counter,
    sent: Counter,
    range_latency: RangeLatency,
    /// Request counts by client API version.
    pub(super) clients: ClientVersions,
}

/// The counters of one method, cached to avoid a lookup per call.
#[derive(Debug)]
struct Method {
    labels: Labels,
    is_unary: bool,
    started: Counter,
    /// Calls completed with `OK`, the common case.
    succeeded: Counter,
    /// Messages received and sent. For unary methods, these alias `started` and `succeeded`.
    received: Counter,
    sent: Counter,
    duration: OnceLock<Histogram>,
    /// Whether the method is `KV.Range`.
    is_read: bool,
}

/// Latency of range requests, excluding the wait for the read index.
struct RangeLatency {
    seconds: Family<[(&'static str, &'static str); 1], Durations>,
    succeeded: Durations,
    failed: Durations,
}

impl RangeLatency {
    fn new() -> Self {
        let seconds = Family::new_with_constructor(
            (|| Durations::doubling(Duration::from_micros(100), 20)) as fn() -> _,
        );
        let histogram_for =
            |success| Durations::clone(&seconds.get_or_create(&[("success", success)]));
        let succeeded = histogram_for("true");
        let failed = histogram_for("false");
        Self { seconds, succeeded, failed }
    }
}

/// Exports the message counters of all methods.
#[derive(Debug)]
struct MessageCollector(Vec<Arc<Method>>);

impl Collector for MessageCollector {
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
    /// Whether a call exceeded `threshold`. Streams are exempt, because they last as long as the
    /// client keeps them open.
    fn is_slow(&self, elapsed: Duration, threshold: Duration) -> bool {
        !threshold.is_zero() && elapsed > threshold && self.is_unary
    }
}

impl GrpcMetrics {
    /// `timed` enables the latency histograms. Unary calls that take longer than `slow_threshold`
    /// are logged.
    pub(super) fn new(timed: bool, slow_threshold: Duration) -> Self {
        let started = Family::<Labels, Counter>::default();
        let handled = Family::<Labels, Counter>::default();
        let method = |kind: &str, service: &str, method: &str| {
            // Same label order as the Go Prometheus client, for users who grep the output.
            let labels = vec![
                ("grpc_method", method.into()),
                ("grpc_service", service.into()),
                ("grpc_type", kind.into()),
            ];
            let ok_labels = handled_labels(&labels, Code::Ok);
            let started = started.get_or_create(&labels).clone();
            let succeeded = handled.get_or_create(&ok_labels).clone();
            let is_unary = kind == "unary";
            let (received, sent) =
                if is_unary { (started.clone(), succeeded.clone()) } else { Default::default() };
            let is_read = (service, method) == ("etcdserverpb.KV", "Range");
            Arc::new(Method {
                labels,
                is_unary,
                started,
                succeeded,
                received,
                sent,
                duration: OnceLock::new(),
                is_read,
            })
        };
        let known_methods = method_types().into_iter().filter_map(|(path, kind)| {
            let (service, name) = path.strip_prefix('/')?.split_once('/')?;
            let method = method(kind, service, name);
            Some((path, method))
        });
        let methods = known_methods.collect();
        let unknown = method("unary", "unknown", "unknown");
        let received = Counter::default();
        let sent = Counter::default();
        let durations = timed.then(|| histogram_family(default_histogram));
        let range_latency = RangeLatency::new();
        let clients = ClientVersions::default();
        Self {
            methods,
            unknown,
            started,
            handled,
            durations,
            slow_threshold,
            received,
            sent,
            range_latency,
            clients,
        }
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("grpc_server_started", "Number of RPCs started", self.started.clone());
        registry.register(
            "grpc_server_handled",
            "Number of RPCs completed, by status code",
            self.handled.clone(),
        );
        registry.register_collector(Box::new(MessageCollector(
            self.methods.values().chain([&self.unknown]).cloned().collect(),
        )));
        registry.register(
            "etcd_server_range_duration_seconds",
            "Latency of range requests",
            self.range_latency.seconds.clone(),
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
    pub(super) fn start(self: &Arc<Self>, path: &str) -> Call {
        let method = self.method(path).clone();
        method.started.inc();
        Call { grpc_metrics: self.clone(), method, started_at: Instant::now() }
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
fn method_types() -> BTreeMap<String, &'static str> {
    let mut method_types: BTreeMap<String, &'static str> =
        EXTERNAL_METHODS.iter().map(|(path, kind)| ((*path).to_owned(), *kind)).collect();
    let Ok(pool) = DescriptorPool::decode(FILE_DESCRIPTOR_SET) else { return method_types };
    for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
        let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
            (true, true) => "bidi_stream",
            (true, false) => "client_stream",
            (false, true) => "server_stream",
            (false, false) => "unary",
        };
        method_types
            .insert(format!("/{}/{}", method.parent_service().full_name(), method.name()), kind);
    }
    method_types
}

/// A call that is counted when it ends.
pub(super) struct Call {
    grpc_metrics: Arc<GrpcMetrics>,
    method: Arc<Method>,
    started_at: Instant,
}

impl Call {
    pub(super) fn is_unary(&self) -> bool {
        self.method.is_unary
    }

    /// Wraps a request body to count its bytes and messages.
    pub(super) fn request<B: HttpBody<Data = Bytes>>(&self, body: B) -> CountingBody<B> {
        let messages = (!self.method.is_unary).then(|| self.method.received.clone());
        CountingBody::new(body, self.grpc_metrics.received.clone()).with_messages(messages)
    }

    /// Wraps a response to count its bytes and messages and record its status.
    pub(super) fn response(self, response: Response<Body>) -> Response<Body> {
        let bytes = self.grpc_metrics.sent.clone();
        let messages = (!self.method.is_unary).then(|| self.method.sent.clone());
        let mut completion = self.into_completion();
        completion.record_status(response.headers());
        response.map(|body| {
            Body::new(StatusBody {
                body: CountingBody::new(body, bytes).with_messages(messages),
                completion,
            })
        })
    }

    /// Returns the completion guard, for callers that report sizes and status themselves.
    pub(super) fn into_completion(self) -> CompletionGuard {
        CompletionGuard { call: self, code: None, confirmed_at: None }
    }
}

/// Records a call's completion on drop. A call without a status counts as cancelled by the client.
pub(super) struct CompletionGuard {
    call: Call,
    code: Option<Code>,
    /// When a quorum confirmed the read index, for a linearizable read.
    confirmed_at: Option<Instant>,
}

impl CompletionGuard {
    /// Completes the call with the request size and either the response size or the error code.
    pub(super) fn complete(mut self, received: usize, outcome: Result<usize, Code>) {
        self.call.grpc_metrics.received.inc_by(received as u64);
        self.call.grpc_metrics.sent.inc_by(outcome.unwrap_or(0) as u64);
        self.code = Some(outcome.err().unwrap_or(Code::Ok));
    }

    /// Records when a quorum confirmed the read index.
    pub(super) fn set_confirmed_at(&mut self, when: Option<Instant>) {
        self.confirmed_at = when;
    }

    fn record_status(&mut self, headers: &HeaderMap) {
        if let Some(status) = headers.get("grpc-status") {
            self.code = Some(Code::from_bytes(status.as_bytes()));
        }
    }
}

impl Drop for CompletionGuard {
    fn drop(&mut self) {
        let Call { grpc_metrics, method, started_at } = &self.call;
        let now = Instant::now();
        let elapsed = now - *started_at;
        if method.is_read {
            let range_latency = if self.code == Some(Code::Ok) {
                &grpc_metrics.range_latency.succeeded
            } else {
                &grpc_metrics.range_latency.failed
            };
            range_latency.observe(now - self.confirmed_at.unwrap_or(*started_at));
        }
        if let Some(durations) = &grpc_metrics.durations {
            let duration =
                method.duration.get_or_init(|| durations.get_or_create(&method.labels).clone());
            duration.observe(elapsed.as_secs_f64());
        }
        if method.is_slow(elapsed, grpc_metrics.slow_threshold) {
            let code = self
                .code
                .map_or("none: the client disconnected".to_owned(), |code| format!("{code:?}"));
            let method =
                method.labels.iter().map(|(_, value)| value.as_str()).collect::<Vec<_>>().join(" ");
            tracing::warn!("time spent" = ?elapsed, method, code, "request stats");
        }
        match self.code.unwrap_or(Code::Cancelled) {
            Code::Ok => method.succeeded.inc(),
            other => {
                grpc_metrics.handled.get_or_create(&handled_labels(&method.labels, other)).inc()
            }
        };
    }
}

/// A response body that records the call's status from its trailers.
struct StatusBody {
    body: CountingBody<Body>,
    completion: CompletionGuard,
}

impl HttpBody for StatusBody {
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
            self.completion.record_status(trailers);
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
        let grpc_metrics = GrpcMetrics::new(false, Duration::ZERO);
        let text = |path: &str| {
            grpc_metrics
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
        let grpc_metrics = GrpcMetrics::new(false, Duration::ZERO);
        let long = Duration::from_secs(1);
        let threshold = Duration::from_millis(300);
        assert!(grpc_metrics.method("/etcdserverpb.KV/Put").is_slow(long, threshold));
        assert!(!grpc_metrics.method("/etcdserverpb.KV/Put").is_slow(threshold, threshold));
        assert!(
            !grpc_metrics.method("/etcdserverpb.KV/Put").is_slow(long, Duration::ZERO),
            "a threshold of zero disables the check"
        );
        assert!(!grpc_metrics.method("/etcdserverpb.Watch/Watch").is_slow(long, threshold));
    }
}
