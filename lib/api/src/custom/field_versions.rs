//! The versions of a custom resource, for field management.
//!
//! This module cannot call conversion webhooks. If a CRD uses one, field management treats all its
//! versions as identical.

use std::sync::Arc;

use serde_json::Value;

use super::{crd::Version, shape, strategy::ServedVersion};
use crate::managed::{
    ObjectSchema, Versions,
    shape::{Kind, Node},
};

/// Invokes `call` with a version's schema in the form that field management uses.
pub(super) fn with_schema<R>(version: &Version, call: impl FnOnce(&ObjectSchema<'_>) -> R) -> R {
    let implicit = Arc::default();
    match version.schema() {
        Some(schema) => {
            let root = shape::Root(schema);
            call(&ObjectSchema {
                node: Node { kind: Kind::Object(&root), atomic: false },
                implicit,
            })
        }
        None => call(&ObjectSchema { node: Node::ANY, implicit }),
    }
}

/// All versions of a served resource's CRD.
pub struct CrdVersions<'s>(pub &'s ServedVersion);

impl CrdVersions<'_> {
    fn find_version(&self, api_version: &str) -> Option<&Version> {
        let crd = &self.0.crd;
        crd.versions.iter().find(|version| crd.api_version(&version.name) == api_version)
    }
}

impl Versions for CrdVersions<'_> {
    fn with_schema(&self, api_version: &str, call: &mut dyn FnMut(&ObjectSchema<'_>)) {
        let uses_webhook = self.0.crd.webhook.is_some();
        let version =
            if uses_webhook { Some(self.0.version()) } else { self.find_version(api_version) };
        version.into_iter().for_each(|version| with_schema(version, &mut *call));
    }

    fn convert(&self, object: &Value, api_version: &str) -> Option<Value> {
        if self.0.crd.webhook.is_some() {
            return Some(object.clone());
        }
        self.find_version(api_version)?;
        let mut object = object.clone();
        object["apiVersion"] = api_version.into();
        Some(object)
    }

    fn may_have_changed(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use jiff::Timestamp;
    use serde_json::json;

    use super::*;
    use crate::{
        custom::crd::Crd,
        managed::{ApplyParams, FieldSet, Writer, apply},
        object::meta,
        status::Status,
    };

    fn apply_items(
        list_type: &str,
        live: Option<&Value>,
        manager: &str,
        items: Value,
    ) -> Result<Value, Status> {
        let item = json!({"type": "object", "properties": {"k": {"type": "string"}}});
        let items_schema = json!({
            "type": "array",
            "x-kubernetes-list-type": list_type,
            "x-kubernetes-list-map-keys": ["k"],
            "items": item,
        });
        let schema = json!({"type": "object", "properties": {"items": items_schema}});
        let crd = Crd::parse(&json!({"spec": {"group": "g", "names": {"kind": "K"},
            "versions": [{"name": "v1", "schema": {"openAPIV3Schema": schema}}]}}));
        let served = ServedVersion::new(&Arc::new(crd), 0).unwrap();
        let config =
            json!({"apiVersion": "g/v1", "kind": "K", "metadata": {"name": "a"}, "items": items});
        let writer =
            Writer { manager, api_version: "g/v1", subresource: "", now: Timestamp::UNIX_EPOCH };
        let request = ApplyParams {
            config: &config,
            writer,
            kind: "K",
            force: false,
            ignored: &FieldSet::default(),
        };
        served.with_object_schema(|object_schema| {
            apply(object_schema, &CrdVersions(&served), live, &request)
        })
    }

    #[test]
    fn item_owner_owns_whole_list_after_it_becomes_atomic() {
        let live = apply_items("map", None, "one", json!([{"k": "a"}])).unwrap();
        let error = apply_items("atomic", Some(&live), "other", json!([{"k": "b"}])).unwrap_err();
        assert_eq!(
            (error.code, error.message.ends_with("conflict with \"one\": .items")),
            (409, true),
            "{error}"
        );
        let same = apply_items("atomic", Some(&live), "one", json!([{"k": "b"}])).unwrap();
        assert_eq!(
            meta::get(&same, "managedFields").unwrap()[0]["fieldsV1"],
            json!({"f:items": {}})
        );
    }
}
