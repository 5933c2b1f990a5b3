//! Per-resource write hooks, comparable to `BeginCreate`, `BeginUpdate` and `AfterDelete` of
//! kube-apiserver's generic registry.
//!
//! A resource's strategy is pure. A resource that needs the server's state during a write, or
//! writes additional keys in the object's transaction, gets a variant of [`Hooks`]. The create and
//! update handlers call the hooks for every resource.

use kontiki_api::{
    object::meta,
    registry::Resource,
    resources::{NAMESPACES, SERVICES},
    status::Status,
};
use serde_json::Value;

use super::allocation::Allocation;
use crate::{
    addresses::{self, AllocationError},
    admission::{Request, namespace},
    service::ApiServer,
    storage::KeyClaims,
};

/// The hooks of one write, and their state across retries.
pub(super) enum Hooks<'a> {
    /// The resource has no hooks.
    None,
    /// Allocates the cluster IPs and node ports of a Service.
    Service {
        allocation: Allocation<'a>,
        /// For a create, a copy of the Service before allocation. Each retry starts from this copy.
        requested: Value,
    },
}

impl<'a> Hooks<'a> {
    /// The hooks for a write. Writes to subresources have none.
    pub fn new(server: &'a ApiServer, request: &Request<'_>) -> Self {
        match request.resource.key {
            SERVICES if request.subresource.is_empty() => Self::Service {
                allocation: Allocation::new(server, request.dry_run),
                requested: Value::Null,
            },
            _ => Self::None,
        }
    }

    /// Sets the defaults that depend on the server's configuration. Runs after mutating admission
    /// and before validation.
    pub fn set_defaults(&self, object: &mut Value, old: Option<&Value>) -> Result<(), Status> {
        match self {
            Self::None => Ok(()),
            Self::Service { allocation, .. } => allocation.set_ip_families(object, old),
        }
    }

    /// Fills in the allocated fields of a new object and returns the additional keys that its
    /// transaction claims. Runs after validation and before validating admission.
    pub async fn begin_create(&mut self, object: &mut Value) -> Result<KeyClaims, Status> {
        match self {
            Self::None => Ok(KeyClaims::default()),
            Self::Service { allocation, requested } => {
                requested.clone_from(object);
                Box::pin(allocation.allocate(object, None)).await
            }
        }
    }

    /// Allocates again after a concurrent write claimed one of the keys. Returns the object and the
    /// keys for the next attempt.
    pub async fn retry_create(
        &mut self,
        errors: Vec<AllocationError>,
    ) -> Result<(Value, KeyClaims), Status> {
        match self {
            Self::None => Err(unexpected_conflict()),
            Self::Service { allocation, requested } => {
                allocation.on_conflict(meta::name(requested), errors).await?;
                let mut service = requested.clone();
                let key_claims = allocation.allocate(&mut service, None).await?;
                Ok((service, key_claims))
            }
        }
    }

    /// Like [`Self::begin_create`], for each attempt of an update.
    pub async fn begin_update(&self, object: &mut Value, old: &Value) -> Result<KeyClaims, Status> {
        match self {
            Self::None => Ok(KeyClaims::default()),
            Self::Service { allocation, .. } => {
                Box::pin(allocation.allocate(object, Some(old))).await
            }
        }
    }

    /// Prepares to retry an update after a concurrent write claimed one of its allocation keys.
    pub async fn retry_update(
        &mut self,
        name: &str,
        errors: Vec<AllocationError>,
    ) -> Result<(), Status> {
        match self {
            Self::None => Err(unexpected_conflict()),
            Self::Service { allocation, .. } => allocation.on_conflict(name, errors).await,
        }
    }
}

/// The additional keys to delete in the transaction that removes an object.
pub(super) fn on_remove(resource: &Resource, object: &Value) -> KeyClaims {
    match resource.key {
        SERVICES => addresses::release(object),
        NAMESPACES => namespace::release(object),
        _ => KeyClaims::default(),
    }
}

/// The error for an allocation conflict in a write that allocates nothing.
pub(super) fn unexpected_conflict() -> Status {
    Status::internal_error("unexpected allocation conflict in a write that allocates nothing")
}
