//! etcd's member flags: storage, Raft timing, listeners and request limits.

use crate::flags::{
    Flag,
    Kind::{Bool, Duration, Integer, Text},
    Support::{Accepted, Honoured, Refused},
    flag,
};

pub(super) const NO_BBOLT: &str = "the state is not kept in bbolt";
const BATCHED_APPLY: &str = "log entries are applied in batches";

pub(super) const FLAGS: &[Flag] = &[
    flag("name", Text, "default", Honoured, "Human-readable name for this member"),
    flag("data-dir", Text, "", Honoured, "Path to the data directory; NAME.etcd by default"),
    flag("wal-dir", Text, "", Honoured, "Path to a dedicated directory for the write-ahead log"),
    flag(
        "snapshot-count",
        Integer,
        "10000",
        Honoured,
        "Number of log entries after which the state is flushed and the log can be truncated",
    ),
    flag(
        "snapshot-catchup-entries",
        Integer,
        "5000",
        Honoured,
        "Number of log entries retained for slow followers",
    ),
    flag("heartbeat-interval", Integer, "100", Honoured, "Heartbeat interval, in milliseconds"),
    flag(
        "election-timeout",
        Integer,
        "1000",
        Honoured,
        "Time within which a failed leader is replaced, in milliseconds",
    ),
    flag(
        "initial-election-tick-advance",
        Bool,
        "true",
        Accepted("the first election starts without delay"),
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
        Integer,
        "5",
        Accepted("snapshots are created on demand and not retained"),
        "Maximum number of snapshot files to retain",
    ),
    flag(
        "max-wals",
        Integer,
        "5",
        Honoured,
        "Maximum number of files retained in the WAL copy for etcd's tools; 0 is unlimited. The \
         Raft log is not affected",
    ),
    flag(
        "quota-backend-bytes",
        Integer,
        "0",
        Honoured,
        "Size of keys and values, in bytes, above which writes are rejected; 0 means 2 GiB, \
         negative disables the quota",
    ),
    flag(
        "backend-bbolt-freelist-type",
        Text,
        "map",
        Accepted(NO_BBOLT),
        "Type of bbolt's freelist",
    ),
    flag(
        "backend-batch-interval",
        Duration,
        "0s",
        Accepted(BATCHED_APPLY),
        "Maximum time before a backend commit",
    ),
    flag(
        "backend-batch-limit",
        Integer,
        "0",
        Accepted(BATCHED_APPLY),
        "Maximum operations before a backend commit",
    ),
    flag("max-txn-ops", Integer, "128", Honoured, "Maximum number of operations in a transaction"),
    flag(
        "max-request-bytes",
        Integer,
        "1572864",
        Honoured,
        "Maximum size of a client request, in bytes",
    ),
    flag(
        "max-concurrent-streams",
        Integer,
        "4294967295",
        Honoured,
        "Maximum concurrent streams per client connection",
    ),
    flag(
        "grpc-keepalive-min-time",
        Duration,
        "5s",
        Accepted("clients are never disconnected for pinging too often"),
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
        Accepted("SO_REUSEADDR is always set"),
        "Set SO_REUSEADDR on listeners, to bind to addresses in TIME_WAIT",
    ),
    flag(
        "raft-read-timeout",
        Duration,
        "5s",
        Accepted("connections between peers are pinged every second"),
        "Read timeout of connections between peers",
    ),
    flag(
        "raft-write-timeout",
        Duration,
        "5s",
        Accepted("connections between peers are pinged every second"),
        "Write timeout of connections between peers",
    ),
];
