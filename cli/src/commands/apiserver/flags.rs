//! Every flag of kube-apiserver 1.36, with its support status.

use crate::flags::Kind::{Bool, Duration, Groups, List, Number, OneOf, Text};
use crate::flags::Support::{Honoured, Refused, Satisfied};
use crate::flags::{Flag, Table, flag};

/// kube-apiserver's flags, grouped by topic. Each can also be set as an environment variable or as
/// a key in the `--config` file.
pub static TABLE: Table = Table {
    groups: &[
        ("Storage", STORE),
        ("Serving", SERVING),
        ("Authentication", super::auth_flags::AUTHENTICATION),
        ("Authorization and admission", super::auth_flags::AUTHORIZATION),
        ("Nodes and Services", NODES),
        ("Aggregation and peers", SERVERS),
        ("Audit", super::audit_flags::AUDIT),
        ("Limits", LIMITS),
        ("Features, metrics and logs", FEATURES),
    ],
    former: |_| None,
    variables: "KONTIKI_",
    unknown: "unknown flag: --",
};

const POLLED: &str = "metrics do not poll the store";
const HEALTH: &str = "the store's health is monitored continuously";
/// Accepted values of `--tls-min-version`. The empty string selects the default.
const TLS_VERSIONS: &[&str] = &["VersionTLS10", "VersionTLS11", "VersionTLS12", "VersionTLS13", ""];
const SECURE_TLS: &str = "TLS 1.2 and 1.3 always use forward secrecy and authenticated ciphers";
const ONE_VERSION: &str = "only Kubernetes 1.36 is served, without version emulation";
const LOGGING: &str = "KONTIKI_LOG sets the log level, and logs go to standard error as text";
const METRICS: &str = "all metrics are always served";

const STORE: &[Flag] = &[
    flag("etcd-servers", List, "", Honoured, "Comma-separated URLs of the etcd members"),
    flag(
        "etcd-cafile",
        Text,
        "",
        Honoured,
        "Path to the CA bundle that verifies etcd; the system's CAs by default",
    ),
    flag("etcd-certfile", Text, "", Honoured, "Path to the client certificate presented to etcd"),
    flag("etcd-keyfile", Text, "", Honoured, "Path to the private key for --etcd-certfile"),
    flag(
        "etcd-prefix",
        Text,
        "/registry",
        Honoured,
        "Prefix of all object keys; the watch still covers the whole keyspace",
    ),
    flag(
        "etcd-servers-overrides",
        List,
        "",
        Refused("all objects are kept in one store"),
        "Per-resource etcd servers",
    ),
    flag(
        "etcd-compaction-interval",
        Duration,
        "5m0s",
        Honoured,
        "Interval between compaction requests; 0 disables them",
    ),
    flag(
        "etcd-count-metric-poll-period",
        Duration,
        "1m0s",
        Satisfied(POLLED),
        "Interval for polling object counts",
    ),
    flag(
        "etcd-db-metric-poll-interval",
        Duration,
        "30s",
        Satisfied(POLLED),
        "Interval for polling the database size",
    ),
    flag(
        "etcd-healthcheck-timeout",
        Duration,
        "2s",
        Satisfied(HEALTH),
        "Timeout of the etcd check in /livez",
    ),
    flag(
        "etcd-readycheck-timeout",
        Duration,
        "2s",
        Satisfied(HEALTH),
        "Timeout of the etcd check in /readyz",
    ),
    flag("storage-backend", Text, "etcd3", Refused("etcd3 is the only backend"), "Storage backend"),
    flag(
        "storage-media-type",
        Text,
        "application/vnd.kubernetes.protobuf",
        Satisfied("objects are written as JSON and read as JSON or protobuf"),
        "Media type of stored objects",
    ),
    flag(
        "encryption-provider-config",
        Text,
        "",
        Honoured,
        "Encryption at rest: path to an EncryptionConfiguration",
    ),
    flag(
        "encryption-provider-config-automatic-reload",
        Bool,
        "false",
        Honoured,
        "Reload the EncryptionConfiguration when it changes",
    ),
    flag(
        "watch-cache",
        Bool,
        "true",
        Refused("reads are always served from the watch cache"),
        "Enable the watch cache",
    ),
    flag(
        "watch-cache-sizes",
        List,
        "",
        Satisfied("caches grow with their contents"),
        "Per-resource watch cache sizes",
    ),
    flag(
        "default-watch-cache-size",
        Number,
        "100",
        Satisfied("caches grow with their contents"),
        "Default watch cache size",
    ),
    flag(
        "lease-reuse-duration-seconds",
        Number,
        "60",
        Satisfied("each Event has a lease"),
        "Time for which an etcd lease is reused, in seconds",
    ),
    flag(
        "delete-collection-workers",
        Number,
        "1",
        Satisfied("a collection is deleted at once"),
        "Number of workers for a DeleteCollection request",
    ),
    flag(
        "enable-garbage-collector",
        Bool,
        "true",
        Refused("deletion always waits for the garbage collector if the client requests it"),
        "Enable the garbage collector",
    ),
];

