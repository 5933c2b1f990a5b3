//! Parses and validates a `KubeletConfiguration` file. Pure.
//!
//! Omitted fields get Kubernetes' defaults. A field that this kubelet does not implement is
//! rejected by name, unless its value matches the kubelet's fixed behaviour ([`fixed_fields`]), so
//! that no setting is silently ignored. All validation errors are reported together.
//!
//! <https://kubernetes.io/docs/reference/config-api/kubelet-config.v1beta1/>

mod fixed_fields;
mod gates;
mod images;
mod managers;

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, time::Duration};

use kontiki_api::quantity::Quantity;
use serde::{Deserialize, Serialize};

pub use self::fixed_fields::{fixed_values, parse_duration};
use crate::{
    allocatable::Reserved,
    cgroups::CgroupDriver,
    cpu_manager,
    eviction::{
        self, SoftThreshold,
        thresholds::{self, Signal, Thresholds},
    },
    images::{DEFAULT_PARALLEL_PULLS, gc, verification::Verification},
    log_rotation::Policy,
    pods::backoff,
    runtime::cri::Endpoint,
    shutdown::PriorityGracePeriod,
    topology_manager::{Config, numa::Amounts},
};

const API_VERSION: &str = "kubelet.config.k8s.io/v1beta1";
const KIND: &str = "KubeletConfiguration";

/// The kubelet's validated configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configuration {
    /// Container log rotation policy.
    pub log_rotation: Policy,
    /// Interval between log rotation checks.
    pub log_monitor_interval: Duration,
    /// Whether `/logs/` serves the node's log files.
    pub enable_system_log_handler: bool,
    /// Whether `/logs/` supports queries by service name.
    pub enable_system_log_query: bool,
    /// Whether containers without a seccomp profile use `RuntimeDefault`.
    pub seccomp_default: bool,
    /// The socket of a CRI runtime; `None` for the embedded runtime.
    pub runtime_endpoint: Option<Endpoint>,
    /// The cgroup driver to use if the CRI runtime does not report one.
    pub cgroup_driver: Option<CgroupDriver>,
    /// Directory of static pod manifests.
    pub static_pod_path: Option<PathBuf>,
    /// Maximum number of pods on the node.
    pub pods_max: u64,
    /// PID limit per pod.
    pub pod_pids_max: Option<i64>,
    /// CPU manager policy for exclusive CPUs.
    pub cpu_policy: cpu_manager::Policy,
    /// Topology manager policy for NUMA alignment.
    pub topology_manager: Config,
    /// Reserved memory by NUMA node; `None` unless the memory manager policy is `Static`.
    pub reserved_memory: Option<BTreeMap<u32, Amounts>>,
    /// Whether Burstable pods may use the machine's swap space.
    pub limited_swap: bool,
    /// `singleProcessOOMKill`: whether an OOM kill hits one process instead of the whole container.
    pub single_process_oom_kill: bool,
    /// `protectKernelDefaults`: whether to fail on unexpected kernel settings instead of changing
    /// them.
    pub protect_kernel_defaults: bool,
    /// `kubeReserved` and `systemReserved`.
    pub reserved: [Reserved; 2],
    /// Node-pressure eviction policy.
    pub eviction: eviction::Policy,
    /// Image garbage collection policy.
    pub image_gc: gc::Policy,
    /// Maximum number of parallel image pulls.
    pub max_parallel_image_pulls: usize,
    /// Selects the images for which a pod's pull credentials are verified.
    pub pull_verification: Verification,
    /// Maximum CrashLoopBackOff delay.
    pub max_container_restart_period: Duration,
    /// Unsafe sysctls that pods may set. A trailing `*` matches any suffix.
    pub unsafe_sysctls: Vec<String>,
    /// `clusterDNS`: nameservers that pods use instead of the built-in DNS server.
    pub dns_servers: Vec<IpAddr>,
    /// The cluster's DNS domain. Must match `--cluster-domain`.
    pub cluster_domain: Option<String>,
    /// The Node's `spec.providerID`, by which a cloud provider finds the machine.
    pub provider_id: Option<String>,
    /// Path of the node's `resolv.conf`.
    pub resolv_conf: Option<PathBuf>,
    /// CA for client certificates of the kubelet API.
    pub client_ca: Option<PathBuf>,
    /// Grace periods for graceful node shutdown, lowest priority first; empty if it is disabled.
    pub shutdown_periods: Vec<PriorityGracePeriod>,
}

