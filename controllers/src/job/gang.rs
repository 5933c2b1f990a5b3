//! The PodGroup of a Job whose annotation makes its pods one gang.

use std::sync::Arc;

use kontiki_api::{
    kinds::gang::{JOB_ANNOTATION, parse_job_min_count},
    resources::POD_GROUPS,
};
use kontiki_client::{DeleteOptions, Error, events::EventType};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Context, Job, JobStatus, indexes::Indexes, plan::Plan};
use crate::{
    model::{Meta, Pod, PodPhase},
    pod_control::Owner,
};

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodGroup {
    metadata: Meta,
    spec: PodGroupSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodGroupSpec {
    scheduling_policy: Value,
}

fn requested_minimum(job: &Job) -> Option<i64> {
    parse_job_min_count(job.metadata.annotations.get(JOB_ANNOTATION)?)
}

/// The name of a Job's PodGroup. The UID separates it from the pods of an earlier Job of the same
/// name.
pub(super) fn group_name(job: &Job) -> Option<String> {
    requested_minimum(job).map(|_| format!("{}-{:.8}", job.metadata.name, job.metadata.uid))
}

/// The gang's minimum: at most the number of pods that can still count towards it, which includes
/// the `succeeded` pods that exist.
fn min_count(job: &Job, status: &JobStatus, succeeded: usize) -> Option<i64> {
    let completions = job.spec.completions.unwrap_or(i32::MAX.into());
    let failed =
        Indexes::parse(status.failed_indexes.as_deref().unwrap_or_default(), completions).len();
    let deleted = (status.succeeded - i64::try_from(succeeded).ok()?).max(0);
    Some(
        requested_minimum(job)?
            .min(job.spec.parallelism)
            .min(completions - failed - deleted)
            .max(1),
    )
}

/// Keeps the PodGroup up to date while the Job has pods to schedule.
pub(super) async fn sync(
    context: &Context,
    job: &Job,
    owner: Owner<'_>,
    pods: &[Arc<Pod>],
    plan: &Plan,
) -> Result<(), Error> {
    let Some(name) =
        group_name(job).filter(|_| plan.status.active > 0 && !job.metadata.is_terminating())
    else {
        return Ok(());
    };
    let is_scheduling =
        !plan.create.is_empty() || pods.iter().any(|pod| pod.spec.node_name.is_empty());
    let succeeded = pods.iter().filter(|pod| pod.status.phase == PodPhase::Succeeded).count();
    let Some(count) = min_count(job, &plan.status, succeeded).filter(|_| is_scheduling) else {
        return Ok(());
    };
    ensure_pod_group(context, owner, &name, count).await.inspect_err(|error| {
        let hint =
            if error.is_not_found() { "; every server needs --enable-gang-scheduling" } else { "" };
        owner.record_event(
            context,
            EventType::Warning,
            "FailedCreate",
            format!("Error creating PodGroup {name}: {error}{hint}"),
        );
    })
}

/// Creates the PodGroup. Its policy is immutable, so one with another minimum is replaced.
async fn ensure_pod_group(
    context: &Context,
    owner: Owner<'_>,
    name: &str,
    count: i64,
) -> Result<(), Error> {
    let client = context.client();
    let namespace = &owner.meta.namespace;
    let policy = json!({ "gang": { "minCount": count } });
    match client.get::<PodGroup>(POD_GROUPS, namespace, name).await {
        Ok(group) if group.spec.scheduling_policy == policy => return Ok(()),
        Ok(group) if json!(group.metadata.owner_references.first()) == owner.controller() => {
            let options = DeleteOptions::with_uid(&group.metadata.uid);
            client.delete(POD_GROUPS, namespace, name, &options).await?;
        }
        Err(error) if !error.is_not_found() => return Err(error),
        _ => {}
    }
    let group = json!({
        "apiVersion": POD_GROUPS.api_version(),
        "kind": POD_GROUPS.kind,
        "metadata": { "name": name, "ownerReferences": [owner.controller()] },
        "spec": { "schedulingPolicy": policy },
    });
    client.create::<Value>(POD_GROUPS, namespace, &group).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimum_never_exceeds_the_pods_that_the_job_can_have() {
        for (annotation, completions, status, succeeded, expected) in [
            ("false", 9, json!({}), 0, None),
            ("true", 9, json!({}), 0, Some(4)),
            ("2", 9, json!({}), 0, Some(2)),
            ("true", 3, json!({}), 0, Some(3)),
            ("true", 9, json!({"succeeded": 8}), 8, Some(4)),
            ("true", 9, json!({"succeeded": 8}), 1, Some(2)),
            ("true", 4, json!({"failedIndexes": "0"}), 0, Some(3)),
        ] {
            let spec = json!({"parallelism": 4, "completions": completions});
            let job = json!({
                "metadata": {"annotations": {JOB_ANNOTATION: annotation}},
                "spec": spec,
                "status": status,
            });
            let job: Job = serde_json::from_value(job).unwrap();
            assert_eq!(min_count(&job, &job.status, succeeded), expected, "{job:?}");
        }
    }
}
