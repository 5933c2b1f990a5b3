//! Reports unschedulable pods through status and events, and evicts their preemption victims.

use crate::model::condition::{ConditionReason, ConditionType};
use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use kontiki_api::resources::PODS;
use kontiki_client::{
    Client, DeleteOptions, Error, Patch,
    events::{
        EventType, ObjectReference,
        series::{SeriesEvent, SeriesRecorder},
    },
};
use serde_json::{Value, json};

use crate::{model::Pod, plugins::default_preemption::Preemption};

/// Maximum size of an event's note, in bytes.
const NOTE_MAX: usize = 1024;
/// Suffix of a truncated note.
const TRUNCATION_SUFFIX: &str = " ...";
/// Delays between retries of a status write. They are short, because a late status may be stale.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(10), Duration::from_millis(50), Duration::from_millis(250)];

/// Returns the object reference for a pod's events.
fn reference(pod: &Pod) -> ObjectReference {
    ObjectReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        namespace: pod.metadata.namespace.clone(),
        name: pod.metadata.name.clone(),
        uid: pod.metadata.uid.clone(),
        field_path: String::new(),
    }
}

/// Builds an event for a pod, truncating `note` if necessary. `reason` and `action` are single
/// CamelCase words.
pub fn pod_event(
    pod: &Pod,
    type_: EventType,
    reason: &'static str,
    action: &'static str,
    note: &str,
) -> SeriesEvent {
    let note = if note.len() > NOTE_MAX {
        format!(
            "{}{TRUNCATION_SUFFIX}",
            &note[..note.floor_char_boundary(NOTE_MAX - TRUNCATION_SUFFIX.len())]
        )
    } else {
        note.to_owned()
    };
    SeriesEvent {
        by: pod.scheduler().to_owned(),
        regarding: reference(pod),
        related: None,
        type_,
        reason,
        action,
        note,
    }
}

/// Builds the `Preempted` event for a victim.
pub fn preempted_event(victim: &Pod, preemptor: &Pod, note: &str) -> SeriesEvent {
    let event = pod_event(victim, EventType::Normal, "Preempted", "Preempting", note);
    SeriesEvent {
        by: preemptor.scheduler().to_owned(),
        related: Some(reference(preemptor)),
        ..event
    }
}

