//! Translates KubeletConfiguration patches and kubelet flags into fields of a node's
//! `kubelet.yaml`.

use std::path::Path;

use kontiki_kubelet::configuration::Configuration;
use serde_json::{Map, Value, json};

use super::{features, patches::KUBELET, registration, report::Report, yaml};
use crate::spec::{self, NodeExtras, Settings, host_path};

/// How a flag's value is converted to a KubeletConfiguration field.
#[derive(Clone, Copy)]
enum ValueFormat {
    Text,
    /// A number or a Boolean.
    Scalar,
    List,
    /// A map, from `KEY<separator>VALUE` items.
    Pairs(char),
}

/// A kubelet flag and the KubeletConfiguration field that it sets.
struct FlagMapping {
    flag: &'static str,
    field: &'static str,
    format: ValueFormat,
}

const fn mapping(flag: &'static str, field: &'static str, format: ValueFormat) -> FlagMapping {
    FlagMapping { flag, field, format }
}

const FLAGS: &[FlagMapping] = &[
    mapping("allowed-unsafe-sysctls", "allowedUnsafeSysctls", ValueFormat::List),
    mapping("cgroup-driver", "cgroupDriver", ValueFormat::Text),
    mapping("cgroup-root", "cgroupRoot", ValueFormat::Text),
    mapping("cgroups-per-qos", "cgroupsPerQOS", ValueFormat::Scalar),
    mapping("cluster-dns", "clusterDNS", ValueFormat::List),
    mapping("cluster-domain", "clusterDomain", ValueFormat::Text),
    mapping("container-log-max-files", "containerLogMaxFiles", ValueFormat::Scalar),
    mapping("container-log-max-size", "containerLogMaxSize", ValueFormat::Text),
    mapping("cpu-manager-policy", "cpuManagerPolicy", ValueFormat::Text),
    mapping("cpu-manager-policy-options", "cpuManagerPolicyOptions", ValueFormat::Pairs('=')),
    mapping("enforce-node-allocatable", "enforceNodeAllocatable", ValueFormat::List),
    mapping("event-burst", "eventBurst", ValueFormat::Scalar),
    mapping("event-qps", "eventRecordQPS", ValueFormat::Scalar),
    mapping("eviction-hard", "evictionHard", ValueFormat::Pairs('<')),
    mapping("eviction-max-pod-grace-period", "evictionMaxPodGracePeriod", ValueFormat::Scalar),
    mapping("eviction-minimum-reclaim", "evictionMinimumReclaim", ValueFormat::Pairs('=')),
    mapping(
        "eviction-pressure-transition-period",
        "evictionPressureTransitionPeriod",
        ValueFormat::Text,
    ),
    mapping("eviction-soft", "evictionSoft", ValueFormat::Pairs('<')),
    mapping("eviction-soft-grace-period", "evictionSoftGracePeriod", ValueFormat::Pairs('=')),
    mapping("fail-cgroupv1", "failCgroupV1", ValueFormat::Scalar),
    mapping("fail-swap-on", "failSwapOn", ValueFormat::Scalar),
    mapping("image-gc-high-threshold", "imageGCHighThresholdPercent", ValueFormat::Scalar),
    mapping("image-gc-low-threshold", "imageGCLowThresholdPercent", ValueFormat::Scalar),
    mapping("kube-api-burst", "kubeAPIBurst", ValueFormat::Scalar),
    mapping("kube-api-qps", "kubeAPIQPS", ValueFormat::Scalar),
    mapping("kube-reserved", "kubeReserved", ValueFormat::Pairs('=')),
    mapping("max-pods", "maxPods", ValueFormat::Scalar),
    mapping("memory-manager-policy", "memoryManagerPolicy", ValueFormat::Text),
    mapping("minimum-image-ttl-duration", "imageMinimumGCAge", ValueFormat::Text),
    mapping("node-status-update-frequency", "nodeStatusUpdateFrequency", ValueFormat::Text),
    mapping("pod-manifest-path", "staticPodPath", ValueFormat::Text),
    mapping("pod-max-pids", "podPidsLimit", ValueFormat::Scalar),
    mapping("protect-kernel-defaults", "protectKernelDefaults", ValueFormat::Scalar),
    mapping("read-only-port", "readOnlyPort", ValueFormat::Scalar),
    mapping("registry-burst", "registryBurst", ValueFormat::Scalar),
    mapping("registry-qps", "registryPullQPS", ValueFormat::Scalar),
    mapping("reserved-cpus", "reservedSystemCPUs", ValueFormat::Text),
    mapping("resolv-conf", "resolvConf", ValueFormat::Text),
    mapping("rotate-certificates", "rotateCertificates", ValueFormat::Scalar),
    mapping("rotate-server-certificates", "serverTLSBootstrap", ValueFormat::Scalar),
    mapping("runtime-request-timeout", "runtimeRequestTimeout", ValueFormat::Text),
    mapping("seccomp-default", "seccompDefault", ValueFormat::Scalar),
    mapping("serialize-image-pulls", "serializeImagePulls", ValueFormat::Scalar),
    mapping("sync-frequency", "syncFrequency", ValueFormat::Text),
    mapping("system-reserved", "systemReserved", ValueFormat::Pairs('=')),
    mapping("tls-cipher-suites", "tlsCipherSuites", ValueFormat::List),
    mapping("tls-min-version", "tlsMinVersion", ValueFormat::Text),
    mapping("topology-manager-policy", "topologyManagerPolicy", ValueFormat::Text),
    mapping("topology-manager-scope", "topologyManagerScope", ValueFormat::Text),
];

