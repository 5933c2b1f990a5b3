//! The metrics that Kubernetes dashboards and alerts query, under their upstream names.

use anyhow::{Result, ensure};
use kontiki_chaos_tests::kubectl::Kubectl;

use super::Fixture;

/// Stable v1.36 metrics that every server exposes after serving for a while. Only the leader
/// updates scheduler and controller metrics.
const SERVER: [&str; 24] = [
    "apiserver_admission_controller_admission_duration_seconds",
    "apiserver_admission_step_admission_duration_seconds",
    "apiserver_current_inflight_requests",
    "apiserver_flowcontrol_current_executing_requests",
    "apiserver_flowcontrol_current_executing_seats",
    "apiserver_flowcontrol_dispatched_requests_total",
    "apiserver_flowcontrol_nominal_limit_seats",
    "apiserver_flowcontrol_request_wait_duration_seconds",
    "apiserver_longrunning_requests",
    "apiserver_request_duration_seconds",
    "apiserver_request_sli_duration_seconds",
    "apiserver_request_total",
    "apiserver_resource_objects",
    "apiserver_response_sizes",
    "apiserver_storage_events_received_total",
    "apiserver_storage_objects",
    "apiserver_storage_size_bytes",
    "etcd_server_has_leader",
    "kubernetes_build_info",
    "process_cpu_seconds_total",
    "process_resident_memory_bytes",
    "rest_client_request_duration_seconds",
    "rest_client_requests_total",
    "scheduler_pod_scheduling_attempts",
];

/// Metrics of a kubelet that has run pods.
const KUBELET: [&str; 21] = [
    "kubelet_certificate_manager_client_expiration_renew_errors",
    "kubelet_certificate_manager_client_ttl_seconds",
    "kubelet_certificate_manager_server_ttl_seconds",
    "kubelet_cgroup_manager_duration_seconds",
    "kubelet_node_name",
    "kubelet_pod_start_duration_seconds",
    "kubelet_pod_worker_duration_seconds",
    "kubelet_run_podsandbox_duration_seconds",
    "kubelet_running_containers",
    "kubelet_running_pods",
    "kubelet_runtime_operations_duration_seconds",
    "kubelet_runtime_operations_errors_total",
    "kubelet_runtime_operations_total",
    "kubelet_started_containers_total",
    "kubelet_started_pods_total",
    "kubernetes_build_info",
    "process_resident_memory_bytes",
    "rest_client_requests_total",
    "storage_operation_duration_seconds",
    "storage_operation_errors_total",
    "volume_manager_total_volumes",
];

/// cAdvisor metrics of the node's cgroups, present regardless of workload.
const CADVISOR: [&str; 12] = [
    "container_cpu_cfs_periods_total",
    "container_cpu_cfs_throttled_periods_total",
    "container_cpu_usage_seconds_total",
    "container_fs_limit_bytes",
    "container_fs_usage_bytes",
    "container_memory_cache",
    "container_memory_rss",
    "container_memory_swap",
    "container_memory_working_set_bytes",
    "container_threads",
    "machine_cpu_cores",
    "machine_memory_bytes",
];

const PROBED_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: measured}
spec:
  nodeName: agent-1
  terminationGracePeriodSeconds: 0
  containers:
  - name: web
    image: nginx:1.21
    resources: {requests: {cpu: 10m}, limits: {cpu: 1}}
    readinessProbe: {httpGet: {port: 80}, periodSeconds: 1}
"#;

