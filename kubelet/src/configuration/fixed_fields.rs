//! `KubeletConfiguration` fields whose behaviour is fixed in this kubelet. Pure.
//!
//! A file written by kubeadm or by a running kubelet lists every field, most with their defaults.
//! Such a file is accepted: a field that this kubelet does not implement may be empty or have the
//! value that matches its behaviour. Any other value is rejected with the field's name.

use std::time::Duration;

use jiff::SignedDuration;
use serde_norway::{Mapping, Value};

/// Field paths and their accepted values. Error messages name the first value.
const FIXED_FIELDS: &[(&str, &[&str])] = &[
    ("address", &["0.0.0.0"]),
    ("authentication.anonymous.enabled", &["false"]),
    ("authentication.webhook.cacheTTL", &["2m0s"]),
    ("authentication.webhook.enabled", &["true"]),
    ("authorization.mode", &["Webhook"]),
    ("authorization.webhook.cacheAuthorizedTTL", &["5m0s"]),
    ("authorization.webhook.cacheUnauthorizedTTL", &["30s"]),
    ("cgroupRoot", &["/"]),
    ("cgroupsPerQOS", &["true"]),
    ("configMapAndSecretChangeDetectionStrategy", &["Watch"]),
    ("containerLogMaxWorkers", &["1"]),
    ("contentType", &["application/vnd.kubernetes.protobuf"]),
    ("cpuCFSQuota", &["true"]),
    ("cpuCFSQuotaPeriod", &["100ms"]),
    ("cpuManagerReconcilePeriod", &["10s"]),
    ("enableContentionProfiling", &["false"]),
    ("enableControllerAttachDetach", &["true"]),
    ("enableDebugFlagsHandler", &["true"]),
    ("enableDebuggingHandlers", &["true"]),
    ("enableProfilingHandler", &["true"]),
    ("enableServer", &["true"]),
    ("enforceNodeAllocatable", &["pods"]),
    ("eventBurst", &["100", "0"]),
    ("eventRecordQPS", &["50"]),
    // Both cgroup versions are supported.
    ("failCgroupV1", &["false", "true"]),
    ("failSwapOn", &["false"]),
    ("fileCheckFrequency", &["20s"]),
    ("hairpinMode", &["promiscuous-bridge", "hairpin-veth"]),
    ("healthzBindAddress", &["127.0.0.1"]),
    ("healthzPort", &["10248"]),
    ("httpCheckFrequency", &["20s"]),
    ("imageServiceEndpoint", &[]),
    ("iptablesDropBit", &["15"]),
    ("iptablesMasqueradeBit", &["14"]),
    ("kernelMemcgNotification", &["false"]),
    ("kubeAPIBurst", &["100", "0"]),
    ("kubeAPIQPS", &["50"]),
    ("kubeReservedCgroup", &[]),
    ("kubeletCgroups", &[]),
    ("localStorageCapacityIsolation", &["true"]),
    ("logging.flushFrequency", &["5s", "0", "5000000000"]),
    ("logging.format", &["text"]),
    ("logging.options.json.infoBufferSize", &["0"]),
    ("logging.options.json.splitStream", &["false"]),
    ("logging.options.text.infoBufferSize", &["0"]),
    ("logging.options.text.splitStream", &["false"]),
    ("logging.verbosity", &["0"]),
    ("logging.vmodule", &[]),
    ("makeIPTablesUtilChains", &["true"]),
    ("maxOpenFiles", &["1000000", "0"]),
    ("memoryReservationPolicy", &["None"]),
    ("memoryThrottlingFactor", &["0.9"]),
    ("nodeLeaseDurationSeconds", &["40", "0"]),
    ("nodeStatusMaxImages", &["50"]),
    ("nodeStatusReportFrequency", &["5m0s"]),
    ("nodeStatusUpdateFrequency", &["10s"]),
    ("oomScoreAdj", &["-999"]),
    ("podCIDR", &[]),
    ("podsPerCore", &["0"]),
    ("port", &["10250", "0"]),
    ("qosReserved", &[]),
    ("readOnlyPort", &["0"]),
    ("registerNode", &["true"]),
    ("registerWithTaints", &[]),
    ("registryBurst", &["10", "0"]),
    ("registryPullQPS", &["5"]),
    // kubeadm always sets this field. It has no effect: renewal depends on how the node obtained
    // its certificate.
    ("rotateCertificates", &["false", "true"]),
    ("runOnce", &["false"]),
    ("runtimeRequestTimeout", &["2m0s"]),
    ("serverTLSBootstrap", &["false"]),
    ("showHiddenMetricsForVersion", &[]),
    ("staticPodURL", &[]),
    ("staticPodURLHeader", &[]),
    ("streamingConnectionIdleTimeout", &["4h0m0s"]),
    ("syncFrequency", &["1m0s"]),
    ("systemCgroups", &[]),
    ("systemReservedCgroup", &[]),
    ("tlsCertFile", &[]),
    ("tlsCipherSuites", &[]),
    ("tlsCurvePreferences", &[]),
    ("tlsMinVersion", &["VersionTLS12"]),
    ("tlsPrivateKeyFile", &[]),
    ("tracing", &[]),
    ("userNamespaces.idsPerPod", &["65536"]),
    ("volumePluginDir", &["/usr/libexec/kubernetes/kubelet-plugins/volume/exec/"]),
    ("volumeStatsAggPeriod", &["1m0s"]),
];
/// Any value is accepted: the kubelet uses only AEAD ciphers with forward secrecy, which such lists
/// are meant to enforce.
const CIPHER_SUITES_FIELD: &str = "tlsCipherSuites";
/// The fixed fields whose value is a list.
const LIST_FIELDS: [&str; 1] = ["enforceNodeAllocatable"];

