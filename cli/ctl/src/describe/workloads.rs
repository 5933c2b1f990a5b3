//! Describes Deployments, ReplicaSets, StatefulSets, DaemonSets, Jobs and CronJobs.

use kontiki_api::duration;
use serde_json::Value;

use super::{
    Related,
    document::{Document, NONE, UNSET, count, join_items, or_none, show, show_or, timestamp},
    metadata, pod, volumes,
};
use crate::object::items;

/// The length after which the list of a Job's completed indexes is cut.
const INDEXES_WIDTH: usize = 50;

/// Describes a Deployment and lists its ReplicaSets.
pub fn deployment(document: &mut Document, deployment: &Value, related: &Related) {
    let spec = &deployment["spec"];
    let status = &deployment["status"];
    metadata::identity(document, deployment);
    document.optional_date(0, "CreationTimestamp", &deployment["metadata"]["creationTimestamp"]);
    metadata::labels_and_annotations(document, deployment);
    document.field(0, "Selector", metadata::selector(&spec["selector"]));
    let desired = count(&spec["replicas"]);
    let [updated, total, available, unavailable] =
        ["updatedReplicas", "replicas", "availableReplicas", "unavailableReplicas"]
            .map(|name| count(&status[name]));
    let replicas = format!(
        "{desired} desired | {updated} updated | {total} total | {available} available | \
         {unavailable} unavailable"
    );
    document.field(0, "Replicas", replicas);
    document.value(0, "StrategyType", &spec["strategy"]["type"]);
    document.field(0, "MinReadySeconds", count(&spec["minReadySeconds"]));
    if let Some(rolling) = spec["strategy"].get("rollingUpdate") {
        let limits = format!(
            "{} max unavailable, {} max surge",
            show(&rolling["maxUnavailable"]),
            show(&rolling["maxSurge"])
        );
        document.field(0, "RollingUpdateStrategy", limits);
    }
    pod::template(document, &spec["template"]);
    conditions(document, status);

    let mut old: Vec<_> = controlled_objects(&related.replica_sets, deployment).collect();
    if old.is_empty() {
        return;
    }
    old.sort_by_key(|set| timestamp(&set["metadata"]["creationTimestamp"]));
    let current_template = without_hash(&spec["template"]);
    let new = old
        .iter()
        .position(|set| without_hash(&set["spec"]["template"]) == current_template)
        .map(|index| old.remove(index));
    let text = |set: &Value| {
        let name = &set["metadata"]["name"];
        let created = &set["status"]["replicas"];
        let desired = &set["spec"]["replicas"];
        format!("{} ({}/{} replicas created)", show(name), count(created), count(desired))
    };
    document.field(
        0,
        "OldReplicaSets",
        or_none(old.into_iter().map(text).collect::<Vec<_>>().join(", ")),
    );
    document.field(0, "NewReplicaSet", or_none(new.map(text).unwrap_or_default()));
}

fn without_hash(template: &Value) -> Value {
    let mut template = template.clone();
    if let Some(labels) = template.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.remove("pod-template-hash");
    }
    template
}

pub fn replica_set(document: &mut Document, set: &Value, related: &Related) {
    let spec = &set["spec"];
    let status = &set["status"];
    metadata::identity(document, set);
    document.field(0, "Selector", metadata::selector(&spec["selector"]));
    metadata::labels_and_annotations(document, set);
    metadata::controlled_by(document, set);
    document.field(
        0,
        "Replicas",
        format!("{} current / {} desired", count(&status["replicas"]), count(&spec["replicas"])),
    );
    pods_status(document, set, related);
    pod::template(document, &spec["template"]);
    conditions(document, status);
}

