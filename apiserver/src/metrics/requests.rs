//! Request metrics: count, latency, response size and requests in flight.
//!
//! A request's series is looked up once; after that, recording costs a few additions.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use http::{HeaderMap, Method, StatusCode, header};
use kontiki_api::resources::{COMPONENT_STATUSES, ENDPOINTS, ResourceKey};
use kontiki_metrics::histogram_family;
use kontiki_store::kv::Kv;
use parking_lot::{Mutex, RwLock};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use super::InFlight;
use crate::request::RequestInfo;

/// kube-apiserver's latency buckets, in seconds. The SLI histogram starts at the third bucket, 50
/// ms.
pub(super) const LATENCY_BUCKETS: [f64; 23] = [
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0,
    10.0, 15.0, 20.0, 30.0, 45.0, 60.0,
];
/// Response size buckets, in bytes.
const SIZE_BUCKETS: [f64; 7] = [1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];
/// Prefix of the server-side apply media types.
const APPLY_MEDIA_TYPE_PREFIX: &str = "application/apply-patch";
/// Resources that are deprecated in Kubernetes v1.36.
const DEPRECATED: [ResourceKey; 2] = [ENDPOINTS, COMPONENT_STATUSES];
/// Timeout for querying the store's size.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);
/// Subresources reported with the verb `CONNECT`.
const CONNECT_SUBRESOURCES: [&str; 5] = ["log", "exec", "portforward", "attach", "proxy"];

