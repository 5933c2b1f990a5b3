//! kube-apiserver's storage flags: etcd, encryption at rest and the watch cache.

use crate::flags::{
    Flag,
    Kind::{Bool, Duration, Integer, List, Text},
    Support::{Accepted, Honoured, Refused},
    flag,
};

const NO_POLLING: &str = "metrics do not poll the store";
const CONTINUOUS_HEALTH_CHECK: &str = "the store's health is monitored continuously";

pub(super) const FLAGS: &[Flag] = &[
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
        Accepted(NO_POLLING),
        "Interval for polling object counts",
    ),
    flag(
        "etcd-db-metric-poll-interval",
        Duration,
        "30s",
        Accepted(NO_POLLING),
        "Interval for polling the database size",
    ),
    flag(
        "etcd-healthcheck-timeout",
        Duration,
        "2s",
        Accepted(CONTINUOUS_HEALTH_CHECK),
        "Timeout of the etcd check in /livez",
    ),
    flag(
        "etcd-readycheck-timeout",
        Duration,
        "2s",
        Accepted(CONTINUOUS_HEALTH_CHECK),
        "Timeout of the etcd check in /readyz",
    ),
    flag("storage-backend", Text, "etcd3", Refused("etcd3 is the only backend"), "Storage backend"),
    flag(
        "storage-media-type",
        Text,
        "application/vnd.kubernetes.protobuf",
        Accepted("objects are written as JSON and read as JSON or protobuf"),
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
        Accepted("caches grow with their contents"),
        "Per-resource watch cache sizes",
    ),
    flag(
        "default-watch-cache-size",
        Integer,
        "100",
        Accepted("caches grow with their contents"),
        "Default watch cache size",
    ),
    flag(
        "lease-reuse-duration-seconds",
        Integer,
        "60",
        Accepted("each Event has a lease"),
        "Time for which an etcd lease is reused, in seconds",
    ),
    flag(
        "delete-collection-workers",
        Integer,
        "1",
        Accepted("a collection is deleted at once"),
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
