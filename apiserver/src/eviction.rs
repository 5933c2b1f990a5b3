//! `pods/eviction`: deletes a pod if its PodDisruptionBudget allows it.
//!
//! Starts the pod's deletion, or returns 429 with the cause `DisruptionBudget`. The budget is
//! decremented by an optimistic update of its status before the pod is deleted, so evictions
//! through different servers share one budget.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/api-eviction/>

use std::time::Duration;

use http::{Response, StatusCode};
use jiff::Timestamp;
use kontiki_api::{
    decode,
    field::FieldError,
    object::{Pointer, meta, set_condition, text},
    registry::{self, Resource},
    resources::POD_DISRUPTION_BUDGETS,
    selector::LabelSelector,
    status::Status,
};
use serde_json::{Value, json};

use crate::{
    admission::{Operation, Request, lookup},
    handlers::{body, delete, encode, write::check_namespace},
    negotiate,
    response::Body,
    service::{ApiServer, Call},
    storage::{KeyClaims, Mutation, WriteResult},
};

const BUDGET_VIOLATION_MESSAGE: &str =
    "Cannot evict pod as it would violate the pod's disruption budget.";
/// The `DeleteOptions` field for unsafe deletion, which evictions must not set.
const UNSAFE_DELETE_OPTION: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";
/// Maximum entries in a budget's `status.disruptedPods`: evictions that the disruption controller
/// has not observed yet.
const DISRUPTED_PODS_MAX: usize = 2000;
/// Maximum eviction attempts for a pod that is modified concurrently.
const ATTEMPTS_MAX: u32 = 20;
/// Maximum attempts to decrement a budget on conflict.
const BUDGET_ATTEMPTS_MAX: u32 = 3;
/// Delay between those attempts, before jitter.
const BUDGET_RETRY_DELAY: Duration = Duration::from_millis(500);
/// `Retry-After` value when a budget's status is out of date.
const STALE_BUDGET_RETRY_SECONDS: u32 = 10;

/// Handles a POST to `pods/eviction`.
pub async fn evict(
    server: &ApiServer,
    call: &Call,
    pods: &'static Resource,
) -> Result<Response<Body>, Status> {
    let accepted = negotiate::accept_without_tables(&call.headers)?;
    let mut eviction = body::value(call, "Eviction")?;
    let name = call.info.name.as_str();
    let version = text(&eviction, "/apiVersion");
    if !matches!(version, "" | "policy/v1" | "policy/v1beta1") {
        let scheme = "k8s.io/kubernetes/pkg/api/legacyscheme/scheme.go:30";
        let message = format!(
            "no kind \"Eviction\" is registered for version {version:?} in scheme {scheme:?}"
        );
        return Err(Status::bad_request(message));
    }
    if meta::name(&eviction) != name {
        return Err(Status::bad_request("name in URL does not match name in Eviction object"));
    }
    check_namespace(&mut eviction, pods, &call.info.namespace)?;
    if eviction["deleteOptions"][UNSAFE_DELETE_OPTION] == true {
        let detail = "can not be set for pod eviction, try after removing the option";
        let error = FieldError::invalid(
            format!("deleteOptions.{UNSAFE_DELETE_OPTION}"),
            &json!(true),
            detail,
        );
        return Err(Status::invalid("policy", "Eviction", name, &[error]));
    }
    // A dry run requested in `deleteOptions` must not decrement the budget or mark the pod either.
    let is_dry_run =
        eviction["deleteOptions"]["dryRun"].as_array().is_some_and(|values| !values.is_empty());
    let mut request = Request::from_call(call, pods, Operation::Create, name)?;
    request.dry_run |= is_dry_run;
    server.admission.admit(&request, &mut eviction, &Value::Null).await?;
    let options = match &eviction["deleteOptions"] {
        Value::Null => Value::Null,
        options => decode::decode_delete_options(options.to_string().as_bytes())?,
    };
    evict_with_retries(server, &request, pods, &options).await?;
    let mut status = Status::success("", "", "", "");
    status.code = 201;
    status.details = None;
    call.record_status(&status);
    let status =
        serde_json::to_value(&status).map_err(|error| Status::internal_error(error.to_string()))?;
    encode::value_response(StatusCode::CREATED, &status, &accepted)
}

