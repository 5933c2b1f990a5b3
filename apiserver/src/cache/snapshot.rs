//! A point-in-time snapshot of one resource's objects, indexed by key, namespace, node and label.

use std::{ops::Bound, sync::Arc};

use imbl::{OrdMap, OrdSet};
use kontiki_api::{registry::Resource, selector::LabelSelector};

use super::{
    labels::{self, LabelIndex, MISSES_MAX},
    object::CachedObject,
    watch_scope::WatchScope,
};

/// The indexed selectable field: each node lists its own pods and devices.
const NODE_NAME: &str = "spec.nodeName";

/// Position of [`NODE_NAME`] among a resource's selectable fields.
pub(super) fn node_field_index(resource: &Resource) -> Option<usize> {
    resource.stored().strategy.selectable_fields().iter().position(|field| *field == NODE_NAME)
}

/// Objects in key order. A clone shares its memory with the cache and is unaffected by later
/// changes.
#[derive(Clone, Default)]
pub struct Snapshot {
    by_key: OrdMap<Arc<str>, Arc<CachedObject>>,
    /// Set if the kind has the selectable field [`NODE_NAME`].
    by_node: Option<FieldIndex>,
    by_label: LabelIndex,
}

/// An index of object keys by the value of a field. An object's entry is updated only when that
/// value changes.
#[derive(Clone)]
struct FieldIndex {
    /// Position of the field among the selectable ones.
    field_index: usize,
    /// Pairs of field value and object key.
    entries: OrdSet<(Arc<str>, Arc<str>)>,
}

impl FieldIndex {
    fn update(&mut self, key: &Arc<str>, new: Option<&CachedObject>, old: Option<&CachedObject>) {
        let [new, old] =
            [new, old].map(|object| object.and_then(|object| object.fields.get(self.field_index)));
        if new == old {
            return;
        }
        if let Some(old) = old {
            self.entries.remove(&(Arc::from(old), Arc::clone(key)));
        }
        if let Some(new) = new {
            self.entries.insert((Arc::from(new), Arc::clone(key)));
        }
    }
}

type Objects<'a> = Box<dyn Iterator<Item = &'a Arc<CachedObject>> + 'a>;

impl Snapshot {
    /// Creates an empty snapshot with the resource's indexes.
    pub(super) fn new(resource: &Resource) -> Self {
        Self {
            by_node: node_field_index(resource)
                .map(|field| FieldIndex { field_index: field, entries: OrdSet::new() }),
            ..Self::default()
        }
    }

    /// Inserts an object and returns the one it replaces.
    pub(super) fn insert(&mut self, object: &Arc<CachedObject>) -> Option<Arc<CachedObject>> {
        let old = self.by_key.insert(Arc::clone(&object.key), Arc::clone(object));
        if let Some(index) = &mut self.by_node {
            index.update(&object.key, Some(object), old.as_deref());
        }
        self.by_label.update(&object.key, Some(object), old.as_deref());
        old
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<Arc<CachedObject>> {
        let old = self.by_key.remove(key)?;
        if let Some(index) = &mut self.by_node {
            index.update(&old.key, None, Some(&old));
        }
        self.by_label.update(&old.key, None, Some(&old));
        Some(old)
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.by_key.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Arc<CachedObject>> {
        self.by_key.get(key)
    }

    /// Iterates in key order.
    pub fn values(&self) -> impl Iterator<Item = &Arc<CachedObject>> {
        self.by_key.values()
    }

    /// The objects whose keys begin with a prefix, which ends with a slash.
    pub fn with_prefix<'a>(
        &'a self,
        prefix: &str,
    ) -> impl Iterator<Item = &'a Arc<CachedObject>> + use<'a> {
        self.between(prefix, &prefix_end(prefix))
    }

    /// The objects under `prefix` that match `selector`.
    pub fn matching_labels<'a>(
        &'a self,
        prefix: &str,
        selector: &'a LabelSelector,
    ) -> impl Iterator<Item = &'a Arc<CachedObject>> + use<'a> {
        self.candidates(&WatchScope::Everything, selector, prefix, prefix)
            .filter(|object| selector.matches(&object.header.labels))
    }

