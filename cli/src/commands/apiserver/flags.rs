//! Every flag of kube-apiserver 1.36, and what becomes of it here.

use crate::flags::Fate::{Honoured, Refused, Satisfied};
use crate::flags::Kind::{Bool, Duration, Groups, List, Number, OneOf, Text};
use crate::flags::{Flag, Table, flag};

/// kube-apiserver's flags, in its groups. Each is also an environment variable and a key of the file that `--config` names.
pub static TABLE: Table = Table {
    groups: &[
        ("Store", STORE),
        ("Serving", SERVING),
        ("Users", USERS),
        ("Permissions and admission", PERMISSIONS),
        ("Nodes and Services", NODES),
        ("Other servers", SERVERS),
        ("Audit", super::audit_flags::AUDIT),
        ("Limits", LIMITS),
        ("Features, metrics and logs", FEATURES),
    ],
    former: |_| None,
    variables: "KONTIKI_",
    unknown: "unknown flag: --",
};

const POLLED: &str = "nothing is polled for metrics";
const HEALTH: &str = "the store's health is followed all the time";
/// None is that by default.
const TLS_VERSIONS: &[&str] = &["VersionTLS10", "VersionTLS11", "VersionTLS12", "VersionTLS13", ""];
const SOUND_TLS: &str = "TLS 1.2 and 1.3 are spoken with forward secrecy and authenticated ciphers alone";
const ONE_VERSION: &str = "Kubernetes 1.36 is served as it is";
const LOGGING: &str = "KONTIKI_LOG chooses what is logged, as text to standard error";
const METRICS: &str = "all metrics are always served";

const STORE: &[Flag] = &[
    flag("etcd-servers", List, "", Honoured, "URLs of the members of an etcd"),
    flag("etcd-cafile", Text, "", Honoured, "Authority of the members; the machine's own authorities by default"),
    flag("etcd-certfile", Text, "", Honoured, "Certificate towards the members"),
    flag("etcd-keyfile", Text, "", Honoured, "Its key"),
    flag("etcd-prefix", Text, "/registry", Honoured, "What the keys of objects begin with; all keys are watched all the same"),
    flag("etcd-servers-overrides", List, "", Refused("all objects lie in one store"), "Other stores for some resources"),
    flag("etcd-compaction-interval", Duration, "5m0s", Honoured, "Time after which history is given up; 0 is never"),
    flag("etcd-count-metric-poll-period", Duration, "1m0s", Satisfied(POLLED), "How often objects are counted"),
    flag("etcd-db-metric-poll-interval", Duration, "30s", Satisfied(POLLED), "How often the store's size is asked"),
    flag("etcd-healthcheck-timeout", Duration, "2s", Satisfied(HEALTH), "Patience of /livez with the store"),
    flag("etcd-readycheck-timeout", Duration, "2s", Satisfied(HEALTH), "Patience of /readyz with the store"),
    flag("storage-backend", Text, "etcd3", Refused("there is no other"), "Kind of store"),
    flag(
        "storage-media-type",
        Text,
        "application/vnd.kubernetes.protobuf",
        Satisfied("objects are stored as JSON, and read in either form"),
        "Form of stored objects",
    ),
    flag("encryption-provider-config", Text, "", Honoured, "How objects are encrypted: an EncryptionConfiguration"),
    flag("encryption-provider-config-automatic-reload", Bool, "false", Honoured, "Read that file again when it changes"),
    flag("watch-cache", Bool, "true", Refused("reads are answered from the watch cache"), "Answer from memory"),
    flag("watch-cache-sizes", List, "", Satisfied("caches are as large as what they hold"), "Sizes of watch caches"),
    flag("default-watch-cache-size", Number, "100", Satisfied("caches are as large as what they hold"), "Size of the others"),
    flag("lease-reuse-duration-seconds", Number, "60", Satisfied("each event has a lease"), "How long a lease takes more events"),
    flag(
        "delete-collection-workers",
        Number,
        "1",
        Satisfied("a collection is deleted at once"),
        "Workers that delete a collection",
    ),
    flag(
        "enable-garbage-collector",
        Bool,
        "true",
        Refused("objects wait for the garbage collector where clients ask for that"),
        "Leave dependents to the garbage collector",
    ),
];

