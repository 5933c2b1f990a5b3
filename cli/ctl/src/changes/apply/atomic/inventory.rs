//! Lists the objects that a deletion could affect.

use std::collections::{BTreeSet, HashSet};

use anyhow::{Result, anyhow};
use futures::{StreamExt, stream};
use kontiki_api::{
    object::meta,
    resources::{
        CONTROLLER_REVISIONS, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, REPLICA_SETS,
    },
};

use crate::{
    changes::three_way,
    discovery::{Discovery, ResourceType},
    error,
    manifest::Manifest,
    object::Object,
    session::{CONCURRENT_READS, Session},
    targets::Target,
};

pub const CLAIM_KIND: &str = "PersistentVolumeClaim";

/// The pre-existing objects that a workload could adopt, recorded before the apply. Creation
/// timestamps are too coarse to identify them later.
#[derive(Default)]
pub struct Baseline {
    uids: HashSet<String>,
    /// The namespaces and kinds that could not be listed.
    unlisted: HashSet<(String, String)>,
}

impl Baseline {
    pub async fn read(session: &Session, manifests: &[Manifest]) -> Self {
        let workloads =
            manifests.iter().filter(|manifest| manifest.value["spec"]["template"].is_object());
        let namespaces = workloads.map(|manifest| meta::namespace(&manifest.value));
        let namespaces: BTreeSet<&str> = namespaces
            .map(|name| if name.is_empty() { &session.namespace } else { name })
            .collect();
        let mut baseline = Self::default();
        for namespace in namespaces {
            for key in [PODS, REPLICA_SETS, CONTROLLER_REVISIONS, PERSISTENT_VOLUME_CLAIMS] {
                match session.list(&Target::all(&ResourceType::builtin(&key), namespace)).await {
                    Ok(list) => baseline
                        .uids
                        .extend(list.items.iter().map(|object| object.uid().to_owned())),
                    Err(_) => {
                        baseline.unlisted.insert((namespace.to_owned(), key.kind.to_owned()));
                    }
                }
            }
        }
        baseline
    }

    pub fn may_include(&self, object: &Object) -> bool {
        self.uids.contains(object.uid())
            || self
                .unlisted
                .contains(&(object.namespace().to_owned(), object.resource.kind.clone()))
    }
}

/// The scope in which to list an object's dependents.
#[derive(Clone, PartialEq, Eq, Hash)]
pub enum Scope {
    /// A namespace, or the whole cluster if the name is empty.
    Namespace(String),
    /// The objects of the CRD with this name.
    Instances(String),
    /// A cluster-scoped built-in kind. Its dependents are rare and could be anywhere, so they are
    /// not listed.
    Unlisted,
}

impl Scope {
    pub fn for_object(object: &Object) -> Self {
        match object.resource.kind.as_str() {
            _ if object.resource.namespaced => Self::Namespace(object.namespace().to_owned()),
            "Namespace" => Self::Namespace(object.name().to_owned()),
            "CustomResourceDefinition" => Self::Instances(object.name().to_owned()),
            _ if three_way::schema_of(&object.value).is_none() => Self::Namespace(String::new()),
            _ => Self::Unlisted,
        }
    }
}

/// The objects of a [`Scope`].
#[derive(Default)]
pub struct Inventory {
    pub objects: Vec<Object>,
    /// The kinds that could not be listed.
    pub unlisted: Vec<String>,
    /// The PersistentVolumes, if the scope has claims and the user may list them.
    pub volumes: Option<Vec<Object>>,
}

impl Inventory {
    /// Lists the objects in `scope`. Fails if the API server is unavailable.
    pub async fn read(session: &Session, scope: &Scope) -> Result<Self> {
        let discovery = Discovery::fetch(&session.client).await?;
        let deletable = discovery
            .preferred()
            .filter(|resource| resource.supports("list") && resource.supports("delete"));
        let targets: Vec<Target> = match scope {
            Scope::Unlisted => {
                return Ok(Self { unlisted: vec!["dependent".to_owned()], ..Self::default() });
            }
            Scope::Instances(name) => deletable
                .filter(|resource| resource.qualified_resource() == *name)
                .map(|resource| Target::all(resource, ""))
                .collect(),
            Scope::Namespace(name) => {
                let is_event = |resource: &ResourceType| {
                    resource.is("", "Event") || resource.is("events.k8s.io", "Event")
                };
                let in_scope = deletable.filter(|resource| {
                    (resource.namespaced || name.is_empty()) && !is_event(resource)
                });
                in_scope.map(|resource| Target::all(resource, name)).collect()
            }
        };
        let mut inventory = Self::default();
        let lists: Vec<_> = stream::iter(&targets)
            .map(|target| session.list(target))
            .buffered(CONCURRENT_READS)
            .collect()
            .await;
        for (target, list) in targets.iter().zip(lists) {
            match list {
                Ok(list) => inventory.objects.extend(list.items),
                Err(error) if error::is_not_found(&error) => {}
                Err(error) if error::status(&error).is_none() => return Err(error),
                Err(_) => inventory.unlisted.push(target.resource.kind.clone()),
            }
        }
        if inventory.objects_of_kind(CLAIM_KIND).next().is_some() {
            let all_volumes = Target::all(&ResourceType::builtin(&PERSISTENT_VOLUMES), "");
            inventory.volumes = session.list(&all_volumes).await.ok().map(|list| list.items);
        }
        Ok(inventory)
    }

    pub fn objects_of_kind<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Object> {
        self.objects.iter().filter(move |object| object.resource.kind == kind)
    }

    /// Fails if a kind selected by `is_needed` could not be listed. The error explains why the
    /// object must be kept.
    pub fn require_listed(&self, is_needed: impl Fn(&str) -> bool) -> Result<()> {
        let missing = self.unlisted.iter().find(|kind| is_needed(kind));
        missing.map_or(Ok(()), |kind| {
            Err(anyhow!("cannot list the {kind} objects that its deletion may affect"))
        })
    }
}
