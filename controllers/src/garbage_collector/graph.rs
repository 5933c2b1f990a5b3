//! The ownership graph of the garbage collector. No I/O.
//!
//! Most objects have neither owners nor finalizers. For those the graph records only their
//! existence, in about 50 bytes each. Invariant: an object is a dependent of exactly the UIDs in
//! its owner references.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    hash::{BuildHasher, RandomState},
    sync::Arc,
};

use kontiki_api::resources::ResourceKey;

use crate::model::{Meta, OwnerReference};

/// Finalizer that holds an object until its blocking dependents are deleted.
pub const FOREGROUND: &str = "foregroundDeletion";
/// Finalizer that holds an object until its dependents are orphaned.
pub const ORPHAN: &str = "orphan";

/// An object in the graph.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub key: Arc<ResourceKey>,
    /// Without labels and annotations.
    pub meta: Arc<Meta>,
}

impl Node {
    /// Whether the object is in foreground deletion, waiting for its dependents to be deleted.
    pub fn waits(&self) -> bool {
        self.meta.is_deleted() && self.meta.has_finalizer(FOREGROUND)
    }

    /// Whether a dependent's owner reference refers to this object.
    fn matches_reference(&self, reference: &OwnerReference, dependent: &Meta) -> bool {
        let near = !self.key.namespaced || self.meta.namespace == dependent.namespace;
        near && is_of(&self.key, reference) && self.meta.name == reference.name
    }
}

/// Whether an owner reference has the group and kind of `key`.
fn is_of(key: &ResourceKey, reference: &OwnerReference) -> bool {
    let group = reference.api_version.split_once('/').map_or("", |(group, _)| group);
    key.kind == reference.kind && key.group == group
}

/// An object without owners or finalizers. It never needs collecting, but may be the owner of other
/// objects.
struct Plain {
    key: Arc<ResourceKey>,
    /// Hash of its namespace and name.
    place: u64,
}

/// Parses a UID in the API server's format: a lowercase, hyphenated UUID.
fn number(uid: &str) -> Option<u128> {
    let number = uuid::Uuid::try_parse(uid).ok()?;
    let mut text = uuid::Uuid::encode_buffer();
    (number.hyphenated().encode_lower(&mut text) == uid).then(|| number.as_u128())
}

/// The state of an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// Exists and is not being deleted in the foreground.
    Solid,
    /// Exists and is waiting for its dependents to be deleted.
    Waiting,
    /// Deleted.
    Gone,
    /// Not in the graph, so the API server has to be queried.
    Unknown,
}

/// The action to take on an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Keep,
    /// Remove the references to these deleted or waiting owners. Another owner keeps the object
    /// alive.
    Forget(Vec<String>),
    /// Delete the object.
    Delete {
        /// Whether its own dependents are deleted first.
        foreground: bool,
        /// Whether to clear `blockOwnerDeletion` first, to break a possible cycle.
        unblock: bool,
    },
    /// Remove the foreground finalizer: no blocking dependents remain.
    Finish,
    /// Enqueue these dependents, because the object is waiting for their deletion.
    EnqueueDependents(Vec<String>),
    /// Remove the owner reference from these dependents, then remove the orphan finalizer.
    Orphan(Vec<String>),
}

#[derive(Default)]
pub struct Graph {
    nodes: HashMap<String, Node>,
    plain: HashMap<u128, Plain>,
    hasher: RandomState,
    dependents: HashMap<String, BTreeSet<String>>,
    /// Kinds of owners whose deletion was observed, by UID. An entry is kept while a dependent
    /// refers to it.
    tombstones: HashMap<String, Arc<ResourceKey>>,
}

