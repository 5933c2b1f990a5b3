//! Type-checks the expressions of each ValidatingAdmissionPolicy against the kinds it matches, and
//! writes the result to the policy's status.
//!
//! Every API server runs this controller. They all compute the same result, and an up-to-date
//! status is not written again.

use std::time::Duration;

use kontiki_api::{
    expressions::typecheck,
    object::meta,
    registry::{self, Resource},
    resources::VALIDATING_ADMISSION_POLICIES,
    status::Status,
};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::storage::{KeyClaims, Mutation, Storage};

/// Delay before a failed status update is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Reconciles policy statuses until `cancel` is triggered.
pub async fn run(storage: Storage, cancel: CancellationToken) {
    let Some(resource) = registry::find_by_key(&VALIDATING_ADMISSION_POLICIES) else { return };
    let Some(cache) = storage.caches.get(resource) else { return };
    let mut updates = storage.caches.changes_of(&[VALIDATING_ADMISSION_POLICIES]);
    let mut synced_version = None;
    let mut needs_retry = false;
    loop {
        let version = cache.version();
        if needs_retry || synced_version != Some(version) {
            synced_version = Some(version);
            needs_retry = false;
            let policies: Vec<Value> =
                cache.snapshot().values().map(|object| object.encoded.value()).collect();
            for policy in policies.iter().filter(|policy| is_outdated(policy)) {
                if let Err(status) = update_status(&storage, resource, policy).await {
                    tracing::debug!(
                        policy = meta::name(policy),
                        %status,
                        "cannot update the status of a policy",
                    );
                    needs_retry |= status.code != 404;
                }
            }
        }
        if cancel
            .run_until_cancelled(updates.changed_or_retry(needs_retry.then_some(RETRY_DELAY)))
            .await
            .is_none()
        {
            return;
        }
    }
}

/// Whether a policy has changed since its status was written.
fn is_outdated(policy: &Value) -> bool {
    policy["status"]["observedGeneration"].as_i64().unwrap_or_default() < meta::generation(policy)
}

async fn update_status(
    storage: &Storage,
    resource: &'static Resource,
    policy: &Value,
) -> Result<(), Status> {
    let table = storage.caches.custom.table();
    let served = registry::with_custom(&table.resources);
    let change = |mut current: Value| {
        if is_outdated(&current) {
            let checked = typecheck::status(&current, &served);
            for field in ["observedGeneration", "typeChecking"] {
                current["status"][field] = checked[field].clone();
            }
        }
        Ok(Mutation::Store(current, KeyClaims::default()))
    };
    storage.update_with(resource, "", meta::name(policy), change).await.map(|_| ())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;
    use serde_json::json;

    use super::*;
    use crate::{
        auth::UserInfo,
        testing::{call, eventually, server},
    };

    #[tokio::test]
    async fn policy_status_reports_type_checking_warnings() {
        let handle = server().await;
        let path = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
        let rule = json!({
            "operations": ["CREATE"],
            "apiGroups": ["apps"],
            "apiVersions": ["v1"],
            "resources": ["deployments"],
        });
        let spec = json!({
            "matchConstraints": { "resourceRules": [rule] },
            "validations": [{ "expression": "object.spec.nothing == 1" }],
        });
        let policy = json!({ "metadata": { "name": "p" }, "spec": spec });
        let (code, body) = call(&handle, &UserInfo::apiserver(), Method::POST, path, &policy).await;
        assert_eq!(code, 201, "{body}");
        let path = format!("{path}/p");
        let observed = async |generation: i64| {
            eventually(async || {
                let (_, policy) =
                    call(&handle, &UserInfo::apiserver(), Method::GET, &path, &Value::Null).await;
                (policy["status"]["observedGeneration"] == generation)
                    .then(|| policy["status"].clone())
            })
            .await
        };
        let status = observed(1).await;
        let warning = &status["typeChecking"]["expressionWarnings"][0];
        assert_eq!(warning["fieldRef"], "spec.validations[0].expression");
        assert!(
            warning["warning"].as_str().unwrap().contains("undefined field 'nothing'"),
            "{status}"
        );
        let patch =
            json!({ "spec": { "validations": [{ "expression": "object.spec.replicas == 1" }] } });
        call(&handle, &UserInfo::apiserver(), Method::PATCH, &path, &patch).await;
        assert_eq!(observed(2).await["typeChecking"], json!({}));
    }
}
