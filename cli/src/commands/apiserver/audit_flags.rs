//! kube-apiserver's audit flags.

use crate::flags::Kind::{Bool, Duration, Number, OneOf, Text};
use crate::flags::Support::{Honoured, Refused, Satisfied};
use crate::flags::{Flag, flag};

const BATCH: &str = "up to 10,000 events are queued, and requests never block on auditing";
const NO_TRUNCATION: &str = "events are never truncated";
const SINGLE_BATCH: &str = "only one batch is in flight at a time";

pub const AUDIT: &[Flag] = &[
    flag("audit-policy-file", Text, "", Honoured, "Path to the audit Policy"),
    flag("audit-log-path", Text, "", Honoured, "Path of the audit log, written as JSON lines; - means standard output"),
    flag("audit-log-maxsize", Number, "100", Honoured, "Size in megabytes at which the log is rotated; 0 disables rotation"),
    flag("audit-log-maxbackup", Number, "100", Honoured, "Maximum number of rotated files to retain; 0 retains all"),
    flag("audit-log-maxage", Number, "366", Honoured, "Maximum number of days to retain rotated files; 0 means no limit"),
    flag("audit-log-compress", Bool, "false", Refused("rotated files are not compressed"), "Compress rotated files"),
    flag("audit-log-format", Text, "json", Refused("the audit log is always JSON"), "Format of the audit log"),
    flag(
        "audit-log-version",
        Text,
        "audit.k8s.io/v1",
        Refused("audit.k8s.io/v1 is the only version"),
        "API version of logged events",
    ),
    flag(
        "audit-log-mode",
        OneOf(&["batch", "blocking"]),
        "blocking",
        Satisfied(BATCH),
        "batch or blocking; blocking-strict is not supported, because an audit failure never fails a request",
    ),
    flag("audit-log-batch-buffer-size", Number, "10000", Satisfied(BATCH), "Number of events to buffer"),
    flag("audit-log-batch-max-size", Number, "1", Satisfied(BATCH), "Maximum number of events in a batch"),
    flag("audit-log-batch-max-wait", Duration, "0s", Satisfied(BATCH), "Maximum wait before a batch is written"),
    flag("audit-log-batch-throttle-enable", Bool, "false", Satisfied(BATCH), "Throttle batches"),
    flag("audit-log-batch-throttle-qps", Text, "0", Satisfied(BATCH), "Maximum average batches per second"),
    flag("audit-log-batch-throttle-burst", Number, "0", Satisfied(BATCH), "Maximum burst of batches"),
    flag("audit-log-truncate-enabled", Bool, "false", Refused(NO_TRUNCATION), "Truncate large events and batches"),
    flag("audit-log-truncate-max-batch-size", Number, "10485760", Satisfied(NO_TRUNCATION), "Maximum batch size, in bytes"),
    flag("audit-log-truncate-max-event-size", Number, "102400", Satisfied(NO_TRUNCATION), "Maximum event size, in bytes"),
    flag("audit-webhook-config-file", Text, "", Honoured, "Path to the kubeconfig of the audit webhook"),
    flag(
        "audit-webhook-version",
        Text,
        "audit.k8s.io/v1",
        Refused("audit.k8s.io/v1 is the only version"),
        "API version of events sent to the webhook",
    ),
    flag("audit-webhook-initial-backoff", Duration, "10s", Honoured, "Wait before retrying a failed request"),
    flag(
        "audit-webhook-batch-initial-backoff",
        Duration,
        "10s",
        Refused("use --audit-webhook-initial-backoff"),
        "Deprecated name of --audit-webhook-initial-backoff",
    ),
    flag(
        "audit-webhook-mode",
        Text,
        "batch",
        Refused("requests never wait for the webhook"),
        "Whether requests block until their events are sent",
    ),
    flag("audit-webhook-batch-buffer-size", Number, "10000", Satisfied(BATCH), "Number of events to buffer"),
    flag("audit-webhook-batch-max-size", Number, "400", Honoured, "Maximum number of events in a batch"),
    flag("audit-webhook-batch-max-wait", Duration, "30s", Honoured, "Maximum wait before a batch is sent"),
    flag("audit-webhook-batch-throttle-enable", Bool, "true", Satisfied(SINGLE_BATCH), "Throttle batches"),
    flag("audit-webhook-batch-throttle-qps", Text, "10", Satisfied(SINGLE_BATCH), "Maximum average batches per second"),
    flag("audit-webhook-batch-throttle-burst", Number, "15", Satisfied(SINGLE_BATCH), "Maximum burst of batches"),
    flag("audit-webhook-truncate-enabled", Bool, "false", Refused(NO_TRUNCATION), "Truncate large events and batches"),
    flag("audit-webhook-truncate-max-batch-size", Number, "10485760", Satisfied(NO_TRUNCATION), "Maximum batch size, in bytes"),
    flag("audit-webhook-truncate-max-event-size", Number, "102400", Satisfied(NO_TRUNCATION), "Maximum event size, in bytes"),
];
