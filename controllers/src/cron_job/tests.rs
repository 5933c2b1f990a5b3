//! Table tests of CronJob plans, and tests of the controller against the fake API server.
#![allow(clippy::unwrap_used)]

use super::{plan::plan, *};
use crate::testing;

fn cron_job(spec: Value, status: Value) -> CronJob {
    let mut merged = json!({"schedule": "*/5 * * * *"});
    for (key, value) in spec.as_object().unwrap() {
        merged[key] = value.clone();
    }
    let metadata = json!({
        "name": "c",
        "namespace": "n",
        "uid": "c",
        "creationTimestamp": "2026-01-01T00:01:00Z",
    });
    serde_json::from_value(json!({"metadata": metadata, "spec": merged, "status": status})).unwrap()
}

/// Parses space-separated Jobs: `name` is active, `name+` complete and `name!` failed.
fn jobs(texts: &str) -> Vec<Arc<Job>> {
    let job = |text: &str| {
        let name = text.trim_end_matches(['+', '!']);
        let kind = if text.ends_with('+') { "Complete" } else { "Failed" };
        let conditions =
            if text == name { json!([]) } else { json!([{"type": kind, "status": "True"}]) };
        let status = json!({
            "conditions": conditions,
            "startTime": "2026-01-01T00:00:00Z",
            "completionTime": "2026-01-01T00:03:00Z",
        });
        Arc::new(
            serde_json::from_value(
                json!({"metadata": {"name": name, "uid": name}, "status": status}),
            )
            .unwrap(),
        )
    };
    texts.split(' ').filter(|text| !text.is_empty()).map(job).collect()
}

fn active(names: &[&str]) -> Value {
    let list: Vec<_> = names.iter().map(|name| json!({"name": name, "uid": name})).collect();
    json!({ "active": list })
}

fn decide(
    job: &CronJob,
    existing: &str,
    now: &str,
) -> (Option<String>, Vec<&'static str>, Vec<String>, Option<u64>) {
    let plan = plan(job, &jobs(existing), now.parse().unwrap());
    let names =
        |jobs: &[Arc<Job>]| jobs.iter().map(|job| job.metadata.name.clone()).collect::<Vec<_>>();
    let mut deleted = names(&plan.replace);
    deleted.extend(names(&plan.prune));
    let reasons = plan.events.iter().map(|event| event.reason).collect();
    (
        plan.start.map(|at| at.to_string()),
        reasons,
        deleted,
        plan.requeue_after.map(|requeue_after| requeue_after.as_secs()),
    )
}

#[test]
fn job_is_started_once_per_scheduled_time() {
    let plain = || cron_job(json!({}), json!({}));
    assert_eq!(decide(&plain(), "", "2026-01-01T00:04:00Z"), (None, vec![], vec![], Some(60)));
    let (start, events, _, requeue_after) = decide(&plain(), "", "2026-01-01T00:05:01Z");
    assert_eq!(
        (start.as_deref(), events, requeue_after),
        (Some("2026-01-01T00:05:00Z"), vec![], Some(299))
    );
    let started = cron_job(json!({}), json!({"lastScheduleTime": "2026-01-01T00:05:00Z"}));
    assert_eq!(decide(&started, "", "2026-01-01T00:05:01Z").0, None);
    let (start, ..) = decide(&started, "", "2026-01-01T00:17:00Z");
    assert_eq!(
        start.as_deref(),
        Some("2026-01-01T00:15:00Z"),
        "only the most recent missed run is started"
    );
    assert_eq!(job_name("c", "2026-01-01T00:05:00Z".parse().unwrap()), "c-29453765");
    assert_eq!(
        decide(&cron_job(json!({"suspend": true}), json!({})), "", "2026-01-01T00:06:00Z").0,
        None
    );
}

