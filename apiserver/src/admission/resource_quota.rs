//! `ResourceQuota`: keeps the total usage of a namespace's objects within its quotas.
//!
//! Usage is charged before the object is stored, by an optimistic update of the quota's status. The
//! quota controller's recount corrects charges for objects that were never stored. This process
//! queues the charges of a namespace and writes them in batches, so they race only with those of
//! other servers. The configuration's `limitedResources` can be used only if a quota covers them.

mod charges;

use std::{collections::HashMap, sync::Arc};

use async_trait::async_trait;
use jiff::Timestamp;
use kontiki_api::{
    object::{Pointer, meta},
    quota::{self, Change, Evaluator, ExtendedResources, LimitedResource, Uncovered},
    resources::{DEVICE_CLASSES, PODS, RESOURCE_CLAIMS, RESOURCE_QUOTAS},
    status::Status,
};
use parking_lot::Mutex;
use serde_json::Value;

use self::charges::{Charge, ChargeQueue, Rejection};
use super::{Context, Operation, Plugin, Request, lookup};

/// Groups and plurals of the resources that are exempt from quota.
const EXEMPT_RESOURCES: [(&str, &str); 2] = [("", "events"), ("events.k8s.io", "events")];

pub struct ResourceQuota {
    limited: Vec<LimitedResource>,
    queues: Mutex<HashMap<String, Arc<ChargeQueue>>>,
}

#[async_trait]
impl Plugin for ResourceQuota {
    fn name(&self) -> &'static str {
        "ResourceQuota"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        let key = &request.resource.key;
        if !key.namespaced
            || EXEMPT_RESOURCES.contains(&(key.group, key.plural))
            || !request.resource.is_stored()
        {
            return false;
        }
        match (request.operation, key.plural, request.subresource) {
            (Operation::Create, _, "") => true,
            (Operation::Update, "pods", "" | "resize") | (Operation::Update, "services", "") => {
                key.group.is_empty()
            }
            (Operation::Update, "persistentvolumeclaims", "" | "status") => key.group.is_empty(),
            (Operation::Update, "resourceclaims", "") => true,
            _ => false,
        }
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        let has_quotas = !self.limited.is_empty()
            || !lookup::list(&context.storage, &RESOURCE_QUOTAS, request.namespace).is_empty();
        if !has_quotas || !can_increase_usage(request, object, old) {
            return Ok(());
        }
        let key = request.resource.key;
        let mut extended = ExtendedResources::default();
        if Evaluator::new(key.group, key.plural).is_for_resource_claims() {
            extended = extended_resources(context, request.namespace, object).await?;
        }
        let evaluator = Evaluator::new(key.group, key.plural).with_extended_resources(&extended);
        self.check_covered(context, request, &Change { evaluator, object, old, is_status: false })
            .await?;
        let queue = self.queue(request.namespace);
        let object = object.clone();
        let old = old.clone();
        let is_status = request.subresource == "status";
        let charge = Charge { key, object, old, extended, is_status, dry_run: request.dry_run };
        let verdict = queue.submit(&context.storage, request.namespace, charge).await;
        self.release_queue(request.namespace);
        verdict.map_err(|rejection| match rejection {
            Rejection::Exceeded(message) => request.forbidden(message),
            Rejection::EvaluationFailed(status) => *status,
        })
    }
}

impl ResourceQuota {
    /// `limited` lists the resources that may be consumed only if a quota covers them.
    pub fn new(limited: Vec<LimitedResource>) -> Self {
        Self { limited, queues: Mutex::default() }
    }

    /// Rejects the use of a limited resource that no quota covers.
    async fn check_covered(
        &self,
        context: &Context,
        request: &Request<'_>,
        change: &Change<'_>,
    ) -> Result<(), Status> {
        let check = || {
            let quotas = lookup::list(&context.storage, &RESOURCE_QUOTAS, request.namespace);
            quota::check_covered(&self.limited, change, &quotas, Timestamp::now())
        };
        if self.limited.is_empty() || check().is_ok() {
            return Ok(());
        }
        // Another server may have just created the quota.
        context.storage.catch_up().await?;
        check().map_err(|uncovered| match uncovered {
            Uncovered::Usage(message) => request.forbidden(message),
            Uncovered::Scopes(message) => Status::failure(500, "", message),
        })
    }

    fn queue(&self, namespace: &str) -> Arc<ChargeQueue> {
        Arc::clone(self.queues.lock().entry(namespace.to_owned()).or_default())
    }

    /// Removes a namespace's queue if no other request uses it.
    fn release_queue(&self, namespace: &str) {
        let mut queues = self.queues.lock();
        if queues.get(namespace).is_some_and(|queue| Arc::strong_count(queue) <= 2) {
            queues.remove(namespace);
        }
    }
}

