//! Determines where an object is written: completes a request's resource, namespace and name from
//! the object itself.

use std::time::Duration;

use http::{Method, Uri};
use kontiki_api::{
    object::{Parts, meta, text},
    protobuf, registry,
    resources::CUSTOM_RESOURCE_DEFINITIONS,
    status::Status,
};
use kontiki_proto::api::{self as pb, Encoding};
use serde_json::Value;

use super::{caller::Caller, object::Payload};
use crate::{authorization::Attributes, request::RequestInfo, service::ApiServer};

/// How long a write waits for a new CRD to be established.
const ESTABLISH_TIMEOUT: Duration = Duration::from_secs(5);
const ESTABLISH_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The destination of a write, before its resource is looked up.
pub(super) struct Target {
    /// Group and version are always set. An empty plural is looked up from `kind`.
    pub resource: pb::Resource,
    pub name: String,
    kind: String,
    /// The namespace in the object's metadata; used only if the request specifies no namespace.
    object_namespace: String,
}

/// A resource that the server serves.
pub(super) struct ServedResource {
    pub plural: String,
    pub namespaced: bool,
}

impl Target {
    /// Combines a request's fields with its object, which is parsed only if a field is missing.
    /// `is_name_in_path` is whether the REST path contains the object's name.
    pub fn new(
        resource: Option<pb::Resource>,
        name: String,
        payload: &Payload,
        is_name_in_path: bool,
    ) -> Result<Self, Status> {
        let mut target = Self {
            resource: resource.unwrap_or_default(),
            name,
            kind: String::new(),
            object_namespace: String::new(),
        };
        if !target.resource.resource.is_empty()
            && !target.resource.namespace.is_empty()
            && is_name_in_path != target.name.is_empty()
        {
            return Ok(target);
        }
        let object = decode_identity(payload)?;
        if target.name.is_empty() {
            meta::name(&object).clone_into(&mut target.name);
        } else if !is_name_in_path && target.name != meta::name(&object) {
            let actual = meta::name(&object);
            let requested = &target.name;
            return Err(Status::bad_request(format!(
                "the name of the object ({actual}) does not match the request's ({requested})"
            )));
        }
        meta::namespace(&object).clone_into(&mut target.object_namespace);
        if target.resource.resource.is_empty() {
            target.set_kind(text(&object, "/apiVersion"), text(&object, "/kind"))?;
        }
        Ok(target)
    }

    fn set_kind(&mut self, api_version: &str, kind: &str) -> Result<(), Status> {
        if api_version.is_empty() || kind.is_empty() {
            return Err(Status::bad_request(
                "the request names no resource, so the object's apiVersion and kind are required",
            ));
        }
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let differs = |requested: &str, actual: &str| !requested.is_empty() && requested != actual;
        if differs(&self.resource.group, group) || differs(&self.resource.version, version) {
            let message = format!(
                "the apiVersion of the object ({api_version}) does not match the request's group \
                 and version"
            );
            return Err(Status::bad_request(message));
        }
        group.clone_into(&mut self.resource.group);
        version.clone_into(&mut self.resource.version);
        kind.clone_into(&mut self.kind);
        Ok(())
    }

    /// The request's namespace, falling back to the object's `metadata.namespace`.
    pub fn namespace(&self) -> &str {
        if self.resource.namespace.is_empty() {
            &self.object_namespace
        } else {
            &self.resource.namespace
        }
    }

    fn api_version(&self) -> String {
        let pb::Resource { group, version, .. } = &self.resource;
        if group.is_empty() { version.clone() } else { format!("{group}/{version}") }
    }

