//! The `DisruptionTarget` condition, which marks a pod that the cluster deletes and which Job pod
//! failure policies can match.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use kontiki_api::resources::PODS;
use kontiki_client::{Error, Patch};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::{
    context::{BaseContext, context},
    model::{Condition, ConditionStatus, Pod, condition_type},
    run::{self, ignore_not_found},
};

context!(Context reads pods);

/// The condition is stale if the pod has not been deleted within this time.
const STALE_AFTER: SignedDuration = SignedDuration::from_mins(2);
/// The reason that the kubelet sets. A condition with this reason is never reset, because
/// termination by the kubelet can be slow.
const TERMINATION_BY_KUBELET: &str = "TerminationByKubelet";

/// Why a pod is disrupted, as its condition reports it.
#[derive(Clone, Copy, Default)]
pub struct Cause<'a> {
    pub reason: &'a str,
    pub message: &'a str,
}

/// Time until an active pod's `DisruptionTarget` condition goes stale; `None` if there is no
/// condition to reset.
fn stale_in(pod: &Pod, now: Timestamp) -> Option<Duration> {
    let disrupted = pod.condition(condition_type::DISRUPTION_TARGET).filter(|condition| {
        condition.status == ConditionStatus::True && condition.reason != TERMINATION_BY_KUBELET
    })?;
    let remaining =
        STALE_AFTER - now.duration_since(disrupted.last_transition_time.unwrap_or_default());
    pod.is_active().then(|| Duration::try_from(remaining).unwrap_or_default())
}

/// Starts the controller that resets stale conditions on pods that were never deleted.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("stale_pod_disruption");
    let handler_queue = Arc::clone(&queue);
    context.pods.on_change(move |change| {
        let delay = change.new.as_ref().and_then(|pod| stale_in(pod, Timestamp::now()));
        delay.into_iter().for_each(|delay| handler_queue.add_after(change.key.clone(), delay));
    });
    run::controller(context, &queue, "stale_pod_disruption", cancel, |context, key| async move {
        let Some(pod) = context.pods.get(&key.namespace, &key.name) else { return Ok(None) };
        match stale_in(&pod, Timestamp::now()) {
            Some(Duration::ZERO) => patch_status(
                &context,
                &pod,
                Some((ConditionStatus::False, Cause::default())),
                false,
            )
            .await
            .map(|()| None),
            delay => Ok(delay),
        }
    })
}

/// Sets the condition, with the reason for the pod's disruption.
pub async fn mark(
    context: &BaseContext,
    pod: &Pod,
    reason: &str,
    message: &str,
) -> Result<(), Error> {
    patch_status(context, pod, Some((ConditionStatus::True, Cause { reason, message })), false)
        .await
}

/// Sets a pod's phase to Failed when no kubelet is left to do so. This unblocks controllers that
/// wait for the pod to terminate, such as the Job controller. The condition is set only if there is
/// a `cause`. A terminal pod is left unchanged.
pub async fn fail(context: &BaseContext, pod: &Pod, cause: Option<Cause<'_>>) -> Result<(), Error> {
    if pod.is_terminal() {
        return Ok(());
    }
    patch_status(context, pod, cause.map(|cause| (ConditionStatus::True, cause)), true).await
}

/// Patches the pod's status. `condition` is the new condition, if any; `failed` sets the Failed
/// phase.
async fn patch_status(
    context: &BaseContext,
    pod: &Pod,
    condition: Option<(ConditionStatus, Cause<'_>)>,
    failed: bool,
) -> Result<(), Error> {
    let mut conditions: Vec<_> = pod.conditions().cloned().collect();
    if let Some((status, Cause { reason, message })) = condition {
        Condition::set(
            &mut conditions,
            condition_type::DISRUPTION_TARGET,
            status,
            reason,
            message,
            Timestamp::now(),
        );
        for condition in conditions
            .iter_mut()
            .filter(|condition| condition.r#type == condition_type::DISRUPTION_TARGET)
        {
            condition.observed_generation = Some(pod.metadata.generation);
        }
    }
    if pod.conditions().eq(&conditions) && !failed {
        return Ok(());
    }
    let meta = &pod.metadata;
    let mut status = json!({ "conditions": conditions });
    if failed {
        status["phase"] = json!("Failed");
    }
    let patch = json!({
        "metadata": { "uid": meta.uid, "resourceVersion": meta.resource_version },
        "status": status,
    });
    ignore_not_found(
        context
            .client()
            .patch::<()>(PODS, &meta.namespace, &meta.name, Some("status"), Patch::Merge(patch))
            .await,
    )
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::testing;

    #[test]
    fn condition_goes_stale_after_two_minutes_only_on_active_pods() {
        let at = |second| Timestamp::from_second(second).unwrap_or_default();
        let pod = |status: &str, reason: &str, phase: &str, deleted: Option<Timestamp>| {
            let condition = json!([{
                "type": "DisruptionTarget",
                "status": status,
                "reason": reason,
                "lastTransitionTime": at(100),
            }]);
            let pod = json!({
                "metadata": {"deletionTimestamp": deleted},
                "status": {"phase": phase, "conditions": condition},
            });
            serde_json::from_value::<Pod>(pod).unwrap_or_default()
        };
        let disrupted = pod("True", "EvictionByEvictionAPI", "Running", None);
        assert_eq!(stale_in(&disrupted, at(130)), Some(Duration::from_secs(90)));
        assert_eq!(stale_in(&disrupted, at(900)), Some(Duration::ZERO));
        let others = [
            pod("False", "", "Running", None),
            pod("True", "TerminationByKubelet", "Running", None),
            pod("True", "EvictionByEvictionAPI", "Failed", None),
            pod("True", "EvictionByEvictionAPI", "Running", Some(at(110))),
        ];
        assert!(others.iter().all(|pod| stale_in(pod, at(900)).is_none()));
    }

    #[tokio::test(start_paused = true)]
    async fn stale_condition_is_reset_to_false() {
        let condition = json!([{
            "type": "DisruptionTarget",
            "status": "True",
            "reason": "EvictionByEvictionAPI",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        }]);
        let status = json!({"phase": "Running", "conditions": condition});
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "p", "namespace": "n"},
            "status": status,
        });
        let is_reset = |pod: &Value| pod["status"]["conditions"][0]["status"] == "False";
        testing::run_until_object_matches(&[start], [pod], [], ("v1/pods", "n/p"), is_reset).await;
    }
}