pub fn metrics_have_kubernetes_names(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], PROBED_POD)?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/measured", "--timeout=120s"])?;
    for (path, names) in [
        ("/metrics", SERVER.as_slice()),
        ("/api/v1/nodes/agent-1/proxy/metrics", &KUBELET),
        ("/api/v1/nodes/agent-1/proxy/metrics/cadvisor", &CADVISOR),
        ("/api/v1/nodes/agent-1/proxy/metrics/probes", &["prober_probe_total"]),
        ("/metrics/resources", &["kube_pod_resource_request"]),
    ] {
        let metrics = kubectl.run(&["get", "--raw", path])?;
        let types: Vec<&str> = metrics
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next())
            .collect();
        let missing: Vec<_> = names.iter().filter(|name| !types.contains(name)).collect();
        ensure!(missing.is_empty(), "{path} lacks {missing:?}; it has {types:?}");
    }
    cadvisor_series_have_its_labels(&kubectl)?;
    let metrics = kubectl.run(&["get", "--raw", "/api/v1/nodes/agent-1/proxy/metrics/probes"])?;
    let probed = metrics.lines().find(|line| {
        line.starts_with("prober_probe_total{container=\"web\"") && line.contains("successful")
    });
    ensure!(probed.is_some(), "the probe metric is missing: {metrics}");
    // Monitoring scrapes the scheduler and controller manager on their own ports.
    let server = kubectl.run(&[
        "get",
        "endpoints",
        "kubernetes",
        "-o",
        "jsonpath={.subsets[0].addresses[0].ip}",
    ])?;
    let token = kubectl.run(&["create", "token", "default"])?;
    let authorization = format!("Authorization: Bearer {token}");
    let scrape = |port: u16, path: &str| {
        let url = format!("https://{server}:{port}{path}");
        kubectl.run(&["exec", "measured", "--", "curl", "-sk", "-H", &authorization, &url])
    };
    for port in [10257, 10259] {
        ensure!(scrape(port, "/healthz")? == "ok", "/healthz on port {port} did not return ok");
        ensure!(
            scrape(port, "/metrics")?.contains("Forbidden"),
            "the metrics on port {port} are readable without authorization"
        );
    }
    let reader = ["clusterrolebinding", "measuring"];
    let binding_flags = ["--clusterrole=system:monitoring", "--serviceaccount=default:default"];
    kubectl.run(&[&["create"], &reader[..], &binding_flags].concat())?;
    for (port, name) in [
        (10257, "cronjob_controller_job_creation_skew_duration_seconds"),
        (10259, "scheduler_pod_scheduling_attempts"),
    ] {
        let metrics = scrape(port, "/metrics")?;
        ensure!(metrics.contains(name), "port {port} does not expose the metric {name}: {metrics}");
    }
    kubectl.run(&[&["delete"], &reader[..]].concat())?;
    // Tools that ignore fields owned by system components rely on these field manager names.
    let managers = "jsonpath={.metadata.managedFields[*].manager}";
    let managers =
        kubectl.run(&["get", "node", "agent-1", "--show-managed-fields", "-o", managers])?;
    let has_manager = |name: &str| managers.split(' ').any(|manager| manager == name);
    ensure!(
        has_manager("kubelet") && has_manager("kube-controller-manager"),
        "unexpected field managers of the node: {managers}"
    );
    kubectl.run(&["delete", "pod", "measured"]).map(drop)
}

fn cadvisor_series_have_its_labels(kubectl: &Kubectl) -> Result<()> {
    let script =
        "cat /sys/fs/cgroup/io.stat /sys/fs/cgroup/blkio/*throttle.io_service_bytes || true";
    let counts_io = kubectl.run(&["exec", "measured", "--", "sh", "-c", script])?.contains(':');
    let metrics = kubectl
        .run(&["get", "--raw", "/api/v1/nodes/agent-1/proxy/metrics/cadvisor"])?
        .replace('"', "");
    let expected = [
        "container_cpu_usage_seconds_total{ container=web, cpu=total, \
         image=docker.io/library/nginx:1.21, pod=measured",
        "container_fs_usage_bytes{ container=web, device= pod=measured",
        "container_fs_limit_bytes{ id=/, device=",
        "container_memory_failures_total{ pod=measured scope=hierarchy",
        "container_memory_working_set_bytes{ id=/kubepods,",
        "container_spec_cpu_shares{ container=, id=/kubepods/burstable/pod image=, pod=measured",
        "container_network_receive_bytes_total{ container=, image=pause, interface=eth0, \
         pod=measured",
        "container_network_receive_bytes_total{ id=/, interface=",
        "machine_cpu_cores{ boot_id= machine_id= system_uuid=",
    ];
    let disk = counts_io
        .then_some("container_fs_writes_bytes_total{ container=web, device=/dev/ pod=measured");
    for parts in expected.into_iter().chain(disk) {
        ensure!(
            metrics.lines().any(|line| parts.split(' ').all(|part| line.contains(part))),
            "no series has {parts}: {metrics}"
        );
    }
    Ok(())
}