const SERVING: &[Flag] = &[
    flag("bind-address", Text, "0.0.0.0", Honoured, "Address to listen on"),
    flag("secure-port", Number, "6443", Honoured, "Port to listen on"),
    flag("advertise-address", Text, "", Honoured, "Address that the cluster is told; that of the default route by default"),
    flag("tls-cert-file", Text, "", Honoured, "Certificate towards clients; without one, one is made in --cert-dir"),
    flag("tls-private-key-file", Text, "", Honoured, "Its key"),
    flag("cert-dir", Text, "/var/run/kubernetes", Honoured, "Folder for a certificate of one's own"),
    flag("tls-cipher-suites", List, "", Honoured, "Cipher suites of TLS 1.2; those that are not ECDHE with AEAD are left out"),
    flag("tls-curve-preferences", List, "", Satisfied(SOUND_TLS), "Curves of key exchanges"),
    flag("tls-min-version", OneOf(TLS_VERSIONS), "VersionTLS12", Honoured, "Least version of TLS; none older than 1.2 is spoken"),
    flag("tls-sni-cert-key", Groups, "", Honoured, "A certificate for other names and its key: CERT,KEY or CERT,KEY:NAME,NAME"),
    flag("disable-http2-serving", Bool, "false", Refused("HTTP/2 is always served"), "Serve HTTP/1.1 alone"),
    flag(
        "http2-max-streams-per-connection",
        Number,
        "0",
        Satisfied("a connection may have a thousand"),
        "Streams of one connection",
    ),
    flag("permit-port-sharing", Bool, "false", Refused("one process owns a port"), "Share the port with other processes"),
    flag(
        "permit-address-sharing",
        Bool,
        "false",
        Satisfied("addresses of closed connections are always used again"),
        "Listen where old connections linger",
    ),
    flag("external-hostname", Text, "", Honoured, "Name by which discovery and the issuer's document call this server"),
    flag("cors-allowed-origins", List, "", Honoured, "Origins whose pages may call from a browser: regular expressions"),
    flag("strict-transport-security-directives", List, "", Honoured, "What HSTS says"),
    flag("goaway-chance", Text, "0", Honoured, "Share of requests whose client is asked to connect again"),
];

