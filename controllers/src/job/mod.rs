//! The Job controller: runs pods to completion and counts each of them exactly once.
//!
//! Reads the Job and its own and orphaned pods; creates and deletes pods, removes their finalizers
//! and writes the status. [`plan`] makes the decisions, with [`policy`] and [`backoff`]; [`sync`]
//! makes the API calls. <https://kubernetes.io/docs/concepts/workloads/controllers/job/>

pub mod backoff;
mod gang;
pub mod indexes;
pub mod plan;
pub mod policy;
#[cfg(test)]
mod stale_cache_tests;
mod state;
mod status;
mod sync;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use futures::future::BoxFuture;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use self::policy::{FailurePolicy, SuccessPolicy};
use crate::{
    context::context,
    model::{Condition, ConditionStatus, Meta, Selector, condition_type, objects},
};

context!(Context reads jobs, pods);

/// Finalizer of pods that have not been counted.
pub const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// Annotation and label of a pod's completion index.
pub const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// The `spec.managedBy` value of the built-in controller.
const CONTROLLER_NAME: &str = "kubernetes.io/job-controller";

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Job {
    pub metadata: Meta,
    pub spec: JobSpec,
    pub status: JobStatus,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct JobSpec {
    /// Maximum number of concurrent pods.
    pub parallelism: i64,
    /// Number of pods that must succeed. If absent, one success is enough.
    pub completions: Option<i64>,
    /// Measured from `status.startTime`.
    pub active_deadline_seconds: Option<i64>,
    pub pod_failure_policy: Option<FailurePolicy>,
    /// Lets the Job succeed before all its indexes have succeeded.
    pub success_policy: Option<SuccessPolicy>,
    /// Number of retries before the Job fails.
    pub backoff_limit: i64,
    /// Number of retries before an index fails.
    pub backoff_limit_per_index: Option<i64>,
    /// The Job fails if more indexes than this fail.
    pub max_failed_indexes: Option<i64>,
    /// An absent selector matches no pods.
    pub selector: Option<Selector>,
    pub template: Value,
    /// Delay between the Job finishing and its deletion.
    pub ttl_seconds_after_finished: Option<i64>,
    pub completion_mode: CompletionMode,
    pub suspend: bool,
    pub pod_replacement_policy: PodReplacementPolicy,
    /// The controller that manages the Job; empty for the built-in one.
    pub managed_by: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum CompletionMode {
    Indexed,
    #[serde(other)]
    NonIndexed,
}

/// The state that a pod must reach before it is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum PodReplacementPolicy {
    Failed,
    #[serde(other)]
    TerminatingOrFailed,
}

impl Default for JobSpec {
    fn default() -> Self {
        Self {
            parallelism: 1,
            completions: None,
            active_deadline_seconds: None,
            pod_failure_policy: None,
            success_policy: None,
            backoff_limit: 6,
            backoff_limit_per_index: None,
            max_failed_indexes: None,
            selector: None,
            template: Value::Null,
            ttl_seconds_after_finished: None,
            completion_mode: CompletionMode::NonIndexed,
            suspend: false,
            pod_replacement_policy: PodReplacementPolicy::TerminatingOrFailed,
            managed_by: String::new(),
        }
    }
}

impl JobSpec {
    /// Whether pods get completion indexes.
    pub fn is_indexed(&self) -> bool {
        self.completion_mode == CompletionMode::Indexed
    }

    /// Whether a pod is replaced only once it has fully terminated.
    pub fn replaces_only_failed(&self) -> bool {
        self.pod_replacement_policy == PodReplacementPolicy::Failed
            || self.pod_failure_policy.is_some()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct JobStatus {
    pub conditions: Vec<Condition>,
    pub start_time: Option<Timestamp>,
    /// Set only on success.
    pub completion_time: Option<Timestamp>,
    /// Number of pods that are neither finished nor terminating.
    pub active: i64,
    pub succeeded: i64,
    pub failed: i64,
    /// Pods that are being deleted.
    pub terminating: Option<i64>,
    /// Indexes that succeeded.
    pub completed_indexes: String,
    /// Indexes that failed permanently.
    pub failed_indexes: Option<String>,
    pub uncounted_terminated_pods: UncountedTerminatedPods,
    pub ready: Option<i64>,
}

/// UIDs of finished pods that are not yet included in the `succeeded` and `failed` counters.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UncountedTerminatedPods {
    pub succeeded: Vec<String>,
    pub failed: Vec<String>,
}

objects!(Job);

impl Job {
    /// The `Complete` or `Failed` condition, if the Job has finished.
    pub fn finished_condition(&self) -> Option<&Condition> {
        let is_finished = |condition: &&Condition| {
            matches!(condition.r#type.as_str(), condition_type::COMPLETE | condition_type::FAILED)
                && condition.status == ConditionStatus::True
        };
        self.status.conditions.iter().find(is_finished)
    }

    /// Whether an external controller manages the Job.
    pub fn is_externally_managed(&self) -> bool {
        !self.spec.managed_by.is_empty() && self.spec.managed_by != CONTROLLER_NAME
    }
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    sync::start(context, cancel)
}

/// Starts the worker that removes the tracking finalizer from pods of deleted or finished Jobs.
pub fn start_orphans(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    sync::start_orphans(context, cancel)
}
