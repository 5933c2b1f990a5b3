//! kube-apiserver's flags of the audit log, of which there are many.

use crate::flags::Fate::{Honoured, Refused, Satisfied};
use crate::flags::Kind::{Bool, Duration, Number, OneOf, Text};
use crate::flags::{Flag, flag};

const BATCH: &str = "events wait in a queue of ten thousand, and make no request wait";
const WHOLE: &str = "events are written whole";
const ONE: &str = "the next events are sent when the last ones have arrived";

/// The flags.
pub const AUDIT: &[Flag] = &[
    flag("audit-policy-file", Text, "", Honoured, "What is recorded: a Policy"),
    flag("audit-log-path", Text, "", Honoured, "File for it, as lines of JSON; - is standard output"),
    flag("audit-log-maxsize", Number, "100", Honoured, "Megabytes after which a new file is begun; 0 is never"),
    flag("audit-log-maxbackup", Number, "100", Honoured, "Old files that are kept; 0 is all"),
    flag("audit-log-maxage", Number, "366", Honoured, "Days that old files are kept; 0 is for ever"),
    flag("audit-log-compress", Bool, "false", Refused("old files stay as they are"), "Compress old files"),
    flag("audit-log-format", Text, "json", Refused("lines are JSON"), "Form of the lines"),
    flag("audit-log-version", Text, "audit.k8s.io/v1", Refused("there is no other"), "Version of the events"),
    flag(
        "audit-log-mode",
        OneOf(&["batch", "blocking"]),
        "blocking",
        Satisfied(BATCH),
        "batch or blocking; not blocking-strict, for no request fails because it cannot be recorded",
    ),
    flag("audit-log-batch-buffer-size", Number, "10000", Satisfied(BATCH), "Events that may wait"),
    flag("audit-log-batch-max-size", Number, "1", Satisfied(BATCH), "Events written together"),
    flag("audit-log-batch-max-wait", Duration, "0s", Satisfied(BATCH), "Longest time before they are written"),
    flag("audit-log-batch-throttle-enable", Bool, "false", Satisfied(BATCH), "Bound the rate of writes"),
    flag("audit-log-batch-throttle-qps", Text, "0", Satisfied(BATCH), "That rate"),
    flag("audit-log-batch-throttle-burst", Number, "0", Satisfied(BATCH), "Writes beyond that rate"),
    flag("audit-log-truncate-enabled", Bool, "false", Refused(WHOLE), "Leave out what is large"),
    flag("audit-log-truncate-max-batch-size", Number, "10485760", Satisfied(WHOLE), "Bytes written together"),
    flag("audit-log-truncate-max-event-size", Number, "102400", Satisfied(WHOLE), "Bytes of one event"),
    flag("audit-webhook-config-file", Text, "", Honoured, "Webhook that gets the events: a kubeconfig that names it"),
    flag("audit-webhook-version", Text, "audit.k8s.io/v1", Refused("there is no other"), "Version of the events"),
    flag("audit-webhook-initial-backoff", Duration, "10s", Honoured, "Pause after a failure"),
    flag(
        "audit-webhook-batch-initial-backoff",
        Duration,
        "10s",
        Refused("--audit-webhook-initial-backoff says it"),
        "Former name of that pause",
    ),
    flag("audit-webhook-mode", Text, "batch", Refused("requests never wait for it"), "Whether requests wait until it has them"),
    flag("audit-webhook-batch-buffer-size", Number, "10000", Satisfied(BATCH), "Events that may wait"),
    flag("audit-webhook-batch-max-size", Number, "400", Honoured, "Events sent together"),
    flag("audit-webhook-batch-max-wait", Duration, "30s", Honoured, "Longest time before they are sent"),
    flag("audit-webhook-batch-throttle-enable", Bool, "true", Satisfied(ONE), "Bound the rate"),
    flag("audit-webhook-batch-throttle-qps", Text, "10", Satisfied(ONE), "That rate"),
    flag("audit-webhook-batch-throttle-burst", Number, "15", Satisfied(ONE), "What may go beyond it"),
    flag("audit-webhook-truncate-enabled", Bool, "false", Refused(WHOLE), "Leave out what is large"),
    flag("audit-webhook-truncate-max-batch-size", Number, "10485760", Satisfied(WHOLE), "Bytes sent together"),
    flag("audit-webhook-truncate-max-event-size", Number, "102400", Satisfied(WHOLE), "Bytes of one event"),
];
