//! etcd's flags for optional features and maintenance, with `--version` and `--config-file`.

use crate::flags::{
    Flag,
    Kind::{Bool, Duration, Integer, OneOf, Text},
    Support::{Accepted, Honoured, Refused},
    flag,
};

const V2_PHASES: &[&str] = &["write-only", "write-only-skip-check", "write-only-drop-data", "gone"];

pub(super) const FLAGS: &[Flag] = &[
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
        Integer,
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
        Accepted("there is no older version to downgrade to"),
        "Interval between downgrade status checks",
    ),
    flag(
        "warning-apply-duration",
        Duration,
        "100ms",
        Accepted("etcd_server_apply_duration_seconds records every apply"),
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
        Integer,
        "0",
        Honoured,
        "Defragment at startup if it frees at least this many megabytes; 0 disables it",
    ),
    flag("max-learners", Integer, "1", Honoured, "Maximum number of learners in the cluster"),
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
        Accepted("acknowledged writes are always on disk"),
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
        Accepted("there is no v2 API"),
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