    fn built_in(&self) -> Option<&'static registry::Resource> {
        match self.resource.resource.as_str() {
            "" => registry::find_kind(&self.api_version(), &self.kind),
            plural => registry::find(&self.resource.group, &self.resource.version, plural),
        }
    }

    /// Looks up the target among the currently served built-in, custom and aggregated resources.
    pub fn find(&self, server: &ApiServer) -> Option<ServedResource> {
        let pb::Resource { group, version, resource: plural, .. } = &self.resource;
        let custom = || match plural.as_str() {
            "" => server.storage.caches.custom.find_kind(&self.api_version(), &self.kind),
            plural => server.storage.caches.custom.find(group, version, plural),
        };
        if let Some(resource) = self.built_in().or_else(custom) {
            return Some(ServedResource {
                plural: resource.key.plural.to_owned(),
                namespaced: resource.key.namespaced,
            });
        }
        let table = server.aggregator.table();
        let resources = table.find(group, version)?.documents.resources.as_ref()?.as_array()?;
        let (pointer, expected) = if plural.is_empty() {
            ("/responseKind/kind", &self.kind)
        } else {
            ("/resource", plural)
        };
        let entry = resources.iter().find(|resource| text(resource, pointer) == expected)?;
        Some(ServedResource {
            plural: text(entry, "/resource").to_owned(),
            namespaced: entry["scope"] == "Namespaced",
        })
    }

    /// Resolves the target's plural and namespace, and returns the resource and the object's name.
    pub async fn resolve(mut self, caller: &Caller) -> Result<(pb::Resource, String), Status> {
        let server = caller.server();
        let is_lookup = self.resource.resource.is_empty();
        let is_built_in = self.built_in().is_some();
        // Require discovery permission, because looking up a kind reveals which APIs are installed.
        if is_lookup && !is_built_in {
            Box::pin(authorize_discovery(caller)).await?;
        }
        let mut served = self.find(server);
        if served.is_none()
            && self.resource.group.contains('.')
            && Box::pin(authorize_discovery(caller)).await.is_ok()
        {
            served = Box::pin(self.wait_for_crd(server)).await?;
        }
        match &served {
            None if is_lookup => {
                let message = format!(
                    "no matches for kind {:?} in version {:?}",
                    self.kind,
                    self.api_version()
                );
                return Err(Status::failure(404, "NotFound", message));
            }
            Some(ServedResource { namespaced: false, .. }) if is_lookup => {
                self.resource.namespace.clear();
            }
            Some(ServedResource { namespaced: false, .. }) => {}
            Some(ServedResource { plural, .. })
                if self.namespace().is_empty() && (is_lookup || is_built_in) =>
            {
                return Err(Status::bad_request(format!(
                    "a namespace is required for {plural}, in the request or in the object"
                )));
            }
            _ if self.resource.namespace.is_empty() => {
                self.resource.namespace = std::mem::take(&mut self.object_namespace);
            }
            _ => {}
        }
        if let Some(served) = served {
            self.resource.resource = served.plural;
        }
        Ok((self.resource, self.name))
    }

    /// Waits for a CRD that another server has just stored, or that is not established yet.
    async fn wait_for_crd(&self, server: &ApiServer) -> Result<Option<ServedResource>, Status> {
        let mut changes = server.storage.caches.changes_of(&[CUSTOM_RESOURCE_DEFINITIONS]);
        server.storage.catch_up().await?;
        let established = async {
            while self.find(server).is_none()
                && server.storage.caches.custom.table().has_unserved(&self.resource.group)
            {
                changes.changed_or_retry(Some(ESTABLISH_POLL_INTERVAL)).await;
            }
        };
        // Bound the wait, because a CRD whose names conflict is never established.
        let _ = tokio::time::timeout(ESTABLISH_TIMEOUT, established).await;
        Ok(self.find(server))
    }
}

async fn authorize_discovery(caller: &Caller) -> Result<(), Status> {
    let attributes =
        Attributes::from_request(&RequestInfo::parse(&Method::GET, &Uri::from_static("/apis")));
    caller.server().access.authorize(&caller.user, &attributes).await
}

/// Decodes at least an object's apiVersion, kind, name and namespace.
fn decode_identity(payload: &Payload) -> Result<Value, Status> {
    let decoded = if payload.encoding == Encoding::Protobuf {
        protobuf::decode(&payload.body).map_err(|error| error.to_string())
    } else {
        let parts = Parts::Only(&[&["apiVersion", "kind", "metadata.name", "metadata.namespace"]]);
        parts.decode(&payload.body).map_err(|error| error.to_string())
    };
    decoded.map_err(|error| Status::bad_request(format!("cannot decode the object: {error}")))
}