/// Deletes the pod if its budget allows it. If the budget is bypassed, the deletion is conditional
/// on the observed resourceVersion, because the pod may have become ready since.
async fn evict_with_retries(
    server: &ApiServer,
    request: &Request<'_>,
    pods: &'static Resource,
    options: &Value,
) -> Result<(), Status> {
    for _ in 0..ATTEMPTS_MAX {
        let pod = server.storage.get(pods, request.namespace, request.name).await?.encoded.value();
        // Check the client's preconditions first, so that their failure is not retried as a
        // concurrent modification.
        check_preconditions(&pod, options)?;
        let bypasses_budget = match needs_no_budget(&pod) {
            true => !meta::is_deleting(&pod) && text(&pod, "/status/phase") == "Pending",
            false => decrement_budget(server, request, &pod).await? == BudgetEffect::Bypassed,
        };
        let mut options = options.clone();
        let adds_precondition = bypasses_budget
            && !request.dry_run
            && text(&options, "/preconditions/resourceVersion").is_empty();
        if adds_precondition {
            options["preconditions"]["resourceVersion"] = json!(meta::resource_version(&pod));
        }
        match mark_and_delete(server, request, pods, &mut options).await {
            Err(status) if adds_precondition && status.code == StatusCode::CONFLICT.as_u16() => {}
            result => return result,
        }
    }
    Err(too_many_requests(
        format!("The pod {} was modified during every eviction attempt.", request.name),
        STALE_BUDGET_RETRY_SECONDS,
    ))
}

/// Sets the pod's `DisruptionTarget` condition and deletes the pod.
async fn mark_and_delete(
    server: &ApiServer,
    request: &Request<'_>,
    pods: &'static Resource,
    options: &mut Value,
) -> Result<(), Status> {
    if !request.dry_run {
        set_disruption_target(server, request, pods, options).await?;
    }
    // Admission already ran for the eviction.
    delete::delete_admitted(
        server,
        pods,
        (request.namespace, request.name),
        options,
        request.dry_run,
    )
    .await
}

/// The effect of an eviction on the pod's budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BudgetEffect {
    /// The budget was decremented, or no budget covers the pod.
    Decremented,
    /// The budget was bypassed because the pod is not ready.
    Bypassed,
}

/// Evicting a pending, finished or terminating pod is not a disruption.
fn needs_no_budget(pod: &Value) -> bool {
    meta::is_deleting(pod)
        || matches!(text(pod, "/status/phase"), "Succeeded" | "Failed" | "Pending")
}

/// Decrements the pod's budget, retrying on conflict: a drain evicts all of a node's pods
/// concurrently and treats 409 as a failure.
async fn decrement_budget(
    server: &ApiServer,
    request: &Request<'_>,
    pod: &Value,
) -> Result<BudgetEffect, Status> {
    for _ in 1..BUDGET_ATTEMPTS_MAX {
        match try_decrement_budget(server, request, pod).await {
            Err(status) if status.code == StatusCode::CONFLICT.as_u16() => {
                tokio::time::sleep(BUDGET_RETRY_DELAY.mul_f64(rand::random_range(0.5..1.1))).await;
            }
            result => return result,
        }
    }
    try_decrement_budget(server, request, pod).await
}

async fn try_decrement_budget(
    server: &ApiServer,
    request: &Request<'_>,
    pod: &Value,
) -> Result<BudgetEffect, Status> {
    let budgets = lookup::list(&server.storage, &POD_DISRUPTION_BUDGETS, request.namespace);
    let mut matching = budgets.iter().filter(|budget| covers(budget, pod));
    let Some(budget) = matching.next() else { return Ok(BudgetEffect::Decremented) };
    if matching.next().is_some() {
        let message = "This pod has more than one PodDisruptionBudget, which the eviction \
                       subresource does not support.";
        return Err(Status::failure(500, "", message));
    }
    let resource =
        registry::find_by_key(&POD_DISRUPTION_BUDGETS).ok_or_else(Status::no_such_path)?;
    let now = Timestamp::now();
    let mut transaction =
        server.storage.begin(resource, request.namespace, meta::name(budget)).await?;
    loop {
        let updated = check_and_decrement(transaction.object(), pod, now);
        let updated = match updated {
            Ok(Some(_)) if request.dry_run => Ok(transaction.object().clone()),
            Ok(Some(changed)) => Ok(changed),
            Ok(None) => return Ok(BudgetEffect::Bypassed),
            Err(status) => Err(status),
        };
        if transaction
            .commit(updated.map(|budget| Mutation::Store(budget, KeyClaims::default())))
            .await?
            .is_some()
        {
            return Ok(BudgetEffect::Decremented);
        }
    }
}

fn covers(budget: &Value, pod: &Value) -> bool {
    let Some(selector) = budget.at("/spec/selector").filter(|selector| !selector.is_null()) else {
        return false;
    };
    let labels = meta::get(pod, "labels").cloned().unwrap_or_else(|| json!({}));
    LabelSelector::from_value(selector).matches(&labels)
}