/// The fixed fields with their values, as a running kubelet reports them. Fields without a value
/// are omitted.
pub fn fixed_values() -> serde_json::Map<String, serde_json::Value> {
    let mut fields = serde_json::json!({});
    for (path, values) in FIXED_FIELDS {
        let value =
            values.first().and_then(|text| serde_norway::from_str::<serde_json::Value>(text).ok());
        let Some(value) = value else { continue };
        let slot = path.split('.').fold(&mut fields, |slot, name| &mut slot[name]);
        *slot = if LIST_FIELDS.contains(path) { serde_json::json!([value]) } else { value };
    }
    fields.as_object_mut().map(std::mem::take).unwrap_or_default()
}

/// Returns an error message for each unknown field or unsupported value. `implemented` are the
/// fields that are parsed elsewhere.
pub fn unsupported_fields(file: &Mapping, implemented: &Mapping) -> Vec<String> {
    let mut errors = Vec::new();
    check_fields("", file, Some(implemented), &mut errors);
    errors
}

fn check_fields(
    prefix: &str,
    fields: &Mapping,
    implemented: Option<&Mapping>,
    errors: &mut Vec<String>,
) {
    for (name, value) in fields {
        let path = format!("{prefix}{}", format_value(name));
        let implemented_field = implemented.and_then(|implemented| implemented.get(name));
        let is_section = implemented_field
            .and_then(Value::as_mapping)
            .is_some_and(|implemented_field| !implemented_field.is_empty())
            || FIXED_FIELDS.iter().any(|(fixed_path, _)| {
                fixed_path.strip_prefix(path.as_str()).is_some_and(|rest| rest.starts_with('.'))
            });
        let reason = match (value, FIXED_FIELDS.iter().find(|(fixed_path, _)| *fixed_path == path))
        {
            (Value::Mapping(fields), _) if is_section => {
                check_fields(
                    &format!("{path}."),
                    fields,
                    implemented_field.and_then(Value::as_mapping),
                    errors,
                );
                continue;
            }
            (Value::Null, _) if is_section => continue,
            _ if implemented_field.is_some() || path == CIPHER_SUITES_FIELD => continue,
            (_, Some((_, accepted)))
                if is_unset(value)
                    || accepted.iter().any(|accepted| matches_accepted(value, accepted)) =>
            {
                continue;
            }
            (_, Some((_, [supported, ..]))) => format!("this kubelet supports only {supported}"),
            (_, Some(_)) => "this kubelet does not support this field".to_owned(),
            (_, None) => "unknown field".to_owned(),
        };
        errors.push(format!("{path} {:?}: {reason}", format_value(value)));
    }
}

fn format_value(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Sequence(values) => values.iter().map(format_value).collect::<Vec<_>>().join(","),
        other => serde_norway::to_string(other).unwrap_or_default().trim_end().to_owned(),
    }
}

/// Whether a value is unset. Go's `omitempty` does not omit structs, so a zero duration means the
/// default, as an empty string does.
fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty() || parse_duration(text) == Some(Duration::ZERO),
        Value::Sequence(values) => values.is_empty(),
        Value::Mapping(fields) => fields.is_empty(),
        _ => false,
    }
}

fn matches_accepted(value: &Value, accepted: &str) -> bool {
    let text = format_value(value);
    text == accepted
        || parse_duration(&text).is_some_and(|duration| parse_duration(accepted) == Some(duration))
}

/// Parses a Go duration, such as `1m30s`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    text.parse::<SignedDuration>().ok().and_then(|duration| Duration::try_from(duration).ok())
}
