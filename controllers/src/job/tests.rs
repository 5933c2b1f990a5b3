//! Table tests of Job plans, policies and counters.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use kontiki_api::resources::JOBS;
use serde_json::json;

use super::{
    backoff::BackoffState,
    plan::{NewPod, Plan, finish, plan},
    policy::{FailureDecision, evaluate},
    status::count_untracked_pods,
    sync::build_pod,
    *,
};
use crate::{
    model::{ConditionStatus, Pod},
    pod_control::Owner,
    testing,
};

fn job(spec: Value, status: Value) -> Job {
    serde_json::from_value(json!({
        "metadata": {"name": "job", "namespace": "n", "uid": "job"},
        "spec": spec,
        "status": status,
    }))
    .unwrap()
}

/// Parses a pod from `name` or `name@index` with optional suffixes: `+` succeeded, `!` failed, `-`
/// terminating, `.` already counted, `xN` exit code N.
fn pod(text: &str) -> Arc<Pod> {
    let (head, code) = text
        .split_once('x')
        .map_or((text, None), |(head, code)| (head, Some(code.parse::<i64>().unwrap())));
    let build_pod = head.trim_end_matches(['+', '!', '-', '.']);
    let flags = &head[build_pod.len()..];
    let has = |flag: char| flags.contains(flag);
    let (name, index) =
        build_pod.split_once('@').map_or((build_pod, None), |(name, index)| (name, Some(index)));
    let at = "2026-01-01T00:00:00Z";
    let mut pod = json!({
        "metadata": {
            "name": name,
            "namespace": "n",
            "uid": name,
            "finalizers": if has('.') { vec![] } else { vec![TRACKING_FINALIZER] },
        },
        "status": {
            "phase": if has('+') { "Succeeded" } else if has('!') { "Failed" } else { "Running" },
        },
    });
    if let Some(index) = index {
        pod["metadata"]["annotations"] = json!({COMPLETION_INDEX: index});
    }
    if has('-') {
        pod["metadata"]["deletionTimestamp"] = json!(at);
    }
    if has('!') || has('+') {
        let code = code.unwrap_or(i64::from(has('!')));
        pod["status"]["containerStatuses"] =
            json!([{"name": "c", "state": {"terminated": {"exitCode": code, "finishedAt": at}}}]);
    }
    Arc::new(serde_json::from_value(pod).unwrap())
}

fn pods(texts: &str) -> Vec<Arc<Pod>> {
    texts.split(' ').filter(|text| !text.is_empty()).map(pod).collect()
}

fn at(second: i64) -> Timestamp {
    "2026-01-01T00:00:00Z".parse::<Timestamp>().unwrap() + jiff::SignedDuration::from_secs(second)
}

fn decide(job: &Job, existing: &str) -> Plan {
    plan(job, &pods(existing), BackoffState::default(), at(60))
}

fn names(pods: &[Arc<Pod>]) -> String {
    pods.iter().map(|pod| pod.metadata.name.as_str()).collect::<Vec<_>>().join(",")
}

/// Formats the created indexes, the deleted, removed and released pods, and the reason why the Job
/// ends.
fn show(plan: &Plan) -> String {
    let new_pod =
        |new_pod: &NewPod| new_pod.index.map_or_else(|| "*".to_owned(), |index| index.to_string());
    let create: Vec<_> = plan.create.iter().map(new_pod).collect();
    let outcome = plan.outcome.as_ref().map_or("", |outcome| outcome.reason.as_str());
    format!(
        "+{} -{} ~{} ={} {outcome}",
        create.join(","),
        names(&plan.delete),
        names(&plan.remove),
        names(&plan.release)
    )
}