fn is_ready(pod: &Value) -> bool {
    let conditions = pod.at("/status/conditions").and_then(Value::as_array).into_iter().flatten();
    conditions
        .into_iter()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Returns the budget after one more disruption, `None` if the pod may bypass the budget, or the
/// reason for rejecting the eviction.
fn check_and_decrement(
    budget: &Value,
    pod: &Value,
    now: Timestamp,
) -> Result<Option<Value>, Status> {
    let name = meta::name(budget);
    let status_count = |field: &str| budget["status"][field].as_i64().unwrap_or(0);
    if !is_ready(pod) {
        let always_allow = text(budget, "/spec/unhealthyPodEvictionPolicy") == "AlwaysAllow";
        let healthy = status_count("currentHealthy") >= status_count("desiredHealthy")
            && status_count("desiredHealthy") > 0;
        if always_allow || healthy {
            return Ok(None);
        }
    }
    if status_count("observedGeneration") < meta::generation(budget) {
        let message =
            format!("The disruption budget {name} is still being processed by the server.");
        return Err(too_many_requests(message, STALE_BUDGET_RETRY_SECONDS));
    }
    let forbidden = |reason: &str| Status::forbidden("policy", "poddisruptionbudget", name, reason);
    if status_count("disruptionsAllowed") < 0 {
        return Err(forbidden("pdb disruptions allowed is negative"));
    }
    let mut disrupted = budget["status"]["disruptedPods"].as_object().cloned().unwrap_or_default();
    if disrupted.len() > DISRUPTED_PODS_MAX {
        return Err(forbidden(
            "DisruptedPods map too big - too many evictions not confirmed by PDB controller",
        ));
    }
    if status_count("disruptionsAllowed") == 0 {
        return Err(too_many_requests(violation_cause(budget), 0));
    }
    disrupted.insert(meta::name(pod).to_owned(), json!(meta::time(now)));
    let mut after = budget.clone();
    let remaining = status_count("disruptionsAllowed") - 1;
    after["status"]["disruptionsAllowed"] = json!(remaining);
    after["status"]["disruptedPods"] = Value::Object(disrupted);
    if remaining == 0 {
        set_condition(&mut after, "DisruptionAllowed", "False", "InsufficientPods", "", now);
    }
    Ok(Some(after))
}

fn violation_cause(budget: &Value) -> String {
    let name = meta::name(budget);
    let conditions = budget["status"]["conditions"].as_array().into_iter().flatten();
    let mut blocking = conditions.filter(|condition| {
        condition["type"] == "DisruptionAllowed" && condition["status"] == "False"
    });
    let reported =
        blocking.next().map(|blocked| (text(blocked, "/reason"), text(blocked, "/message")));
    let reported = reported.filter(|(_, message)| !message.is_empty());
    let prefix = format!("The disruption budget {name} does not allow evicting pods currently");
    let status_count = |field: &str| budget["status"][field].as_i64().unwrap_or(0);
    let desired_healthy = status_count("desiredHealthy");
    let current_healthy = status_count("currentHealthy");
    match reported {
        Some(("SyncFailed", detail)) => format!("{prefix} because it failed sync: {detail}"),
        _ if current_healthy <= desired_healthy => format!(
            "The disruption budget {name} needs {desired_healthy} healthy pods and has \
             {current_healthy} currently"
        ),
        Some((reason, detail)) => format!("{prefix} ({reason}): {detail}"),
        None => prefix,
    }
}

fn too_many_requests(cause: String, seconds: u32) -> Status {
    Status::too_many_requests(BUDGET_VIOLATION_MESSAGE, seconds).with_cause(
        "DisruptionBudget",
        cause,
        "",
    )
}

/// Returns 409 if the pod does not match the UID or resourceVersion precondition.
fn check_preconditions(pod: &Value, options: &Value) -> Result<(), Status> {
    let conflict = |field: &str, expected: &str, actual: &str, explanation: &str| {
        let message = format!(
            "the {field} in the precondition ({expected}) does not match the {field} in record \
             ({actual}). The object might have been {explanation}"
        );
        Err(Status::conflict("", "Pod", meta::name(pod), &message))
    };
    let uid = text(options, "/preconditions/uid");
    let version = text(options, "/preconditions/resourceVersion");
    if !uid.is_empty() && uid != meta::uid(pod) {
        return conflict("UID", uid, meta::uid(pod), "deleted and then recreated");
    }
    if !version.is_empty() && version != meta::resource_version(pod) {
        return conflict("ResourceVersion", version, meta::resource_version(pod), "modified");
    }
    Ok(())
}

/// Sets the pod's `DisruptionTarget` condition, and advances any resourceVersion precondition in
/// `options` to that write.
async fn set_disruption_target(
    server: &ApiServer,
    request: &Request<'_>,
    pods: &'static Resource,
    options: &mut Value,
) -> Result<(), Status> {
    let now = Timestamp::now();
    let change = |mut pod: Value| {
        check_preconditions(&pod, options)?;
        set_condition(
            &mut pod,
            "DisruptionTarget",
            "True",
            "EvictionByEvictionAPI",
            "Eviction API: evicting",
            now,
        );
        Ok(Mutation::Store(pod, KeyClaims::default()))
    };
    let written = server.storage.update_with(pods, request.namespace, request.name, change).await?;
    if let WriteResult::Stored(marked) = written
        && !text(options, "/preconditions/resourceVersion").is_empty()
    {
        options["preconditions"]["resourceVersion"] = json!(marked.resource_version().to_string());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn budget(status: Value) -> Value {
        json!({
            "metadata": {"name": "b", "generation": 1},
            "spec": {"selector": {"matchLabels": {"app": "web"}}},
            "status": status,
        })
    }

    fn pod(ready: &str) -> Value {
        json!({
            "metadata": {"name": "p", "labels": {"app": "web"}},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]},
        })
    }

    #[test]
    fn evictions_decrement_budget_until_exhausted() {
        let available = budget(json!({
            "observedGeneration": 1,
            "disruptionsAllowed": 1,
            "currentHealthy": 3,
            "desiredHealthy": 2,
        }));
        assert!(covers(&available, &pod("True")));
        let after =
            check_and_decrement(&available, &pod("True"), Timestamp::UNIX_EPOCH).unwrap().unwrap();
        assert_eq!(after["status"]["disruptionsAllowed"], 0);
        assert_eq!(after["status"]["conditions"][0]["reason"], "InsufficientPods");
        assert_eq!(after["status"]["disruptedPods"], json!({"p": "1970-01-01T00:00:00Z"}));
        let rejected =
            check_and_decrement(&after, &pod("True"), Timestamp::UNIX_EPOCH).unwrap_err();
        assert_eq!((rejected.code, rejected.message.as_str()), (429, BUDGET_VIOLATION_MESSAGE));
        let cause = &rejected.details.unwrap().causes[0];
        assert_eq!(cause.reason, "DisruptionBudget");
        assert_eq!(cause.message, "The disruption budget b does not allow evicting pods currently");
    }

    #[test]
    fn unready_pod_bypasses_budget_if_healthy_or_always_allowed() {
        let healthy = budget(json!({
            "observedGeneration": 1,
            "disruptionsAllowed": 0,
            "currentHealthy": 2,
            "desiredHealthy": 2,
        }));
        assert_eq!(
            check_and_decrement(&healthy, &pod("False"), Timestamp::UNIX_EPOCH).unwrap(),
            None
        );
        let mut unhealthy = budget(json!({
            "observedGeneration": 1,
            "disruptionsAllowed": 0,
            "currentHealthy": 1,
            "desiredHealthy": 2,
        }));
        assert_eq!(
            check_and_decrement(&unhealthy, &pod("False"), Timestamp::UNIX_EPOCH).unwrap_err().code,
            429
        );
        unhealthy["spec"]["unhealthyPodEvictionPolicy"] = json!("AlwaysAllow");
        assert_eq!(
            check_and_decrement(&unhealthy, &pod("False"), Timestamp::UNIX_EPOCH).unwrap(),
            None
        );
        let unobserved = budget(json!({"disruptionsAllowed": 1}));
        let rejected =
            check_and_decrement(&unobserved, &pod("True"), Timestamp::UNIX_EPOCH).unwrap_err();
        assert_eq!(rejected.details.unwrap().retry_after_seconds, 10);
    }

    #[test]
    fn eviction_checks_uid_and_resource_version_preconditions() {
        let pod = json!({"metadata": {"name": "p", "uid": "1", "resourceVersion": "7"}});
        let check = |preconditions: Value| {
            check_preconditions(&pod, &json!({ "preconditions": preconditions }))
        };
        assert_eq!(
            [check(json!(null)), check(json!({"uid": "1", "resourceVersion": "7"}))],
            [Ok(()), Ok(())]
        );
        assert_eq!(check(json!({"uid": "2"})).unwrap_err().code, 409);
        assert!(
            check(json!({"resourceVersion": "6"}))
                .unwrap_err()
                .message
                .contains("The object might have been modified")
        );
    }

    #[test]
    fn pending_pod_needs_no_budget() {
        assert!(needs_no_budget(&json!({"status": {"phase": "Pending"}})));
        assert!(!needs_no_budget(&pod("True")));
    }
}
