//! Translates KubeletConfiguration patches and kubelet flags into fields of a node's
//! `kubelet.yaml`.

use std::path::Path;

use kontiki_kubelet::configuration::Configuration;
use serde_json::{Map, Value, json};

use super::{features, patches::KUBELET, registration, report::Report, yaml};
use crate::spec::{self, Extras, Settings, host_path};

/// How a flag's value is converted to a KubeletConfiguration field.
#[derive(Clone, Copy)]
enum Form {
    Text,
    /// A number or a Boolean.
    Scalar,
    List,
    /// A map, from `KEY<separator>VALUE` items.
    Pairs(char),
}

/// Flags and the KubeletConfiguration fields that they set.
const FLAGS: &[(&str, &str, Form)] = &[
    ("allowed-unsafe-sysctls", "allowedUnsafeSysctls", Form::List),
    ("cgroup-driver", "cgroupDriver", Form::Text),
    ("cgroup-root", "cgroupRoot", Form::Text),
    ("cgroups-per-qos", "cgroupsPerQOS", Form::Scalar),
    ("cluster-dns", "clusterDNS", Form::List),
    ("cluster-domain", "clusterDomain", Form::Text),
    ("container-log-max-files", "containerLogMaxFiles", Form::Scalar),
    ("container-log-max-size", "containerLogMaxSize", Form::Text),
    ("cpu-manager-policy", "cpuManagerPolicy", Form::Text),
    ("cpu-manager-policy-options", "cpuManagerPolicyOptions", Form::Pairs('=')),
    ("enforce-node-allocatable", "enforceNodeAllocatable", Form::List),
    ("event-burst", "eventBurst", Form::Scalar),
    ("event-qps", "eventRecordQPS", Form::Scalar),
    ("eviction-hard", "evictionHard", Form::Pairs('<')),
    ("eviction-max-pod-grace-period", "evictionMaxPodGracePeriod", Form::Scalar),
    ("eviction-minimum-reclaim", "evictionMinimumReclaim", Form::Pairs('=')),
    ("eviction-pressure-transition-period", "evictionPressureTransitionPeriod", Form::Text),
    ("eviction-soft", "evictionSoft", Form::Pairs('<')),
    ("eviction-soft-grace-period", "evictionSoftGracePeriod", Form::Pairs('=')),
    ("fail-cgroupv1", "failCgroupV1", Form::Scalar),
    ("fail-swap-on", "failSwapOn", Form::Scalar),
    ("image-gc-high-threshold", "imageGCHighThresholdPercent", Form::Scalar),
    ("image-gc-low-threshold", "imageGCLowThresholdPercent", Form::Scalar),
    ("kube-api-burst", "kubeAPIBurst", Form::Scalar),
    ("kube-api-qps", "kubeAPIQPS", Form::Scalar),
    ("kube-reserved", "kubeReserved", Form::Pairs('=')),
    ("max-pods", "maxPods", Form::Scalar),
    ("memory-manager-policy", "memoryManagerPolicy", Form::Text),
    ("minimum-image-ttl-duration", "imageMinimumGCAge", Form::Text),
    ("node-status-update-frequency", "nodeStatusUpdateFrequency", Form::Text),
    ("pod-manifest-path", "staticPodPath", Form::Text),
    ("pod-max-pids", "podPidsLimit", Form::Scalar),
    ("protect-kernel-defaults", "protectKernelDefaults", Form::Scalar),
    ("read-only-port", "readOnlyPort", Form::Scalar),
    ("registry-burst", "registryBurst", Form::Scalar),
    ("registry-qps", "registryPullQPS", Form::Scalar),
    ("reserved-cpus", "reservedSystemCPUs", Form::Text),
    ("resolv-conf", "resolvConf", Form::Text),
    ("rotate-certificates", "rotateCertificates", Form::Scalar),
    ("rotate-server-certificates", "serverTLSBootstrap", Form::Scalar),
    ("runtime-request-timeout", "runtimeRequestTimeout", Form::Text),
    ("seccomp-default", "seccompDefault", Form::Scalar),
    ("serialize-image-pulls", "serializeImagePulls", Form::Scalar),
    ("sync-frequency", "syncFrequency", Form::Text),
    ("system-reserved", "systemReserved", Form::Pairs('=')),
    ("tls-cipher-suites", "tlsCipherSuites", Form::List),
    ("tls-min-version", "tlsMinVersion", Form::Text),
    ("topology-manager-policy", "topologyManagerPolicy", Form::Text),
    ("topology-manager-scope", "topologyManagerScope", Form::Text),
];

