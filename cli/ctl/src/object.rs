//! An API object with its resource type, and conversions between JSON values and gRPC messages.

use anyhow::{Context, Result};
use kontiki_proto::api;
use serde_json::Value;

use crate::discovery::ResourceType;

/// An object of any kind.
#[derive(Clone, Debug)]
pub struct Object {
    /// The resource that the object belongs to.
    pub resource: ResourceType,
    /// Always has `apiVersion` and `kind`.
    pub value: Value,
}

impl Object {
    /// Adds `apiVersion` and `kind` if they are missing, as they may be in the items of a list.
    #[must_use]
    pub fn new(resource: &ResourceType, mut value: Value) -> Self {
        if let Value::Object(fields) = &mut value {
            fields.entry("apiVersion").or_insert_with(|| resource.api_version().into());
            fields.entry("kind").or_insert_with(|| resource.kind.clone().into());
        }
        Self { resource: resource.clone(), value }
    }

    /// Decodes the JSON of a response.
    pub fn decode(resource: &ResourceType, object: &api::Object) -> Result<Self> {
        Ok(Self::new(resource, decode(Some(object))?))
    }

    /// `metadata.name`.
    #[must_use]
    pub fn name(&self) -> &str {
        text(&self.value["metadata"]["name"])
    }

    /// Empty for a cluster-scoped object.
    #[must_use]
    pub fn namespace(&self) -> &str {
        text(&self.value["metadata"]["namespace"])
    }

    /// Empty for an object that was not read from the server.
    #[must_use]
    pub fn uid(&self) -> &str {
        text(&self.value["metadata"]["uid"])
    }

    /// Empty for an object that was not read from the server.
    #[must_use]
    pub fn resource_version(&self) -> &str {
        text(&self.value["metadata"]["resourceVersion"])
    }

    /// The `resource` field of a request for this object.
    #[must_use]
    pub fn resource_ref(&self) -> Option<api::Resource> {
        self.resource.resource_ref(self.namespace())
    }

    /// The `TYPE/NAME` reference used in messages, such as `deployment.apps/nginx`.
    #[must_use]
    pub fn reference(&self) -> String {
        format!("{}/{}", self.resource.qualified_kind(), self.name())
    }
}

/// Decodes the `object` field of a response.
pub fn decode(object: Option<&api::Object>) -> Result<Value> {
    serde_json::from_slice(&object.context("the server's response has no object")?.json)
        .context("decode the server's response")
}

/// The `object` field of a request.
#[must_use]
pub fn encode(value: &Value) -> Option<api::Object> {
    Some(api::Object { json: value.to_string().into(), ..Default::default() })
}

/// Empty unless `value` is a string.
#[must_use]
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Empty unless `value` is an array.
#[must_use]
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