#[test]
fn active_pods_match_parallelism_and_completions() {
    let plain = json!({"parallelism": 2, "completions": 3});
    let queue = json!({"parallelism": 2});
    let suspended = json!({"parallelism": 2, "completions": 3, "suspend": true});
    let cases = [
        (&plain, "", "+*,* - ~ = "),
        (&plain, "a b", "+ - ~ = "),
        (&plain, "a+ b", "+* - ~ =a "),
        (&plain, "a+ b+ c+", "+ - ~ =a,b,c CompletionsReached"),
        (&plain, "a b c", "+ - ~a = "),
        (&plain, "a- b", "+* - ~ =a "),
        (&queue, "a b", "+ - ~ = "),
        (&queue, "a+ b", "+ - ~ =a "),
        (&queue, "a+ b+", "+ - ~ =a,b CompletionsReached"),
        (&suspended, "a b", "+ - ~a,b = "),
    ];
    for (spec, existing, expected) in cases {
        assert_eq!(
            show(&decide(&job(spec.clone(), json!({})), existing)),
            expected,
            "{spec} | {existing}"
        );
    }
}

#[test]
fn job_fails_at_backoff_limit_or_deadline() {
    let limited = json!({"completions": 2, "parallelism": 2, "backoffLimit": 1});
    let timed = json!({"completions": 2, "parallelism": 2, "activeDeadlineSeconds": 30});
    let started = json!({"startTime": "2026-01-01T00:00:00Z"});
    let cases = [
        (&limited, json!({}), "a! b", "+* - ~ =a "),
        (&limited, json!({}), "a! b! c", "+ -c ~ =a,b,c BackoffLimitExceeded"),
        (&limited, json!({"failed": 2}), "c", "+ -c ~ =c BackoffLimitExceeded"),
        (&timed, started.clone(), "a b", "+ -a,b ~ =a,b DeadlineExceeded"),
    ];
    for (spec, status, existing, expected) in cases {
        assert_eq!(
            show(&decide(&job(spec.clone(), status.clone()), existing)),
            expected,
            "{spec} {status} | {existing}"
        );
    }
    let plan = plan(&job(timed, started), &pods("a b"), BackoffState::default(), at(10));
    assert_eq!(plan.requeue_after, Some(Duration::from_secs(20)));
}

#[test]
fn maximum_active_deadline_does_not_overflow() {
    for start in [at(0), at(120)] {
        let unlimited =
            job(json!({"activeDeadlineSeconds": i64::MAX}), json!({"startTime": start}));
        assert!(decide(&unlimited, "a").requeue_after > Some(Duration::from_secs(1 << 62)));
    }
}

#[test]
fn indexed_job_runs_one_pod_per_index_in_ascending_order() {
    let indexed = json!({"completions": 4, "parallelism": 2, "completionMode": "Indexed"});
    let cases = [
        (json!({}), "", "+0,1 - ~ = "),
        (json!({}), "a@0 b@1", "+ - ~ = "),
        (json!({}), "a@0+ b@1", "+2 - ~ =a "),
        (json!({"completedIndexes": "0,1", "succeeded": 2}), "", "+2,3 - ~ = "),
        (json!({}), "a@0 b@0", "+ - ~a = "),
        (json!({}), "a@0 b", "+ - ~b = "),
        (json!({"completedIndexes": "0-2"}), "d@3+", "+ - ~ =d CompletionsReached"),
    ];
    for (status, existing, expected) in cases {
        assert_eq!(
            show(&decide(&job(indexed.clone(), status.clone()), existing)),
            expected,
            "{status} | {existing}"
        );
    }
    let actual = decide(&job(indexed, json!({"completedIndexes": "0"})), "b@1+ c@2");
    assert_eq!((actual.status.completed_indexes.as_str(), actual.status.succeeded), ("0,1", 2));
}