impl Graph {
    /// Inserts or updates an object. Returns the UIDs to enqueue.
    pub fn put(&mut self, key: &Arc<ResourceKey>, meta: &Meta) -> Vec<String> {
        let mut touched = Vec::new();
        self.tombstones.remove(&meta.uid);
        // Most updates are of the status, and cannot change a verdict.
        if let Some(known) = self.nodes.get_mut(&meta.uid)
            && known.key == *key
            && !meta.is_deleted()
            && (&known.meta.owner_references, &known.meta.finalizers)
                == (&meta.owner_references, &meta.finalizers)
            && !known.meta.is_deleted()
        {
            Arc::make_mut(&mut known.meta).resource_version.clone_from(&meta.resource_version);
            return touched;
        }
        if let Some(old) = self.nodes.remove(&meta.uid) {
            // Enqueue the previous owners: if the object stopped referencing or blocking them,
            // their deletion may be able to finish.
            touched.extend(old.meta.owner_references.iter().map(|owner| owner.uid.clone()));
            let is_left =
                |uid: &&String| meta.owner_references.iter().all(|owner| owner.uid != **uid);
            self.unlink(&meta.uid, touched.iter().filter(is_left));
        }
        let number = number(&meta.uid);
        if let Some(number) = number
            && meta.owner_references.is_empty()
            && meta.finalizers.is_empty()
        {
            let place = self.name_hash(&meta.namespace, &meta.name);
            self.plain.insert(number, Plain { key: Arc::clone(key), place });
            return touched;
        }
        number.map(|number| self.plain.remove(&number));
        for owner in &meta.owner_references {
            self.dependents.entry(owner.uid.clone()).or_default().insert(meta.uid.clone());
        }
        self.nodes.insert(
            meta.uid.clone(),
            Node { key: Arc::clone(key), meta: Arc::new(meta.identity()) },
        );
        touched.insert(0, meta.uid.clone());
        touched
    }

    fn name_hash(&self, namespace: &str, name: &str) -> u64 {
        self.hasher.hash_one((namespace, name))
    }

