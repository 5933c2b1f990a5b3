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
pub const FOREGROUND_FINALIZER: &str = "foregroundDeletion";
/// Finalizer that holds an object until its dependents are orphaned.
pub const ORPHAN_FINALIZER: &str = "orphan";

/// An object in the graph.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub key: Arc<ResourceKey>,
    /// Without labels and annotations.
    pub meta: Arc<Meta>,
}

impl Node {
    /// Whether the object is in foreground deletion, waiting for its dependents to be deleted.
    pub fn is_deleting_dependents(&self) -> bool {
        self.meta.is_terminating() && self.meta.has_finalizer(FOREGROUND_FINALIZER)
    }

    /// Whether a dependent's owner reference refers to this object.
    fn matches_reference(&self, reference: &OwnerReference, dependent: &Meta) -> bool {
        let is_in_scope = !self.key.namespaced || self.meta.namespace == dependent.namespace;
        is_in_scope && matches_group_kind(&self.key, reference) && self.meta.name == reference.name
    }
}

/// Whether an owner reference has the group and kind of `key`.
fn matches_group_kind(key: &ResourceKey, reference: &OwnerReference) -> bool {
    let group = reference.api_version.split_once('/').map_or("", |(group, _)| group);
    key.kind == reference.kind && key.group == group
}

/// An object without owners or finalizers. It never needs collecting, but may be the owner of other
/// objects.
struct UnownedObject {
    key: Arc<ResourceKey>,
    /// Hash of its namespace and name.
    name_hash: u64,
}

/// Parses a UID in the API server's format: a lowercase, hyphenated UUID.
fn parse_uid(uid: &str) -> Option<u128> {
    let uuid_bits = uuid::Uuid::try_parse(uid).ok()?;
    let mut text = uuid::Uuid::encode_buffer();
    (uuid_bits.hyphenated().encode_lower(&mut text) == uid).then(|| uuid_bits.as_u128())
}

/// The state of an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnerState {
    /// Exists and is not being deleted in the foreground.
    Present,
    /// Exists and is waiting for its dependents to be deleted.
    Waiting,
    /// Deleted.
    Absent,
    /// Not in the graph, so the API server has to be queried.
    Unknown,
}

/// The action to take on an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Keep,
    /// Remove the references to these deleted or waiting owners. Another owner keeps the object
    /// alive.
    RemoveOwnerReferences(Vec<String>),
    /// Delete the object.
    Delete {
        /// Whether its own dependents are deleted first.
        foreground: bool,
        /// Whether to clear `blockOwnerDeletion` first, to break a possible cycle.
        unblock: bool,
    },
    /// Remove the foreground finalizer: no blocking dependents remain.
    RemoveForegroundFinalizer,
    /// Enqueue these dependents, because the object is waiting for their deletion.
    EnqueueDependents(Vec<String>),
    /// Remove the owner reference from these dependents, then remove the orphan finalizer.
    Orphan(Vec<String>),
}

#[derive(Default)]
pub struct Graph {
    nodes: HashMap<String, Node>,
    unowned: HashMap<u128, UnownedObject>,
    hasher: RandomState,
    dependents: HashMap<String, BTreeSet<String>>,
    /// Kinds of owners whose deletion was observed, by UID. An entry is kept while a dependent
    /// refers to it.
    tombstones: HashMap<String, Arc<ResourceKey>>,
}

