//! kube-apiserver's flags for request limits, timeouts and shutdown.

use crate::flags::{
    Flag,
    Kind::{Bool, Duration, Integer},
    Support::{Accepted, Honoured, Refused},
    flag,
};

pub(super) const FLAGS: &[Flag] = &[
    flag(
        "max-requests-inflight",
        Integer,
        "400",
        Honoured,
        "Added to --max-mutating-requests-inflight to give the limit of concurrent requests",
    ),
    flag(
        "max-mutating-requests-inflight",
        Integer,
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
        Integer,
        "1800",
        Honoured,
        "Minimum watch timeout, in seconds; a watch lasts up to twice as long",
    ),
    flag(
        "max-connection-bytes-per-sec",
        Integer,
        "0",
        Refused("connections are not throttled"),
        "Bandwidth limit per connection, in bytes per second",
    ),
    flag(
        "livez-grace-period",
        Duration,
        "0s",
        Accepted("/livez succeeds from the start"),
        "Startup grace period of /livez",
    ),
    flag(
        "storage-initialization-timeout",
        Duration,
        "1m0s",
        Accepted("the server is ready once its caches have synced"),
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