const FIXED_SETTINGS_REASON: &str =
    "the kubelet's logging, rate limits and polling intervals are fixed";

/// Sets the field of `configuration` that corresponds to a kubelet flag.
pub fn translate_flag(
    field: &str,
    flag: &str,
    value: &str,
    configuration: &mut Value,
    report: &mut Report,
) {
    let Some(mapping) = FLAGS.iter().find(|mapping| mapping.flag == flag) else {
        return match (flag, value) {
            ("authorization-mode", "Webhook")
            | ("authentication-token-webhook", "true")
            | ("anonymous-auth", "false") => {}
            ("authorization-mode", _) => report
                .ignore(field, "the kubelet always authorizes requests through the API server"),
            ("v" | "vmodule" | "logging-format" | "housekeeping-interval", _) => {
                report.ignore(field, FIXED_SETTINGS_REASON);
            }
            ("container-runtime-endpoint" | "pod-infra-container-image", _) => {
                report.ignore(field, "`kontiki up --runtime` chooses the runtime");
            }
            ("cloud-provider", _) => {
                report.reject(
                    field,
                    "remove it; LoadBalancer Services get an address without a cloud provider",
                );
            }
            _ => report.reject(
                field,
                "the kubelet has no such flag here; remove it, or use a KubeletConfiguration patch",
            ),
        };
    };
    let converted = match mapping.format {
        ValueFormat::Text => json!(value),
        ValueFormat::Scalar => {
            serde_json::from_str(&value.to_lowercase()).unwrap_or_else(|_| json!(value))
        }
        ValueFormat::List => yaml::split(value).collect(),
        ValueFormat::Pairs(separator) => {
            let Some(pairs) = yaml::split(value)
                .map(|pair| pair.split_once(separator))
                .collect::<Option<Vec<_>>>()
            else {
                return report.reject(
                    &format!("{field} {value}"),
                    format!("use KEY{separator}VALUE, separated by commas"),
                );
            };
            Value::Object(
                pairs
                    .into_iter()
                    .map(|(key, value)| (key.trim().to_owned(), json!(value.trim())))
                    .collect(),
            )
        }
    };
    json_patch::merge(configuration, &json!({ mapping.field: converted }));
}

/// Copies the fields of `configuration` into `extras`, and rejects any field that fails the
/// kubelet's validation.
pub fn translate(
    configuration: &Value,
    settings: &Settings,
    extras: &mut NodeExtras,
    report: &mut Report,
) {
    for (name, value) in report.fields(KUBELET, configuration) {
        let field = format!("{KUBELET} {name}");
        match name {
            "featureGates" => features::check_gates(&field, value, report),
            "registerWithTaints" => registration::add_taints(&field, value, extras, report),
            "clusterDomain" if *value != *settings.dns_domain => {
                report.reject(
                    &field,
                    "it must be the cluster's domain; set networking.dnsDomain in a \
                     ClusterConfiguration",
                );
            }
            "resolvConf" if host_path(&extras.mounts, Path::new(&yaml::text(value))).is_some() => {
                report.reject(
                    &field,
                    "the node's resolv.conf is generated; use networking.dnsSearch, or a pod's \
                     dnsConfig",
                );
            }
            "resolvConf" => {
                report.ignore(&field, "the node's resolv.conf is generated from the host's");
            }
            _ => match ignore_reason(name)
                .filter(|_| check(&Map::from_iter([(name.to_owned(), value.clone())])).is_err())
            {
                Some(reason) => report.ignore(&field, reason),
                None => drop(extras.kubelet.insert(name.to_owned(), value.clone())),
            },
        }
    }
    if let Err(error) = check(&extras.kubelet) {
        report.reject(KUBELET, format!("{error:#}; correct or remove the field"));
    }
}

/// For a field whose unsupported values are safe to ignore in a local cluster, returns the reason
/// to put in the note.
fn ignore_reason(name: &str) -> Option<&'static str> {
    match name {
        "eventBurst"
        | "eventRecordQPS"
        | "kubeAPIBurst"
        | "kubeAPIQPS"
        | "registryBurst"
        | "registryPullQPS"
        | "logging"
        | "syncFrequency"
        | "fileCheckFrequency"
        | "httpCheckFrequency"
        | "nodeStatusUpdateFrequency"
        | "nodeStatusReportFrequency"
        | "cpuManagerReconcilePeriod"
        | "volumeStatsAggPeriod"
        | "runtimeRequestTimeout" => Some(FIXED_SETTINGS_REASON),
        "cgroupRoot" | "kubeletCgroups" | "systemCgroups" => {
            Some("each node has a cgroup of its own")
        }
        "containerRuntimeEndpoint" | "imageServiceEndpoint" => {
            Some("`kontiki up --runtime` chooses the runtime")
        }
        "serverTLSBootstrap" => {
            Some("the kubelet's serving certificate is already signed by the cluster's CA")
        }
        _ => None,
    }
}

/// Validates the `kubelet.yaml` that a node with these overrides would get.
fn check(overrides: &Map<String, Value>) -> anyhow::Result<()> {
    Configuration::parse(&spec::kubelet::render(overrides, Path::new("/manifests"))?)?;
    Ok(())
}