impl Graph {
    /// Inserts or updates an object. Returns the UIDs to enqueue.
    pub fn put(&mut self, key: &Arc<ResourceKey>, meta: &Meta) -> Vec<String> {
        let mut affected = Vec::new();
        self.tombstones.remove(&meta.uid);
        // Most updates are of the status, and cannot change a verdict.
        if let Some(existing) = self.nodes.get_mut(&meta.uid)
            && existing.key == *key
            && !meta.is_terminating()
            && (&existing.meta.owner_references, &existing.meta.finalizers)
                == (&meta.owner_references, &meta.finalizers)
            && !existing.meta.is_terminating()
        {
            Arc::make_mut(&mut existing.meta).resource_version.clone_from(&meta.resource_version);
            return affected;
        }
        if let Some(old) = self.nodes.remove(&meta.uid) {
            // Enqueue the previous owners: if the object stopped referencing or blocking them,
            // their deletion may be able to finish.
            affected.extend(old.meta.owner_references.iter().map(|owner| owner.uid.clone()));
            let is_dropped =
                |uid: &&String| meta.owner_references.iter().all(|owner| owner.uid != **uid);
            self.unlink(&meta.uid, affected.iter().filter(is_dropped));
        }
        let uuid_bits = parse_uid(&meta.uid);
        if let Some(uuid_bits) = uuid_bits
            && meta.owner_references.is_empty()
            && meta.finalizers.is_empty()
        {
            let name_hash = self.name_hash(&meta.namespace, &meta.name);
            self.unowned.insert(uuid_bits, UnownedObject { key: Arc::clone(key), name_hash });
            return affected;
        }
        uuid_bits.map(|uuid_bits| self.unowned.remove(&uuid_bits));
        for owner in &meta.owner_references {
            self.dependents.entry(owner.uid.clone()).or_default().insert(meta.uid.clone());
        }
        self.nodes.insert(
            meta.uid.clone(),
            Node { key: Arc::clone(key), meta: Arc::new(meta.without_labels_and_annotations()) },
        );
        affected.insert(0, meta.uid.clone());
        affected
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
        let mut affected = Vec::new();
        if let Some(node) = self.nodes.remove(uid) {
            affected.extend(node.meta.owner_references.iter().map(|owner| owner.uid.clone()));
            self.unlink(uid, affected.iter());
        } else if parse_uid(uid).and_then(|uuid_bits| self.unowned.remove(&uuid_bits)).is_none() {
            return affected;
        }
        affected.extend(self.dependents.get(uid).into_iter().flatten().cloned());
        affected
    }

    /// Removes an object and leaves a tombstone: if its kind is removed too, the API server cannot
    /// confirm the deletion.
    pub fn mark_deleted(&mut self, key: &Arc<ResourceKey>, uid: &str) -> Vec<String> {
        let affected = self.remove(uid);
        if self.dependents.contains_key(uid) {
            self.tombstones.insert(uid.to_owned(), Arc::clone(key));
        }
        affected
    }

    /// Removes all objects of a kind except `uids`. Returns the UIDs to enqueue.
    pub fn retain_kind(&mut self, key: &ResourceKey, uids: &HashSet<String>) -> Vec<String> {
        let nodes =
            self.nodes.iter().filter(|(_, node)| *node.key == *key).map(|(uid, _)| uid.clone());
        let unowned = self.unowned.iter().filter(|(_, unowned)| *unowned.key == *key);
        let unowned = unowned.map(|(uuid_bits, _)| uuid::Uuid::from_u128(*uuid_bits).to_string());
        let removed: Vec<_> = nodes.chain(unowned).filter(|uid| !uids.contains(uid)).collect();
        removed.iter().flat_map(|uid| self.remove(uid)).collect()
    }

    pub fn get(&self, uid: &str) -> Option<&Node> {
        self.nodes.get(uid)
    }

    /// UIDs of the objects that have an owner that is not [`OwnerState::Present`], or are
    /// terminating with finalizers.
    pub fn candidates(&self) -> Vec<String> {
        let is_candidate = |node: &&Node| {
            node.meta
                .owner_references
                .iter()
                .any(|owner| self.owner(owner, &node.meta) != OwnerState::Present)
                || (node.meta.is_terminating() && !node.meta.finalizers.is_empty())
        };
        self.nodes.values().filter(is_candidate).map(|node| node.meta.uid.clone()).collect()
    }

    fn dependents(&self, uid: &str) -> impl Iterator<Item = &Node> {
        self.dependents.get(uid).into_iter().flatten().filter_map(|uid| self.nodes.get(uid))
    }

    /// The state of the owner that `reference` refers to.
    pub fn owner(&self, reference: &OwnerReference, dependent: &Meta) -> OwnerState {
        match self.nodes.get(&reference.uid) {
            Some(owner) if owner.matches_reference(reference, dependent) => {
                if owner.is_deleting_dependents() {
                    OwnerState::Waiting
                } else {
                    OwnerState::Present
                }
            }
            None if self.is_unowned(reference, dependent) => OwnerState::Present,
            None if self.is_known_deleted(reference, dependent) => OwnerState::Absent,
            _ => OwnerState::Unknown,
        }
    }

