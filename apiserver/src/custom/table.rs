//! The table of custom resources that are currently served.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use kontiki_api::{
    custom::{crd::Crd, resource::Entries, versions},
    registry::{self, Resource},
};
use parking_lot::RwLock;

use crate::cache::{CacheVersion, CachedObject, ResourceCache};

/// Holds the current [`Table`] and rebuilds it when CRDs change.
#[derive(Default)]
pub struct CustomResources {
    entries: Entries,
    table: RwLock<Arc<Table>>,
}

/// An immutable snapshot of the custom resources.
#[derive(Default)]
pub struct Table {
    /// Version of the CRD cache from which the table was built.
    pub(crate) cache_version: CacheVersion,
    crds: BTreeMap<String, CrdEntry>,
    by_path: HashMap<String, &'static Resource>,
    revisions: HashMap<&'static str, Vec<i64>>,
    /// Served resources, in the order of discovery.
    pub resources: Vec<&'static Resource>,
}

/// A parsed CRD at one revision, and its served resources.
#[derive(Clone)]
struct CrdEntry {
    revision: i64,
    definition: Arc<Crd>,
    resources: Vec<&'static Resource>,
    /// The resource for direct access to stored objects. Set once the CRD is established.
    stored: Option<&'static Resource>,
}

fn path(group: &str, version: &str, plural: &str) -> String {
    format!("{group}/{version}/{plural}")
}

impl CustomResources {
    #[must_use]
    pub fn table(&self) -> Arc<Table> {
        Arc::clone(&self.table.read())
    }

    /// The served resource of a kind.
    #[must_use]
    pub fn find_kind(&self, api_version: &str, kind: &str) -> Option<&'static Resource> {
        let (group, version) = api_version.split_once('/')?;
        self.table
            .read()
            .group_resources(group)
            .iter()
            .find(|resource| resource.key.kind == kind && resource.key.version == version)
            .copied()
    }

    /// Looks up a served resource by its path components.
    #[must_use]
    pub fn find(&self, group: &str, version: &str, plural: &str) -> Option<&'static Resource> {
        let table = self.table.read();
        if table.by_path.is_empty() {
            None
        } else {
            table.by_path.get(&path(group, version, plural)).copied()
        }
    }

    /// Whether the table reflects the current contents of the CRD cache.
    pub(crate) fn is_current(&self, crds: &ResourceCache) -> bool {
        self.table.read().cache_version == crds.version()
    }

    /// Rebuilds the table, parsing only the CRDs that changed.
    pub(crate) fn rebuild(&self, crds: &ResourceCache) -> Arc<Table> {
        let cache_version = crds.version();
        let old = self.table();
        let mut table = Table { cache_version, ..Table::default() };
        for object in crds.snapshot().values() {
            let name = object.name().to_owned();
            let entry = match old.crds.get(&name) {
                Some(entry) if entry.revision == object.revision => entry.clone(),
                previous => self.parse_crd(object, previous.map(|entry| &*entry.definition)),
            };
            for resource in &entry.resources {
                let key = resource.key;
                table.by_path.insert(path(key.group, key.version, key.plural), resource);
                table.resources.push(resource);
            }
            if let Some(served) = entry.resources.first() {
                table.revisions.entry(served.key.group).or_default().push(entry.revision);
            }
            table.crds.insert(name, entry);
        }
        table.resources.sort_by_key(|resource| {
            (
                resource.key.group,
                versions::version_sort_key(resource.key.version),
                resource.key.plural,
            )
        });
        let table = Arc::new(table);
        *self.table.write() = Arc::clone(&table);
        table
    }

    fn parse_crd(&self, object: &CachedObject, previous: Option<&Crd>) -> CrdEntry {
        let crd = Arc::new(Crd::parse_reusing(&object.encoded.value(), previous));
        let mut resources =
            if crd.is_served { self.entries.served_resources(&crd) } else { Vec::new() };
        resources.retain(|resource| registry::find_by_key(&resource.key).is_none());
        let stored = if crd.is_served { self.entries.stored(&crd) } else { None };
        // A built-in kind with the same storage prefix takes precedence.
        let stored = stored.filter(|stored| {
            registry::all().iter().all(|built_in| built_in.prefix != stored.prefix)
        });
        CrdEntry { revision: object.revision, definition: crd, resources, stored }
    }
}

impl Table {
    /// One resource per CRD that may have objects, keyed by the storage prefix that identifies its
    /// cache. Prefers a served version.
    #[must_use]
    pub fn by_prefix(&self) -> BTreeMap<&str, &'static Resource> {
        let resource_of = |entry: &CrdEntry| entry.resources.first().copied().or(entry.stored);
        self.crds
            .values()
            .filter_map(resource_of)
            .map(|resource| (resource.prefix.as_str(), resource))
            .collect()
    }

    /// Storage prefixes of the CRDs whose spec or names differ from those in `previous`.
    pub fn changed_since<'a>(&'a self, previous: &'a Self) -> impl Iterator<Item = &'a str> {
        let changed = move |(name, entry): (&String, &'a CrdEntry)| {
            let old = previous
                .crds
                .get(name)
                .filter(|old| !old.definition.has_same_spec_and_names(&entry.definition));
            old.and(entry.resources.first().copied().or(entry.stored))
                .map(|resource| resource.prefix.as_str())
        };
        self.crds.iter().filter_map(changed)
    }

    /// The resource for direct access to a CRD's stored objects; `None` if the CRD was never
    /// established.
    #[must_use]
    pub fn stored(&self, crd: &str) -> Option<&'static Resource> {
        self.crds.get(crd)?.stored
    }

    /// All served versions of a resource, including the given one.
    pub fn versions_of<'a>(
        &'a self,
        resource: &'a Resource,
    ) -> impl Iterator<Item = &'static Resource> + 'a {
        self.group_resources(resource.key.group)
            .iter()
            .filter(|other| other.prefix == resource.prefix)
            .copied()
    }

    /// Whether a CRD of a group is waiting to be established.
    #[must_use]
    pub fn has_unserved(&self, group: &str) -> bool {
        let mut crds = self.crds.values().map(|entry| &entry.definition);
        crds.any(|crd| crd.group == group && !crd.is_served && !crd.is_terminating)
    }

    /// The served resources of a group.
    #[must_use]
    pub fn group_resources(&self, group: &str) -> &[&'static Resource] {
        let first = self.resources.partition_point(|resource| resource.key.group < group);
        let from = &self.resources[first..];
        &from[..from.partition_point(|resource| resource.key.group == group)]
    }

    /// Revisions of a group's served CRDs, usable as a cache key for the group.
    #[must_use]
    pub fn revisions_of(&self, group: &str) -> &[i64] {
        self.revisions.get(group).map_or(&[], Vec::as_slice)
    }
}