const SERVING: &[Flag] = &[
    flag("bind-address", Text, "0.0.0.0", Honoured, "IP address to listen on"),
    flag("secure-port", Number, "6443", Honoured, "Port to serve HTTPS on"),
    flag(
        "advertise-address",
        Text,
        "",
        Honoured,
        "IP address to advertise to the cluster; the default route's address by default",
    ),
    flag(
        "tls-cert-file",
        Text,
        "",
        Honoured,
        "Path to the serving certificate; if unset, one is generated in --cert-dir",
    ),
    flag("tls-private-key-file", Text, "", Honoured, "Path to the private key for --tls-cert-file"),
    flag(
        "cert-dir",
        Text,
        "/var/run/kubernetes",
        Honoured,
        "Directory for the generated self-signed certificate",
    ),
    flag(
        "tls-cipher-suites",
        List,
        "",
        Honoured,
        "TLS 1.2 cipher suites; suites other than ECDHE with AEAD are ignored",
    ),
    flag("tls-curve-preferences", List, "", Satisfied(SECURE_TLS), "Preferred key exchange curves"),
    flag(
        "tls-min-version",
        OneOf(TLS_VERSIONS),
        "VersionTLS12",
        Honoured,
        "Minimum TLS version; versions below 1.2 are never used",
    ),
    flag(
        "tls-sni-cert-key",
        Groups,
        "",
        Honoured,
        "Additional certificate and key selected by SNI: CERT,KEY or CERT,KEY:NAME,NAME",
    ),
    flag(
        "disable-http2-serving",
        Bool,
        "false",
        Refused("HTTP/2 is always served"),
        "Serve only HTTP/1.1",
    ),
    flag(
        "http2-max-streams-per-connection",
        Number,
        "0",
        Satisfied("the limit is 1000 per connection"),
        "Maximum streams per HTTP/2 connection",
    ),
    flag(
        "permit-port-sharing",
        Bool,
        "false",
        Refused("a port belongs to one process"),
        "Set SO_REUSEPORT on the listener",
    ),
    flag(
        "permit-address-sharing",
        Bool,
        "false",
        Satisfied("SO_REUSEADDR is always set"),
        "Set SO_REUSEADDR on the listener, to bind to addresses in TIME_WAIT",
    ),
    flag(
        "external-hostname",
        Text,
        "",
        Honoured,
        "Host name of this server in API discovery and OpenID discovery",
    ),
    flag(
        "cors-allowed-origins",
        List,
        "",
        Honoured,
        "Origins allowed by CORS, as regular expressions",
    ),
    flag(
        "strict-transport-security-directives",
        List,
        "",
        Honoured,
        "Directives of the HSTS header",
    ),
    flag(
        "goaway-chance",
        Text,
        "0",
        Honoured,
        "Fraction of requests answered with GOAWAY, which makes the client reconnect",
    ),
];

const NODES: &[Flag] = &[
    flag(
        "service-cluster-ip-range",
        Text,
        "10.0.0.0/24",
        Honoured,
        "CIDR for Service cluster IPs, or one per IP family",
    ),
    flag(
        "service-node-port-range",
        Text,
        "30000-32767",
        Honoured,
        "Port range for NodePort Services: FIRST-LAST or FIRST+OFFSET",
    ),
    flag(
        "kubernetes-service-node-port",
        Number,
        "0",
        Refused("the kubernetes Service has no node port"),
        "Node port of the kubernetes Service",
    ),
    flag(
        "kubelet-certificate-authority",
        Text,
        "",
        Honoured,
        "Path to the CA bundle that verifies kubelets; if unset, any certificate is accepted",
    ),
    flag(
        "kubelet-client-certificate",
        Text,
        "",
        Honoured,
        "Path to the client certificate presented to kubelets; required for pod logs",
    ),
    flag(
        "kubelet-client-key",
        Text,
        "",
        Honoured,
        "Path to the private key for --kubelet-client-certificate",
    ),
    flag(
        "kubelet-preferred-address-types",
        List,
        "InternalIP,ExternalIP,InternalDNS,ExternalDNS,Hostname",
        Honoured,
        "Node address types to use for kubelet connections, in order of preference",
    ),
    flag(
        "kubelet-timeout",
        Duration,
        "5s",
        Satisfied("the timeout is 5 seconds"),
        "Timeout for kubelet operations",
    ),
    flag("kubelet-port", Number, "10250", Satisfied("each Node reports its port"), "Kubelet port"),
    flag(
        "kubelet-read-only-port",
        Number,
        "10255",
        Satisfied("it is never used"),
        "Kubelet read-only port, without TLS",
    ),
    flag(
        "endpoint-reconciler-type",
        Text,
        "lease",
        Refused("the running API servers are always the endpoints"),
        "Endpoint reconciler of the kubernetes Service",
    ),
    flag(
        "apiserver-count",
        Number,
        "1",
        Satisfied("running API servers are counted automatically"),
        "Number of API servers",
    ),
];

