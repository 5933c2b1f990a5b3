//! The TTL-after-finished controller: deletes a finished Job when its `ttlSecondsAfterFinished`
//! expires.
//!
//! <https://kubernetes.io/docs/concepts/workloads/controllers/ttlafterfinished/>

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use kontiki_api::resources::JOBS;
use kontiki_client::{DeleteOptions, PropagationPolicy, reflector::ObjectKey};
use tokio_util::sync::CancellationToken;

use crate::{
    conditional_write::delete_options_for_version,
    context::context,
    job::Job,
    run::{self, ReconcileResult, ignore_not_found},
};

context!(Context reads jobs);

/// The time until a Job's TTL expires; `None` if it has no TTL, has not finished or is terminating.
pub fn time_until_expiry(job: &Job, now: Timestamp) -> Option<Duration> {
    let finished_at =
        job.finished_condition().filter(|_| !job.metadata.is_terminating())?.last_transition_time?;
    let ttl = SignedDuration::from_secs(job.spec.ttl_seconds_after_finished?);
    let remaining = finished_at.checked_add(ttl).ok()?.duration_since(now);
    Some(Duration::try_from(remaining).unwrap_or_default())
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("ttl_after_finished");
    let handler_queue = Arc::clone(&queue);
    context.jobs.on_change(move |change| {
        let with_ttl =
            change.new.iter().filter(|job| job.spec.ttl_seconds_after_finished.is_some());
        with_ttl.for_each(|job| handler_queue.add(job.metadata.key()));
    });
    run::controller(context, &queue, "ttl_after_finished", cancel, reconcile)
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let Some(job) = context.jobs.get(&key.namespace, &key.name) else { return Ok(None) };
    match time_until_expiry(&job, Timestamp::now()) {
        Some(remaining) if remaining.is_zero() => {
            // Delete only the version that was checked: the TTL may have been extended since.
            let preconditions =
                delete_options_for_version(&job.metadata.uid, &job.metadata.resource_version);
            let options = DeleteOptions {
                propagation_policy: Some(PropagationPolicy::Foreground),
                ..preconditions
            };
            ignore_not_found(
                context.client().delete(JOBS, &key.namespace, &key.name, &options).await,
            )
            .map(|()| None)
        }
        remaining => Ok(remaining),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;
    use crate::testing;

    const PATH: &str = "/apis/batch/v1/namespaces/n/jobs/a";

    /// A finished Job with a TTL of one day.
    fn job_finished_at(time: Timestamp) -> Value {
        let done = json!({
            "type": "Complete",
            "status": "True",
            "lastTransitionTime": format!("{time:.0}"),
        });
        json!({
            "apiVersion": "batch/v1",
            "kind": "Job",
            "metadata": {"name": "a", "namespace": "n", "uid": "u"},
            "spec": {"ttlSecondsAfterFinished": 86_400},
            "status": {"conditions": [done]},
        })
    }

    #[tokio::test(start_paused = true)]
    async fn expired_job_is_deleted_in_foreground_with_preconditions() {
        let job = job_finished_at(Timestamp::now() - SignedDuration::from_hours(25));
        let options = testing::first_request_body(&[start], [job], &format!("DELETE {PATH}")).await;
        assert_eq!(
            options,
            json!({
                "preconditions": {"uid": "u", "resourceVersion": "1"},
                "propagationPolicy": "Foreground",
            })
        );
    }

    #[tokio::test(start_paused = true)]
    async fn job_is_kept_until_its_ttl_expires() {
        for (hours, is_deleted) in [(23, false), (25, true)] {
            let job = job_finished_at(Timestamp::now() - SignedDuration::from_hours(hours));
            let requests =
                testing::count_requests(&[start], [job], [], Duration::from_secs(1), PATH).await;
            assert_eq!(requests > 0, is_deleted, "after {hours} hours");
        }
    }

    #[test]
    fn ttl_applies_only_to_finished_jobs() {
        let job = |conditions, ttl: Option<i64>| -> Job {
            serde_json::from_value(json!({
                "spec": {"ttlSecondsAfterFinished": ttl},
                "status": {"conditions": conditions},
            }))
            .unwrap()
        };
        let done = json!([{
            "type": "Complete",
            "status": "True",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        }]);
        let now = "2026-01-01T00:00:10Z".parse().unwrap();
        assert_eq!(
            time_until_expiry(&job(done.clone(), Some(30)), now),
            Some(Duration::from_secs(20))
        );
        assert_eq!(time_until_expiry(&job(done.clone(), Some(5)), now), Some(Duration::ZERO));
        assert_eq!(time_until_expiry(&job(done, None), now), None);
        assert_eq!(time_until_expiry(&job(json!([]), Some(5)), now), None);
    }
}
