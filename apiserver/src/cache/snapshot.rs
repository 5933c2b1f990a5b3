//! The objects of one resource at one moment, found by key, by namespace and by node without a look at the others.

use std::{ops::Bound, sync::Arc};

use imbl::{OrdMap, OrdSet};
use kontiki_api::registry::Resource;

use super::{interest::Interest, object::CachedObject};

/// The selectable field by which objects are indexed: each node asks for its own pods, and for its own devices.
const NODE_NAME: &str = "spec.nodeName";

/// Objects in the order of their keys. A copy shares everything with the cache, and later changes do not show in it.
#[derive(Clone, Default)]
pub struct Snapshot {
    by_key: OrdMap<Arc<str>, Arc<CachedObject>>,
    /// Where the kind has [`NODE_NAME`].
    by_node: Option<Index>,
}

/// Keys by the value of a field. It changes only when that value does.
#[derive(Clone)]
struct Index {
    /// Position of the field among the selectable ones.
    field: usize,
    /// Value and key.
    entries: OrdSet<(Arc<str>, Arc<str>)>,
}

impl Index {
    fn follow(&mut self, key: &Arc<str>, now: Option<&CachedObject>, before: Option<&CachedObject>) {
        let [now, before] = [now, before].map(|object| object.and_then(|object| object.fields.get(self.field)));
        if now == before {
            return;
        }
        if let Some(before) = before {
            self.entries.remove(&(Arc::from(&**before), Arc::clone(key)));
        }
        if let Some(now) = now {
            self.entries.insert((Arc::from(&**now), Arc::clone(key)));
        }
    }
}

/// Objects that lie in a snapshot.
type Objects<'a> = Box<dyn Iterator<Item = &'a Arc<CachedObject>> + 'a>;

impl Snapshot {
    /// One without objects.
    pub(super) fn of(resource: &Resource) -> Self {
        let field = resource.stored().strategy.selectable_fields().iter().position(|field| *field == NODE_NAME);
        Self { by_key: OrdMap::new(), by_node: field.map(|field| Index { field, entries: OrdSet::new() }) }
    }

    /// Takes an object in; out comes the one whose place it takes.
    pub(super) fn insert(&mut self, object: &Arc<CachedObject>) -> Option<Arc<CachedObject>> {
        let before = self.by_key.insert(Arc::clone(&object.key), Arc::clone(object));
        if let Some(index) = &mut self.by_node {
            index.follow(&object.key, Some(object), before.as_deref());
        }
        before
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<Arc<CachedObject>> {
        let before = self.by_key.remove(key)?;
        if let Some(index) = &mut self.by_node {
            index.follow(&before.key, None, Some(&before));
        }
        Some(before)
    }

    /// Number of objects.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// One object.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Arc<CachedObject>> {
        self.by_key.get(key)
    }

    /// All objects.
    pub fn values(&self) -> impl Iterator<Item = &Arc<CachedObject>> {
        self.by_key.values()
    }

    /// The objects whose keys begin with a prefix, which ends with a slash.
    pub fn under<'a>(&'a self, prefix: &str) -> impl Iterator<Item = &'a Arc<CachedObject>> + use<'a> {
        self.between(prefix, &end_of(prefix))
    }

    /// Those under a prefix, from a key on, among which are all that are of interest.
    #[must_use]
    pub fn candidates<'a>(&'a self, interest: &Interest, prefix: &str, start: &str) -> Objects<'a> {
        let end = end_of(prefix);
        match (interest, &self.by_node) {
            (Interest::Object(key), _) => Box::new(self.get(key).filter(|_| (start..&*end).contains(&&**key)).into_iter()),
            (Interest::Field(field, value), Some(index)) if *field == index.field => {
                let entry = |key: &str| (Arc::from(value.as_str()), Arc::from(key));
                Box::new(index.entries.range(entry(start)..entry(&end)).filter_map(|(_, key)| self.get(key)))
            }
            _ => Box::new(self.between(start, &end)),
        }
    }

    fn between<'a>(&'a self, start: &str, end: &str) -> impl Iterator<Item = &'a Arc<CachedObject>> + use<'a> {
        self.by_key.range::<_, str>((Bound::Included(start), Bound::Excluded(end))).map(|(_, object)| object)
    }
}

/// The first key after all that begin with a prefix, whose last character is a slash: `0` follows that.
fn end_of(prefix: &str) -> String {
    [prefix.strip_suffix('/').unwrap_or(prefix), "0"].concat()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeMap;

    use kontiki_api::{registry, resources::PODS};
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::{cache::decode_object, encryption::Encryption};

    const NAMESPACES: [&str; 3] = ["a", "a-b", "b"];
    const NODES: [&str; 3] = ["", "n", "n0"];

    fn pod(key: &str, node: &str) -> Arc<CachedObject> {
        let stored = json!({"kind": "Pod", "apiVersion": "v1", "metadata": {}, "spec": {"nodeName": node}}).to_string();
        Arc::new(decode_object(&Encryption::default(), registry::of(&PODS).unwrap(), key, &stored.into(), 1).unwrap())
    }

    fn key() -> impl Strategy<Value = String> {
        (0..NAMESPACES.len(), 0..40).prop_map(|(namespace, name)| format!("/registry/pods/{}/{name}", NAMESPACES[namespace]))
    }

    proptest! {
        /// Aim: who asks for a node's pods or for one name gets those, and no other is looked at. Method: pods come, move and go.
        #[test]
        fn candidates_are_those_of_interest_and_no_others(
            changes in prop::collection::vec((key(), prop::option::weighted(0.7, 0..NODES.len())), 0..300),
            (one, start) in (key(), key()),
        ) {
            let (mut snapshot, mut model) = (Snapshot::of(registry::of(&PODS).unwrap()), BTreeMap::new());
            for (key, node) in changes {
                match node {
                    Some(node) => drop((snapshot.insert(&pod(&key, NODES[node])), model.insert(key, NODES[node]))),
                    None => drop((snapshot.remove(&key), model.remove(&key))),
                }
            }
            let field = snapshot.by_node.as_ref().unwrap().field;
            let interests = NODES.map(|node| Interest::Field(field, node.into())).into_iter();
            for interest in interests.chain([Interest::Object(one), Interest::Everything]) {
                let namespace = &start[..=start.rfind('/').unwrap()];
                for (prefix, start) in [("/registry/pods/", "/registry/pods/"), (namespace, namespace), (namespace, &start)] {
                    let is_wanted = |(key, node): &(&String, &&str)| key.starts_with(prefix) && key.as_str() >= start && match &interest {
                        Interest::Field(_, wanted) => wanted == **node,
                        Interest::Object(wanted) => wanted == *key,
                        _ => true,
                    };
                    let found: Vec<&str> = snapshot.candidates(&interest, prefix, start).map(|object| &*object.key).collect();
                    prop_assert_eq!(found, model.iter().filter(is_wanted).map(|(key, _)| key.as_str()).collect::<Vec<_>>());
                }
            }
        }
    }
}