pub fn stateful_set(document: &mut Document, set: &Value, related: &Related) {
    let spec = &set["spec"];
    metadata::identity(document, set);
    document.optional_date(0, "CreationTimestamp", &set["metadata"]["creationTimestamp"]);
    document.field(0, "Selector", metadata::selector(&spec["selector"]));
    metadata::labels_and_annotations(document, set);
    document.field(
        0,
        "Replicas",
        format!(
            "{} desired | {} total",
            count(&spec["replicas"]),
            count(&set["status"]["replicas"])
        ),
    );
    document.value(0, "Update Strategy", &spec["updateStrategy"]["type"]);
    document.optional(1, "Partition", &spec["updateStrategy"]["rollingUpdate"]["partition"]);
    document.optional(
        1,
        "MaxUnavailable",
        &spec["updateStrategy"]["rollingUpdate"]["maxUnavailable"],
    );
    pods_status(document, set, related);
    pod::template(document, &spec["template"]);
    let claims = items(&spec["volumeClaimTemplates"]);
    if claims.is_empty() {
        return document.field(0, "Volume Claims", NONE);
    }
    document.line(0, "Volume Claims:");
    for claim in claims {
        document.value(1, "Name", &claim["metadata"]["name"]);
        document.field(1, "StorageClass", volumes::storage_class(claim));
        document.list(1, "Labels", metadata::pairs(&claim["metadata"]["labels"]));
        document.list(1, "Annotations", metadata::pairs(&claim["metadata"]["annotations"]));
        document.field(
            1,
            "Capacity",
            show_or(&claim["spec"]["resources"]["requests"]["storage"], "<default>"),
        );
        document.field(
            1,
            "Access Modes",
            format!("[{}]", join_items(&claim["spec"]["accessModes"], " ")),
        );
    }
}

pub fn daemon_set(document: &mut Document, set: &Value, related: &Related) {
    let spec = &set["spec"];
    metadata::identity(document, set);
    document.field(0, "Selector", metadata::selector(&spec["selector"]));
    document.field(
        0,
        "Node-Selector",
        or_none(metadata::pairs(&spec["template"]["spec"]["nodeSelector"]).join(",")),
    );
    metadata::labels_and_annotations(document, set);
    for (label, name) in [
        ("Desired Number of Nodes Scheduled", "desiredNumberScheduled"),
        ("Current Number of Nodes Scheduled", "currentNumberScheduled"),
        ("Number of Nodes Scheduled with Up-to-date Pods", "updatedNumberScheduled"),
        ("Number of Nodes Scheduled with Available Pods", "numberAvailable"),
        ("Number of Nodes Misscheduled", "numberMisscheduled"),
    ] {
        document.line(0, &format!("{label}: {}", count(&set["status"][name])));
    }
    pods_status(document, set, related);
    pod::template(document, &spec["template"]);
}

pub fn job(document: &mut Document, job: &Value) {
    let spec = &job["spec"];
    let status = &job["status"];
    metadata::identity(document, job);
    document.field(0, "Selector", metadata::selector(&spec["selector"]));
    metadata::labels_and_annotations(document, job);
    metadata::controlled_by(document, job);
    document.optional(0, "Parallelism", &spec["parallelism"]);
    document.field(0, "Completions", show_or(&spec["completions"], UNSET));
    document.optional(0, "Completion Mode", &spec["completionMode"]);
    document.optional(0, "Suspend", &spec["suspend"]);
    document.optional(0, "Backoff Limit", &spec["backoffLimit"]);
    document.optional(0, "TTL Seconds After Finished", &spec["ttlSecondsAfterFinished"]);
    document.optional_date(0, "Start Time", &status["startTime"]);
    document.optional_date(0, "Completed At", &status["completionTime"]);
    if let Some((start, end)) =
        timestamp(&status["startTime"]).zip(timestamp(&status["completionTime"]))
    {
        document.field(0, "Duration", duration::human_seconds(end.as_second() - start.as_second()));
    }
    active_deadline(document, spec);
    let [active, succeeded, failed] =
        ["active", "succeeded", "failed"].map(|name| count(&status[name]));
    let ready =
        status["ready"].as_i64().map(|ready| format!(" ({ready} Ready)")).unwrap_or_default();
    document.field(
        0,
        "Pods Statuses",
        format!("{active} Active{ready} / {succeeded} Succeeded / {failed} Failed"),
    );
    if spec["completionMode"] == "Indexed" {
        let mut indexes = show(&status["completedIndexes"]);
        if let Some((comma, _)) =
            indexes.match_indices(',').find(|(offset, _)| *offset >= INDEXES_WIDTH)
        {
            indexes.replace_range(comma + 1.., "...");
        }
        document.field(0, "Completed Indexes", or_none(indexes));
    }
    pod::template(document, &spec["template"]);
}

