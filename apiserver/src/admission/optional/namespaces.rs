//! `NamespaceExists` and `NamespaceAutoProvision`: reject writes to a namespace that does not
//! exist, or create the namespace.

use async_trait::async_trait;
use kontiki_api::{
    resources::{NAMESPACES, ResourceKey},
    status::Status,
};
use serde_json::Value;

use crate::admission::{Context, Operation, Plugin, Request, lookup};

fn is_namespaced(request: &Request<'_>) -> bool {
    !request.namespace.is_empty()
        && !matches!(request.resource.key, ResourceKey { group: "", plural: "namespaces", .. })
}

/// Rejects creates, updates and deletes in a namespace that does not exist.
pub struct NamespaceExists;

#[async_trait]
impl Plugin for NamespaceExists {
    fn name(&self) -> &'static str {
        "NamespaceExists"
    }

    fn is_optional(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation != Operation::Connect && is_namespaced(request)
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        _: &Value,
        _: &Value,
    ) -> Result<(), Status> {
        match lookup::find_encoded(&context.storage, &NAMESPACES, "", request.namespace).await? {
            Some(_) => Ok(()),
            None => Err(Status::not_found("", "namespaces", request.namespace)),
        }
    }
}

/// Creates a missing namespace when an object is created in it.
pub struct NamespaceAutoProvision;

#[async_trait]
impl Plugin for NamespaceAutoProvision {
    fn name(&self) -> &'static str {
        "NamespaceAutoProvision"
    }

    fn is_optional(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Create && !request.dry_run && is_namespaced(request)
    }

    async fn mutate(
        &self,
        context: &Context,
        request: &Request<'_>,
        _: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        if lookup::find_encoded(&context.storage, &NAMESPACES, "", request.namespace)
            .await?
            .is_some()
        {
            return Ok(());
        }
        match context.create_namespace(request.namespace).await {
            // A concurrent request may have created it.
            Err(status) if status.reason != "AlreadyExists" => {
                Err(request.forbidden(status.message))
            }
            _ => Ok(()),
        }
    }
}
