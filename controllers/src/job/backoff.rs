//! Computes a Job's backoff after pod failures. No I/O.

use std::{sync::Arc, time::Duration};

use jiff::{SignedDuration, Timestamp};
use kontiki_backoff::Exponential;

use super::{
    Job,
    policy::{FailureDecision, evaluate},
};
use crate::model::Pod;

const BACKOFF: Exponential = Exponential::new(Duration::from_secs(10), Duration::from_secs(600));
/// Annotation with the number of failures of an index that count towards its backoff limit.
pub const INDEX_FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
/// Like [`INDEX_FAILURES`], for failures that the pod failure policy ignores.
pub const INDEX_IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

/// Failures since the last success.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackoffState {
    count: i64,
    last: Option<Timestamp>,
}

impl BackoffState {
    /// Returns the state updated with newly finished pods.
    pub fn updated(self, succeeded: &[&Arc<Pod>], failed: &[&Arc<Pod>]) -> Self {
        let success = succeeded.iter().map(|pod| pod.finished_at()).max();
        let since_success = failed
            .iter()
            .map(|pod| pod.finished_at())
            .filter(|at| success.is_none_or(|success| *at > success));
        let (count, last) =
            since_success.fold((0, None), |(count, last), at| (count + 1, last.max(Some(at))));
        match success {
            Some(_) => Self { count, last },
            None => Self { count: self.count + count, last: last.or(self.last) },
        }
    }

    /// The remaining backoff before another pod may be created.
    pub fn remaining(&self, now: Timestamp) -> Option<Duration> {
        remaining_backoff(self.count, self.last?, now)
    }
}

fn remaining_backoff(count: i64, last: Timestamp, now: Timestamp) -> Option<Duration> {
    let retry = u32::try_from(count - 1).ok()?;
    let delay = SignedDuration::try_from(BACKOFF.delay(retry)).ok()?;
    Duration::try_from(delay - now.duration_since(last))
        .ok()
        .filter(|remaining| !remaining.is_zero())
}

/// The failure counts of one completion index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexFailures {
    /// Failures that count towards `backoffLimitPerIndex`.
    pub counted: i64,
    /// Failures that the pod failure policy ignores.
    pub ignored: i64,
}

/// The earlier failures of the pod's completion index.
#[must_use]
pub fn index_failures(pod: &Pod) -> IndexFailures {
    let count = |name: &str| {
        pod.metadata.annotation(name).parse::<i64>().ok().filter(|count| *count >= 0).unwrap_or(0)
    };
    IndexFailures { counted: count(INDEX_FAILURES), ignored: count(INDEX_IGNORED_FAILURES) }
}

/// The total number of earlier failures of the pod's completion index.
pub fn total_index_failures(pod: &Pod) -> i64 {
    let IndexFailures { counted, ignored } = index_failures(pod);
    counted + ignored
}

/// The counted and ignored failures that the replacement of a failed pod inherits.
pub fn inherited_failures(job: &Job, pod: &Pod) -> IndexFailures {
    let IndexFailures { counted, ignored } = index_failures(pod);
    match evaluate(job.spec.pod_failure_policy.as_ref(), pod) {
        FailureDecision::Ignore => IndexFailures { counted, ignored: ignored + 1 },
        _ => IndexFailures { counted: counted + 1, ignored },
    }
}

/// The remaining backoff for the index of a failed pod.
pub fn remaining_index_backoff(pod: &Pod, now: Timestamp) -> Option<Duration> {
    remaining_backoff(total_index_failures(pod) + 1, pod.finished_at(), now)
}
