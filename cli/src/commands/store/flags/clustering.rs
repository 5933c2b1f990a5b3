//! etcd's clustering flags: bootstrap, discovery and auto-compaction.

use crate::flags::{
    Flag,
    Kind::{Bool, Duration, OneOf, Text},
    Support::{Accepted, Honoured, Refused},
    flag,
};

const V3_DISCOVERY_ONLY: &str =
    "only v3 discovery is supported: use --discovery-token and --discovery-endpoints";
const NO_PASSWORDS: &str =
    "members authenticate to the discovery service with certificates, not passwords";
const ALWAYS_RETRIED: &str = "requests to the discovery service are retried until they succeed";

pub(super) const FLAGS: &[Flag] = &[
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
    flag(
        "discovery-dial-timeout",
        Duration,
        "2s",
        Accepted(ALWAYS_RETRIED),
        "Discovery dial timeout",
    ),
    flag(
        "discovery-request-timeout",
        Duration,
        "5s",
        Accepted(ALWAYS_RETRIED),
        "Discovery request timeout",
    ),
    flag(
        "discovery-keepalive-time",
        Duration,
        "2s",
        Accepted(ALWAYS_RETRIED),
        "Discovery keep-alive time",
    ),
    flag(
        "discovery-keepalive-timeout",
        Duration,
        "6s",
        Accepted(ALWAYS_RETRIED),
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
    flag("discovery-user", Text, "", Refused(NO_PASSWORDS), "User name for the discovery service"),
    flag(
        "discovery-password",
        Text,
        "",
        Refused(NO_PASSWORDS),
        "Password for the discovery service",
    ),
    flag(
        "discovery-srv",
        Text,
        "",
        Refused(V3_DISCOVERY_ONLY),
        "DNS SRV domain used to discover the cluster",
    ),
    flag(
        "discovery-srv-name",
        Text,
        "",
        Refused(V3_DISCOVERY_ONLY),
        "Suffix of the DNS SRV name used for discovery",
    ),
    flag("discovery", Text, "", Refused(V3_DISCOVERY_ONLY), "URL for v2 discovery"),
    flag(
        "discovery-fallback",
        OneOf(&["exit", "proxy"]),
        "proxy",
        Accepted(V3_DISCOVERY_ONLY),
        "Behaviour when discovery fails",
    ),
    flag("discovery-proxy", Text, "", Refused(V3_DISCOVERY_ONLY), "HTTP proxy for v2 discovery"),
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
];