pub fn format_time(now: Timestamp) -> String {
    now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Builds the status patch for an unschedulable pod, or `None` if its status is up to date.
/// `nominated` sets `nominatedNodeName`: `Some(None)` clears it and `None` keeps it.
#[must_use]
pub fn unschedulable_patch(
    pod: &Pod,
    message: &str,
    nominated: Option<Option<&str>>,
    now: Timestamp,
) -> Option<Value> {
    let is_reported = pod.condition(ConditionType::PodScheduled).is_some_and(|condition| {
        condition.is_false()
            && condition.reason == ConditionReason::Unschedulable
            && condition.message == message
    });
    let nominated =
        nominated.filter(|node| node.unwrap_or_default() != pod.status.nominated_node_name);
    if is_reported && nominated.is_none() {
        return None;
    }
    Some(not_scheduled_patch(pod, ConditionReason::Unschedulable, message, nominated, now))
}

/// Builds the `SchedulerError` status patch for a failed scheduling or binding cycle.
#[must_use]
pub fn scheduler_error_patch(pod: &Pod, message: &str, now: Timestamp) -> Value {
    not_scheduled_patch(pod, ConditionReason::SchedulerError, message, Some(None), now)
}

/// Builds a patch that sets `nominatedNodeName` while a pod waits for volumes or devices, so that
/// an autoscaler adds no node for it. `None` clears the field.
#[must_use]
pub fn nomination_patch(pod: &Pod, node: Option<&str>) -> Value {
    json!({ "metadata": { "uid": pod.metadata.uid }, "status": { "nominatedNodeName": node } })
}

fn not_scheduled_patch(
    pod: &Pod,
    reason: ConditionReason,
    message: &str,
    nominated: Option<Option<&str>>,
    now: Timestamp,
) -> Value {
    let previous =
        pod.condition(ConditionType::PodScheduled).filter(|condition| condition.is_false());
    let since = previous
        .and_then(|condition| condition.last_transition_time.clone())
        .unwrap_or_else(|| format_time(now));
    let condition = json!({
        "type": "PodScheduled",
        "status": "False",
        "reason": reason,
        "message": message,
        "lastProbeTime": null,
        "lastTransitionTime": since,
        "observedGeneration": pod.metadata.generation,
    });
    let mut patch =
        json!({ "metadata": { "uid": pod.metadata.uid }, "status": { "conditions": [condition] } });
    if let Some(node) = nominated {
        patch["status"]["nominatedNodeName"] = json!(node);
    }
    patch
}

/// Patches a pod's status, retrying transient errors because autoscalers depend on it. A deleted or
/// replaced pod is skipped.
pub async fn write_status(client: &Client, pod: &Pod, patch: Value) {
    let mut delays = RETRY_DELAYS.into_iter();
    while let Err(error) = patch_status(client, pod, patch.clone()).await {
        if error.is_not_found() || error.is_conflict() {
            return;
        }
        let is_transient = matches!(error, Error::Transport { .. })
            || error.status().is_some_and(|status| status.code >= 500);
        let Some(delay) = delays.next().filter(|_| is_transient) else {
            tracing::warn!(
                pod = pod.metadata.name,
                namespace = pod.metadata.namespace,
                %error,
                "cannot write the pod's status",
            );
            return;
        };
        tokio::time::sleep(delay).await;
    }
}

async fn patch_status(client: &Client, pod: &Pod, patch: Value) -> Result<(), Error> {
    let meta = &pod.metadata;
    client
        .patch::<Value>(PODS, &meta.namespace, &meta.name, Some("status"), Patch::Strategic(patch))
        .await
        .map(drop)
}

/// Sets `DisruptionTarget` on a pod and deletes it with its own grace period.
pub async fn evict(client: &Client, victim: &Pod, message: &str) -> Result<(), Error> {
    let meta = &victim.metadata;
    let condition = json!({
        "type": "DisruptionTarget",
        "status": "True",
        "reason": ConditionReason::PreemptionByScheduler,
        "message": message,
        "lastTransitionTime": format_time(Timestamp::now()),
        "observedGeneration": meta.generation,
    });
    patch_status(
        client,
        victim,
        json!({ "metadata": { "uid": meta.uid }, "status": { "conditions": [condition] } }),
    )
    .await?;
    client.delete(PODS, &meta.namespace, &meta.name, &DeleteOptions::with_uid(&meta.uid)).await
}

/// Evicts the victims that are not terminating yet. Returns whether all evictions succeeded.
pub async fn evict_victims(
    client: &Client,
    recorder: &SeriesRecorder,
    preemptor: &Arc<Pod>,
    preemption: &Preemption,
) -> bool {
    let message =
        format!("{}: preempting to accommodate a higher priority pod", preemptor.scheduler());
    let mut all_evicted = true;
    for victim in
        preemption.victims.iter().filter(|victim| victim.metadata.deletion_timestamp.is_none())
    {
        match evict(client, victim, &message).await {
            Ok(()) => {
                let note = format!(
                    "Preempted by pod {} on node {}",
                    preemptor.metadata.uid, preemption.node
                );
                recorder.record(preempted_event(victim, preemptor, &note));
            }
            Err(error) if error.is_not_found() || error.is_conflict() => {}
            Err(error) => {
                tracing::warn!(
                    pod = victim.metadata.name,
                    %error,
                    "cannot evict a preemption victim",
                );
                all_evicted = false;
            }
        }
    }
    all_evicted
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicUsize, Ordering};

    use async_trait::async_trait;
    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use kontiki_client::transport::{ResponseBody, Transport};
    use serde_json::json;

    use super::*;
    use crate::cycle::tests::pod;

    /// An API server that counts requests and fails the first two with 503.
    #[derive(Default)]
    struct Flaky(AtomicUsize);

    #[async_trait]
    impl Transport for Flaky {
        async fn send(
            &self,
            _: http::Request<Bytes>,
        ) -> Result<http::Response<ResponseBody>, Error> {
            let code: u16 = if self.0.fetch_add(1, Ordering::Relaxed) < 2 { 503 } else { 200 };
            let body = Full::new(Bytes::from(json!({"kind": "Status", "code": code}).to_string()));
            let mut response = http::Response::new(body.map_err(Into::into).boxed_unsync());
            *response.status_mut() = http::StatusCode::from_u16(code).unwrap();
            Ok(response)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn status_write_is_retried_after_transient_errors() {
        let api = Arc::new(Flaky::default());
        let client = Client::new(Arc::clone(&api) as Arc<dyn Transport>, "test");
        write_status(&client, &pod("p", json!({}), json!({})), json!({})).await;
        assert_eq!(api.0.load(Ordering::Relaxed), 3);
    }

    #[test]
    fn unschedulable_status_is_patched_only_on_change_and_keeps_transition_time() {
        let fresh = pod("p", json!({}), json!({}));
        let patch =
            unschedulable_patch(&fresh, "no", Some(Some("n")), Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(patch["status"]["conditions"][0]["lastTransitionTime"], "1970-01-01T00:00:00Z");
        assert_eq!(patch["status"]["nominatedNodeName"], "n");
        let mut updated = (*fresh).clone();
        updated.status.conditions = serde_json::from_value(json!([{
            "type": "PodScheduled",
            "status": "False",
            "reason": "Unschedulable",
            "message": "no",
            "lastTransitionTime": "then",
        }]))
        .unwrap();
        assert_eq!(unschedulable_patch(&updated, "no", None, Timestamp::UNIX_EPOCH), None);
        assert_eq!(unschedulable_patch(&updated, "no", Some(None), Timestamp::UNIX_EPOCH), None);
        let other = unschedulable_patch(&updated, "other", None, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(other["status"]["conditions"][0]["lastTransitionTime"], "then");
        updated.status.nominated_node_name = "n".into();
        let cleared =
            unschedulable_patch(&updated, "no", Some(None), Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(cleared["status"].get("nominatedNodeName"), Some(&Value::Null));
    }
}