pub fn cron_job(document: &mut Document, cron_job: &Value) {
    let spec = &cron_job["spec"];
    let status = &cron_job["status"];
    metadata::identity(document, cron_job);
    metadata::labels_and_annotations(document, cron_job);
    document.value(0, "Schedule", &spec["schedule"]);
    document.value(0, "Concurrency Policy", &spec["concurrencyPolicy"]);
    document.field(0, "Suspend", if spec["suspend"] == true { "True" } else { "False" });
    document.field(
        0,
        "Successful Job History Limit",
        show_or(&spec["successfulJobsHistoryLimit"], UNSET),
    );
    document.field(0, "Failed Job History Limit", show_or(&spec["failedJobsHistoryLimit"], UNSET));
    let deadline = spec["startingDeadlineSeconds"].as_i64().map(|seconds| format!("{seconds}s"));
    document.field(0, "Starting Deadline Seconds", deadline.as_deref().unwrap_or(UNSET));
    let job = &spec["jobTemplate"]["spec"];
    document.field(
        0,
        "Selector",
        job.get("selector").map(metadata::selector).as_deref().unwrap_or(UNSET),
    );
    document.field(0, "Parallelism", show_or(&job["parallelism"], UNSET));
    document.field(0, "Completions", show_or(&job["completions"], UNSET));
    active_deadline(document, job);
    pod::template(document, &job["template"]);
    let scheduled = status.get("lastScheduleTime").map(|time| document.date(time));
    document.field(0, "Last Schedule Time", scheduled.as_deref().unwrap_or(UNSET));
    let active: Vec<_> = items(&status["active"]).iter().map(|job| show(&job["name"])).collect();
    document.field(0, "Active Jobs", or_none(active.join(", ")));
}

fn active_deadline(document: &mut Document, spec: &Value) {
    if let Some(seconds) = spec["activeDeadlineSeconds"].as_i64() {
        document.field(0, "Active Deadline Seconds", format!("{seconds}s"));
    }
}

fn controlled_objects<'a>(
    objects: &'a [Value],
    owner: &'a Value,
) -> impl Iterator<Item = &'a Value> {
    objects.iter().filter(|object| {
        metadata::controller(object)
            .is_some_and(|reference| reference["uid"] == owner["metadata"]["uid"])
    })
}

fn pods_status(document: &mut Document, owner: &Value, related: &Related) {
    let Some(pods) = &related.pods else {
        return document.field(0, "Pods Status", "not authorized");
    };
    let [running, waiting, succeeded, failed] =
        ["Running", "Pending", "Succeeded", "Failed"].map(|phase| {
            controlled_objects(pods, owner).filter(|pod| pod["status"]["phase"] == phase).count()
        });
    document.field(
        0,
        "Pods Status",
        format!("{running} Running / {waiting} Waiting / {succeeded} Succeeded / {failed} Failed"),
    );
}

fn conditions(document: &mut Document, status: &Value) {
    for (index, condition) in items(&status["conditions"]).iter().enumerate() {
        if index == 0 {
            document.line(0, "Conditions:");
            document.header(1, &["Type", "Status", "Reason"]);
        }
        document.row(
            1,
            &[
                &format!("{} ", show(&condition["type"])),
                &show(&condition["status"]),
                &show(&condition["reason"]),
            ],
        );
    }
}