    /// A superset of the objects under `prefix`, from key `start` on, that match `scope` and
    /// `selector`.
    #[must_use]
    pub fn candidates<'a>(
        &'a self,
        scope: &WatchScope,
        selector: &'a LabelSelector,
        prefix: &str,
        start: &str,
    ) -> Objects<'a> {
        let end = prefix_end(prefix);
        match (scope, &self.by_node) {
            (WatchScope::Object(key), _) => {
                Box::new(self.get(key).filter(|_| (start..&*end).contains(&&**key)).into_iter())
            }
            (WatchScope::Field(field, value), Some(index)) if *field == index.field_index => {
                let entry = |key: &str| (Arc::from(value.as_str()), Arc::from(key));
                Box::new(
                    index
                        .entries
                        .range(entry(start)..entry(&end))
                        .filter_map(|(_, key)| self.get(key)),
                )
            }
            _ if labels::in_requirements(selector).next().is_some() => {
                Box::new(self.scan_with_seeks(selector, start, end))
            }
            _ => Box::new(self.between(start, &end)),
        }
    }

    /// The objects between two keys, skipping long runs that lack a label required by `selector`.
    fn scan_with_seeks<'a>(
        &'a self,
        selector: &'a LabelSelector,
        start: &str,
        end: String,
    ) -> impl Iterator<Item = &'a Arc<CachedObject>> + use<'a> {
        let mut objects = self.between(start, &end);
        let mut misses = 0;
        std::iter::from_fn(move || {
            let object = objects.next()?;
            misses = if labels::matches_in_requirements(object, selector) { 0 } else { misses + 1 };
            if misses > MISSES_MAX {
                let next = self.by_label.seek(selector, &object.key);
                let next = next.as_deref().map_or(end.as_str(), |next| next.min(&end));
                // The seek always moves forward, except on a fingerprint collision.
                if next > &*object.key {
                    objects = self.between(next, &end);
                }
                misses = 0;
            }
            Some(object)
        })
    }

    fn between<'a>(
        &'a self,
        start: &str,
        end: &str,
    ) -> impl Iterator<Item = &'a Arc<CachedObject>> + use<'a> {
        self.by_key
            .range::<_, str>((Bound::Included(start), Bound::Excluded(end)))
            .map(|(_, object)| object)
    }
}