#[test]
fn starting_deadline_applies_and_many_missed_starts_are_reported() {
    let late = cron_job(json!({"startingDeadlineSeconds": 30}), json!({}));
    assert_eq!(
        decide(&late, "", "2026-01-01T00:05:20Z").0.as_deref(),
        Some("2026-01-01T00:05:00Z")
    );
    assert_eq!(decide(&late, "", "2026-01-01T00:05:50Z").0, None);
    let (start, events, ..) = decide(&cron_job(json!({}), json!({})), "", "2026-02-01T00:02:00Z");
    assert_eq!(
        (start.as_deref(), events),
        (Some("2026-02-01T00:00:00Z"), vec!["TooManyMissedTimes"])
    );
}

#[test]
fn concurrency_policy_allows_forbids_or_replaces_active_jobs() {
    let at = "2026-01-01T00:05:01Z";
    let case = |policy: &str| cron_job(json!({"concurrencyPolicy": policy}), active(&["a"]));
    assert!(decide(&case("Allow"), "a", at).0.is_some());
    let (start, events, ..) = decide(&case("Forbid"), "a", at);
    assert_eq!((start, events), (None, vec!["JobAlreadyActive"]));
    let (start, _, deleted, _) = decide(&case("Replace"), "a", at);
    assert_eq!((start.is_some(), deleted), (true, vec!["a".to_owned()]));
    let (start, events, ..) = decide(&case("Forbid"), "a+", at);
    assert_eq!((start.is_some(), events), (true, vec!["SawCompletedJob"]));
}

#[test]
fn active_list_is_updated_and_history_is_pruned() {
    let job = cron_job(
        json!({"successfulJobsHistoryLimit": 1, "failedJobsHistoryLimit": 0}),
        active(&["a", "gone"]),
    );
    let (_, events, deleted, _) = decide(&job, "a+ b+ c! d", "2026-01-01T00:04:00Z");
    assert_eq!(events, ["SawCompletedJob", "UnexpectedJob", "MissingJob"]);
    assert_eq!(deleted, ["a", "c"]);
    let status = plan(&job, &jobs("a+"), "2026-01-01T00:04:00Z".parse().unwrap()).status;
    assert_eq!(status.last_successful_time.unwrap().to_string(), "2026-01-01T00:03:00Z");
}

#[test]
fn invalid_schedules_produce_warning_events() {
    let event_reasons =
        |spec: Value| decide(&cron_job(spec, json!({})), "", "2026-01-01T00:06:00Z").1;
    assert_eq!(event_reasons(json!({"schedule": "nonsense"})), ["UnparseableSchedule"]);
    assert_eq!(event_reasons(json!({"timeZone": "Nowhere"})), ["UnknownTimeZone"]);
    assert_eq!(event_reasons(json!({"schedule": "0 0 31 2 *"})), ["InvalidSchedule"]);
    assert_eq!(event_reasons(json!({"schedule": "TZ=UTC 0 0 * * *"})), ["UnsupportedSchedule"]);
}

#[test]
fn job_has_scheduled_timestamp_annotation_labels_and_owner() {
    let job = cron_job(
        json!({
            "timeZone": "Asia/Tokyo",
            "jobTemplate": {"metadata": {"labels": {"a": "b"}}, "spec": {"template": {}}},
        }),
        json!({}),
    );
    let created = build_job(
        &job,
        Owner { key: CRON_JOBS, meta: &job.metadata },
        "2026-01-01T00:05:00Z".parse().unwrap(),
    );
    assert_eq!(
        created["metadata"]["annotations"],
        json!({SCHEDULED_TIMESTAMP_ANNOTATION: "2026-01-01T09:05:00+09:00"})
    );
    assert_eq!(
        (&created["metadata"]["labels"], &created["metadata"]["ownerReferences"][0]["kind"]),
        (&json!({"a": "b"}), &json!("CronJob"))
    );
}

