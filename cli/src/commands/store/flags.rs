//! Every flag of etcd, with its support status.
//!
//! This table drives argument parsing, environment variables, the keys of the configuration file
//! and `--help`.

use crate::flags::Kind::{Bool, Duration, Number, OneOf, Text};
use crate::flags::Support::{Honoured, Refused, Satisfied};
use crate::flags::{Flag, Table, flag};

const STATE: &str = "the state is not kept in bbolt";
const DISCOVERY: &str =
    "only v3 discovery is supported: use --discovery-token and --discovery-endpoints";
const PASSWORD: &str =
    "members authenticate to the discovery service with certificates, not passwords";
const RETRIED: &str = "requests to the discovery service are retried until they succeed";
const TRACING: &str = "spans are not exported";
const V2_PHASES: &[&str] = &["write-only", "write-only-skip-check", "write-only-drop-data", "gone"];
const APPLIED: &str = "log entries are applied in batches";

/// etcd's flags.
pub static TABLE: Table = Table {
    groups: &[("", FLAGS)],
    former: resolve_deprecated,
    variables: "ETCD_",
    unknown: "flag provided but not defined: -",
};

/// In the order of etcd's help.
const FLAGS: &[Flag] = &[
    flag("name", Text, "default", Honoured, "Human-readable name for this member"),
    flag("data-dir", Text, "", Honoured, "Path to the data directory; NAME.etcd by default"),
    flag("wal-dir", Text, "", Honoured, "Path to a dedicated directory for the write-ahead log"),
    flag(
        "snapshot-count",
        Number,
        "10000",
        Honoured,
        "Number of log entries after which the state is flushed and the log can be truncated",
    ),
    flag(
        "snapshot-catchup-entries",
        Number,
        "5000",
        Honoured,
        "Number of log entries retained for slow followers",
    ),
    flag("heartbeat-interval", Number, "100", Honoured, "Heartbeat interval, in milliseconds"),
    flag(
        "election-timeout",
        Number,
        "1000",
        Honoured,
        "Time within which a failed leader is replaced, in milliseconds",
    ),
    flag(
        "initial-election-tick-advance",
        Bool,
        "true",
        Satisfied("the first election starts without delay"),
        "Shorten the timeout of the first election",
    ),
    flag(
        "listen-peer-urls",
        Text,
        "http://localhost:2380",
        Honoured,
        "URLs to listen on for peer traffic",
    ),
    flag(
        "listen-client-urls",
        Text,
        "http://localhost:2379",
        Honoured,
        "URLs to listen on for client gRPC and HTTP traffic",
    ),
    flag(
        "listen-client-http-urls",
        Text,
        "",
        Honoured,
        "URLs to listen on for client HTTP traffic only; --listen-client-urls then serves gRPC \
         only",
    ),
    flag(
        "max-snapshots",
        Number,
        "5",
        Satisfied("snapshots are created on demand and not retained"),
        "Maximum number of snapshot files to retain",
    ),
    flag(
        "max-wals",
        Number,
        "5",
        Honoured,
        "Maximum number of files retained in the WAL copy for etcd's tools; 0 is unlimited. The \
         Raft log is not affected",
    ),
    flag(
        "quota-backend-bytes",
        Number,
        "0",
        Honoured,
        "Size of keys and values, in bytes, above which writes are rejected; 0 means 2 GiB, \
         negative disables the quota",
    ),
    flag("backend-bbolt-freelist-type", Text, "map", Satisfied(STATE), "Type of bbolt's freelist"),
    flag(
        "backend-batch-interval",
        Duration,
        "0s",
        Satisfied(APPLIED),
        "Maximum time before a backend commit",
    ),
    flag(
        "backend-batch-limit",
        Number,
        "0",
        Satisfied(APPLIED),
        "Maximum operations before a backend commit",
    ),
    flag("max-txn-ops", Number, "128", Honoured, "Maximum number of operations in a transaction"),
    flag(
        "max-request-bytes",
        Number,
        "1572864",
        Honoured,
        "Maximum size of a client request, in bytes",
    ),
    flag(
        "max-concurrent-streams",
        Number,
        "4294967295",
        Honoured,
        "Maximum concurrent streams per client connection",
    ),
    flag(
        "grpc-keepalive-min-time",
        Duration,
        "5s",
        Satisfied("clients are never disconnected for pinging too often"),
        "Minimum interval between client pings",
    ),
    flag(
        "grpc-keepalive-interval",
        Duration,
        "2h0m0s",
        Honoured,
        "Idle time after which a client is pinged; 0 disables pings",
    ),
    flag(
        "grpc-keepalive-timeout",
        Duration,
        "20s",
        Honoured,
        "Timeout for a client's response to a ping",
    ),
    flag(
        "socket-reuse-port",
        Bool,
        "false",
        Refused("a port belongs to one process"),
        "Set SO_REUSEPORT on listeners",
    ),
    flag(
        "socket-reuse-address",
        Bool,
        "false",
        Satisfied("SO_REUSEADDR is always set"),
        "Set SO_REUSEADDR on listeners, to bind to addresses in TIME_WAIT",
    ),
    flag(
        "raft-read-timeout",
        Duration,
        "5s",
        Satisfied("connections between peers are pinged every second"),
        "Read timeout of connections between peers",
    ),
    flag(
        "raft-write-timeout",
        Duration,
        "5s",
        Satisfied("connections between peers are pinged every second"),
        "Write timeout of connections between peers",
    ),
    flag(
        "initial-advertise-peer-urls",
        Text,
        "http://localhost:2380",
        Honoured,
        "This member's peer URLs to advertise to the rest of the cluster",
    ),
    flag(
        "initial-cluster",
        Text,
        "",
        Honoured,
        "Initial members for bootstrapping a cluster: NAME=URL,...",
    ),
    flag(
        "initial-cluster-state",
        Text,
        "new",
        Honoured,
        "new to bootstrap a cluster, or existing to join one",
    ),
    flag(
        "initial-cluster-token",
        Text,
        "etcd-cluster",
        Honoured,
        "Token that distinguishes clusters with the same URLs",
    ),
    flag(
        "advertise-client-urls",
        Text,
        "http://localhost:2379",
        Honoured,
        "This member's client URLs to advertise",
    ),
    flag(
        "discovery-token",
        Text,
        "",
        Honoured,
        "Token that identifies the new cluster in the discovery service",
    ),
    flag(
        "discovery-endpoints",
        Text,
        "",
        Honoured,
        "Comma-separated gRPC endpoints of the discovery service",
    ),
    flag("discovery-dial-timeout", Duration, "2s", Satisfied(RETRIED), "Discovery dial timeout"),
    flag(
        "discovery-request-timeout",
        Duration,
        "5s",
        Satisfied(RETRIED),
        "Discovery request timeout",
    ),
    flag(
        "discovery-keepalive-time",
        Duration,
        "2s",
        Satisfied(RETRIED),
        "Discovery keep-alive time",
    ),
    flag(
        "discovery-keepalive-timeout",
        Duration,
        "6s",
        Satisfied(RETRIED),
        "Discovery keep-alive timeout",
    ),
    flag(
        "discovery-insecure-transport",
        Bool,
        "true",
        Honoured,
        "Connect to the discovery service without TLS",
    ),
    flag(
        "discovery-insecure-skip-tls-verify",
        Bool,
        "false",
        Honoured,
        "Do not verify the discovery service's certificate",
    ),
    flag(
        "discovery-cert",
        Text,
        "",
        Honoured,
        "Path to the client certificate for the discovery service",
    ),
    flag("discovery-key", Text, "", Honoured, "Path to the private key for --discovery-cert"),
    flag(
        "discovery-cacert",
        Text,
        "",
        Honoured,
        "Path to the CA bundle that verifies the discovery service",
    ),
    flag("discovery-user", Text, "", Refused(PASSWORD), "User name for the discovery service"),
    flag("discovery-password", Text, "", Refused(PASSWORD), "Password for the discovery service"),
    flag(
        "discovery-srv",
        Text,
        "",
        Refused(DISCOVERY),
        "DNS SRV domain used to discover the cluster",
    ),
    flag(
        "discovery-srv-name",
        Text,
        "",
        Refused(DISCOVERY),
        "Suffix of the DNS SRV name used for discovery",
    ),
    flag("discovery", Text, "", Refused(DISCOVERY), "URL for v2 discovery"),
    flag(
        "discovery-fallback",
        OneOf(&["exit", "proxy"]),
        "proxy",
        Satisfied(DISCOVERY),
        "Behaviour when discovery fails",
    ),
    flag("discovery-proxy", Text, "", Refused(DISCOVERY), "HTTP proxy for v2 discovery"),
    flag(
        "strict-reconfig-check",
        Bool,
        "true",
        Honoured,
        "Reject membership changes that would cause quorum loss",
    ),
    flag("pre-vote", Bool, "true", Honoured, "Run Raft's pre-vote phase before an election"),
    flag(
        "auto-compaction-retention",
        Text,
        "0",
        Honoured,
        "History retained by auto-compaction; 0 disables it",
    ),
    flag(
        "auto-compaction-mode",
        Text,
        "periodic",
        Honoured,
        "Auto-compaction mode: periodic or revision",
    ),
    flag(
        "cert-file",
        Text,
        "",
        Honoured,
        "Path to the TLS serving certificate for client connections",
    ),
    flag("key-file", Text, "", Honoured, "Path to the private key for --cert-file"),
    flag(
        "client-cert-file",
        Text,
        "",
        Satisfied("the member does not connect to itself"),
        "Path to this member's client certificate",
    ),
    flag(
        "client-key-file",
        Text,
        "",
        Satisfied("the member does not connect to itself"),
        "Path to the key for --client-cert-file",
    ),
    flag("client-cert-auth", Bool, "false", Honoured, "Require client certificates"),
    flag(
        "client-crl-file",
        Text,
        "",
        Honoured,
        "Path to the revocation list (CRL) for client certificates",
    ),
    flag(
        "client-cert-allowed-hostname",
        Text,
        "",
        Honoured,
        "Host names allowed in client certificates",
    ),
    flag(
        "trusted-ca-file",
        Text,
        "",
        Honoured,
        "Path to the CA bundle that verifies client certificates",
    ),
    flag(
        "auto-tls",
        Bool,
        "false",
        Honoured,
        "Serve clients with a generated self-signed certificate",
    ),
    flag("peer-cert-file", Text, "", Honoured, "Path to the TLS certificate for peer connections"),
    flag("peer-key-file", Text, "", Honoured, "Path to the private key for --peer-cert-file"),
    flag(
        "peer-client-cert-file",
        Text,
        "",
        Honoured,
        "Path to a separate certificate for outgoing peer connections",
    ),
    flag(
        "peer-client-key-file",
        Text,
        "",
        Honoured,
        "Path to the private key for --peer-client-cert-file",
    ),
    flag(
        "peer-client-cert-auth",
        Bool,
        "false",
        Honoured,
        "Require client certificates from peers",
    ),
    flag(
        "peer-trusted-ca-file",
        Text,
        "",
        Honoured,
        "Path to the CA bundle that verifies peer certificates",
    ),
    flag("peer-cert-allowed-cn", Text, "", Honoured, "Common names allowed in peer certificates"),
    flag(
        "peer-cert-allowed-hostname",
        Text,
        "",
        Honoured,
        "Host names allowed in peer certificates",
    ),
    flag(
        "peer-auto-tls",
        Bool,
        "false",
        Honoured,
        "Use a generated self-signed certificate for peer connections",
    ),
    flag(
        "self-signed-cert-validity",
        Number,
        "1",
        Honoured,
        "Validity of generated self-signed certificates, in years",
    ),
    flag(
        "peer-crl-file",
        Text,
        "",
        Honoured,
        "Path to the revocation list (CRL) for peer certificates",
    ),
    flag(
        "peer-skip-client-san-verification",
        Bool,
        "false",
        Honoured,
        "Do not check a peer's address against its certificate",
    ),
    flag("cipher-suites", Text, "", Honoured, "Comma-separated TLS 1.2 cipher suites"),
    flag("tls-min-version", Text, "TLS1.2", Honoured, "Minimum TLS version: TLS1.2 or TLS1.3"),
    flag("tls-max-version", Text, "", Honoured, "Maximum TLS version: TLS1.2 or TLS1.3"),
    flag(
        "cors",
        Text,
        "*",
        Honoured,
        "Comma-separated origins allowed by CORS; empty or * allows all",
    ),
    flag(
        "host-whitelist",
        Text,
        "*",
        Refused("requests are not filtered by their Host header"),
        "Host names allowed in HTTP requests",
    ),
    flag(
        "auth-token",
        Text,
        "simple",
        Honoured,
        "Authentication token type: simple, or jwt with its options",
    ),
    flag(
        "bcrypt-cost",
        Number,
        "10",
        Honoured,
        "bcrypt cost for password hashes (log2 of the rounds)",
    ),
    flag(
        "auth-token-ttl",
        Number,
        "300",
        Honoured,
        "Time after which an unused token expires, in seconds",
    ),
    flag(
        "enable-pprof",
        Bool,
        "false",
        Satisfied("there is no Go runtime to profile; see /metrics"),
        "Serve Go profiling data",
    ),
    flag(
        "metrics",
        Text,
        "basic",
        Honoured,
        "Metrics detail: basic, or extensive to add gRPC latency histograms",
    ),
    flag(
        "listen-metrics-urls",
        Text,
        "",
        Honoured,
        "URLs to listen on for the metrics and health endpoints",
    ),
    flag(
        "logger",
        Text,
        "zap",
        Satisfied("log lines are JSON with zap's fields"),
        "Logger implementation",
    ),
    flag(
        "log-outputs",
        Text,
        "default",
        Honoured,
        "Comma-separated log targets: stderr, stdout or file paths",
    ),
    flag(
        "log-level",
        Text,
        "info",
        Honoured,
        "Log level: debug, info, warn, error, panic or fatal",
    ),
    flag("log-format", Text, "json", Honoured, "Log format: json or console"),
    flag(
        "enable-log-rotation",
        Bool,
        "false",
        Refused("log files are not rotated; use logrotate"),
        "Rotate the log file",
    ),
    flag(
        "log-rotation-config-json",
        Text,
        "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": \
         false}",
        Satisfied("it has no effect without --enable-log-rotation"),
        "Log rotation settings, as JSON",
    ),
    flag("enable-distributed-tracing", Bool, "false", Refused(TRACING), "Export tracing spans"),
    flag(
        "distributed-tracing-address",
        Text,
        "localhost:4317",
        Satisfied(TRACING),
        "Address of the trace collector",
    ),
    flag(
        "distributed-tracing-service-name",
        Text,
        "etcd",
        Satisfied(TRACING),
        "Service name in spans",
    ),
    flag("distributed-tracing-instance-id", Text, "", Satisfied(TRACING), "Instance ID in spans"),
    flag(
        "distributed-tracing-sampling-rate",
        Number,
        "0",
        Satisfied(TRACING),
        "Samples per million spans",
    ),
    flag(
        "enable-grpc-gateway",
        Bool,
        "true",
        Honoured,
        "Serve the gRPC gateway (JSON over HTTP) under /v3",
    ),
    flag(
        "corrupt-check-time",
        Duration,
        "0s",
        Honoured,
        "Interval between corruption checks across members; 0 disables them",
    ),
    flag(
        "compact-hash-check-time",
        Duration,
        "1m0s",
        Honoured,
        "Interval between checks of the members' compaction hashes, with \
         --feature-gates=CompactHashCheck=true",
    ),
    flag(
        "compaction-batch-limit",
        Number,
        "1000",
        Honoured,
        "Maximum revisions deleted in one compaction batch",
    ),
    flag(
        "compaction-sleep-interval",
        Duration,
        "10ms",
        Honoured,
        "Pause between compaction batches; applies only if set explicitly, because compaction \
         does not block writes",
    ),
    flag(
        "watch-progress-notify-interval",
        Duration,
        "10m0s",
        Honoured,
        "Interval between progress notifications to idle watches",
    ),
    flag(
        "downgrade-check-time",
        Duration,
        "5s",
        Satisfied("there is no older version to downgrade to"),
        "Interval between downgrade status checks",
    ),
    flag(
        "warning-apply-duration",
        Duration,
        "100ms",
        Satisfied("etcd_server_apply_duration_seconds records every apply"),
        "Log a warning if applying a request takes longer than this",
    ),
    flag(
        "warning-unary-request-duration",
        Duration,
        "300ms",
        Honoured,
        "Log a warning for unary requests slower than this",
    ),
    flag(
        "memory-mlock",
        Bool,
        "false",
        Refused("memory is bounded, not locked"),
        "Lock memory pages in RAM",
    ),
    flag(
        "bootstrap-defrag-threshold-megabytes",
        Number,
        "0",
        Honoured,
        "Defragment at startup if it frees at least this many megabytes; 0 disables it",
    ),
    flag("max-learners", Number, "1", Honoured, "Maximum number of learners in the cluster"),
    flag(
        "feature-gates",
        Text,
        "",
        Honoured,
        "InitialCorruptCheck=true checks for corruption at start, CompactHashCheck=true after \
         compaction; others are accepted",
    ),
    flag(
        "unsafe-no-fsync",
        Bool,
        "false",
        Satisfied("acknowledged writes are always on disk"),
        "Acknowledge writes without fsync",
    ),
    flag(
        "force-new-cluster",
        Bool,
        "false",
        Honoured,
        "Start a new one-member cluster from this member's data",
    ),
    flag(
        "v2-deprecation",
        OneOf(V2_PHASES),
        "write-only",
        Satisfied("there is no v2 API"),
        "Deprecation stage of the v2 API",
    ),
    flag("version", Bool, "false", Honoured, "Print the version and exit"),
    flag(
        "config-file",
        Text,
        "",
        Honoured,
        "Path to a YAML file that replaces all other flags and environment variables",
    ),
];