const USERS: &[Flag] = &[
    flag("client-ca-file", Text, "", Honoured, "Authority of clients: certificates name users and groups"),
    flag("anonymous-auth", Bool, "true", Honoured, "Let in who shows nothing, as system:anonymous"),
    flag("service-account-issuer", List, "", Honoured, "Issuer of service accounts' tokens"),
    flag("service-account-signing-key-file", Text, "", Honoured, "Key that signs them"),
    flag("service-account-key-file", List, "", Honoured, "Further keys, public or private, that have signed them"),
    flag("api-audiences", List, "", Honoured, "Whom tokens have to be meant for; the issuer by default"),
    flag("service-account-lookup", Bool, "true", Refused("a token ends with its account"), "Look for a token's account"),
    flag("service-account-jwks-uri", Text, "", Honoured, "Where the issuer's keys are; below the issuer by default"),
    flag(
        "service-account-max-token-expiration",
        Duration,
        "0s",
        Honoured,
        "Longest life of a token; 0 is as long as is asked for",
    ),
    flag(
        "service-account-extend-token-expiration",
        Bool,
        "true",
        Honoured,
        "Let tokens of pods be good for a year, though they are renewed each hour",
    ),
    flag("service-account-signing-endpoint", Text, "", Honoured, "Socket of a program that signs them instead"),
    flag("enable-bootstrap-token-auth", Bool, "false", Honoured, "Let nodes join with tokens in Secrets of kube-system"),
    flag("token-auth-file", Text, "", Honoured, "Tokens of users: lines of token, name, UID and groups"),
    flag("authentication-config", Text, "", Honoured, "Issuers of users' tokens, and where who has none is let in"),
    flag("oidc-issuer-url", Text, "", Honoured, "OpenID Connect: issuer"),
    flag("oidc-client-id", Text, "", Honoured, "OpenID Connect: client"),
    flag("oidc-ca-file", Text, "", Honoured, "OpenID Connect: authority of the issuer"),
    flag("oidc-username-claim", Text, "sub", Honoured, "OpenID Connect: claim of the user's name"),
    flag("oidc-username-prefix", Text, "", Honoured, "OpenID Connect: what names begin with"),
    flag("oidc-groups-claim", Text, "", Honoured, "OpenID Connect: claim of the user's groups"),
    flag("oidc-groups-prefix", Text, "", Honoured, "OpenID Connect: what groups begin with"),
    flag("oidc-signing-algs", List, "RS256", Honoured, "OpenID Connect: algorithms"),
    flag("oidc-required-claim", Groups, "", Honoured, "OpenID Connect: a claim that must be there, as KEY=VALUE"),
    flag("authentication-token-webhook-config-file", Text, "", Honoured, "Webhook for tokens: a kubeconfig that names it"),
    flag("authentication-token-webhook-cache-ttl", Duration, "2m0s", Honoured, "How long its answers are good"),
    flag("authentication-token-webhook-version", OneOf(&["v1", "v1beta1"]), "v1beta1", Honoured, "Version of what it is asked"),
    flag("requestheader-client-ca-file", Text, "", Honoured, "Authority of front proxies, who name users in headers"),
    flag("requestheader-allowed-names", List, "", Honoured, "Common names of front proxies that are believed; any by default"),
    flag("requestheader-username-headers", List, "", Honoured, "Headers that a user's name stands in"),
    flag("requestheader-uid-headers", List, "", Honoured, "Headers that a user's UID stands in"),
    flag("requestheader-group-headers", List, "", Honoured, "Headers that a user's groups stand in"),
    flag("requestheader-extra-headers-prefix", List, "", Honoured, "What headers of further facts begin with"),
];

const MODES: &str = "rules of nodes, roles and webhooks decide";

const PERMISSIONS: &[Flag] = &[
    flag(
        "authorization-mode",
        List,
        "Node,RBAC",
        Honoured,
        "Who decides what a user may do: Node, RBAC and Webhook, in any order",
    ),
    flag("authorization-config", Text, "", Honoured, "File that says who decides: an AuthorizationConfiguration"),
    flag("authorization-policy-file", Text, "", Refused(MODES), "Policy of ABAC"),
    flag("authorization-webhook-config-file", Text, "", Honoured, "Webhook that decides: a kubeconfig that names it"),
    flag("authorization-webhook-version", OneOf(&["v1", "v1beta1"]), "v1beta1", Honoured, "Version of what it is asked"),
    flag("authorization-webhook-cache-authorized-ttl", Duration, "5m0s", Honoured, "How long a yes is good"),
    flag("authorization-webhook-cache-unauthorized-ttl", Duration, "30s", Honoured, "How long a no is good"),
    flag("enable-admission-plugins", List, "", Honoured, "Admission plugins beside the default ones"),
    flag("disable-admission-plugins", List, "", Honoured, "Admission plugins that are left out"),
    flag("admission-control", List, "", Refused("name plugins in --enable-admission-plugins"), "Admission plugins, all of them"),
    flag("admission-control-config-file", Text, "", Honoured, "What plugins do: an AdmissionConfiguration"),
    flag("default-not-ready-toleration-seconds", Number, "300", Honoured, "How long pods bear nodes that are not ready"),
    flag("default-unreachable-toleration-seconds", Number, "300", Honoured, "How long pods bear silent nodes"),
    flag(
        "allow-privileged",
        Bool,
        "true",
        Refused("Pod Security admission decides, by namespace"),
        "Allow privileged containers",
    ),
];

