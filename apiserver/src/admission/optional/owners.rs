//! `OwnerReferencesPermissionEnforcement`: changing an object's owner references requires
//! permission to delete the object, and setting `blockOwnerDeletion` requires permission to update
//! the owner's finalizers.

use async_trait::async_trait;
use kontiki_api::{object::meta, registry::Resource, resources::PODS, status::Status};
use serde_json::Value;

use crate::{
    admission::{Context, Operation, Plugin, Request},
    auth::UserInfo,
    authorization::{Attributes, Decision},
};

pub struct OwnerReferencesPermissionEnforcement;

#[async_trait]
impl Plugin for OwnerReferencesPermissionEnforcement {
    fn name(&self) -> &'static str {
        "OwnerReferencesPermissionEnforcement"
    }

    fn is_optional(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        // A pod status update cannot change owner references, regardless of what the kubelet sends.
        matches!(request.operation, Operation::Create | Operation::Update)
            && !request.is_subresource(&PODS, "status")
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        if owner_references(object) == owner_references(old) {
            return Ok(());
        }
        let check_denied =
            |attributes: Attributes| denial_reason(context, request.user, attributes);
        if request.operation == Operation::Update
            && let Some(reason) = check_denied(delete_attributes(request)).await?
        {
            return Err(request.forbidden(format!(
                "cannot set an ownerRef on a resource you can't delete: {reason}"
            )));
        }
        let blocked_owners = newly_blocked_owners(object, old);
        if blocked_owners.is_empty()
            || check_denied(finalizers_attributes("*", "*", "*", "", "*")).await?.is_none()
        {
            return Ok(());
        }
        for owner in blocked_owners {
            let Some(resource) = owner_resource(context, owner) else {
                let version = text(owner, "apiVersion");
                let kind = text(owner, "kind");
                return Err(request.forbidden(format!(
                    "cannot set blockOwnerDeletion in this case because cannot find RESTMapping \
                     for APIVersion {version} Kind {kind}: no matches for kind {kind:?} in version \
                     {version:?}"
                )));
            };
            let key = &resource.key;
            let namespace = if key.namespaced { request.namespace } else { "" };
            if let Some(reason) = check_denied(finalizers_attributes(
                key.group,
                key.version,
                key.plural,
                namespace,
                text(owner, "name"),
            ))
            .await?
            {
                return Err(request.forbidden(format!(
                    "cannot set blockOwnerDeletion if an ownerReference refers to a resource you \
                     can't set finalizers on: {reason}"
                )));
            }
        }
        Ok(())
    }
}

/// If the action is not authorized, returns the reason and error, formatted as in kube-apiserver.
async fn denial_reason(
    context: &Context,
    user: &UserInfo,
    attributes: Attributes,
) -> Result<Option<String>, Status> {
    Ok(match context.access.decide(user, &attributes).await? {
        Decision::Allow(_) => None,
        Decision::NoOpinion(reason) | Decision::Deny(reason) => Some(format!("{reason}, <nil>")),
        Decision::Error(failure) => Some(format!("{}, {}", failure.reason, failure.error)),
    })
}

fn owner_references(object: &Value) -> &[Value] {
    meta::get(object, "ownerReferences").and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn text<'a>(owner: &'a Value, field: &str) -> &'a str {
    owner[field].as_str().unwrap_or_default()
}

/// Owner references on which this request sets `blockOwnerDeletion`.
fn newly_blocked_owners<'a>(object: &'a Value, old: &Value) -> Vec<&'a Value> {
    let blocks_deletion = |owner: &Value| owner["blockOwnerDeletion"] == true;
    let was_blocking = |owner: &Value| {
        owner_references(old)
            .iter()
            .any(|old_owner| old_owner["uid"] == owner["uid"] && blocks_deletion(old_owner))
    };
    owner_references(object)
        .iter()
        .filter(|owner| blocks_deletion(owner) && !was_blocking(owner))
        .collect()
}

fn owner_resource(context: &Context, owner: &Value) -> Option<&'static Resource> {
    let version = text(owner, "apiVersion");
    let kind = text(owner, "kind");
    kontiki_api::registry::find_kind(version, kind)
        .or_else(|| context.storage.caches.custom.find_kind(version, kind))
}

fn delete_attributes(request: &Request<'_>) -> Attributes {
    let key = &request.resource.key;
    Attributes {
        verb: "delete".into(),
        group: key.group.into(),
        version: key.version.into(),
        resource: key.plural.into(),
        subresource: request.subresource.into(),
        namespace: request.namespace.into(),
        name: request.name.into(),
        ..Attributes::default()
    }
}

fn finalizers_attributes(
    group: &str,
    version: &str,
    resource: &str,
    namespace: &str,
    name: &str,
) -> Attributes {
    Attributes {
        verb: "update".into(),
        group: group.into(),
        version: version.into(),
        resource: resource.into(),
        subresource: "finalizers".into(),
        namespace: namespace.into(),
        name: name.into(),
        ..Attributes::default()
    }
}
