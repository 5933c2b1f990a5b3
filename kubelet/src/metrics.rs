//! The kubelet's counters and histograms, under the metric names of the Kubernetes kubelet.
//!
//! <https://kubernetes.io/docs/reference/instrumentation/metrics/>

use std::{
    collections::BTreeMap,
    sync::LazyLock,
    time::{Duration, Instant},
};

use kontiki_metrics::{BareCounter, default_histogram, histogram_family};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct OperationLabels {
    operation_type: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct HandlerLabels {
    runtime_handler: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ImageSizeLabels {
    image_size_in_bytes: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct EvictionLabels {
    eviction_signal: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RejectionLabels {
    reason: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct StorageOperationLabels {
    migrated: bool,
    operation_name: &'static str,
    status: &'static str,
    volume_plugin: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct StorageErrorLabels {
    operation_name: &'static str,
    volume_plugin: String,
}

/// The labels of the probe result counter.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct ProbeLabels {
    pub container: String,
    pub namespace: String,
    pub pod: String,
    pub pod_uid: String,
    /// `Liveness`, `Readiness` or `Startup`.
    pub probe_type: &'static str,
    /// `successful` or `failed`.
    pub result: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ProbeDurationLabels {
    probe_type: &'static str,
    container: String,
    pod: String,
    namespace: String,
}

impl ProbeDurationLabels {
    fn from_result_labels(labels: &ProbeLabels) -> Self {
        let ProbeLabels { probe_type, container, pod, namespace, .. } = labels.clone();
        Self { probe_type, container, pod, namespace }
    }
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct PluginLabels {
    plugin_name: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ApiVersionLabels {
    server_api_version: &'static str,
}

fn runtime_histogram() -> Histogram {
    Histogram::new((0..14).map(|power| 0.005 * 2.5_f64.powi(power)))
}

fn start_histogram() -> Histogram {
    Histogram::new([
        0.5, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 20.0, 30.0, 45.0, 60.0, 120.0, 180.0, 240.0,
        300.0, 360.0, 480.0, 600.0, 900.0, 1200.0, 1800.0, 2700.0, 3600.0,
    ])
}

fn pull_histogram() -> Histogram {
    Histogram::new([
        1.0, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 180.0, 240.0, 300.0, 360.0, 480.0, 600.0, 900.0,
        1200.0, 1800.0, 2700.0, 3600.0,
    ])
}

fn storage_histogram() -> Histogram {
    Histogram::new([0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 25.0, 50.0, 120.0, 300.0, 600.0])
}

static OPERATIONS: LazyLock<Family<OperationLabels, Counter>> = LazyLock::new(Family::default);
static OPERATION_ERRORS: LazyLock<Family<OperationLabels, Counter>> =
    LazyLock::new(Family::default);
static OPERATION_SECONDS: LazyLock<Family<OperationLabels, Histogram>> =
    LazyLock::new(|| histogram_family(runtime_histogram));
static SANDBOX_SECONDS: LazyLock<Family<HandlerLabels, Histogram>> =
    LazyLock::new(|| histogram_family(default_histogram));
static SANDBOX_ERRORS: LazyLock<Family<HandlerLabels, Counter>> = LazyLock::new(Family::default);
static WORKER_SECONDS: LazyLock<Family<OperationLabels, Histogram>> =
    LazyLock::new(|| histogram_family(default_histogram));
static START_SECONDS: LazyLock<Histogram> = LazyLock::new(start_histogram);
static TOTAL_START_SECONDS: LazyLock<Histogram> = LazyLock::new(start_histogram);
static PULL_SECONDS: LazyLock<Family<ImageSizeLabels, Histogram>> =
    LazyLock::new(|| histogram_family(pull_histogram));
static EVICTIONS: LazyLock<Family<EvictionLabels, BareCounter>> = LazyLock::new(Family::default);
static REJECTIONS: LazyLock<Family<RejectionLabels, Counter>> = LazyLock::new(Family::default);
static STORAGE_SECONDS: LazyLock<Family<StorageOperationLabels, Histogram>> =
    LazyLock::new(|| histogram_family(storage_histogram));
static STORAGE_ERRORS: LazyLock<Family<StorageErrorLabels, Counter>> =
    LazyLock::new(Family::default);
static CGROUP_SECONDS: LazyLock<Family<OperationLabels, Histogram>> =
    LazyLock::new(|| histogram_family(default_histogram));
static RELIST_SECONDS: LazyLock<Histogram> = LazyLock::new(default_histogram);
static RELIST_INTERVAL: LazyLock<Histogram> = LazyLock::new(default_histogram);
static RENEWAL_ERRORS: LazyLock<BareCounter> = LazyLock::new(BareCounter::default);
static PROVIDER_SECONDS: LazyLock<Family<PluginLabels, Histogram>> =
    LazyLock::new(|| histogram_family(default_histogram));
static PROVIDER_ERRORS: LazyLock<Family<PluginLabels, Counter>> = LazyLock::new(Family::default);
static PROBES: LazyLock<Family<ProbeLabels, Counter>> = LazyLock::new(Family::default);
static PROBE_SECONDS: LazyLock<Family<ProbeDurationLabels, Histogram>> =
    LazyLock::new(|| histogram_family(default_histogram));
static POD_RESOURCES_REQUESTS: LazyLock<Family<ApiVersionLabels, Counter>> =
    LazyLock::new(Family::default);
/// Request and error counters for each PodResources method.
static POD_RESOURCES_CALLS: LazyLock<BTreeMap<String, Family<ApiVersionLabels, BareCounter>>> =
    LazyLock::new(|| {
        let calls = ["list", "get", "get_allocatable"].into_iter();
        let names = calls.flat_map(|call| [format!("requests_{call}"), format!("errors_{call}")]);
        names.map(|name| (name, Family::default())).collect()
    });

/// Registers the metrics served at `/metrics`.
pub fn register(registry: &mut Registry) {
    registry.register(
        "storage_operation_duration_seconds",
        "Duration of volume operations",
        STORAGE_SECONDS.clone(),
    );
    registry.register(
        "storage_operation_errors",
        "Number of failed volume operations",
        STORAGE_ERRORS.clone(),
    );
    let registry = registry.sub_registry_with_prefix("kubelet");
    registry.register(
        "cgroup_manager_duration_seconds",
        "Duration of cgroup operations",
        CGROUP_SECONDS.clone(),
    );
    registry.register(
        "pleg_relist_duration_seconds",
        "Duration of listing a CRI runtime's pods",
        RELIST_SECONDS.clone(),
    );
    registry.register(
        "pleg_relist_interval_seconds",
        "Interval between those listings",
        RELIST_INTERVAL.clone(),
    );
    // One certificate has both roles.
    for name in
        ["certificate_manager_client_expiration_renew_errors", "server_expiration_renew_errors"]
    {
        registry.register(name, "Number of failed certificate renewals", RENEWAL_ERRORS.clone());
    }
    registry.register("runtime_operations", "Number of runtime operations", OPERATIONS.clone());
    registry.register(
        "runtime_operations_errors",
        "Number of failed runtime operations",
        OPERATION_ERRORS.clone(),
    );
    registry.register(
        "runtime_operations_duration_seconds",
        "Duration of runtime operations",
        OPERATION_SECONDS.clone(),
    );
    registry.register(
        "run_podsandbox_duration_seconds",
        "Duration of pod sandbox creation",
        SANDBOX_SECONDS.clone(),
    );
    registry.register(
        "run_podsandbox_errors",
        "Number of failed pod sandbox creations",
        SANDBOX_ERRORS.clone(),
    );
    registry.register(
        "pod_worker_duration_seconds",
        "Duration of one pod sync",
        WORKER_SECONDS.clone(),
    );
    registry.register(
        "pod_start_duration_seconds",
        "Time from first seeing a pod until it runs",
        START_SECONDS.clone(),
    );
    registry.register(
        "pod_start_total_duration_seconds",
        "Time from a pod's creation until it runs",
        TOTAL_START_SECONDS.clone(),
    );
    registry.register(
        "image_pull_duration_seconds",
        "Duration of image pulls",
        PULL_SECONDS.clone(),
    );
    registry.register(
        "admission_rejections",
        "Number of pods rejected at admission",
        REJECTIONS.clone(),
    );
    registry.register(
        "credential_provider_plugin_duration",
        "Duration of credential provider calls",
        PROVIDER_SECONDS.clone(),
    );
    registry.register(
        "credential_provider_plugin_errors",
        "Number of credential provider errors",
        PROVIDER_ERRORS.clone(),
    );
    registry.register("evictions", "Number of pod evictions", EVICTIONS.clone());
    let help = "Number of requests to the PodResources API";
    registry.register("pod_resources_endpoint_requests", help, POD_RESOURCES_REQUESTS.clone());
    for (name, calls) in POD_RESOURCES_CALLS.iter() {
        registry.register(format!("pod_resources_endpoint_{name}"), help, calls.clone());
    }
}

/// Registers the metrics served at `/metrics/probes`.
pub fn register_probes(registry: &mut Registry) {
    registry.register("prober_probe", "Number of probes by result", PROBES.clone());
    registry.register(
        "prober_probe_duration_seconds",
        "Duration of successful probes",
        PROBE_SECONDS.clone(),
    );
}

/// Records the time until it is dropped.
pub struct Timer(Histogram, Instant);

impl Drop for Timer {
    fn drop(&mut self) {
        self.0.observe(self.1.elapsed().as_secs_f64());
    }
}

/// Times the `create`, `update` or `destroy` of a cgroup.
pub fn time_cgroup_operation(operation_type: &'static str) -> Timer {
    Timer(
        Histogram::clone(&CGROUP_SECONDS.get_or_create(&OperationLabels { operation_type })),
        Instant::now(),
    )
}

/// Times a listing of a CRI runtime's pods, and the interval until the next one.
pub fn time_relist() -> (Timer, Timer) {
    (Timer(RELIST_SECONDS.clone(), Instant::now()), Timer(RELIST_INTERVAL.clone(), Instant::now()))
}

/// Counts a failed renewal of the node's certificate.
pub fn count_renewal_failure() {
    RENEWAL_ERRORS.inc();
}

/// Records a runtime operation.
pub fn record_runtime_operation(operation_type: &'static str, failed: bool, duration: Duration) {
    let labels = OperationLabels { operation_type };
    OPERATIONS.get_or_create(&labels).inc();
    OPERATION_SECONDS.get_or_create(&labels).observe(duration.as_secs_f64());
    // The series starts at zero, so that `rate` includes the first error.
    OPERATION_ERRORS.get_or_create(&labels).inc_by(u64::from(failed));
}

/// Records an attempt to create a sandbox.
pub fn record_sandbox_run(runtime_handler: &str, failed: bool, duration: Duration) {
    let labels = HandlerLabels { runtime_handler: runtime_handler.to_owned() };
    SANDBOX_SECONDS.get_or_create(&labels).observe(duration.as_secs_f64());
    if failed {
        SANDBOX_ERRORS.get_or_create(&labels).inc();
    }
}

/// Records a pod sync. The type is `create` for the first, `update` after a change, and `sync`
/// otherwise.
pub fn record_pod_sync(operation_type: &'static str, duration: Duration) {
    WORKER_SECONDS
        .get_or_create(&OperationLabels { operation_type })
        .observe(duration.as_secs_f64());
}

/// Records a pod's startup latency, both since the kubelet first saw it and since its creation.
pub fn record_pod_start(since_seen: Duration, since_created: Duration) {
    START_SECONDS.observe(since_seen.as_secs_f64());
    TOTAL_START_SECONDS.observe(since_created.as_secs_f64());
}

/// Records an image pull.
pub fn record_image_pull(bytes: u64, duration: Duration) {
    const MEGABYTE: u64 = 1 << 20;
    let image_size_in_bytes = match bytes / MEGABYTE {
        0..10 => "0-10MB",
        10..100 => "10MB-100MB",
        100..500 => "100MB-500MB",
        500..1024 => "500MB-1GB",
        1024..5120 => "1GB-5GB",
        5120..10240 => "5GB-10GB",
        10240..20480 => "10GB-20GB",
        20480..30720 => "20GB-30GB",
        30720..40960 => "30GB-40GB",
        40960..61440 => "40GB-60GB",
        61440..102_400 => "60GB-100GB",
        _ => "GT100GB",
    };
    PULL_SECONDS
        .get_or_create(&ImageSizeLabels { image_size_in_bytes })
        .observe(duration.as_secs_f64());
}

/// Records a credential provider call.
pub fn record_credential_provider_call(plugin: &str, failed: bool, duration: Duration) {
    let labels = PluginLabels { plugin_name: plugin.to_owned() };
    PROVIDER_SECONDS.get_or_create(&labels).observe(duration.as_secs_f64());
    if failed {
        PROVIDER_ERRORS.get_or_create(&labels).inc();
    }
}

/// Counts an eviction caused by `signal`.
pub fn count_eviction(signal: &str) {
    EVICTIONS.get_or_create(&EvictionLabels { eviction_signal: signal.to_owned() }).inc();
}

/// Counts a pod rejected at admission.
pub fn count_admission_rejection(reason: &str) {
    REJECTIONS.get_or_create(&RejectionLabels { reason: reason.to_owned() }).inc();
}

/// Counts a request to the PodResources API.
pub fn count_pod_resources_request(call: &str, failed: bool) {
    let labels = ApiVersionLabels { server_api_version: "v1" };
    POD_RESOURCES_REQUESTS.get_or_create(&labels).inc();
    let failure = failed.then(|| format!("errors_{call}"));
    for name in [format!("requests_{call}")].into_iter().chain(failure) {
        if let Some(calls) = POD_RESOURCES_CALLS.get(&name) {
            calls.get_or_create(&labels).inc();
        }
    }
}

/// Records an attempt to mount a volume.
pub fn record_volume_mount(volume_plugin: &str, failed: bool, duration: Duration) {
    let labels = StorageErrorLabels {
        operation_name: "volume_mount",
        volume_plugin: volume_plugin.to_owned(),
    };
    STORAGE_ERRORS.get_or_create(&labels).inc_by(u64::from(failed));
    let status = if failed { "fail-unknown" } else { "success" };
    let volume_plugin = volume_plugin.to_owned();
    let labels = StorageOperationLabels {
        migrated: false,
        operation_name: "volume_mount",
        status,
        volume_plugin,
    };
    STORAGE_SECONDS.get_or_create(&labels).observe(duration.as_secs_f64());
}

/// Records a probe result.
pub fn record_probe(labels: &ProbeLabels, duration: Duration) {
    PROBES.get_or_create(labels).inc();
    // Kubernetes does not record the duration of failed probes.
    if labels.result == "successful" {
        PROBE_SECONDS
            .get_or_create(&ProbeDurationLabels::from_result_labels(labels))
            .observe(duration.as_secs_f64());
    }
}

/// Removes the probe metrics of a container that is gone.
pub fn remove_probe_metrics(labels: &ProbeLabels) {
    for probe_type in ["Liveness", "Readiness", "Startup"] {
        for result in ["successful", "failed"] {
            PROBES.remove(&ProbeLabels { probe_type, result, ..labels.clone() });
        }
        PROBE_SECONDS.remove(&ProbeDurationLabels::from_result_labels(&ProbeLabels {
            probe_type,
            ..labels.clone()
        }));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn successful_probes_are_timed_and_metrics_are_removed_with_the_container() {
        let mut registry = Registry::default();
        register_probes(&mut registry);
        let labels = ProbeLabels {
            container: "timed".to_owned(),
            namespace: "n".to_owned(),
            pod: "p".to_owned(),
            pod_uid: "u".to_owned(),
            probe_type: "Liveness",
            result: "successful",
        };
        record_probe(&labels, Duration::from_secs(1));
        record_probe(&ProbeLabels { result: "failed", ..labels.clone() }, Duration::from_secs(1));
        let sum = "prober_probe_duration_seconds_sum{probe_type=\"Liveness\",container=\"timed\",\
                   pod=\"p\",namespace=\"n\"} 1.0";
        let exposition = || kontiki_metrics::encode_registry(&registry).unwrap();
        assert!(exposition().contains(sum), "{}", exposition());
        remove_probe_metrics(&labels);
        assert!(!exposition().contains("timed"), "{}", exposition());
    }
}