    /// Whether the reference matches a tombstone. A namespaced object cannot own a cluster-scoped
    /// one.
    fn is_known_deleted(&self, reference: &OwnerReference, dependent: &Meta) -> bool {
        let Some(key) = self.tombstones.get(&reference.uid) else { return false };
        matches_group_kind(key, reference) && !(key.namespaced && dependent.namespace.is_empty())
    }

    /// Whether the reference matches an object without owners or finalizers.
    fn is_unowned(&self, reference: &OwnerReference, dependent: &Meta) -> bool {
        let Some(unowned) =
            parse_uid(&reference.uid).and_then(|uuid_bits| self.unowned.get(&uuid_bits))
        else {
            return false;
        };
        let namespace = if unowned.key.namespaced { dependent.namespace.as_str() } else { "" };
        matches_group_kind(&unowned.key, reference)
            && unowned.name_hash == self.name_hash(namespace, &reference.name)
    }

    /// Chooses the action for an object. `owners` holds the state of each of its owner references,
    /// in order.
    pub fn decide(&self, uid: &str, owners: &[OwnerState]) -> Action {
        let Some(node) = self.nodes.get(uid) else { return Action::Keep };
        let uids = |nodes: &mut dyn Iterator<Item = &Node>| {
            nodes.map(|node| node.meta.uid.clone()).collect::<Vec<_>>()
        };
        if node.meta.is_terminating() {
            if node.meta.has_finalizer(ORPHAN_FINALIZER) {
                return Action::Orphan(uids(&mut self.dependents(uid)));
            }
            if !node.is_deleting_dependents() {
                return Action::Keep;
            }
            let blocks = |dependent: &Node| {
                dependent
                    .meta
                    .owner_references
                    .iter()
                    .any(|owner| owner.uid == uid && owner.block_owner_deletion == Some(true))
            };
            if !self.dependents(uid).any(blocks) {
                return Action::RemoveForegroundFinalizer;
            }
            return Action::EnqueueDependents(uids(
                &mut self.dependents(uid).filter(|dependent| !dependent.is_deleting_dependents()),
            ));
        }
        let owners_in = |state: OwnerState| {
            node.meta.owner_references.iter().zip(owners).filter(move |(_, owner)| **owner == state)
        };
        if node.meta.owner_references.is_empty() || owners_in(OwnerState::Unknown).next().is_some()
        {
            return Action::Keep;
        }
        if owners_in(OwnerState::Present).next().is_some() {
            let others = owners_in(OwnerState::Absent)
                .chain(owners_in(OwnerState::Waiting))
                .map(|(reference, _)| reference.uid.clone());
            let others: Vec<_> = others.collect();
            return if others.is_empty() {
                Action::Keep
            } else {
                Action::RemoveOwnerReferences(others)
            };
        }
        let waiting = owners_in(OwnerState::Waiting).next().is_some();
        let mut dependents = self.dependents(uid).peekable();
        if waiting && dependents.peek().is_some() {
            // A dependent that is itself in foreground deletion may be waiting for this object in a
            // cycle.
            return Action::Delete {
                foreground: true,
                unblock: dependents.any(Node::is_deleting_dependents),
            };
        }
        Action::Delete { foreground: false, unblock: false }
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
            let (name, flags) = parts.next().unwrap().split_once(':').unwrap();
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
            let finalizers: Vec<_> = [('f', FOREGROUND_FINALIZER), ('o', ORPHAN_FINALIZER)]
                .iter()
                .filter(|(flag, _)| flags.contains(*flag))
                .map(|(_, name)| *name)
                .collect();
            let deleted = flags.contains('-').then_some("2026-01-01T00:00:00Z");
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
    fn decide(graph: &Graph, uid: &str) -> Action {
        let node = graph.get(uid).unwrap();
        let removed = |owner| if owner == OwnerState::Unknown { OwnerState::Absent } else { owner };
        let owners: Vec<_> = node
            .meta
            .owner_references
            .iter()
            .map(|owner| removed(graph.owner(owner, &node.meta)))
            .collect();
        graph.decide(uid, &owners)
    }

    #[test]
    fn verdict_depends_on_owners_and_finalizers() {
        let single = |name: &str| vec![name.to_owned()];
        let delete = |foreground, unblock| Action::Delete { foreground, unblock };
        let cases = [
            ("x:", Action::Keep),
            ("a: x:>a", Action::Keep),
            ("x:>a", delete(false, false)),
            ("a: x:>a>b", Action::RemoveOwnerReferences(single("b"))),
            ("a: b:-f x:>a>b", Action::RemoveOwnerReferences(single("b"))),
            ("a:-f x:>a", delete(false, false)),
            ("a:-f x:>a^ y:>x", delete(true, false)),
            ("a:-f>x^ x:>a^", delete(true, true)),
            ("a:- x:>a", Action::Keep),
            ("x:-", Action::Keep),
            ("x:-f", Action::RemoveForegroundFinalizer),
            ("x:-f y:>x", Action::RemoveForegroundFinalizer),
            ("x:-f y:>x^", Action::EnqueueDependents(single("y"))),
            ("x:-f y:-f>x^", Action::EnqueueDependents(vec![])),
            ("x:-o y:>x", Action::Orphan(single("y"))),
        ];
        for (texts, expected) in cases {
            assert_eq!(decide(&graph(texts), "x"), expected, "{texts}");
        }
    }

    #[test]
    fn change_enqueues_affected_owners_and_dependents() {
        let mut graph = graph("a:-f x:>a^ y:>x");
        assert_eq!(graph.remove("x"), ["a", "y"]);
        assert_eq!(decide(&graph, "a"), Action::RemoveForegroundFinalizer);
        let meta: Meta =
            serde_json::from_value(json!({"name": "y", "uid": "y", "namespace": "n"})).unwrap();
        assert_eq!(graph.put(&Arc::new(CONFIG_MAPS), &meta), ["y", "x"]);
        assert_eq!(decide(&graph, "y"), Action::Keep);
        graph.retain_kind(&CONFIG_MAPS, &HashSet::new());
        assert!(graph.candidates().is_empty() && graph.get("y").is_none());
    }

    #[test]
    fn owner_in_another_namespace_does_not_match() {
        let mut graph = graph("a: x:>a");
        let reference = graph.get("x").unwrap().meta.owner_references[0].clone();
        let other_namespace = Meta { namespace: "m".into(), ..Meta::default() };
        assert_eq!(graph.owner(&reference, &other_namespace), OwnerState::Unknown);
        graph.put(
            &Arc::new(NODES),
            &serde_json::from_value(json!({"name": "a", "uid": "node"})).unwrap(),
        );
        let node = OwnerReference { kind: "Node".into(), uid: "node".into(), ..reference };
        assert_eq!(
            graph.owner(&node, &other_namespace),
            OwnerState::Present,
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
        assert_eq!(state(&graph, &dependent), OwnerState::Present);
        let mut other = dependent.clone();
        other.owner_references[0].name = "b".into();
        assert_eq!(
            state(&graph, &other),
            OwnerState::Unknown,
            "a reference with a different name does not match"
        );
        assert_eq!(
            state(&graph, &Meta { namespace: "m".into(), ..dependent.clone() }),
            OwnerState::Unknown
        );

        // The owner enters foreground deletion, and is later removed.
        let waiting = json!({
            "name": "a",
            "namespace": "n",
            "uid": uid,
            "finalizers": [FOREGROUND_FINALIZER],
            "deletionTimestamp": "2026-01-01T00:00:00Z",
        });
        assert_eq!(graph.put(&key, &meta(waiting)), [uid]);
        assert_eq!(state(&graph, &dependent), OwnerState::Waiting);
        graph.put(&key, &owner);
        assert_eq!(state(&graph, &dependent), OwnerState::Present);
        assert_eq!(
            graph.retain_kind(&key, &HashSet::from(["x".to_owned()])),
            ["x"],
            "the removed owner's dependent is enqueued"
        );
        assert_eq!(state(&graph, &dependent), OwnerState::Unknown);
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
        graph.retain_kind(&key, &HashSet::new());
        // Updating the dependent does not drop the tombstone.
        graph.put(&Arc::new(CONFIG_MAPS), &dependent);
        let states: Vec<_> =
            dependent.owner_references.iter().map(|owner| graph.owner(owner, &dependent)).collect();
        assert_eq!(states, [OwnerState::Absent, OwnerState::Unknown]);
        graph.remove("x");
        assert!(graph.tombstones.is_empty(), "the tombstone is dropped with its last dependent");
    }
}