const NODES: &[Flag] = &[
    flag("service-cluster-ip-range", Text, "10.0.0.0/24", Honoured, "Network of Services, or one of each IP family"),
    flag("service-node-port-range", Text, "30000-32767", Honoured, "Ports of Services on nodes: FIRST-LAST or FIRST+MORE"),
    flag("kubernetes-service-node-port", Number, "0", Refused("the API's Service has no node port"), "The API's port on nodes"),
    flag("kubelet-certificate-authority", Text, "", Honoured, "Authority of kubelets; without one any certificate is taken"),
    flag("kubelet-client-certificate", Text, "", Honoured, "Certificate towards kubelets; without one there are no logs"),
    flag("kubelet-client-key", Text, "", Honoured, "Its key"),
    flag(
        "kubelet-preferred-address-types",
        List,
        "InternalIP,ExternalIP,InternalDNS,ExternalDNS,Hostname",
        Honoured,
        "Which of a node's addresses is taken, the first of these types that it has",
    ),
    flag("kubelet-timeout", Duration, "5s", Satisfied("a node has five seconds to answer"), "Patience with nodes"),
    flag("kubelet-port", Number, "10250", Satisfied("each node says its port"), "Port of kubelets"),
    flag("kubelet-read-only-port", Number, "10255", Satisfied("it is never used"), "Port of kubelets without TLS"),
    flag("endpoint-reconciler-type", Text, "lease", Refused("servers that live are endpoints"), "Who is an endpoint of the API"),
    flag("apiserver-count", Number, "1", Satisfied("servers that live are counted"), "Number of servers"),
];

const SERVERS: &[Flag] = &[
    flag("proxy-client-cert-file", Text, "", Honoured, "Certificate towards servers that extend this one"),
    flag("proxy-client-key-file", Text, "", Honoured, "Its key"),
    flag(
        "enable-aggregator-routing",
        Bool,
        "false",
        Satisfied("endpoints are asked themselves"),
        "Pass by the Service's address",
    ),
    flag(
        "aggregator-reject-forwarding-redirect",
        Bool,
        "true",
        Refused("redirections are not passed on"),
        "Pass no redirections on",
    ),
    flag("egress-selector-config-file", Text, "", Refused("others are asked directly"), "Ways to other servers"),
    flag("peer-ca-file", Text, "", Refused("servers do not pass requests to each other"), "Authority of peers"),
    flag("peer-advertise-ip", Text, "", Refused("servers do not pass requests to each other"), "Address for peers"),
    flag("peer-advertise-port", Text, "", Refused("servers do not pass requests to each other"), "Port for peers"),
    flag("coordinated-leadership-lease-duration", Duration, "15s", Satisfied("candidates elect themselves"), "Life of a Lease"),
    flag("coordinated-leadership-renew-deadline", Duration, "10s", Satisfied("candidates elect themselves"), "Time to renew it"),
    flag("coordinated-leadership-retry-period", Duration, "2s", Satisfied("candidates elect themselves"), "Time between tries"),
];

const LIMITS: &[Flag] = &[
    flag("max-requests-inflight", Number, "400", Honoured, "Requests at once, together with the next"),
    flag("max-mutating-requests-inflight", Number, "200", Honoured, "Requests at once, together with the last"),
    flag(
        "enable-priority-and-fairness",
        Bool,
        "true",
        Refused("requests wait their turn by priority"),
        "Sort requests by priority",
    ),
    flag("event-ttl", Duration, "1h0m0s", Honoured, "How long an Event lives; 0 is for ever"),
    flag("request-timeout", Duration, "1m0s", Honoured, "Patience with a request that is no watch"),
    flag("min-request-timeout", Number, "1800", Honoured, "Seconds that a watch lives, up to twice as many"),
    flag(
        "max-connection-bytes-per-sec",
        Number,
        "0",
        Refused("connections are not slowed down"),
        "Bytes a second and connection",
    ),
    flag("livez-grace-period", Duration, "0s", Satisfied("/livez is well from the first moment"), "Time to become live"),
    flag(
        "storage-initialization-timeout",
        Duration,
        "1m0s",
        Satisfied("a server is ready when its caches are full"),
        "Patience with caches",
    ),
    flag("shutdown-delay-duration", Duration, "0s", Honoured, "Time to serve before the end, while /readyz says no"),
    flag("shutdown-send-retry-after", Bool, "false", Refused("its port closes first"), "Send clients away before the end"),
    flag(
        "shutdown-watch-termination-grace-period",
        Duration,
        "0s",
        Refused("watches end at once, and go on elsewhere"),
        "Time for watches to end",
    ),
    flag(
        "send-retry-after-while-not-ready-once",
        Bool,
        "false",
        Refused("/readyz tells who is ready"),
        "Send clients away at the start",
    ),
];