const SERVERS: &[Flag] = &[
    flag(
        "proxy-client-cert-file",
        Text,
        "",
        Honoured,
        "Path to the client certificate presented to aggregated API servers",
    ),
    flag(
        "proxy-client-key-file",
        Text,
        "",
        Honoured,
        "Path to the private key for --proxy-client-cert-file",
    ),
    flag(
        "enable-aggregator-routing",
        Bool,
        "false",
        Satisfied("requests always go directly to endpoints"),
        "Route aggregated requests to endpoint IPs instead of the cluster IP",
    ),
    flag(
        "aggregator-reject-forwarding-redirect",
        Bool,
        "true",
        Refused("redirects are never forwarded"),
        "Reject redirects from aggregated API servers",
    ),
    flag(
        "egress-selector-config-file",
        Text,
        "",
        Refused("outgoing connections are always direct"),
        "Path to an EgressSelectorConfiguration",
    ),
    flag(
        "peer-ca-file",
        Text,
        "",
        Refused("API servers do not proxy requests to each other"),
        "Path to the CA bundle that verifies peer API servers",
    ),
    flag(
        "peer-advertise-ip",
        Text,
        "",
        Refused("API servers do not proxy requests to each other"),
        "IP address to advertise to peer API servers",
    ),
    flag(
        "peer-advertise-port",
        Text,
        "",
        Refused("API servers do not proxy requests to each other"),
        "Port to advertise to peer API servers",
    ),
    flag(
        "coordinated-leadership-lease-duration",
        Duration,
        "15s",
        Satisfied("leader election is not coordinated"),
        "Lease duration for coordinated leader election",
    ),
    flag(
        "coordinated-leadership-renew-deadline",
        Duration,
        "10s",
        Satisfied("leader election is not coordinated"),
        "Renew deadline for coordinated leader election",
    ),
    flag(
        "coordinated-leadership-retry-period",
        Duration,
        "2s",
        Satisfied("leader election is not coordinated"),
        "Retry period for coordinated leader election",
    ),
];

const LIMITS: &[Flag] = &[
    flag(
        "max-requests-inflight",
        Number,
        "400",
        Honoured,
        "Added to --max-mutating-requests-inflight to give the limit of concurrent requests",
    ),
    flag(
        "max-mutating-requests-inflight",
        Number,
        "200",
        Honoured,
        "Added to --max-requests-inflight to give the limit of concurrent requests",
    ),
    flag(
        "enable-priority-and-fairness",
        Bool,
        "true",
        Refused("requests are always queued by priority"),
        "Enable API Priority and Fairness",
    ),
    flag(
        "event-ttl",
        Duration,
        "1h0m0s",
        Honoured,
        "How long to retain Events; 0 retains them forever",
    ),
    flag("request-timeout", Duration, "1m0s", Honoured, "Timeout for requests other than watches"),
    flag(
        "min-request-timeout",
        Number,
        "1800",
        Honoured,
        "Minimum watch timeout, in seconds; a watch lasts up to twice as long",
    ),
    flag(
        "max-connection-bytes-per-sec",
        Number,
        "0",
        Refused("connections are not throttled"),
        "Bandwidth limit per connection, in bytes per second",
    ),
    flag(
        "livez-grace-period",
        Duration,
        "0s",
        Satisfied("/livez succeeds from the start"),
        "Startup grace period of /livez",
    ),
    flag(
        "storage-initialization-timeout",
        Duration,
        "1m0s",
        Satisfied("the server is ready once its caches have synced"),
        "Timeout for storage initialization",
    ),
    flag(
        "shutdown-delay-duration",
        Duration,
        "0s",
        Honoured,
        "How long to keep serving before shutdown while /readyz fails",
    ),
    flag(
        "shutdown-send-retry-after",
        Bool,
        "false",
        Refused("the listener closes first"),
        "Reject new requests with Retry-After during shutdown",
    ),
    flag(
        "shutdown-watch-termination-grace-period",
        Duration,
        "0s",
        Refused("watches end immediately and resume on another server"),
        "Grace period for draining watches at shutdown",
    ),
    flag(
        "send-retry-after-while-not-ready-once",
        Bool,
        "false",
        Refused("/readyz reports readiness"),
        "Reject requests with Retry-After until the server is first ready",
    ),
];