impl Default for Configuration {
    fn default() -> Self {
        Self {
            log_rotation: Policy { bytes_max: Some(10 << 20), files_max: 5 },
            log_monitor_interval: Duration::from_secs(10),
            enable_system_log_handler: true,
            enable_system_log_query: false,
            seccomp_default: false,
            runtime_endpoint: None,
            cgroup_driver: None,
            static_pod_path: None,
            pods_max: 110,
            pod_pids_max: None,
            cpu_policy: cpu_manager::Policy::default(),
            topology_manager: Config::default(),
            reserved_memory: None,
            limited_swap: false,
            single_process_oom_kill: false,
            protect_kernel_defaults: false,
            reserved: Default::default(),
            eviction: eviction::Policy {
                hard: default_thresholds(),
                soft: BTreeMap::new(),
                minimum_reclaim: Thresholds::new(),
                max_pod_grace_period: Duration::ZERO,
                pressure_transition_period: Duration::from_secs(300),
            },
            image_gc: gc::Policy {
                high_threshold_percent: 85,
                low_threshold_percent: 80,
                age_min: Duration::from_secs(120),
                age_max: None,
            },
            max_parallel_image_pulls: DEFAULT_PARALLEL_PULLS,
            pull_verification: Verification::default(),
            max_container_restart_period: backoff::DEFAULT.max,
            unsafe_sysctls: Vec::new(),
            dns_servers: Vec::new(),
            cluster_domain: None,
            provider_id: None,
            resolv_conf: None,
            client_ca: None,
            shutdown_periods: Vec::new(),
        }
    }
}

/// An invalid KubeletConfiguration.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be parsed.
    #[error("cannot parse the KubeletConfiguration")]
    Format(#[source] kontiki_yaml::Error),
    /// One message for each invalid or unsupported value.
    #[error("{}", .0.join("; "))]
    Values(Vec<String>),
}