#[test]
fn backoff_limit_applies_per_index() {
    let spec = json!({
        "completions": 2,
        "parallelism": 2,
        "completionMode": "Indexed",
        "backoffLimit": 99,
        "backoffLimitPerIndex": 1,
    });
    let first = decide(&job(spec.clone(), json!({})), "a@0! b@1+");
    assert_eq!(
        show(&first),
        "+0 - ~ =b ",
        "the failed pod keeps its finalizer until a replacement inherits its failure count"
    );
    assert_eq!(first.create[0].failures, Some(backoff::IndexFailures { counted: 1, ignored: 0 }));
    let mut second = (*pod("c@0!")).clone();
    second.metadata.annotations.insert(backoff::INDEX_FAILURES.to_owned(), "1".to_owned());
    let second = plan(
        &job(spec.clone(), json!({"completedIndexes": "1"})),
        &[Arc::new(second)],
        BackoffState::default(),
        at(60),
    );
    assert_eq!(
        (show(&second).as_str(), second.status.failed_indexes.as_deref()),
        ("+ - ~ =c FailedIndexes", Some("0"))
    );
    let mut capped = spec;
    capped["completions"] = json!(9);
    capped["maxFailedIndexes"] = json!(0);
    let capped = decide(&job(capped, json!({"failedIndexes": "3"})), "a@0");
    assert_eq!(capped.outcome.unwrap().reason, "MaxFailedIndexesExceeded");
}