const FEATURES: &[Flag] = &[
    flag(
        "feature-gates",
        List,
        "",
        Refused("feature gates are fixed at the Kubernetes 1.36 defaults"),
        "Feature gates to enable or disable",
    ),
    flag(
        "runtime-config",
        List,
        "",
        Honoured,
        "APIs that must be served; only the Kubernetes 1.36 defaults are available",
    ),
    flag("emulated-version", List, "", Refused(ONE_VERSION), "Kubernetes version to emulate"),
    flag(
        "min-compatibility-version",
        List,
        "",
        Refused(ONE_VERSION),
        "Minimum version to stay compatible with",
    ),
    flag(
        "emulation-forward-compatible",
        Bool,
        "false",
        Refused(ONE_VERSION),
        "Also serve APIs newer than the emulated version",
    ),
    flag(
        "runtime-config-emulation-forward-compatible",
        Bool,
        "false",
        Refused(ONE_VERSION),
        "Let --runtime-config enable APIs newer than the emulated version",
    ),
    flag(
        "profiling",
        Bool,
        "true",
        Satisfied("there is no Go runtime to profile"),
        "Serve Go profiling data",
    ),
    flag(
        "contention-profiling",
        Bool,
        "false",
        Satisfied("there is no Go runtime to profile"),
        "Enable block profiling",
    ),
    flag(
        "debug-socket-path",
        Text,
        "",
        Satisfied("there is no Go runtime to profile"),
        "Unix socket for profiling data",
    ),
    flag(
        "tracing-config-file",
        Text,
        "",
        Refused("spans are not exported"),
        "Path to a TracingConfiguration",
    ),
    flag("enable-logs-handler", Bool, "false", Refused("log files are not served"), "Serve /logs"),
    flag("allow-metric-labels", List, "", Satisfied(METRICS), "Allowed values of metric labels"),
    flag(
        "allow-metric-labels-manifest",
        Text,
        "",
        Satisfied(METRICS),
        "Path to a file of allowed metric label values",
    ),
    flag("disabled-metrics", List, "", Satisfied(METRICS), "Metrics to disable"),
    flag(
        "show-hidden-metrics-for-version",
        Text,
        "",
        Satisfied(METRICS),
        "Previous version whose hidden metrics to show",
    ),
    flag("v", Number, "0", Satisfied(LOGGING), "Log verbosity"),
    flag("vmodule", List, "", Satisfied(LOGGING), "Log verbosity per source file"),
    flag("logging-format", Text, "text", Refused(LOGGING), "Log format"),
    flag(
        "log-flush-frequency",
        Duration,
        "5s",
        Satisfied("logs are not buffered"),
        "Interval between log flushes",
    ),
    flag(
        "log-text-split-stream",
        Bool,
        "false",
        Refused(LOGGING),
        "Write errors and info messages to separate streams (text format)",
    ),
    flag(
        "log-text-info-buffer-size",
        Text,
        "0",
        Satisfied("logs are not buffered"),
        "Size of the info log buffer (text format)",
    ),
    flag(
        "log-json-split-stream",
        Bool,
        "false",
        Refused(LOGGING),
        "Write errors and info messages to separate streams (JSON format)",
    ),
    flag(
        "log-json-info-buffer-size",
        Text,
        "0",
        Satisfied("logs are not buffered"),
        "Size of the info log buffer (JSON format)",
    ),
    flag("version", Bool, "false", Honoured, "Print the version and exit"),
    flag("help", Bool, "false", Honoured, "Print this help"),
];

/// The `--help` text: usage, and every flag with its support status.
pub fn help() -> String {
    let about = "Usage: kontiki apiserver --etcd-servers=URL,... [flags]\n\
                 \n\
                 Run a standalone API server backed by etcd. Every kube-apiserver flag is \
                 recognized. Each can also be set as an\n\
                 environment variable (KONTIKI_ETCD_SERVERS) or as a key in the YAML file given by \
                 --config.\n\
                 \n";
    format!("{about}{}", TABLE.help())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_have_unique_names_and_valid_defaults() {
        let mut names: Vec<_> = TABLE.flags().map(|flag| flag.name).collect();
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
        for flag in TABLE.flags() {
            assert!(crate::flags::is_valid(flag.kind, flag.default), "{}", flag.name);
        }
    }
}