const FIXED: &str = "the kubelet's logging, rate limits and polling intervals are fixed";

/// Sets the field of `configuration` that corresponds to a kubelet flag.
pub fn flag(field: &str, flag: &str, value: &str, configuration: &mut Value, report: &mut Report) {
    let Some((_, name, form)) = FLAGS.iter().find(|(known, ..)| *known == flag) else {
        return match (flag, value) {
            ("authorization-mode", "Webhook")
            | ("authentication-token-webhook", "true")
            | ("anonymous-auth", "false") => {}
            ("authorization-mode", _) => report
                .no_effect(field, "the kubelet always authorizes requests through the API server"),
            ("v" | "vmodule" | "logging-format" | "housekeeping-interval", _) => {
                report.no_effect(field, FIXED)
            }
            ("container-runtime-endpoint" | "pod-infra-container-image", _) => {
                report.no_effect(field, "`kontiki up --runtime` chooses the runtime");
            }
            ("cloud-provider", _) => {
                report.refuse(
                    field,
                    "remove it; LoadBalancer Services get an address without a cloud provider",
                );
            }
            _ => report.refuse(
                field,
                "the kubelet has no such flag here; remove it, or use a KubeletConfiguration patch",
            ),
        };
    };
    let converted = match *form {
        Form::Text => json!(value),
        Form::Scalar => {
            serde_json::from_str(&value.to_lowercase()).unwrap_or_else(|_| json!(value))
        }
        Form::List => yaml::split(value).collect(),
        Form::Pairs(separator) => {
            let Some(pairs) = yaml::split(value)
                .map(|pair| pair.split_once(separator))
                .collect::<Option<Vec<_>>>()
            else {
                return report.refuse(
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
    json_patch::merge(configuration, &json!({ *name: converted }));
}

/// Copies the fields of `configuration` into `extras`, and rejects any field that fails the
/// kubelet's validation.
pub fn translate(
    configuration: &Value,
    settings: &Settings,
    extras: &mut Extras,
    report: &mut Report,
) {
    for (name, value) in report.fields(KUBELET, configuration) {
        let field = format!("{KUBELET} {name}");
        match name {
            "featureGates" => features::gates(&field, value, report),
            "registerWithTaints" => registration::add_taints(&field, value, extras, report),
            "clusterDomain" if *value != *settings.dns_domain => {
                report.refuse(
                    &field,
                    "it must be the cluster's domain; set networking.dnsDomain in a \
                     ClusterConfiguration",
                );
            }
            "resolvConf" if host_path(&extras.mounts, Path::new(&yaml::text(value))).is_some() => {
                report.refuse(
                    &field,
                    "the node's resolv.conf is generated; use networking.dnsSearch, or a pod's \
                     dnsConfig",
                );
            }
            "resolvConf" => {
                report.no_effect(&field, "the node's resolv.conf is generated from the host's")
            }
            _ => match without_effect(name)
                .filter(|_| check(&Map::from_iter([(name.to_owned(), value.clone())])).is_err())
            {
                Some(reason) => report.no_effect(&field, reason),
                None => drop(extras.kubelet.insert(name.to_owned(), value.clone())),
            },
        }
    }
    if let Err(error) = check(&extras.kubelet) {
        report.refuse(KUBELET, format!("{error:#}; correct or remove the field"));
    }
}

/// For a field whose unsupported values are safe to ignore in a local cluster, returns the reason
/// to put in the note.
fn without_effect(name: &str) -> Option<&'static str> {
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
        | "runtimeRequestTimeout" => Some(FIXED),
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