/// The KubeletConfiguration fields that this kubelet implements.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct File {
    api_version: Option<String>,
    kind: Option<String>,
    container_log_max_size: Option<String>,
    container_log_max_files: Option<i64>,
    container_log_monitor_interval: Option<String>,
    enable_system_log_handler: Option<bool>,
    enable_system_log_query: Option<bool>,
    seccomp_default: Option<bool>,
    container_runtime_endpoint: Option<String>,
    cgroup_driver: Option<String>,
    static_pod_path: Option<PathBuf>,
    max_pods: Option<u32>,
    pod_pids_limit: Option<i64>,
    kube_reserved: BTreeMap<String, String>,
    system_reserved: BTreeMap<String, String>,
    eviction_hard: Option<BTreeMap<String, String>>,
    merge_default_eviction_settings: bool,
    eviction_soft: BTreeMap<String, String>,
    eviction_soft_grace_period: BTreeMap<String, String>,
    eviction_max_pod_grace_period: u32,
    eviction_minimum_reclaim: BTreeMap<String, String>,
    eviction_pressure_transition_period: Option<String>,
    #[serde(rename = "imageGCHighThresholdPercent")]
    image_gc_high_threshold_percent: Option<u8>,
    #[serde(rename = "imageGCLowThresholdPercent")]
    image_gc_low_threshold_percent: Option<u8>,
    #[serde(rename = "imageMinimumGCAge")]
    image_minimum_gc_age: Option<String>,
    #[serde(rename = "imageMaximumGCAge")]
    image_maximum_gc_age: Option<String>,
    serialize_image_pulls: Option<bool>,
    max_parallel_image_pulls: Option<i64>,
    image_pull_credentials_verification_policy: Option<String>,
    preloaded_images_verification_allowlist: Vec<String>,
    shutdown_grace_period: Option<String>,
    shutdown_grace_period_critical_pods: Option<String>,
    shutdown_grace_period_by_pod_priority: Vec<ShutdownGracePeriodByPodPriority>,
    cpu_manager_policy: Option<String>,
    cpu_manager_policy_options: BTreeMap<String, String>,
    #[serde(rename = "reservedSystemCPUs")]
    reserved_system_cpus: Option<String>,
    topology_manager_policy: Option<String>,
    topology_manager_scope: Option<String>,
    topology_manager_policy_options: BTreeMap<String, String>,
    memory_manager_policy: Option<String>,
    reserved_memory: Vec<managers::ReservedMemory>,
    allowed_unsafe_sysctls: Vec<String>,
    crash_loop_back_off: CrashLoopBackOff,
    memory_swap: MemorySwap,
    #[serde(rename = "singleProcessOOMKill")]
    single_process_oom_kill: Option<bool>,
    protect_kernel_defaults: bool,
    #[serde(rename = "clusterDNS")]
    cluster_dns: Vec<IpAddr>,
    cluster_domain: Option<String>,
    #[serde(rename = "providerID")]
    provider_id: Option<String>,
    resolv_conf: Option<PathBuf>,
    authentication: Authentication,
    feature_gates: BTreeMap<String, bool>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct CrashLoopBackOff {
    max_container_restart_period: Option<String>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct MemorySwap {
    swap_behavior: Option<String>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct Authentication {
    x509: X509Authentication,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct X509Authentication {
    #[serde(rename = "clientCAFile")]
    client_ca_file: Option<PathBuf>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ShutdownGracePeriodByPodPriority {
    priority: i32,
    shutdown_grace_period_seconds: u64,
}

/// Collects errors so that they are reported together.
#[derive(Default)]
struct ValidationErrors(Vec<String>);

impl ValidationErrors {
    fn add(&mut self, field: &str, value: impl std::fmt::Debug, reason: &str) {
        self.0.push(format!("{field} {value:?}: {reason}"));
    }

    /// Parses a Go duration, such as `1m30s`.
    fn parse_duration(&mut self, field: &str, text: &str) -> Option<Duration> {
        let parsed = fixed_fields::parse_duration(text);
        if parsed.is_none() {
            self.add(field, text, "must be a duration with a unit, such as 30s");
        }
        parsed
    }

    /// Parses a duration for which zero means `default`, as for non-pointer fields in Go.
    fn parse_duration_or(
        &mut self,
        field: &str,
        text: Option<&String>,
        default: Duration,
    ) -> Duration {
        text.and_then(|text| self.parse_duration(field, text))
            .filter(|duration| !duration.is_zero())
            .unwrap_or(default)
    }
}

impl Configuration {
    /// Parses and validates a file's text. An empty file yields the defaults.
    pub fn parse(text: &str) -> Result<Self, Error> {
        Self::parse_with_seccomp_default(text, false)
    }

    /// Like [`Self::parse`], with the value of `seccompDefault` for a file that does not set it.
    pub fn parse_with_seccomp_default(text: &str, seccomp_default: bool) -> Result<Self, Error> {
        // An empty YAML document is null.
        let file: Option<File> =
            kontiki_yaml::from_slice_strict(text.as_bytes()).map_err(Error::Format)?;
        let mut errors = ValidationErrors::default();
        let configuration = Self { seccomp_default, ..Self::default() }
            .apply_file(file.unwrap_or_default(), &mut errors);
        let fields: Option<serde_norway::Mapping> =
            kontiki_yaml::from_slice(text.as_bytes()).map_err(Error::Format)?;
        let implemented = serde_norway::to_value(File::default())
            .map_err(|error| Error::Format(serde::de::Error::custom(error)))?;
        if let (Some(fields), Some(implemented)) = (fields, implemented.as_mapping()) {
            errors.0.extend(fixed_fields::unsupported_fields(&fields, implemented));
        }
        if errors.0.is_empty() { Ok(configuration) } else { Err(Error::Values(errors.0)) }
    }

    fn apply_file(mut self, file: File, errors: &mut ValidationErrors) -> Self {
        for (field, actual, supported) in
            [("apiVersion", &file.api_version, API_VERSION), ("kind", &file.kind, KIND)]
        {
            if let Some(actual) = actual.as_ref().filter(|actual| *actual != supported) {
                errors.add(field, actual, &format!("only {supported} is supported"));
            }
        }
        if let Some(size) = &file.container_log_max_size {
            match size.parse::<Quantity>() {
                // As in Kubernetes, a negative size disables the limit.
                Ok(size) => self.log_rotation.bytes_max = u64::try_from(size.value()).ok(),
                Err(_) => errors.add("containerLogMaxSize", size, "not a quantity"),
            }
        }
        if let Some(files) = file.container_log_max_files {
            match usize::try_from(files) {
                Ok(files) if files > 1 => self.log_rotation.files_max = files,
                _ => errors.add("containerLogMaxFiles", files, "must be greater than 1"),
            }
        }
        if let Some(period) = &file.container_log_monitor_interval {
            match errors.parse_duration("containerLogMonitorInterval", period) {
                Some(period) if period < Duration::from_secs(3) => {
                    errors.add("containerLogMonitorInterval", period, "must be at least 3 seconds");
                }
                Some(period) => self.log_monitor_interval = period,
                None => {}
            }
        }
        self.enable_system_log_handler =
            file.enable_system_log_handler.unwrap_or(self.enable_system_log_handler);
        self.enable_system_log_query =
            file.enable_system_log_query.unwrap_or(self.enable_system_log_query);
        self.seccomp_default = file.seccomp_default.unwrap_or(self.seccomp_default);
        self.static_pod_path =
            file.static_pod_path.clone().filter(|path| !path.as_os_str().is_empty());
        self.pods_max = file.max_pods.filter(|limit| *limit > 0).map_or(self.pods_max, u64::from);
        self.pod_pids_max = file.pod_pids_limit.filter(|limit| *limit > 0);
        self.reserved =
            [("kubeReserved", &file.kube_reserved), ("systemReserved", &file.system_reserved)]
                .map(|(field, values)| parse_reserved(field, values, errors));
        self.apply_runtime(&file, errors);
        self.apply_eviction(&file, errors);
        self.apply_resource_managers(&file, errors);
        self.single_process_oom_kill = file.single_process_oom_kill.unwrap_or_default();
        self.protect_kernel_defaults = file.protect_kernel_defaults;
        match file.memory_swap.swap_behavior.as_deref().unwrap_or_default() {
            "" | "NoSwap" => {}
            "LimitedSwap" => self.limited_swap = true,
            other => errors.add("memorySwap.swapBehavior", other, "must be NoSwap or LimitedSwap"),
        }
        self.apply_images(&file, errors);
        self.shutdown_periods = parse_shutdown_periods(&file, errors);
        if let Some(period) = &file.crash_loop_back_off.max_container_restart_period {
            let field = "crashLoopBackOff.maxContainerRestartPeriod";
            match errors.parse_duration(field, period) {
                Some(max_period)
                    if (Duration::from_secs(1)..=backoff::DEFAULT.max).contains(&max_period) =>
                {
                    self.max_container_restart_period = max_period;
                }
                Some(_) => errors.add(field, period, "must be between 1s and 300s"),
                None => {}
            }
        }
        for (gate, is_enabled) in &file.feature_gates {
            if let Some(reason) = gates::validation_error(gate, *is_enabled) {
                errors.add(&format!("featureGates[{gate}]"), is_enabled, reason);
            }
        }
        let is_set = |path: &PathBuf| !path.as_os_str().is_empty();
        self.unsafe_sysctls = file.allowed_unsafe_sysctls;
        self.dns_servers = file.cluster_dns;
        self.cluster_domain = file.cluster_domain.filter(|domain| !domain.is_empty());
        self.provider_id = file.provider_id.filter(|id| !id.is_empty());
        self.resolv_conf = file.resolv_conf.filter(is_set);
        self.client_ca = file.authentication.x509.client_ca_file.filter(is_set);
        self
    }

    fn apply_runtime(&mut self, file: &File, errors: &mut ValidationErrors) {
        if let Some(text) = file.container_runtime_endpoint.as_ref().filter(|text| !text.is_empty())
        {
            let parsed = text
                .parse::<Endpoint>()
                .map_err(|error| errors.add("containerRuntimeEndpoint", text, &error.to_string()));
            self.runtime_endpoint = parsed.ok();
        }
        match file.cgroup_driver.as_deref().unwrap_or_default() {
            "" => {}
            "cgroupfs" => self.cgroup_driver = Some(CgroupDriver::Cgroupfs),
            "systemd" => self.cgroup_driver = Some(CgroupDriver::Systemd),
            other => errors.add("cgroupDriver", other, "must be cgroupfs or systemd"),
        }
    }

    fn apply_eviction(&mut self, file: &File, errors: &mut ValidationErrors) {
        // As in Kubernetes, the file's thresholds replace all defaults unless
        // `mergeDefaultEvictionSettings` is set.
        if let Some(hard) = &file.eviction_hard {
            let defaults = if file.merge_default_eviction_settings {
                default_thresholds()
            } else {
                Thresholds::new()
            };
            self.eviction.hard = parse_thresholds("evictionHard", hard, defaults, errors);
        }
        self.eviction.soft = parse_soft_thresholds(file, errors);
        // Zero is invalid as a threshold, but is the default for minimum reclaim.
        let is_nonzero = |text: &str| !text.parse::<Quantity>().is_ok_and(Quantity::is_zero);
        let reclaim = file
            .eviction_minimum_reclaim
            .clone()
            .into_iter()
            .filter(|(_, text)| is_nonzero(text))
            .collect();
        self.eviction.minimum_reclaim =
            parse_thresholds("evictionMinimumReclaim", &reclaim, Thresholds::new(), errors);
        self.eviction.max_pod_grace_period =
            Duration::from_secs(file.eviction_max_pod_grace_period.into());
        let period = file.eviction_pressure_transition_period.as_ref();
        self.eviction.pressure_transition_period = errors.parse_duration_or(
            "evictionPressureTransitionPeriod",
            period,
            self.eviction.pressure_transition_period,
        );
    }
}

fn default_thresholds() -> Thresholds {
    let parse = |(name, text): &(&str, &str)| thresholds::parse(name, text).ok();
    thresholds::DEFAULTS
        .iter()
        .filter_map(parse)
        .filter_map(|(signal, threshold)| Some((signal, threshold?)))
        .collect()
}

/// Parses thresholds by eviction signal and merges them into `merged`.
fn parse_thresholds(
    field: &str,
    values: &BTreeMap<String, String>,
    mut merged: Thresholds,
    errors: &mut ValidationErrors,
) -> Thresholds {
    for (name, text) in values {
        match thresholds::parse(name, text) {
            Ok((signal, Some(threshold))) => drop(merged.insert(signal, threshold)),
            Ok((signal, None)) => drop(merged.remove(&signal)),
            Err(error) => errors.add(&format!("{field}[{name}]"), text, &error.to_string()),
        }
    }
    merged
}

fn parse_reserved(
    field: &str,
    values: &BTreeMap<String, String>,
    errors: &mut ValidationErrors,
) -> Reserved {
    let mut reserved = Reserved::default();
    for (resource, text) in values {
        if let Err(error) = reserved.add(resource, text) {
            errors.add(&format!("{field}[{resource}]"), text, &error.to_string());
        }
    }
    reserved
}

fn parse_soft_thresholds(
    file: &File,
    errors: &mut ValidationErrors,
) -> BTreeMap<Signal, SoftThreshold> {
    let mut soft = BTreeMap::new();
    for (signal, threshold) in
        parse_thresholds("evictionSoft", &file.eviction_soft, Thresholds::new(), errors)
    {
        let name = signal.name();
        match file.eviction_soft_grace_period.get(name) {
            Some(text) => {
                let grace =
                    errors.parse_duration(&format!("evictionSoftGracePeriod[{name}]"), text);
                soft.extend(grace.map(|grace_period| {
                    (signal, SoftThreshold { value: threshold, grace_period })
                }));
            }
            None => {
                let threshold_text = file.eviction_soft.get(name).map_or("", String::as_str);
                errors.add(
                    &format!("evictionSoft[{name}]"),
                    threshold_text,
                    "evictionSoftGracePeriod must also specify this signal",
                );
            }
        }
    }
    soft
}

fn parse_shutdown_periods(file: &File, errors: &mut ValidationErrors) -> Vec<PriorityGracePeriod> {
    let mut duration = |field, text: &Option<String>| {
        text.as_ref().and_then(|text| errors.parse_duration(field, text)).unwrap_or_default()
    };
    let total = duration("shutdownGracePeriod", &file.shutdown_grace_period);
    let critical =
        duration("shutdownGracePeriodCriticalPods", &file.shutdown_grace_period_critical_pods);
    if critical > total {
        errors.add(
            "shutdownGracePeriodCriticalPods",
            critical,
            "must be at most shutdownGracePeriod",
        );
    }
    let by_priority = &file.shutdown_grace_period_by_pod_priority;
    let is_set = !total.is_zero() || !critical.is_zero();
    if is_set && !by_priority.is_empty() {
        errors.add(
            "shutdownGracePeriodByPodPriority",
            by_priority.len(),
            "cannot be set along with shutdownGracePeriod",
        );
    }
    if by_priority.is_empty() {
        return crate::shutdown::periods(total, critical);
    }
    let period = |entry: &ShutdownGracePeriodByPodPriority| PriorityGracePeriod {
        priority: entry.priority,
        grace: Duration::from_secs(entry.shutdown_grace_period_seconds),
    };
    let mut periods: Vec<PriorityGracePeriod> = by_priority.iter().map(period).collect();
    periods.sort_by_key(|period| period.priority);
    periods
}

#[cfg(test)]
mod tests;
