//! `DeviceAdminAccess`: who may use devices that others have.
//!
//! Kubernetes has no plugin of that name; it judges the same when it validates claims.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/#admin-access>

use async_trait::async_trait;
use kontiki_api::{
    field::FieldError,
    object::{Pointer, meta},
    resources::{NAMESPACES, RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS},
    status::Status,
};
use serde_json::Value;

use super::{Operation, Plugin, Request, lookup};
use crate::service::ApiServer;

const LABEL: &str = "resource.kubernetes.io/admin-access";

/// The plugin.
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
        request.operation == Operation::Create && (request.is(&RESOURCE_CLAIMS) || request.is(&RESOURCE_CLAIM_TEMPLATES))
    }

    async fn validate(&self, server: &ApiServer, request: &Request<'_>, object: &Value, _: &Value) -> Result<(), Status> {
        let errors = asked(object);
        if errors.is_empty() {
            return Ok(());
        }
        let namespace = lookup::find(server, &NAMESPACES, "", request.namespace).await?.unwrap_or_default();
        if meta::label(&namespace, LABEL) == Some("true") {
            return Ok(());
        }
        let key = &request.resource.key;
        Err(Status::invalid(key.group, key.kind, request.name, &errors))
    }
}

/// The requests that want such access, each with what is wrong if the namespace does not allow it.
fn asked(object: &Value) -> Vec<FieldError> {
    let devices = object.at("/spec/devices").or_else(|| object.at("/spec/spec/devices"));
    let requests = devices.and_then(|devices| devices["requests"].as_array()).into_iter().flatten().enumerate();
    let wants = requests.filter(|(_, request)| request["exactly"]["adminAccess"] == true);
    wants
        .map(|(index, _)| {
            let detail = "admin access to devices requires the `resource.kubernetes.io/admin-access: true` label on the containing namespace";
            FieldError::forbidden(format!("spec.devices.requests[{index}].adminAccess"), detail)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::{Method, StatusCode};
    use serde_json::json;

    use crate::{auth::UserInfo, testing};

    #[tokio::test]
    async fn only_some_namespaces_reach_devices_of_others() {
        let (handle, user) = (testing::server().await, UserInfo::apiserver());
        let exactly = json!({"deviceClassName": "gpu.example.com", "adminAccess": true});
        let spec = json!({"devices": {"requests": [{"name": "gpu", "exactly": exactly}]}});
        let claim = json!({"metadata": {"name": "a"}, "spec": spec});
        let create = async |namespace: &str| {
            let path = format!("/apis/resource.k8s.io/v1/namespaces/{namespace}/resourceclaims");
            testing::call(&handle, &user, Method::POST, &path, &claim).await
        };
        let (code, refused) = create("default").await;
        assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY, "{refused}");
        assert_eq!(refused["details"]["causes"][0]["field"], "spec.devices.requests[0].adminAccess");
        let admins = json!({"metadata": {"name": "admins", "labels": {super::LABEL: "true"}}});
        testing::call(&handle, &user, Method::POST, "/api/v1/namespaces", &admins).await;
        assert_eq!(create("admins").await.0, StatusCode::CREATED);
    }
}