/// Maps deprecated `experimental-` names to their entries in `OLD`.
const RENAMED: &[(&str, &str)] = &[
    ("experimental-initial-corrupt-check", "initial-corrupt-check"),
    ("experimental-compact-hash-check-enabled", "compact-hash-check-enabled"),
    ("experimental-enable-lease-checkpoint", "enable-lease-checkpoint"),
    ("experimental-enable-lease-checkpoint-persist", "enable-lease-checkpoint-persist"),
    ("experimental-txn-mode-write-with-shared-buffer", "txn-mode-write-with-shared-buffer"),
    ("experimental-stop-grpc-service-on-defrag", "stop-grpc-service-on-defrag"),
];

/// Flags that are accepted only with the deprecated `experimental-` prefix.
const OLD: &[Flag] = &[
    flag(
        "initial-corrupt-check",
        Bool,
        "false",
        Honoured,
        "Check for corruption across members before serving",
    ),
    flag(
        "compact-hash-check-enabled",
        Bool,
        "false",
        Honoured,
        "Compare the members' hashes after compactions",
    ),
    flag(
        "enable-lease-checkpoint",
        Bool,
        "false",
        Satisfied("leases are always checkpointed"),
        "Checkpoint the remaining TTL of leases",
    ),
    flag(
        "enable-lease-checkpoint-persist",
        Bool,
        "false",
        Satisfied("leases are always checkpointed"),
        "Persist the remaining TTL of leases",
    ),
    flag(
        "txn-mode-write-with-shared-buffer",
        Bool,
        "true",
        Satisfied(STATE),
        "Use a shared buffer in write transactions",
    ),
    flag(
        "stop-grpc-service-on-defrag",
        Bool,
        "false",
        Honoured,
        "Make clients fail over during defragmentation",
    ),
];

