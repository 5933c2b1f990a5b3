//! kube-apiserver's flags for aggregated and peer API servers.

use crate::flags::{
    Flag,
    Kind::{Bool, Duration, Text},
    Support::{Accepted, Honoured, Refused},
    flag,
};

pub(super) const FLAGS: &[Flag] = &[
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
        Accepted("requests always go directly to endpoints"),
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
        Accepted("leader election is not coordinated"),
        "Lease duration for coordinated leader election",
    ),
    flag(
        "coordinated-leadership-renew-deadline",
        Duration,
        "10s",
        Accepted("leader election is not coordinated"),
        "Renew deadline for coordinated leader election",
    ),
    flag(
        "coordinated-leadership-retry-period",
        Duration,
        "2s",
        Accepted("leader election is not coordinated"),
        "Retry period for coordinated leader election",
    ),
];