const FEATURES: &[Flag] = &[
    flag("feature-gates", List, "", Refused("features are as Kubernetes 1.36 has them by default"), "Features on or off"),
    flag("runtime-config", List, "", Honoured, "APIs that have to be served: those that Kubernetes 1.36 serves by default"),
    flag("emulated-version", List, "", Refused(ONE_VERSION), "Version to behave like"),
    flag("min-compatibility-version", List, "", Refused(ONE_VERSION), "Least version beside this one"),
    flag("emulation-forward-compatible", Bool, "false", Refused(ONE_VERSION), "Serve newer versions too"),
    flag("runtime-config-emulation-forward-compatible", Bool, "false", Refused(ONE_VERSION), "Serve newer versions if named"),
    flag("profiling", Bool, "true", Satisfied("there is no Go runtime to look at"), "Serve Go's profiles"),
    flag("contention-profiling", Bool, "false", Satisfied("there is no Go runtime to look at"), "Serve profiles of waiting"),
    flag("debug-socket-path", Text, "", Satisfied("there is no Go runtime to look at"), "Socket for profiles"),
    flag("tracing-config-file", Text, "", Refused("spans are not exported"), "Where spans go"),
    flag("enable-logs-handler", Bool, "false", Refused("files of logs are not served"), "Serve /logs"),
    flag("allow-metric-labels", List, "", Satisfied(METRICS), "Values that labels of metrics may have"),
    flag("allow-metric-labels-manifest", Text, "", Satisfied(METRICS), "File with such values"),
    flag("disabled-metrics", List, "", Satisfied(METRICS), "Metrics to leave out"),
    flag("show-hidden-metrics-for-version", Text, "", Satisfied(METRICS), "Old metrics to show"),
    flag("v", Number, "0", Satisfied(LOGGING), "How much is logged"),
    flag("vmodule", List, "", Satisfied(LOGGING), "How much is logged, by file"),
    flag("logging-format", Text, "text", Refused(LOGGING), "Form of log lines"),
    flag("log-flush-frequency", Duration, "5s", Satisfied("lines are written at once"), "Time between writes of the log"),
    flag("log-text-split-stream", Bool, "false", Refused(LOGGING), "Errors to another stream"),
    flag("log-text-info-buffer-size", Text, "0", Satisfied("lines are written at once"), "Bytes of the log in memory"),
    flag("log-json-split-stream", Bool, "false", Refused(LOGGING), "Errors to another stream, as JSON"),
    flag("log-json-info-buffer-size", Text, "0", Satisfied("lines are written at once"), "Bytes of a JSON log in memory"),
    flag("version", Bool, "false", Honoured, "Print the version and exit"),
    flag("help", Bool, "false", Honoured, "Print this"),
];

/// How it is used, and all flags with what becomes of them.
pub fn help() -> String {
    let about = "Usage: kontiki apiserver --etcd-servers=URL,... [flags]\n\nRuns one API server on an etcd. Every flag of kube-apiserver is known. Each is also an environment variable\n(KONTIKI_ETCD_SERVERS) and a key of the YAML file that --config names.\n\n";
    format!("{about}{}", TABLE.help())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flag_has_a_sound_default_and_one_place() {
        let mut names: Vec<_> = TABLE.flags().map(|flag| flag.name).collect();
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
        for flag in TABLE.flags() {
            assert!(crate::flags::sound(flag.kind, flag.default), "{}", flag.name);
        }
    }
}