#[tokio::test(start_paused = true)]
async fn job_creation_skew_metric_is_recorded() {
    // Six months before the current month.
    let month = (Timestamp::now().to_zoned(TimeZone::UTC).month() + 5) % 12 + 1;
    let spec = json!({
        "schedule": format!("0 0 1 {month} *"),
        "concurrencyPolicy": "Allow",
        "jobTemplate": {"spec": {}},
    });
    let metadata = json!({
        "name": "yearly",
        "namespace": "n",
        "uid": "y",
        "creationTimestamp": "2025-06-01T00:00:00Z",
    });
    let cron_job =
        json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": metadata, "spec": spec});
    let lines = [
        "cronjob_controller_job_creation_skew_duration_seconds_count 1",
        // The skew exceeds the largest bucket, 512 seconds.
        "cronjob_controller_job_creation_skew_duration_seconds_bucket{le=\"512.0\"} 0",
    ];
    testing::run_until_metrics_match(&[start], [cron_job], &lines).await;
}

const JOBS_PATH: &str = "/apis/batch/v1/namespaces/n/jobs";
const RUN_TIME: Duration = Duration::from_secs(30);

/// A CronJob that is always due.
fn always_due(uid: &str, policy: &str, status: &Value) -> Value {
    let spec = json!({
        "schedule": "* * * * *",
        "concurrencyPolicy": policy,
        "successfulJobsHistoryLimit": 0,
        "jobTemplate": {"spec": {}},
    });
    let metadata = json!({
        "name": "c",
        "namespace": "n",
        "uid": uid,
        "creationTimestamp": "2025-06-01T00:00:00Z",
    });
    json!({
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "metadata": metadata,
        "spec": spec,
        "status": status,
    })
}

/// A Job of the CronJob whose UID is `c`.
fn child(name: &str, is_complete: bool) -> Value {
    let owner = json!({
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "name": "c",
        "uid": "c",
        "controller": true,
    });
    let metadata = json!({"name": name, "namespace": "n", "uid": name, "ownerReferences": [owner]});
    let conditions =
        json!([{"type": "Complete", "status": if is_complete { "True" } else { "False" }}]);
    json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": metadata,
        "status": {"conditions": conditions},
    })
}

/// Rejects Job creation, which would otherwise change the process-wide skew metric.
fn reject_job_creation() -> (&'static str, Value) {
    ("POST /apis/batch/v1/namespaces/n/jobs", forbidden())
}

fn forbidden() -> Value {
    json!({"kind": "Status", "code": 403, "reason": "Forbidden"})
}

#[tokio::test(start_paused = true)]
async fn forbid_policy_counts_active_job_missing_from_cache() {
    // A watch from this high resource version delivers no events.
    let stalled =
        ("/apis/batch/v1/jobs", json!({"metadata": {"resourceVersion": "1000000"}, "items": []}));
    let objects = [always_due("c", "Forbid", &active(&["a"])), child("a", false)];
    assert_eq!(
        testing::count_requests(
            &[start],
            objects,
            [stalled, reject_job_creation()],
            RUN_TIME,
            JOBS_PATH
        )
        .await,
        0
    );
    let objects = [always_due("c", "Forbid", &active(&["a"]))];
    assert!(
        testing::count_requests(&[start], objects, [reject_job_creation()], RUN_TIME, JOBS_PATH)
            .await
            > 0,
        "one that is gone does not"
    );
}

#[tokio::test(start_paused = true)]
async fn history_pruning_failure_does_not_block_job_creation() {
    let objects = [always_due("c", "Allow", &json!({})), child("a", true)];
    let responses =
        [("DELETE /apis/batch/v1/namespaces/n/jobs/a", forbidden()), reject_job_creation()];
    assert!(testing::count_requests(&[start], objects, responses, RUN_TIME, JOBS_PATH).await > 0);
}

#[tokio::test(start_paused = true)]
async fn recreated_cron_job_does_not_prune_its_predecessors_jobs() {
    let objects = [always_due("c", "Allow", &json!({})), child("a", true), child("b", false)];
    let responses = [
        ("/apis/batch/v1/namespaces/n/cronjobs/c", always_due("anew", "Allow", &json!({}))),
        reject_job_creation(),
    ];
    let path = "/apis/batch/v1/namespaces/n/jobs/a";
    assert_eq!(testing::count_requests(&[start], objects, responses, RUN_TIME, path).await, 0);
}
