//! The graph of objects that each node's pods reference, updated one change at a time.
//!
//! A pod is added once it is bound to a node. It links the node to its ServiceAccount, Secrets,
//! ConfigMaps and claims; a claim links to its volume, and a volume to the Secrets needed to mount
//! it.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use kontiki_api::object::{Encoded, Parts, SectionName};
use serde_json::Value;

use super::references;

/// Kinds of objects in the graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    Pod,
    Secret,
    ConfigMap,
    ServiceAccount,
    PersistentVolumeClaim,
    PersistentVolume,
    ResourceClaim,
    VolumeAttachment,
    ResourceSlice,
}

/// An object's kind, namespace (empty if cluster-scoped) and name.
pub(super) type Vertex = (Kind, String, String);

/// A [`Vertex`] in one shared allocation. The graph holds several for each pod.
type Key = (Kind, Arc<str>);

fn key(kind: Kind, namespace: &str, name: &str) -> Key {
    (kind, [namespace, name].join("\0").into())
}

/// The view of a pod's status that the graph reads.
#[derive(PartialEq)]
struct ClaimStatuses(Value);

/// An object assigned to a node, with the objects it references.
#[derive(Debug)]
struct Source {
    node: String,
    targets: Box<[Key]>,
}

/// The references of a bound PersistentVolume, each as namespace and name.
#[derive(Debug, Default)]
pub(super) struct Volume {
    pub claim: (String, String),
    pub secrets: Vec<(String, String)>,
}

/// Tracks which objects each node may access.
#[derive(Debug, Default)]
pub struct Graph {
    /// Pods, VolumeAttachments and ResourceSlices.
    sources: HashMap<Key, Source>,
    /// Per node, the number of sources that reference each object.
    reference_counts: HashMap<String, HashMap<Key, u32>>,
    volumes: HashMap<String, Volume>,
    /// Names of the PersistentVolumes that reference each Secret.
    volumes_by_secret: HashMap<(String, String), HashSet<String>>,
}

impl Graph {
    /// The object fields that the graph reads.
    pub const PARTS: Parts<'static> = Parts::Only(&[&[
        "metadata.name",
        "metadata.annotations",
        "spec",
        "status.resourceClaimStatuses",
        "status.extendedResourceClaimStatus",
    ]]);

    /// Whether two versions of an object are known to be equal in [`Self::PARTS`].
    #[must_use]
    pub fn is_unchanged(new: &Encoded, old: &Encoded) -> bool {
        const CLAIMS: Parts<'static> =
            Parts::Only(&[&["resourceClaimStatuses", "extendedResourceClaimStatus"]]);
        let claims = |pod: &Encoded| {
            pod.section(SectionName::Status).map(|status| {
                status.view(|json| ClaimStatuses(CLAIMS.decode(json).unwrap_or_default()))
            })
        };
        new.shares(old, SectionName::Metadata)
            && new.shares(old, SectionName::Spec)
            && claims(new) == claims(old)
    }

    /// Applies a change to a Pod, PersistentVolume, VolumeAttachment or ResourceSlice; `None` means
    /// deleted.
    pub fn set(&mut self, plural: &str, namespace: &str, name: &str, object: Option<&Value>) {
        let kind = match plural {
            "pods" => Kind::Pod,
            "volumeattachments" => Kind::VolumeAttachment,
            "resourceslices" => Kind::ResourceSlice,
            "persistentvolumes" => return self.set_volume(name, object),
            _ => return,
        };
        let vertex = key(kind, namespace, name);
        self.remove(&vertex);
        let Some(object) = object else { return };
        let node = references::text(object, "/spec/nodeName");
        if node.is_empty() {
            return;
        }
        let mut targets = vec![vertex.clone()];
        if kind == Kind::Pod {
            targets.extend(
                references::pod_references(namespace, object)
                    .iter()
                    .map(|(kind, namespace, name)| key(*kind, namespace, name)),
            );
        }
        let reference_counts = self.reference_counts.entry(node.to_owned()).or_default();
        for target in &targets {
            *reference_counts.entry(target.clone()).or_default() += 1;
        }
        self.sources.insert(vertex, Source { node: node.to_owned(), targets: targets.into() });
    }

    fn remove(&mut self, vertex: &Key) {
        let Some(source) = self.sources.remove(vertex) else { return };
        let Some(reference_counts) = self.reference_counts.get_mut(&source.node) else { return };
        for target in &source.targets {
            if let Some(count) = reference_counts.get_mut(target) {
                *count -= 1;
                if *count == 0 {
                    reference_counts.remove(target);
                }
            }
        }
        if reference_counts.is_empty() {
            self.reference_counts.remove(&source.node);
        }
    }

    fn set_volume(&mut self, name: &str, object: Option<&Value>) {
        if let Some(old) = self.volumes.remove(name) {
            for secret in old.secrets {
                if let Some(volumes) = self.volumes_by_secret.get_mut(&secret) {
                    volumes.remove(name);
                    if volumes.is_empty() {
                        self.volumes_by_secret.remove(&secret);
                    }
                }
            }
        }
        let Some(volume) = object.and_then(references::volume_references) else { return };
        for secret in &volume.secrets {
            self.volumes_by_secret.entry(secret.clone()).or_default().insert(name.to_owned());
        }
        self.volumes.insert(name.to_owned(), volume);
    }

    /// Whether the graph has a path from the node to the object.
    #[must_use]
    pub fn has_path(&self, node: &str, kind: Kind, namespace: &str, name: &str) -> bool {
        let Some(reference_counts) = self.reference_counts.get(node) else { return false };
        if reference_counts.contains_key(&key(kind, namespace, name)) {
            return true;
        }
        let mounts = |volume: &str| {
            self.volumes.get(volume).is_some_and(|volume| {
                let (namespace, name) = &volume.claim;
                reference_counts.contains_key(&key(Kind::PersistentVolumeClaim, namespace, name))
            })
        };
        match kind {
            Kind::PersistentVolume => mounts(name),
            Kind::Secret => {
                let volumes = self.volumes_by_secret.get(&(namespace.to_owned(), name.to_owned()));
                volumes.into_iter().flatten().any(|volume| mounts(volume))
            }
            _ => false,
        }
    }
}