/// Labels shared by the request metrics.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Labels {
    component: &'static str,
    group: String,
    resource: String,
    scope: &'static str,
    subresource: String,
    verb: &'static str,
    version: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RequestLabels {
    dry_run: &'static str,
    #[prometheus(flatten)]
    request: Labels,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ResponseLabels {
    code: u16,
    #[prometheus(flatten)]
    labels: RequestLabels,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct TerminationLabels {
    code: u16,
    #[prometheus(flatten)]
    request: Labels,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct DeprecatedLabels {
    group: String,
    removed_release: &'static str,
    resource: String,
    subresource: String,
    version: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct StorageLabels {
    storage_cluster_id: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct InFlightLabels {
    request_kind: &'static str,
}

pub struct Requests {
    responses: Family<ResponseLabels, Counter>,
    seconds: Family<RequestLabels, Histogram>,
    sli_seconds: Family<Labels, Histogram>,
    bytes: Family<Labels, Histogram>,
    long_running: Family<Labels, Gauge>,
    terminations: Family<TerminationLabels, Counter>,
    deprecated: Family<DeprecatedLabels, Gauge>,
    storage_bytes: Gauge,
    mutating_in_flight: Gauge,
    read_only_in_flight: Gauge,
    panics: Counter,
    series_cache: RwLock<HashMap<RequestLabels, Arc<Series>, ahash::RandomState>>,
}

/// Cached metric handles for one label set.
pub struct Series {
    labels: RequestLabels,
    seconds: OnceLock<Latencies>,
    bytes: OnceLock<Histogram>,
    responses: Mutex<Vec<(u16, Counter)>>,
}

/// Latency histograms of one label set.
struct Latencies {
    total: Histogram,
    /// `None` for dry runs, which the SLI excludes.
    sli: Option<Histogram>,
}

impl Requests {
    pub fn register(registry: &mut Registry) -> Self {
        let in_flight = Family::<InFlightLabels, Gauge>::default();
        let gauge =
            |request_kind| in_flight.get_or_create(&InFlightLabels { request_kind }).clone();
        let storage = Family::<StorageLabels, Gauge>::default();
        let metrics = Self {
            responses: Family::default(),
            seconds: histogram_family(|| Histogram::new(LATENCY_BUCKETS)),
            sli_seconds: histogram_family(|| Histogram::new(LATENCY_BUCKETS.into_iter().skip(2))),
            bytes: histogram_family(|| Histogram::new(SIZE_BUCKETS)),
            long_running: Family::default(),
            terminations: Family::default(),
            deprecated: Family::default(),
            storage_bytes: storage
                .get_or_create(&StorageLabels { storage_cluster_id: "etcd-0" })
                .clone(),
            mutating_in_flight: gauge("mutating"),
            read_only_in_flight: gauge("readOnly"),
            panics: Counter::default(),
            series_cache: RwLock::default(),
        };
        registry.register(
            "apiserver_request",
            "Requests by verb, resource and response code",
            metrics.responses.clone(),
        );
        registry.register(
            "apiserver_request_duration_seconds",
            "Time until the response starts",
            metrics.seconds.clone(),
        );
        let help = "Time until the response starts, excluding dry-run requests";
        registry.register(
            "apiserver_request_sli_duration_seconds",
            help,
            metrics.sli_seconds.clone(),
        );
        registry.register(
            "apiserver_response_sizes",
            "Response size of read requests, in bytes",
            metrics.bytes.clone(),
        );
        registry.register(
            "apiserver_longrunning_requests",
            "Open watches",
            metrics.long_running.clone(),
        );
        let help = "Requests terminated to protect the server";
        registry.register("apiserver_request_terminations", help, metrics.terminations.clone());
        let help = "Deprecated API versions that have been requested";
        registry.register("apiserver_requested_deprecated_apis", help, metrics.deprecated.clone());
        registry.register(
            "apiserver_storage_size_bytes",
            "Size of the store on disk, in bytes",
            storage,
        );
        registry.register(
            "apiserver_current_inflight_requests",
            "Requests currently executing",
            in_flight,
        );
        registry.register(
            "apiserver_request_panics",
            "Requests that caused a panic",
            metrics.panics.clone(),
        );
        metrics
    }

    /// Returns a request's series. Unserved resources get empty labels, so that clients cannot
    /// inflate cardinality.
    pub(crate) fn series(
        &self,
        info: &RequestInfo,
        headers: &HeaderMap,
        is_served: bool,
    ) -> Arc<Series> {
        let labels = RequestLabels::new(info, headers, is_served);
        if let Some(series) = self.series_cache.read().get(&labels) {
            return Arc::clone(series);
        }
        let request = &labels.request;
        if DEPRECATED.iter().any(|key| {
            (key.group, key.version, key.plural)
                == (&*request.group, &*request.version, &*request.resource)
        }) {
            let Labels { group, resource, subresource, version, .. } = request.clone();
            self.deprecated
                .get_or_create(&DeprecatedLabels {
                    group,
                    removed_release: "",
                    resource,
                    subresource,
                    version,
                })
                .set(1);
        }
        let new = || {
            let seconds = OnceLock::new();
            let bytes = OnceLock::new();
            Arc::new(Series { labels: labels.clone(), seconds, bytes, responses: Mutex::default() })
        };
        Arc::clone(self.series_cache.write().entry(labels.clone()).or_insert_with(new))
    }

    /// Records a response as it starts. `bytes` is its length, if known.
    pub(crate) fn observe(
        &self,
        series: &Series,
        code: StatusCode,
        latency: Duration,
        bytes: Option<u64>,
    ) {
        let request = &series.labels.request;
        // The client determines a watch's duration, so it has no meaningful latency.
        if request.verb != "WATCH" {
            let seconds = series.seconds.get_or_init(|| Latencies {
                total: self.seconds.get_or_create(&series.labels).clone(),
                sli: series
                    .labels
                    .dry_run
                    .is_empty()
                    .then(|| self.sli_seconds.get_or_create(request).clone()),
            });
            seconds.total.observe(latency.as_secs_f64());
            if let Some(sli) = &seconds.sli {
                sli.observe(latency.as_secs_f64());
            }
        }
        if let Some(bytes) = bytes.filter(|_| matches!(request.verb, "GET" | "LIST")) {
            #[allow(clippy::cast_precision_loss, reason = "metrics are floating-point numbers")]
            series
                .bytes
                .get_or_init(|| self.bytes.get_or_create(request).clone())
                .observe(bytes as f64);
        }
        let code = code.as_u16();
        let mut responses = series.responses.lock();
        if let Some((_, counter)) = responses.iter().find(|(cached_code, _)| *cached_code == code) {
            counter.inc();
            return;
        }
        let labels = ResponseLabels { code, labels: series.labels.clone() };
        let counter = self.responses.get_or_create(&labels).clone();
        counter.inc();
        responses.push((code, counter));
    }

    /// Counts a request as in flight until the returned guard is dropped.
    pub(crate) fn in_flight(&self, info: &RequestInfo) -> InFlight {
        let is_read_only = matches!(info.verb.as_str(), "get" | "list" | "watch");
        InFlight::start(if is_read_only {
            &self.read_only_in_flight
        } else {
            &self.mutating_in_flight
        })
    }

    /// Counts a watch as open until the returned guard is dropped.
    pub(crate) fn long_running(&self, info: &RequestInfo, headers: &HeaderMap) -> InFlight {
        InFlight::start(
            &self.long_running.get_or_create(&RequestLabels::new(info, headers, true).request),
        )
    }

    /// Counts a request that was rejected or aborted to protect the server.
    pub(crate) fn count_termination(&self, series: &Series, code: u16) {
        let labels = TerminationLabels { code, request: series.labels.request.clone() };
        self.terminations.get_or_create(&labels).inc();
    }

    /// Updates the store size gauge. Keeps the previous value on error or timeout.
    pub(crate) async fn set_storage_bytes(&self, kv: &dyn Kv) {
        if let Ok(Ok(status)) = tokio::time::timeout(STORE_TIMEOUT, kv.status()).await {
            self.storage_bytes.set(status.db_size);
        }
    }

    pub(crate) fn count_panic(&self) {
        self.panics.inc();
    }
}

impl RequestLabels {
    fn new(info: &RequestInfo, headers: &HeaderMap, is_served: bool) -> Self {
        let label_value = |text: &str| if is_served { text.to_owned() } else { String::new() };
        let scope = match info {
            info if !info.name.is_empty() || info.verb == "create" => "resource",
            info if !info.namespace.is_empty() => "namespace",
            info if info.is_resource => "cluster",
            _ => "",
        };
        let is_health_check = matches!(info.path.as_str(), "/healthz" | "/livez" | "/readyz");
        let request = Labels {
            component: "apiserver",
            group: label_value(&info.group),
            resource: label_value(&info.resource),
            scope,
            subresource: if is_health_check {
                info.path.clone()
            } else {
                label_value(&info.subresource)
            },
            verb: verb(info, headers),
            version: label_value(&info.version),
        };
        Self { dry_run: if info.parameter("dryRun").is_empty() { "" } else { "All" }, request }
    }
}

/// kube-apiserver's `verb` label, which is usually the HTTP method.
fn verb(info: &RequestInfo, headers: &HeaderMap) -> &'static str {
    if info.is_resource && CONNECT_SUBRESOURCES.contains(&info.subresource.as_str()) {
        return "CONNECT";
    }
    let is_apply = || {
        headers
            .get(header::CONTENT_TYPE)
            .is_some_and(|media| media.as_bytes().starts_with(APPLY_MEDIA_TYPE_PREFIX.as_bytes()))
    };
    match (info.verb.as_str(), &info.method) {
        ("watch", _) => "WATCH",
        ("list", _) => "LIST",
        ("patch", _) if is_apply() => "APPLY",
        (_, &Method::GET | &Method::HEAD) => "GET",
        (_, &Method::POST) => "POST",
        (_, &Method::PUT) => "PUT",
        (_, &Method::PATCH) => "PATCH",
        (_, &Method::DELETE) => "DELETE",
        _ => "other",
    }
}
