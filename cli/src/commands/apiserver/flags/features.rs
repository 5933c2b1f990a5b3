//! kube-apiserver's flags for feature gates, metrics and logging.

use crate::flags::{
    Flag,
    Kind::{Bool, Duration, Integer, List, Text},
    Support::{Accepted, Honoured, Refused},
    flag,
};

const NO_EMULATION: &str = "only Kubernetes 1.36 is served, without version emulation";
const FIXED_LOGGING: &str = "KONTIKI_LOG sets the log level, and logs go to standard error as text";
const ALL_METRICS_SERVED: &str = "all metrics are always served";

pub(super) const FLAGS: &[Flag] = &[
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
    flag("emulated-version", List, "", Refused(NO_EMULATION), "Kubernetes version to emulate"),
    flag(
        "min-compatibility-version",
        List,
        "",
        Refused(NO_EMULATION),
        "Minimum version to stay compatible with",
    ),
    flag(
        "emulation-forward-compatible",
        Bool,
        "false",
        Refused(NO_EMULATION),
        "Also serve APIs newer than the emulated version",
    ),
    flag(
        "runtime-config-emulation-forward-compatible",
        Bool,
        "false",
        Refused(NO_EMULATION),
        "Let --runtime-config enable APIs newer than the emulated version",
    ),
    flag(
        "profiling",
        Bool,
        "true",
        Accepted("there is no Go runtime to profile"),
        "Serve Go profiling data",
    ),
    flag(
        "contention-profiling",
        Bool,
        "false",
        Accepted("there is no Go runtime to profile"),
        "Enable block profiling",
    ),
    flag(
        "debug-socket-path",
        Text,
        "",
        Accepted("there is no Go runtime to profile"),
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
    flag(
        "allow-metric-labels",
        List,
        "",
        Accepted(ALL_METRICS_SERVED),
        "Allowed values of metric labels",
    ),
    flag(
        "allow-metric-labels-manifest",
        Text,
        "",
        Accepted(ALL_METRICS_SERVED),
        "Path to a file of allowed metric label values",
    ),
    flag("disabled-metrics", List, "", Accepted(ALL_METRICS_SERVED), "Metrics to disable"),
    flag(
        "show-hidden-metrics-for-version",
        Text,
        "",
        Accepted(ALL_METRICS_SERVED),
        "Previous version whose hidden metrics to show",
    ),
    flag("v", Integer, "0", Accepted(FIXED_LOGGING), "Log verbosity"),
    flag("vmodule", List, "", Accepted(FIXED_LOGGING), "Log verbosity per source file"),
    flag("logging-format", Text, "text", Refused(FIXED_LOGGING), "Log format"),
    flag(
        "log-flush-frequency",
        Duration,
        "5s",
        Accepted("logs are not buffered"),
        "Interval between log flushes",
    ),
    flag(
        "log-text-split-stream",
        Bool,
        "false",
        Refused(FIXED_LOGGING),
        "Write errors and info messages to separate streams (text format)",
    ),
    flag(
        "log-text-info-buffer-size",
        Text,
        "0",
        Accepted("logs are not buffered"),
        "Size of the info log buffer (text format)",
    ),
    flag(
        "log-json-split-stream",
        Bool,
        "false",
        Refused(FIXED_LOGGING),
        "Write errors and info messages to separate streams (JSON format)",
    ),
    flag(
        "log-json-info-buffer-size",
        Text,
        "0",
        Accepted("logs are not buffered"),
        "Size of the info log buffer (JSON format)",
    ),
    flag("version", Bool, "false", Honoured, "Print the version and exit"),
    flag("help", Bool, "false", Honoured, "Print this help"),
];