/// Collects the objects needed to detect ResourceClaim devices that are already charged as extended
/// resources.
async fn extended_resources(
    context: &Context,
    namespace: &str,
    claim: &Value,
) -> Result<ExtendedResources, Status> {
    let mut claims = Vec::new();
    let mut pod = None;
    if let Some((name, uid)) = quota::owning_pod(claim) {
        claims = lookup::list(&context.storage, &RESOURCE_CLAIMS, namespace);
        pod = lookup::find(&context.storage, &PODS, namespace, name)
            .await?
            .filter(|pod| meta::text(pod, "uid") == uid);
    }
    Ok(ExtendedResources::new(&lookup::list(&context.storage, &DEVICE_CLASSES, ""), &claims, pod))
}

/// Whether a request can increase usage. A pod update counts only if it resizes the pod or changes
/// its quota scope.
fn can_increase_usage(request: &Request<'_>, object: &Value, old: &Value) -> bool {
    let has_deadline =
        |pod: &Value| pod.at("/spec/activeDeadlineSeconds").is_some_and(|value| !value.is_null());
    let is_pod_update =
        request.operation == Operation::Update && request.resource.key.plural == "pods";
    !is_pod_update || request.subresource == "resize" || has_deadline(object) != has_deadline(old)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::{Method, StatusCode};
    use serde_json::{Value, json};

    use crate::{auth::UserInfo, testing};

    #[tokio::test]
    async fn create_is_rejected_if_quota_is_exceeded_or_usage_is_unknown() {
        let handle = testing::server().await;
        let user = UserInfo::apiserver();
        let call = async |method: Method, path: &str, body: Value| {
            testing::call(
                &handle,
                &user,
                method,
                &format!("/api/v1/namespaces/default/{path}"),
                &body,
            )
            .await
        };
        let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"count/configmaps": "2"}}});
        call(Method::POST, "resourcequotas", quota).await;
        let config_map = |name: &str| json!({"metadata": {"name": name}});
        // Limits apply once the controller copies them to the status. Usage is unknown until it has
        // been counted.
        let hard = json!({"status": {"hard": {"count/configmaps": "2"}}});
        call(Method::PATCH, "resourcequotas/q/status", hard).await;
        let rejection = testing::eventually(async || {
            let (code, body) = call(Method::POST, "configmaps?dryRun=All", config_map("a")).await;
            (code == StatusCode::FORBIDDEN).then_some(body)
        });
        let unknown = "configmaps \"a\" is forbidden: status unknown for quota: q, resources: \
                       count/configmaps";
        assert_eq!(rejection.await["message"], unknown);
        let status = json!({"status": {"used": {"count/configmaps": "0"}}});
        call(Method::PATCH, "resourcequotas/q/status", status).await;
        let first = testing::eventually(async || {
            let (code, body) = call(Method::POST, "configmaps?dryRun=All", config_map("dry")).await;
            (code == StatusCode::CREATED).then_some(body)
        });
        first.await;
        for name in ["a", "b"] {
            let (code, body) = call(Method::POST, "configmaps", config_map(name)).await;
            assert_eq!(code, StatusCode::CREATED, "{body}");
        }
        let (_, body) = call(Method::POST, "configmaps", config_map("c")).await;
        assert_eq!(
            body["message"],
            "configmaps \"c\" is forbidden: exceeded quota: q, requested: count/configmaps=1, \
             used: count/configmaps=2, limited: count/configmaps=2"
        );
        let (_, quota) = call(Method::GET, "resourcequotas/q", json!(null)).await;
        assert_eq!(quota["status"]["used"]["count/configmaps"], "2");
    }

    #[tokio::test]
    async fn limited_resource_requires_covering_quota() {
        let admission = crate::admission::Configuration {
            limited_resources: serde_json::from_value(
                json!([{"resource": "configmaps", "matchContains": ["count/"]}]),
            )
            .unwrap(),
            ..Default::default()
        };
        let settings = crate::settings::Settings { admission, ..Default::default() };
        let handle =
            testing::server_with(crate::service::Options { settings, ..testing::options() }).await;
        let user = UserInfo::apiserver();
        let call = async |method: Method, path: &str, body: Value| {
            testing::call(
                &handle,
                &user,
                method,
                &format!("/api/v1/namespaces/default/{path}"),
                &body,
            )
            .await
        };
        let config_map = json!({"metadata": {"name": "a"}});
        let (code, body) = call(Method::POST, "configmaps", config_map.clone()).await;
        assert_eq!(code, StatusCode::FORBIDDEN, "{body}");
        assert_eq!(
            body["message"],
            "configmaps \"a\" is forbidden: insufficient quota to consume: count/configmaps"
        );
        call(Method::POST, "resourcequotas", json!({"metadata": {"name": "q"}})).await;
        let status = json!({
            "status": {"hard": {"count/configmaps": "2"}, "used": {"count/configmaps": "0"}},
        });
        call(Method::PATCH, "resourcequotas/q/status", status).await;
        let (code, body) = call(Method::POST, "configmaps", config_map).await;
        assert_eq!(code, StatusCode::CREATED, "{body}");
    }
}
