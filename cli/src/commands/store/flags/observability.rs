//! etcd's flags for profiling, metrics, logging and tracing.

use crate::flags::{
    Flag,
    Kind::{Bool, Integer, Text},
    Support::{Accepted, Honoured, Refused},
    flag,
};

const NO_TRACING: &str = "spans are not exported";

pub(super) const FLAGS: &[Flag] = &[
    flag(
        "enable-pprof",
        Bool,
        "false",
        Accepted("there is no Go runtime to profile; see /metrics"),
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
        Accepted("log lines are JSON with zap's fields"),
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
        Accepted("it has no effect without --enable-log-rotation"),
        "Log rotation settings, as JSON",
    ),
    flag("enable-distributed-tracing", Bool, "false", Refused(NO_TRACING), "Export tracing spans"),
    flag(
        "distributed-tracing-address",
        Text,
        "localhost:4317",
        Accepted(NO_TRACING),
        "Address of the trace collector",
    ),
    flag(
        "distributed-tracing-service-name",
        Text,
        "etcd",
        Accepted(NO_TRACING),
        "Service name in spans",
    ),
    flag("distributed-tracing-instance-id", Text, "", Accepted(NO_TRACING), "Instance ID in spans"),
    flag(
        "distributed-tracing-sampling-rate",
        Integer,
        "0",
        Accepted(NO_TRACING),
        "Samples per million spans",
    ),
];