/// The exclusive upper bound for a prefix that ends with `/`. In ASCII, `0` follows `/`.
fn prefix_end(prefix: &str) -> String {
    [prefix.strip_suffix('/').unwrap_or(prefix), "0"].concat()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeMap;

    use kontiki_api::{registry, resources::PODS};
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::{cache::decode_object, encryption::Encryption};

    const NAMESPACES: [&str; 3] = ["a", "a-b", "b"];
    const NODES: [&str; 3] = ["", "n", "n0"];

    fn pod(key: &str, node: &str) -> Arc<CachedObject> {
        labelled_pod(key, node, &json!({}))
    }

    fn labelled_pod(key: &str, node: &str, labels: &Value) -> Arc<CachedObject> {
        let stored = json!({
            "kind": "Pod",
            "apiVersion": "v1",
            "metadata": {"labels": labels},
            "spec": {"nodeName": node},
        })
        .to_string();
        Arc::new(
            decode_object(
                &Encryption::default(),
                registry::find_by_key(&PODS).unwrap(),
                key,
                &stored.into(),
                1,
            )
            .unwrap(),
        )
    }

    fn key() -> impl Strategy<Value = String> {
        (0..NAMESPACES.len(), 0..40).prop_map(|(namespace, name)| {
            format!("/registry/pods/{}/{name}", NAMESPACES[namespace])
        })
    }

    /// The cost of a label query must be proportional to its result. Of 5,000 pods, all share one
    /// label and two share another.
    #[test]
    fn label_query_skips_non_matching_pods() {
        let mut snapshot = Snapshot::new(registry::find_by_key(&PODS).unwrap());
        for index in 0..5000 {
            let labels = json!({"all": "yes", "app": (index % 2500).to_string()});
            snapshot.insert(&labelled_pod(&format!("/registry/pods/a/{index:04}"), "", &labels));
        }
        snapshot.insert(&labelled_pod("/registry/pods/b/beyond", "", &json!({"app": "700"})));
        for (selector, found) in
            [("app=700", 2), ("all=yes,app=700", 2), ("app in (700,90),all", 4), ("app=none", 0)]
        {
            let selector = LabelSelector::parse(selector).unwrap();
            let prefix = "/registry/pods/a/";
            assert_eq!(snapshot.matching_labels(prefix, &selector).count(), found, "{selector}");
            let visited =
                snapshot.candidates(&WatchScope::Everything, &selector, prefix, prefix).count();
            assert!(visited <= (found + 1) * (MISSES_MAX + 2), "{selector}: {visited}");
        }
    }

    proptest! {
        /// Index seeks must never skip a match while labels, most of them on few objects, are
        /// added, changed and removed.
        #[test]
        fn indexed_label_query_matches_full_scan(
            changes in prop::collection::vec((key(), prop::option::weighted(0.8, (0..12_u8, 0..3_u8))), 0..400),
            start in key(),
        ) {
            let mut snapshot = Snapshot::new(registry::find_by_key(&PODS).unwrap());
            for (key, labels) in changes {
                match labels {
                    Some((x, y)) => snapshot.insert(&labelled_pod(&key, "", &json!({
                        "x": x.to_string(),
                        "y": y.to_string(),
                    }))),
                    None => snapshot.remove(&key),
                };
            }
            let namespace = &start[..=start.rfind('/').unwrap()];
            for selector in ["x=1", "y=1,x=2", "x in (3,4),y=0", "x in (5,6),y!=1", "x=none", "x=1,x=2"] {
                let selector = LabelSelector::parse(selector).unwrap();
                let is_selected = |object: &&Arc<CachedObject>| selector.matches(&object.header.labels);
                for (prefix, start) in [("/registry/pods/", "/registry/pods/"), (namespace, &start)] {
                    let found = snapshot.candidates(&WatchScope::Everything, &selector, prefix, start).filter(is_selected);
                    let all = snapshot.with_prefix(prefix).filter(|object| &*object.key >= start).filter(is_selected);
                    prop_assert_eq!(
                        found.map(|object| &object.key).collect::<Vec<_>>(),
                        all.map(|object| &object.key).collect::<Vec<_>>(),
                    );
                }
            }
        }

        /// A query by node or name must visit only its results while pods are created, moved and
        /// deleted.
        #[test]
        fn query_by_node_or_name_visits_only_matching_objects(
            changes in prop::collection::vec((key(), prop::option::weighted(0.7, 0..NODES.len())), 0..300),
            (object_key, start) in (key(), key()),
        ) {
            let mut snapshot = Snapshot::new(registry::find_by_key(&PODS).unwrap());
            let mut model = BTreeMap::new();
            for (key, node) in changes {
                match node {
                    Some(node) => drop((snapshot.insert(&pod(&key, NODES[node])), model.insert(key, NODES[node]))),
                    None => drop((snapshot.remove(&key), model.remove(&key))),
                }
            }
            let field = snapshot.by_node.as_ref().unwrap().field_index;
            let any = LabelSelector::default();
            let scopes = NODES.map(|node| WatchScope::Field(field, node.into())).into_iter();
            for scope in scopes.chain([WatchScope::Object(object_key), WatchScope::Everything]) {
                let namespace = &start[..=start.rfind('/').unwrap()];
                for (prefix, start) in [("/registry/pods/", "/registry/pods/"), (namespace, namespace), (namespace, &start)] {
                    let is_expected = |(key, node): &(&String, &&str)| key.starts_with(prefix) && key.as_str() >= start && match &scope {
                        WatchScope::Field(_, value) => value == **node,
                        WatchScope::Object(value) => value == *key,
                        _ => true,
                    };
                    let found: Vec<&str> = snapshot.candidates(&scope, &any, prefix, start).map(|object| &*object.key).collect();
                    prop_assert_eq!(
                        found,
                        model.iter()
                            .filter(is_expected)
                            .map(|(key, _)| key.as_str())
                            .collect::<Vec<_>>(),
                    );
                }
            }
        }
    }
}