    fn unlink<'a>(&mut self, uid: &str, owners: impl Iterator<Item = &'a String>) {
        for owner in owners {
            if let Some(dependents) = self.dependents.get_mut(owner) {
                dependents.remove(uid);
                if dependents.is_empty() {
                    self.dependents.remove(owner);
                    self.tombstones.remove(owner);
                }
            }
        }
    }

    /// Removes an object. Returns the UIDs to enqueue.
    pub fn remove(&mut self, uid: &str) -> Vec<String> {
        let mut touched = Vec::new();
        if let Some(node) = self.nodes.remove(uid) {
            touched.extend(node.meta.owner_references.iter().map(|owner| owner.uid.clone()));
            self.unlink(uid, touched.iter());
        } else if number(uid).and_then(|number| self.plain.remove(&number)).is_none() {
            return touched;
        }
        touched.extend(self.dependents.get(uid).into_iter().flatten().cloned());
        touched
    }

    /// Removes an object and leaves a tombstone: if its kind is removed too, the API server cannot
    /// confirm the deletion.
    pub fn mark_deleted(&mut self, key: &Arc<ResourceKey>, uid: &str) -> Vec<String> {
        let touched = self.remove(uid);
        if self.dependents.contains_key(uid) {
            self.tombstones.insert(uid.to_owned(), Arc::clone(key));
        }
        touched
    }

    /// Removes all objects of a kind except `uids`. Returns the UIDs to enqueue.
    pub fn keep_only(&mut self, key: &ResourceKey, uids: &HashSet<String>) -> Vec<String> {
        let nodes =
            self.nodes.iter().filter(|(_, node)| *node.key == *key).map(|(uid, _)| uid.clone());
        let plain = self.plain.iter().filter(|(_, plain)| *plain.key == *key);
        let plain = plain.map(|(number, _)| uuid::Uuid::from_u128(*number).to_string());
        let gone: Vec<_> = nodes.chain(plain).filter(|uid| !uids.contains(uid)).collect();
        gone.iter().flat_map(|uid| self.remove(uid)).collect()
    }

    pub fn get(&self, uid: &str) -> Option<&Node> {
        self.nodes.get(uid)
    }

    /// UIDs of the objects that have an owner that is not [`Owner::Solid`], or are terminating with
    /// finalizers.
    pub fn candidates(&self) -> Vec<String> {
        let concerned = |node: &&Node| {
            node.meta
                .owner_references
                .iter()
                .any(|owner| self.owner(owner, &node.meta) != Owner::Solid)
                || (node.meta.is_deleted() && !node.meta.finalizers.is_empty())
        };
        self.nodes.values().filter(concerned).map(|node| node.meta.uid.clone()).collect()
    }

    fn dependents(&self, uid: &str) -> impl Iterator<Item = &Node> {
        self.dependents.get(uid).into_iter().flatten().filter_map(|uid| self.nodes.get(uid))
    }

    /// The state of the owner that `reference` refers to.
    pub fn owner(&self, reference: &OwnerReference, dependent: &Meta) -> Owner {
        match self.nodes.get(&reference.uid) {
            Some(owner) if owner.matches_reference(reference, dependent) => {
                if owner.waits() {
                    Owner::Waiting
                } else {
                    Owner::Solid
                }
            }
            None if self.is_plain(reference, dependent) => Owner::Solid,
            None if self.is_known_deleted(reference, dependent) => Owner::Gone,
            _ => Owner::Unknown,
        }
    }

    /// Whether the reference matches a tombstone. A namespaced object cannot own a cluster-scoped
    /// one.
    fn is_known_deleted(&self, reference: &OwnerReference, dependent: &Meta) -> bool {
        let Some(key) = self.tombstones.get(&reference.uid) else { return false };
        is_of(key, reference) && !(key.namespaced && dependent.namespace.is_empty())
    }

    /// Whether the reference matches an object without owners or finalizers.
    fn is_plain(&self, reference: &OwnerReference, dependent: &Meta) -> bool {
        let Some(plain) = number(&reference.uid).and_then(|number| self.plain.get(&number)) else {
            return false;
        };
        let namespace = if plain.key.namespaced { dependent.namespace.as_str() } else { "" };
        is_of(&plain.key, reference) && plain.place == self.name_hash(namespace, &reference.name)
    }

    /// Chooses the action for an object. `owners` holds the state of each of its owner references,
    /// in order.
    pub fn decide(&self, uid: &str, owners: &[Owner]) -> Verdict {
        let Some(node) = self.nodes.get(uid) else { return Verdict::Keep };
        let uids = |nodes: &mut dyn Iterator<Item = &Node>| {
            nodes.map(|node| node.meta.uid.clone()).collect::<Vec<_>>()
        };
        if node.meta.is_deleted() {
            if node.meta.has_finalizer(ORPHAN) {
                return Verdict::Orphan(uids(&mut self.dependents(uid)));
            }
            if !node.waits() {
                return Verdict::Keep;
            }
            let blocks = |dependent: &Node| {
                dependent
                    .meta
                    .owner_references
                    .iter()
                    .any(|owner| owner.uid == uid && owner.block_owner_deletion == Some(true))
            };
            if !self.dependents(uid).any(blocks) {
                return Verdict::Finish;
            }
            return Verdict::EnqueueDependents(uids(
                &mut self.dependents(uid).filter(|dependent| !dependent.waits()),
            ));
        }
        let of = |state: Owner| {
            node.meta.owner_references.iter().zip(owners).filter(move |(_, owner)| **owner == state)
        };
        if node.meta.owner_references.is_empty() || of(Owner::Unknown).next().is_some() {
            return Verdict::Keep;
        }
        if of(Owner::Solid).next().is_some() {
            let others = of(Owner::Gone)
                .chain(of(Owner::Waiting))
                .map(|(reference, _)| reference.uid.clone());
            let others: Vec<_> = others.collect();
            return if others.is_empty() { Verdict::Keep } else { Verdict::Forget(others) };
        }
        let waiting = of(Owner::Waiting).next().is_some();
        let mut dependents = self.dependents(uid).peekable();
        if waiting && dependents.peek().is_some() {
            // A dependent that is itself in foreground deletion may be waiting for this object in a
            // cycle.
            return Verdict::Delete { foreground: true, unblock: dependents.any(Node::waits) };
        }
        Verdict::Delete { foreground: false, unblock: false }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_api::resources::{CONFIG_MAPS, NODES};
    use serde_json::json;

    use super::*;

    /// Parses `name:flags>owner>owner`. Flags: `-` terminating, `f` foreground, `o` orphaning. `^`
    /// after an owner sets `blockOwnerDeletion`.
    fn graph(texts: &str) -> Graph {
        let mut graph = Graph::default();
        for text in texts.split(' ') {
            let mut parts = text.split('>');
            let (name, marks) = parts.next().unwrap().split_once(':').unwrap();
            let owners: Vec<_> = parts
                .map(|owner| {
                    let name = owner.trim_end_matches('^');
                    json!({
                        "apiVersion": "v1",
                        "kind": "ConfigMap",
                        "name": name,
                        "uid": name,
                        "blockOwnerDeletion": owner != name,
                    })
                })
                .collect();
            let finalizers: Vec<_> = [('f', FOREGROUND), ('o', ORPHAN)]
                .iter()
                .filter(|(mark, _)| marks.contains(*mark))
                .map(|(_, name)| *name)
                .collect();
            let deleted = marks.contains('-').then_some("2026-01-01T00:00:00Z");
            let meta = json!({
                "name": name,
                "uid": name,
                "namespace": "n",
                "ownerReferences": owners,
                "finalizers": finalizers,
                "deletionTimestamp": deleted,
            });
            graph.put(&Arc::new(CONFIG_MAPS), &serde_json::from_value(meta).unwrap());
        }
        graph
    }

    /// Treats unknown owners as deleted.
    fn decide(graph: &Graph, uid: &str) -> Verdict {
        let node = graph.get(uid).unwrap();
        let gone = |owner| if owner == Owner::Unknown { Owner::Gone } else { owner };
        let owners: Vec<_> = node
            .meta
            .owner_references
            .iter()
            .map(|owner| gone(graph.owner(owner, &node.meta)))
            .collect();
        graph.decide(uid, &owners)
    }

    #[test]
    fn verdict_depends_on_owners_and_finalizers() {
        let one = |name: &str| vec![name.to_owned()];
        let delete = |foreground, unblock| Verdict::Delete { foreground, unblock };
        let cases = [
            ("x:", Verdict::Keep),
            ("a: x:>a", Verdict::Keep),
            ("x:>a", delete(false, false)),
            ("a: x:>a>b", Verdict::Forget(one("b"))),
            ("a: b:-f x:>a>b", Verdict::Forget(one("b"))),
            ("a:-f x:>a", delete(false, false)),
            ("a:-f x:>a^ y:>x", delete(true, false)),
            ("a:-f>x^ x:>a^", delete(true, true)),
            ("a:- x:>a", Verdict::Keep),
            ("x:-", Verdict::Keep),
            ("x:-f", Verdict::Finish),
            ("x:-f y:>x", Verdict::Finish),
            ("x:-f y:>x^", Verdict::EnqueueDependents(one("y"))),
            ("x:-f y:-f>x^", Verdict::EnqueueDependents(vec![])),
            ("x:-o y:>x", Verdict::Orphan(one("y"))),
        ];
        for (texts, wanted) in cases {
            assert_eq!(decide(&graph(texts), "x"), wanted, "{texts}");
        }
    }

    #[test]
    fn change_enqueues_affected_owners_and_dependents() {
        let mut graph = graph("a:-f x:>a^ y:>x");
        assert_eq!(graph.remove("x"), ["a", "y"]);
        assert_eq!(decide(&graph, "a"), Verdict::Finish);
        let meta: Meta =
            serde_json::from_value(json!({"name": "y", "uid": "y", "namespace": "n"})).unwrap();
        assert_eq!(graph.put(&Arc::new(CONFIG_MAPS), &meta), ["y", "x"]);
        assert_eq!(decide(&graph, "y"), Verdict::Keep);
        graph.keep_only(&CONFIG_MAPS, &HashSet::new());
        assert!(graph.candidates().is_empty() && graph.get("y").is_none());
    }

    #[test]
    fn owner_in_another_namespace_does_not_match() {
        let mut graph = graph("a: x:>a");
        let reference = graph.get("x").unwrap().meta.owner_references[0].clone();
        let far = Meta { namespace: "m".into(), ..Meta::default() };
        assert_eq!(graph.owner(&reference, &far), Owner::Unknown);
        graph.put(
            &Arc::new(NODES),
            &serde_json::from_value(json!({"name": "a", "uid": "node"})).unwrap(),
        );
        let node = OwnerReference { kind: "Node".into(), uid: "node".into(), ..reference };
        assert_eq!(
            graph.owner(&node, &far),
            Owner::Solid,
            "a cluster-scoped object can own objects in any namespace"
        );
    }
    #[test]
    fn object_without_owners_or_finalizers_resolves_as_owner() {
        let key = Arc::new(CONFIG_MAPS);
        let uid = "0b5c9b0a-0f2b-4a39-9d1e-3f2f6f3c7a11";
        let meta = |value| serde_json::from_value::<Meta>(value).unwrap();
        let owner = meta(json!({"name": "a", "namespace": "n", "uid": uid}));
        let reference = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "a", "uid": uid});
        let dependent = meta(
            json!({"name": "x", "namespace": "n", "uid": "x", "ownerReferences": [reference]}),
        );
        let mut graph = Graph::default();
        assert!(
            graph.put(&key, &owner).is_empty(),
            "an object without owners or finalizers is not enqueued"
        );
        graph.put(&key, &dependent);
        let state = |graph: &Graph, dependent: &Meta| {
            graph.owner(&dependent.owner_references[0], dependent)
        };
        assert_eq!(state(&graph, &dependent), Owner::Solid);
        let mut other = dependent.clone();
        other.owner_references[0].name = "b".into();
        assert_eq!(
            state(&graph, &other),
            Owner::Unknown,
            "a reference with a different name does not match"
        );
        assert_eq!(
            state(&graph, &Meta { namespace: "m".into(), ..dependent.clone() }),
            Owner::Unknown
        );

        // The owner enters foreground deletion, and is later removed.
        let waiting = json!({
            "name": "a",
            "namespace": "n",
            "uid": uid,
            "finalizers": [FOREGROUND],
            "deletionTimestamp": "2026-01-01T00:00:00Z",
        });
        assert_eq!(graph.put(&key, &meta(waiting)), [uid]);
        assert_eq!(state(&graph, &dependent), Owner::Waiting);
        graph.put(&key, &owner);
        assert_eq!(state(&graph, &dependent), Owner::Solid);
        assert_eq!(
            graph.keep_only(&key, &HashSet::from(["x".to_owned()])),
            ["x"],
            "the removed owner's dependent is enqueued"
        );
        assert_eq!(state(&graph, &dependent), Owner::Unknown);
    }

    #[test]
    fn deleted_owner_stays_deleted_after_its_kind_is_removed() {
        let key = Arc::new(NODES);
        let mut graph = Graph::default();
        let meta = |value| serde_json::from_value::<Meta>(value).unwrap();
        let reference =
            |name: &str| json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": name});
        let dependent = meta(json!({
            "name": "x",
            "namespace": "n",
            "uid": "x",
            "ownerReferences": [reference("a"), reference("b")],
        }));
        for name in ["a", "b"] {
            graph.put(&key, &meta(json!({"name": name, "uid": name})));
        }
        graph.put(&Arc::new(CONFIG_MAPS), &dependent);
        assert_eq!(graph.mark_deleted(&key, "a"), ["x"]);
        graph.keep_only(&key, &HashSet::new());
        // Updating the dependent does not drop the tombstone.
        graph.put(&Arc::new(CONFIG_MAPS), &dependent);
        let states: Vec<_> =
            dependent.owner_references.iter().map(|owner| graph.owner(owner, &dependent)).collect();
        assert_eq!(states, [Owner::Gone, Owner::Unknown]);
        graph.remove("x");
        assert!(graph.tombstones.is_empty(), "the tombstone is dropped with its last dependent");
    }
}