/// Resolves a deprecated flag name.
fn resolve_deprecated(name: &str) -> Option<&'static Flag> {
    let by_name = |name: &str| FLAGS.iter().chain(OLD).find(|flag| flag.name == name);
    match RENAMED.iter().find(|(old, _)| *old == name) {
        Some((_, new)) => by_name(new),
        None => name.strip_prefix("experimental-").and_then(by_name),
    }
}

/// Renders `--help`, with each flag's support status.
pub fn help() -> String {
    let about = "Usage:\n\
                 \n  etcd [flags]\n    Start a store member that serves the etcd v3 API.\n\
                 \n\
                 Every etcd flag is recognized. Each can also be set as an environment variable \
                 (ETCD_DATA_DIR) or as a\n\
                 key in the file given by --config-file.\n\
                 \n";
    format!("{about}{}", TABLE.help())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::flags::Settings;

    #[test]
    fn deprecated_flag_names_are_resolved() {
        let find = |name| TABLE.find(name).map(|flag| flag.name);
        assert_eq!(find("data-dir"), Some("data-dir"));
        assert_eq!(
            find("experimental-watch-progress-notify-interval"),
            Some("watch-progress-notify-interval")
        );
        assert_eq!(find("experimental-initial-corrupt-check"), Some("initial-corrupt-check"));
        assert_eq!(find("experimental-nothing"), None);
        assert_eq!(
            find("initial-corrupt-check"),
            None,
            "the flag exists only with the experimental- prefix"
        );
        assert_eq!(TABLE.variable("listen-client-urls"), "ETCD_LISTEN_CLIENT_URLS");
    }

    fn settings(arguments: &[&str], variables: &[(&str, &str)]) -> Result<Settings, Vec<String>> {
        let arguments: Vec<String> =
            arguments.iter().map(|argument| (*argument).to_owned()).collect();
        let variables = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        Settings::new(&TABLE, &arguments, &variables)
    }

    #[test]
    fn all_errors_are_reported_and_unsupported_flags_are_rejected() {
        let errors =
            settings(&["--nothing", "--max-txn-ops=x", "--memory-mlock", "rest", "--name"], &[])
                .unwrap_err();
        assert_eq!(errors.len(), 5, "{errors:?}");
        assert!(errors[2].contains("memory is bounded, not locked"), "{errors:?}");
        assert!(
            settings(
                &["--memory-mlock=false", "--cors=*", "--enable-pprof", "--unsafe-no-fsync"],
                &[]
            )
            .is_ok()
        );
    }

    #[test]
    fn version_and_overridden_variables_are_ignored() {
        // Container images set this variable to record their etcd version.
        assert!(!settings(&[], &[("ETCD_VERSION", "v3.6.14")]).unwrap().is_on("version"));
        assert!(settings(&[], &[("ETCD_MAX_TXN_OPS", "many")]).is_err());
        let overridden =
            settings(&["--max-txn-ops=7"], &[("ETCD_MAX_TXN_OPS", "many"), ("ETCD_NAME", "n")])
                .unwrap();
        assert_eq!((overridden.number("max-txn-ops"), overridden.text("name")), (7, "n"));
    }

    #[test]
    fn unsupported_discovery_and_tracing_flags_are_rejected_with_a_reason() {
        for (argument, why) in [
            ("--discovery=https://discovery.example/1", "only v3 discovery is supported"),
            ("--discovery-srv=example.com", "only v3 discovery is supported"),
            ("--discovery-password=p", "certificates"),
            ("--enable-distributed-tracing", "spans are not exported"),
            ("--experimental-enable-distributed-tracing", "spans are not exported"),
        ] {
            let errors = settings(&[argument], &[]).unwrap_err();
            let [error] = errors.as_slice() else { panic!("{argument}: {errors:?}") };
            assert!(error.contains("cannot be honoured") && error.contains(why), "{error}");
        }
        assert!(settings(&[], &[("ETCD_DISCOVERY", "https://discovery.example/1")]).is_err());
        assert!(settings(&["--enable-distributed-tracing=false", "--discovery="], &[]).is_ok());
    }
}
