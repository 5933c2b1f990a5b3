//! `DeviceAdminAccess`: allows claims to request admin access to devices only in namespaces that
//! are labelled for it.
//!
//! Kubernetes has no plugin of this name. It makes the same check when it validates claims.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/#admin-access>

use async_trait::async_trait;
use kontiki_api::{
    field::FieldError,
    object::{Pointer, meta},
    resources::{NAMESPACES, RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS},
    status::Status,
};
use serde_json::Value;

use super::{Context, Operation, Plugin, Request, lookup};

const ADMIN_ACCESS_LABEL: &str = "resource.kubernetes.io/admin-access";

pub struct DeviceAdminAccess;

#[async_trait]
impl Plugin for DeviceAdminAccess {
    fn name(&self) -> &'static str {
        "DeviceAdminAccess"
    }

    fn is_mandatory(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        match request.operation {
            Operation::Create => {
                request.is(&RESOURCE_CLAIMS) || request.is(&RESOURCE_CLAIM_TEMPLATES)
            }
            Operation::Update => request.is_subresource(&RESOURCE_CLAIMS, "status"),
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
        let errors = match request.operation {
            Operation::Create => request_errors(object),
            // Admin access that is already allocated stays valid even if the namespace's label
            // changes.
            _ if allocation_errors(old).is_empty() => allocation_errors(object),
            _ => Vec::new(),
        };
        if errors.is_empty() {
            return Ok(());
        }
        let namespace = lookup::find(&context.storage, &NAMESPACES, "", request.namespace)
            .await?
            .unwrap_or_default();
        if meta::label(&namespace, ADMIN_ACCESS_LABEL) == Some("true") {
            return Ok(());
        }
        let key = &request.resource.key;
        Err(Status::invalid(key.group, key.kind, request.name, &errors))
    }
}

/// One error per device request with `adminAccess`, to be returned if the namespace does not allow
/// it.
fn request_errors(object: &Value) -> Vec<FieldError> {
    let devices = object.at("/spec/devices").or_else(|| object.at("/spec/spec/devices"));
    let requests = devices
        .and_then(|devices| devices["requests"].as_array())
        .into_iter()
        .flatten()
        .enumerate();
    let admin_requests = requests.filter(|(_, request)| request["exactly"]["adminAccess"] == true);
    admin_requests
        .map(|(index, _)| admin_access_error(&format!("spec.devices.requests[{index}]")))
        .collect()
}

/// One error per allocation result with `adminAccess`. Drivers act on the results, regardless of
/// what was requested.
fn allocation_errors(claim: &Value) -> Vec<FieldError> {
    let results = claim
        .at("/status/allocation/devices/results")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .enumerate();
    let admin_results = results.filter(|(_, result)| result["adminAccess"] == true);
    admin_results
        .map(|(index, _)| {
            admin_access_error(&format!("status.allocation.devices.results[{index}]"))
        })
        .collect()
}

fn admin_access_error(path: &str) -> FieldError {
    let detail = format!(
        "admin access to devices requires the `{ADMIN_ACCESS_LABEL}: true` label on the \
         containing namespace"
    );
    FieldError::forbidden(format!("{path}.adminAccess"), detail)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::{Method, StatusCode};
    use serde_json::json;

    use crate::{auth::UserInfo, testing};

    #[tokio::test]
    async fn admin_access_request_requires_namespace_label() {
        let handle = testing::server().await;
        let user = UserInfo::apiserver();
        let exactly = json!({"deviceClassName": "gpu.example.com", "adminAccess": true});
        let spec = json!({"devices": {"requests": [{"name": "gpu", "exactly": exactly}]}});
        let claim = json!({"metadata": {"name": "a"}, "spec": spec});
        let create = async |namespace: &str| {
            let path = format!("/apis/resource.k8s.io/v1/namespaces/{namespace}/resourceclaims");
            testing::call(&handle, &user, Method::POST, &path, &claim).await
        };
        let (code, rejection) = create("default").await;
        assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY, "{rejection}");
        assert_eq!(
            rejection["details"]["causes"][0]["field"],
            "spec.devices.requests[0].adminAccess"
        );
        let admins =
            json!({"metadata": {"name": "admins", "labels": {super::ADMIN_ACCESS_LABEL: "true"}}});
        testing::call(&handle, &user, Method::POST, "/api/v1/namespaces", &admins).await;
        assert_eq!(create("admins").await.0, StatusCode::CREATED);
    }

    #[tokio::test]
    async fn admin_access_allocation_requires_namespace_label() {
        const NAMESPACE: &str = "/api/v1/namespaces/default";
        const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
        let handle = testing::server().await;
        let user = UserInfo::apiserver();
        let request = json!({"name": "gpu", "exactly": {"deviceClassName": "gpu.example.com"}});
        let claim =
            json!({"metadata": {"name": "a"}, "spec": {"devices": {"requests": [request]}}});
        assert_eq!(
            testing::call(&handle, &user, Method::POST, CLAIMS, &claim).await.0,
            StatusCode::CREATED
        );
        let result = json!({
            "request": "gpu",
            "driver": "gpu.example.com",
            "pool": "n",
            "device": "0",
            "adminAccess": true,
        });
        let allocated = json!({"status": {"allocation": {"devices": {"results": [result]}}}});
        let reserved =
            json!({"status": {"reservedFor": [{"resource": "pods", "name": "p", "uid": "1"}]}});
        let path = format!("{CLAIMS}/a/status");
        let (_, rejection) = testing::call(&handle, &user, Method::PATCH, &path, &allocated).await;
        assert_eq!(
            rejection["details"]["causes"][0]["field"],
            "status.allocation.devices.results[0].adminAccess",
            "{rejection}"
        );
        for (label, patch) in [("true", allocated), ("false", reserved)] {
            let labelled = json!({"metadata": {"labels": {super::ADMIN_ACCESS_LABEL: label}}});
            assert_eq!(
                testing::call(&handle, &user, Method::PATCH, NAMESPACE, &labelled).await.0,
                StatusCode::OK
            );
            handle.server().storage.catch_up().await.unwrap();
            let (code, response) =
                testing::call(&handle, &user, Method::PATCH, &path, &patch).await;
            assert_eq!(code, StatusCode::OK, "{response}");
        }
    }
}