#[test]
fn first_matching_pod_failure_rule_applies() {
    let rules = json!({
        "rules": [
            {
                "action": "Ignore",
                "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}],
            },
            {"action": "FailJob", "onExitCodes": {"operator": "In", "values": [42]}},
            {
                "action": "FailIndex",
                "onExitCodes": {"containerName": "c", "operator": "NotIn", "values": [1, 2]},
            },
            {
                "action": "Count",
                "onExitCodes": {"containerName": "other", "operator": "NotIn", "values": [0]},
            },
        ],
    });
    let policy: FailurePolicy = serde_json::from_value(rules.clone()).unwrap();
    let message =
        "Container c for pod n/a failed with exit code 42 matching FailJob rule at index 1"
            .to_owned();
    let cases = [
        ("a!x42", FailureDecision::FailJob(message.clone())),
        ("a!x7", FailureDecision::FailIndex),
        ("a!x1", FailureDecision::Count),
    ];
    for (text, expected) in cases {
        assert_eq!(evaluate(Some(&policy), &pod(text)), expected, "{text}");
    }
    let mut disrupted = (*pod("a!x42")).clone();
    disrupted.status.conditions.push(
        Condition {
            r#type: "DisruptionTarget".into(),
            status: ConditionStatus::True,
            ..Condition::default()
        }
        .into(),
    );
    assert_eq!(evaluate(Some(&policy), &disrupted), FailureDecision::Ignore);
    let job = job(
        json!({"completions": 2, "parallelism": 2, "backoffLimit": 0, "podFailurePolicy": rules}),
        json!({}),
    );
    let failed = decide(&job, "a!x42 b");
    assert_eq!(show(&failed), "+ -b ~ =a,b PodFailurePolicy");
    assert_eq!(failed.status.conditions[0].r#type, "FailureTarget");
    assert_eq!(failed.outcome.unwrap().message, message);
    let ignored = plan(&job, &[Arc::new(disrupted)], BackoffState::default(), at(60));
    assert!(
        ignored.outcome.is_none() && ignored.status.uncounted_terminated_pods.failed.is_empty()
    );
}

#[test]
fn success_policy_completes_job_early() {
    let with = |rules: Value| {
        json!({
            "completions": 5,
            "parallelism": 5,
            "completionMode": "Indexed",
            "successPolicy": {"rules": rules},
        })
    };
    let cases = [
        (json!([{"succeededIndexes": "0"}]), Some("Matched rules at index 0")),
        (
            json!([{"succeededIndexes": "3"}, {"succeededCount": 2}]),
            Some("Matched rules at index 1"),
        ),
        (
            json!([{"succeededIndexes": "0-3", "succeededCount": 2}]),
            Some("Matched rules at index 0"),
        ),
        (json!([{"succeededIndexes": "2-4"}]), None),
        (json!([{"succeededCount": 3}]), None),
    ];
    for (rules, expected) in cases {
        let actual = decide(&job(with(rules.clone()), json!({})), "a@0+ b@1+ c@2 d@3 e@4");
        assert_eq!(actual.outcome.map(|outcome| outcome.message).as_deref(), expected, "{rules}");
    }
}

#[test]
fn pods_are_counted_once_and_job_finishes_after_all_are_counted() {
    let job = job(json!({"completions": 1, "parallelism": 1}), json!({}));
    let actual = decide(&job, "a+");
    let mut status = actual.status.clone();
    assert_eq!(
        (status.succeeded, &status.uncounted_terminated_pods.succeeded),
        (0, &vec!["a".to_owned()])
    );
    assert!(
        !finish(&mut status, &actual, at(61)),
        "the Job must not finish while a pod is uncounted"
    );
    count_untracked_pods(&mut status, |_| false);
    assert_eq!(status.succeeded, 1);
    let mut terminating = status.clone();
    terminating.terminating = Some(1);
    assert!(
        !finish(&mut terminating, &actual, at(61)),
        "the Job must not finish while a pod is terminating"
    );
    assert!(finish(&mut status, &actual, at(61)));
    let types: Vec<_> =
        status.conditions.iter().map(|condition| condition.r#type.as_str()).collect();
    assert_eq!(
        (types, status.completion_time),
        (vec!["SuccessCriteriaMet", "Complete"], Some(at(61)))
    );
    let resynced = Job { status: JobStatus { conditions: vec![], ..status }, ..job };
    assert_eq!(decide(&resynced, "a+.").status.succeeded, 1, "a pod must not be counted twice");
}

#[test]
fn large_job_does_not_finish_until_all_pods_are_counted() {
    let job = job(json!({"completions": 600, "parallelism": 600}), json!({}));
    let names: Vec<_> = (0..600).map(|index| format!("p{index}+")).collect();
    let first = decide(&job, &names.join(" "));
    let mut status = first.status.clone();
    count_untracked_pods(&mut status, |_| false);
    assert_eq!((first.release.len(), status.succeeded), (500, 500));
    assert!(!finish(&mut status, &first, at(61)), "100 pods are still uncounted");
    let last = decide(&Job { status, ..job }, &names[500..].join(" "));
    let mut status = last.status.clone();
    count_untracked_pods(&mut status, |_| false);
    assert!(finish(&mut status, &last, at(62)));
    assert_eq!(status.succeeded, 600);
}

#[test]
fn indexed_job_counts_at_most_500_pods_per_sync() {
    let job = job(
        json!({"completions": 600, "parallelism": 600, "completionMode": "Indexed"}),
        json!({}),
    );
    let names: Vec<_> = (0..600).map(|index| format!("p{index}@{index}+")).collect();
    let first = decide(&job, &names.join(" "));
    let mut status = first.status.clone();
    assert_eq!((first.release.len(), status.completed_indexes.as_str()), (500, "0-499"));
    assert!(!finish(&mut status, &first, at(61)), "100 pods are still uncounted");
    let last = decide(&Job { status, ..job }, &names[500..].join(" "));
    assert!(finish(&mut last.status.clone(), &last, at(62)));
}

#[test]
fn suspension_sets_condition_and_resets_start_time() {
    let suspended = job(
        json!({"suspend": true, "completions": 1}),
        json!({"startTime": "2026-01-01T00:00:00Z"}),
    );
    let suspension = decide(&suspended, "");
    assert_eq!(
        (
            suspension.suspension_change,
            suspension.status.start_time,
            suspension.status.conditions[0].reason.as_str()
        ),
        (Some(true), None, "JobSuspended")
    );
    let mut resumed = suspended;
    resumed.status = suspension.status;
    resumed.spec.suspend = false;
    let resumption = decide(&resumed, "");
    assert_eq!(
        (
            resumption.suspension_change,
            resumption.status.start_time,
            resumption.status.conditions[0].status.as_str()
        ),
        (Some(false), Some(at(60)), "False")
    );
}

#[test]
fn backoff_doubles_and_resets_on_success() {
    let first = pod("a!");
    let second = pod("b!");
    let succeeded = pod("c+");
    let failures = BackoffState::default().updated(&[], &[&first]);
    assert_eq!(failures.remaining(at(4)), Some(Duration::from_secs(6)));
    assert_eq!(failures.remaining(at(11)), None);
    let failures = failures.updated(&[], &[&second]);
    assert_eq!(failures.remaining(at(4)), Some(Duration::from_secs(16)));
    assert_eq!(failures.updated(&[&succeeded], &[]).remaining(at(4)), None);
    let job = job(json!({"completions": 1}), json!({}));
    let waiting = plan(&job, &[], failures, at(4));
    assert_eq!((waiting.create.len(), waiting.requeue_after), (0, Some(Duration::from_secs(16))));
}

#[test]
fn indexed_pod_gets_index_in_metadata_hostname_and_env() {
    let template = json!({
        "metadata": {"labels": {"app": "x"}},
        "spec": {"containers": [{"name": "c"}, {"name": "d", "env": [{"name": "A"}]}]},
    });
    let job = job(
        json!({"template": template, "completionMode": "Indexed", "completions": 2}),
        json!({}),
    );
    let owner = Owner { key: JOBS, meta: &job.metadata };
    let created = build_pod(
        &job,
        owner,
        NewPod {
            index: Some(1),
            failures: Some(backoff::IndexFailures { counted: 2, ignored: 0 }),
        },
    );
    assert_eq!(
        (&created["metadata"]["generateName"], &created["spec"]["hostname"]),
        (&json!("job-1-"), &json!("job-1"))
    );
    assert_eq!(
        created["metadata"]["annotations"],
        json!({COMPLETION_INDEX: "1", backoff::INDEX_FAILURES: "2"})
    );
    assert_eq!(created["metadata"]["labels"][COMPLETION_INDEX], "1");
    assert_eq!(created["spec"]["containers"][0]["env"][0]["name"], "JOB_COMPLETION_INDEX");
    assert_eq!(created["spec"]["containers"][1]["env"].as_array().unwrap().len(), 2);
    assert_eq!(created["metadata"]["finalizers"], json!([TRACKING_FINALIZER]));
}

#[tokio::test(start_paused = true)]
async fn metrics_count_jobs_and_pods() {
    let job = |name: &str, mode: &str| {
        let selector = json!({"matchLabels": {"job": name}});
        let spec = json!({
            "completions": 1,
            "completionMode": mode,
            "backoffLimit": 0,
            "selector": selector,
            "template": {"metadata": {"labels": {"job": name}}},
        });
        json!({
            "apiVersion": "batch/v1",
            "kind": "Job",
            "metadata": {"name": name, "namespace": "n", "uid": name},
            "spec": spec,
        })
    };
    let pod = |job: &str, phase: &str| {
        let owner = json!({
            "apiVersion": "batch/v1",
            "kind": "Job",
            "name": job,
            "uid": job,
            "controller": true,
        });
        let metadata = json!({
            "name": format!("{job}-1"),
            "namespace": "n",
            "labels": {"job": job},
            "finalizers": [super::TRACKING_FINALIZER],
            "annotations": {super::COMPLETION_INDEX: "0"},
            "ownerReferences": [owner],
        });
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": {"phase": phase}})
    };
    let objects = [
        job("done", "NonIndexed"),
        pod("done", "Succeeded"),
        job("lost", "Indexed"),
        pod("lost", "Failed"),
        job("fresh", "Indexed"),
    ];
    let lines = [
        "job_controller_jobs_finished_total{completion_mode=\"NonIndexed\",\
         reason=\"CompletionsReached\",result=\"succeeded\"} 1",
        "job_controller_jobs_finished_total{completion_mode=\"Indexed\",\
         reason=\"BackoffLimitExceeded\",result=\"failed\"} 1",
        "job_controller_job_pods_finished_total{completion_mode=\"NonIndexed\",\
         result=\"succeeded\"} 1",
        "job_controller_job_pods_finished_total{completion_mode=\"Indexed\",result=\"failed\"} 1",
        "job_controller_job_syncs_total{action=\"pods_created\",completion_mode=\"Indexed\",\
         result=\"success\"} 1",
        "job_controller_job_sync_duration_seconds_count{action=\"pods_created\",\
         completion_mode=\"Indexed\",result=\"success\"} 1",
    ];
    testing::run_until_metrics_match(&[super::start], objects, &lines).await;
}
