//! Registry entries for custom resources.
//!
//! Like all registry entries, these are `&'static`. One entry is allocated for each distinct shape
//! (names, scope, version, subresources) and is never freed. When a CRD changes, only the CRD
//! inside the entry's strategy is replaced. Deleting and recreating a CRD with the same shape
//! therefore uses no more memory, and there are at most [`SHAPES_MAX`] shapes. Each CRD has an
//! additional entry for accessing its objects in their stored form, regardless of version.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

use jiff::Timestamp;
use serde_json::Value;

use super::{Resource, Subresource};
use crate::{
    custom::{
        crd::{Crd, Version},
        strategy::{CustomStrategy, ServedVersion},
    },
    field::FieldError,
    resources::ResourceKey,
    strategy::{Column, Strategy},
};

/// Limit on distinct shapes per server. Each takes about a kilobyte.
pub const SHAPES_MAX: usize = 50_000;

/// The supported verbs, in the order that discovery lists them.
const VERBS: &[&str] =
    &["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"];
const SUBRESOURCE_VERBS: &[&str] = &["get", "patch", "update"];

/// A server's registry entries, interned by shape.
#[derive(Default)]
pub struct Entries {
    served: Mutex<HashMap<Shape, (&'static Resource, &'static CustomStrategy)>>,
    stored: Mutex<HashMap<Shape, &'static Resource>>,
}

#[derive(PartialEq, Eq, Hash)]
struct Shape {
    group: String,
    version: String,
    names: [String; 4],
    short_names: Vec<String>,
    categories: Vec<String>,
    namespaced: bool,
    has_status: bool,
    has_scale: bool,
}

impl Shape {
    fn new(crd: &Crd, version: &Version) -> Self {
        let names = &crd.names;
        Self {
            group: crd.group.clone(),
            version: version.name.clone(),
            names: [&names.plural, &names.singular, &names.kind, &names.list_kind]
                .map(Clone::clone),
            short_names: names.short_names.clone(),
            categories: names.categories.clone(),
            namespaced: crd.namespaced,
            has_status: version.has_status,
            has_scale: version.scale.is_some(),
        }
    }
}

fn leak(text: &str) -> &'static str {
    text.to_owned().leak()
}

fn leak_all(texts: &[String]) -> &'static [&'static str] {
    texts.iter().map(|text| leak(text)).collect::<Vec<_>>().leak()
}

impl Entries {
    /// The entries of a CRD's served versions in spec order, with their strategies updated to this
    /// CRD. A version that would exceed `SHAPES_MAX` is omitted.
    pub fn served_resources(&self, crd: &Arc<Crd>) -> Vec<&'static Resource> {
        let mut interned = self.served.lock().unwrap_or_else(PoisonError::into_inner);
        let mut entries = Vec::new();
        for (index, version) in
            crd.versions.iter().enumerate().filter(|(_, version)| version.served)
        {
            let Some(served) = ServedVersion::new(crd, index).map(Arc::new) else { continue };
            let shape = Shape::new(crd, version);
            if let Some((resource, strategy)) = interned.get(&shape) {
                strategy.swap(served);
                entries.push(*resource);
            } else if interned.len() < SHAPES_MAX {
                let strategy: &'static CustomStrategy =
                    Box::leak(Box::new(CustomStrategy::new(served)));
                let resource: &'static Resource =
                    Box::leak(Box::new(entry(crd, version, strategy)));
                interned.insert(shape, (resource, strategy));
                entries.push(resource);
            }
        }
        entries
    }

    /// The entry for the server's internal access to a CRD's objects in their stored form; `None`
    /// if it would exceed `SHAPES_MAX`.
    pub fn stored(&self, crd: &Crd) -> Option<&'static Resource> {
        let version = crd.storage_version()?;
        let mut interned = self.stored.lock().unwrap_or_else(PoisonError::into_inner);
        let shape = Shape::new(crd, version);
        if let Some(resource) = interned.get(&shape) {
            return Some(resource);
        }
        (interned.len() < SHAPES_MAX).then(|| {
            let resource: &'static Resource =
                Box::leak(Box::new(entry(crd, version, &StoredFormStrategy)));
            interned.insert(shape, resource);
            resource
        })
    }
}

/// The strategy for objects in their stored form. Only their metadata is interpreted.
struct StoredFormStrategy;

impl Strategy for StoredFormStrategy {
    fn validate(&self, _object: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    fn validate_update(&self, _new: &Value, _old: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    fn has_generation(&self) -> bool {
        true
    }

    fn columns(&self) -> &'static [Column] {
        &[]
    }

    fn cells(&self, _object: &Value, _now: Timestamp) -> Vec<Value> {
        Vec::new()
    }
}

fn entry(crd: &Crd, version: &Version, strategy: &'static dyn Strategy) -> Resource {
    let names = &crd.names;
    let key = ResourceKey {
        group: leak(&crd.group),
        version: leak(&version.name),
        plural: leak(&names.plural),
        kind: leak(&names.kind),
        namespaced: crd.namespaced,
    };
    let mut subresources = Vec::new();
    if version.has_status {
        subresources.push(Subresource {
            name: "status",
            kind: key.kind,
            group_version: None,
            verbs: SUBRESOURCE_VERBS,
        });
    }
    if version.scale.is_some() {
        subresources.push(Subresource {
            name: "scale",
            kind: "Scale",
            group_version: Some(("autoscaling", "v1")),
            verbs: SUBRESOURCE_VERBS,
        });
    }
    Resource {
        key,
        singular: leak(&names.singular),
        short_names: leak_all(&names.short_names),
        categories: leak_all(&names.categories),
        verbs: VERBS,
        subresources: subresources.leak(),
        strategy,
        prefix: format!("/registry/{}/{}/", crd.group, names.plural),
        stored_as: key,
        conversion: None,
        type_: None.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn crd_update_with_same_shape_reuses_registry_entry() {
        let crd = |description: &str| {
            Arc::new(Crd::parse(&json!({
                "spec": {
                    "group": "g",
                    "scope": "Cluster",
                    "names": {"plural": "ks", "kind": "K"},
                    "versions": [
                        {
                            "name": "v1",
                            "served": true,
                            "schema": {"openAPIV3Schema": {"description": description}},
                        },
                        {"name": "v2", "served": false},
                    ],
                },
            })))
        };
        let entries = Entries::default();
        let first = entries.served_resources(&crd("a"));
        let second = entries.served_resources(&crd("b"));
        assert_eq!(first.len(), 1);
        assert!(std::ptr::eq(first[0], second[0]));
        let interned =
            second[0].strategy.custom().and_then(|served| served.version().schema().cloned());
        assert_eq!(interned.map(|schema| schema.description).as_deref(), Some("b"));
        assert_eq!(second[0].prefix, "/registry/g/ks/");
    }
}
