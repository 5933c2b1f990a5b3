//! The registry: one entry for each resource that the API serves.
//!
//! Discovery, OpenAPI, the router, the gRPC service and tables are all derived from this list. A
//! new kind needs one line in `entries.rs`, a strategy in `kinds/` and its types in the schema
//! table. Verbs, short names and categories match Kubernetes v1.36, and a test compares them with
//! the v1.36 discovery documents.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::fmt;
use std::sync::{LazyLock, OnceLock};

use ahash::HashMap;
use serde_json::Value;

use crate::conversion::Conversion;
use crate::decode::{self, Decoded, ExpectedType, FieldValidation};
use crate::kinds;
use crate::object::Encoded;
use crate::patch::{self, PatchType, Patched};
use crate::protobuf::{self, encode::Enveloped};
use crate::resources::ResourceKey;
use crate::schema::{self, Type};
use crate::status::Status;
use crate::strategy::Strategy;

pub mod custom;
mod entries;
mod migration;
pub mod priority;
pub mod reviews;
mod storage_behavior;
mod stored;
pub mod versions;

/// A resource that the API serves, in one group version.
pub struct Resource {
    /// Group, version, plural, kind and scope.
    pub key: ResourceKey,
    /// Lower-case singular, such as `pod`.
    pub singular: &'static str,
    /// Abbreviations that kubectl accepts.
    pub short_names: &'static [&'static str],
    /// Groups of resources that kubectl accepts, such as `all`.
    pub categories: &'static [&'static str],
    /// Verbs, sorted.
    pub verbs: &'static [&'static str],
    /// Subresources, sorted by name.
    pub subresources: &'static [Subresource],
    /// Kind-specific behavior, such as defaulting and validation.
    pub strategy: &'static dyn Strategy,
    /// Key prefix of this resource's objects in the store, with a trailing slash.
    pub prefix: String,
    /// The storage version. Equal to `key` unless another version is stored.
    pub stored_as: ResourceKey,
    /// Conversion to and from the storage version. `None` if this is the storage version.
    pub conversion: Option<&'static dyn Conversion>,
    /// Schema type of the objects. Resolved lazily, because not every process needs the schema
    /// table.
    pub(crate) type_: OnceLock<Option<&'static Type>>,
}

impl fmt::Debug for Resource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.qualified_name())
    }
}

/// A subresource, such as `status` or `exec`: a part of an object, or an action on it, that has its
/// own URL path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// Last segment of the path, such as `status`.
    pub name: &'static str,
    /// Kind of the request and response bodies.
    pub kind: &'static str,
    /// Group and version of `kind`, if they differ from the parent resource.
    pub group_version: Option<(&'static str, &'static str)>,
    /// Verbs, sorted.
    pub verbs: &'static [&'static str],
}

static RESOURCES: LazyLock<Vec<Resource>> = LazyLock::new(|| {
    let mut resources: Vec<Resource> = entries::ENTRIES.iter().map(resource).collect();
    if crate::gates::gang_scheduling() {
        resources.extend(entries::GANG_ENTRIES.iter().map(resource));
    }
    // The core group has separate discovery documents and sorts first.
    let rank = |resource: &Resource| {
        let key = resource.key;
        let (group, version) = priority::served_priority(resource.key.group, resource.key.version);
        (!key.group.is_empty(), Reverse(group), key.group, Reverse(version), key.plural)
    };
    resources.sort_by_key(rank);
    resources
});

fn resource(entry: &entries::Entry) -> Resource {
    let stored = stored::storage_version(&entry.key);
    Resource {
        key: entry.key,
        singular: singular(&entry.key),
        short_names: entry.short_names,
        categories: entry.categories,
        verbs: entry.verbs,
        subresources: entry.subresources,
        strategy: kinds::strategy(&entry.key),
        prefix: stored::prefix(&stored.key),
        stored_as: stored.key,
        conversion: stored.conversion,
        type_: OnceLock::new(),
    }
}

/// Position of each resource by group, version and plural.
static BY_PATH: LazyLock<HashMap<(&'static str, &'static str, &'static str), usize>> =
    LazyLock::new(|| {
        let path = |(index, resource): (usize, &Resource)| {
            ((resource.key.group, resource.key.version, resource.key.plural), index)
        };
        all().iter().enumerate().map(path).collect()
    });

/// Leaks the name, because the registry lives as long as the process.
fn singular(key: &ResourceKey) -> &'static str {
    key.kind.to_lowercase().leak()
}

/// Returns all built-in resources, sorted by discovery priority and then by name.
#[must_use]
pub fn all() -> &'static [Resource] {
    &RESOURCES
}

/// Returns the built-in resources followed by the custom ones, in discovery order.
#[must_use]
pub fn with_custom(custom: &[&'static Resource]) -> Vec<&'static Resource> {
    all().iter().chain(custom.iter().copied()).collect()
}

/// Looks up a built-in resource by its URL path segments.
#[must_use]
pub fn find(group: &str, version: &str, plural: &str) -> Option<&'static Resource> {
    let by_path: &HashMap<(&str, &str, &str), usize> = &BY_PATH;
    by_path.get(&(group, version, plural)).and_then(|index| all().get(*index))
}

/// The resource whose objects are of this kind.
#[must_use]
pub fn find_kind(api_version: &str, kind: &str) -> Option<&'static Resource> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    all().iter().find(|resource| {
        resource.key.kind == kind && resource.key.group == group && resource.key.version == version
    })
}

/// The resource with this key.
#[must_use]
pub fn find_by_key(key: &ResourceKey) -> Option<&'static Resource> {
    find(key.group, key.version, key.plural)
}

/// Group versions in the order of discovery.
#[must_use]
pub fn group_versions() -> Vec<(&'static str, &'static str)> {
    distinct_group_versions(&with_custom(&[]))
}

/// Returns the group versions of `resources` in order, without consecutive duplicates.
#[must_use]
pub fn distinct_group_versions(
    resources: &[&'static Resource],
) -> Vec<(&'static str, &'static str)> {
    let mut list: Vec<_> =
        resources.iter().map(|resource| (resource.key.group, resource.key.version)).collect();
    list.dedup();
    list
}

/// Deprecated core v1 resources and their warnings.
const DEPRECATED: [(&str, &str); 2] = [
    ("componentstatuses", "v1 ComponentStatus is deprecated in v1.19+"),
    ("endpoints", "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
];

impl Resource {
    /// Decodes the body of a create or update.
    ///
    /// # Errors
    /// 400 BadRequest, with the same message as Kubernetes' decoder.
    pub fn decode(&self, body: &[u8], validation: FieldValidation) -> Result<Decoded, Status> {
        if let Some(served) = self.strategy.custom() {
            return served.decode(body, validation);
        }
        let expected = ExpectedType::for_resource(self)
            .ok_or_else(|| Status::internal_error("the kind has no schema"))?;
        decode::decode(body, expected, validation)
    }

    /// Returns the warning to add to every response if this version of the resource is deprecated.
    #[must_use]
    pub fn deprecation_warning(&self) -> Option<String> {
        if let Some(served) = self.strategy.custom() {
            return served.version().deprecation_warning.clone();
        }
        let warning = DEPRECATED
            .iter()
            .find(|(plural, _)| self.key.group.is_empty() && *plural == self.key.plural);
        warning.map(|(_, warning)| (*warning).to_owned())
    }

    /// Builds the error for unknown or duplicate fields under strict field validation.
    #[must_use]
    pub fn strict_decoding_error(&self, strict_errors: &[String]) -> Status {
        match (self.strategy.custom(), ExpectedType::for_resource(self)) {
            (Some(served), _) => served.strict_decoding_error(strict_errors),
            (None, Some(expected)) => decode::strict_decoding_error(expected, strict_errors),
            (None, None) => Status::bad_request(decode::strict_error(strict_errors)),
        }
    }

    /// Applies a patch to an object as it is served.
    pub fn patch(
        &self,
        patch_type: PatchType,
        object: &Value,
        body: &[u8],
        validation: FieldValidation,
    ) -> Result<Patched, Status> {
        if let Some(served) = self.strategy.custom() {
            return served.patch(patch_type, object, body, validation);
        }
        let type_ = self.type_().ok_or_else(|| Status::internal_error("the kind has no schema"))?;
        patch::apply(patch_type, object, body, type_, validation)
    }

    /// Prunes unknown fields from an object after an external mutation.
    pub fn clean(&self, object: &mut Value) -> Result<(), Status> {
        if let Some(served) = self.strategy.custom() {
            return served.clean(object).map(|_| ());
        }
        let Some(type_) = self.type_() else { return Ok(()) };
        let (cleaned, problems) = decode::walk_value(object.take(), type_, decode::Dialect::Json);
        *object = cleaned;
        match problems.error {
            Some(error) => Err(Status::internal_error(error)),
            None => Ok(()),
        }
    }

    /// Returns the decoder's messages for an object's unknown fields. Empty for custom resources,
    /// which are pruned instead.
    #[must_use]
    pub fn unknown_fields(&self, object: &Value) -> Vec<String> {
        let type_ = self.type_().filter(|_| self.strategy.custom().is_none());
        type_
            .map(|type_| {
                decode::walk_value(object.clone(), type_, decode::Dialect::Json).1.strict_errors
            })
            .unwrap_or_default()
    }

    /// Whether objects are persisted. Reviews and ComponentStatuses are computed per request.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        self.verbs.contains(&"watch")
    }

    /// Returns the storage version, on which validation, table columns and selectors operate.
    #[must_use]
    pub fn stored(&self) -> &Self {
        if self.conversion.is_none() { self } else { find_by_key(&self.stored_as).unwrap_or(self) }
    }

    /// Converts a defaulted object to the storage version.
    #[must_use]
    pub fn to_stored(&self, served: Value) -> Value {
        match self.conversion {
            Some(conversion) => conversion.to_stored(served),
            None => served,
        }
    }

    /// Like [`Self::to_served`], but borrows if no conversion is needed.
    #[must_use]
    pub fn as_served<'v>(&self, stored: &'v Value) -> Cow<'v, Value> {
        match self.conversion {
            Some(conversion) => Cow::Owned(conversion.to_served(stored.clone())),
            None => Cow::Borrowed(stored),
        }
    }

    /// Converts a stored object to this resource's version.
    #[must_use]
    pub fn to_served(&self, stored: Value) -> Value {
        match self.conversion {
            Some(conversion) => conversion.to_served(stored),
            None => stored,
        }
    }

    /// Maps a field selector path, other than name and namespace, to the storage version. Returns
    /// `None` if it is not selectable.
    #[must_use]
    pub fn selectable_field(&self, path: &str) -> Option<String> {
        if let Some(served) = self.strategy.custom() {
            return served
                .version()
                .selectable_fields
                .iter()
                .find(|(field, _)| field == path)
                .map(|(field, _)| field.clone());
        }
        let path = match self.conversion {
            Some(conversion) => conversion.stored_field(path)?,
            None => path,
        };
        self.stored()
            .strategy
            .selectable_fields()
            .iter()
            .find(|field| **field == path)
            .map(|field| (*field).to_owned())
    }

    /// Returns the group-qualified name, such as `pods` or `deployments.apps`.
    #[must_use]
    pub fn qualified_name(&self) -> String {
        if self.key.group.is_empty() {
            self.key.plural.to_owned()
        } else {
            format!("{}.{}", self.key.plural, self.key.group)
        }
    }

    /// Kind of a list of objects.
    #[must_use]
    pub fn list_kind(&self) -> String {
        if let Some(served) =
            self.strategy.custom().filter(|served| !served.crd.names.list_kind.is_empty())
        {
            return served.crd.names.list_kind.clone();
        }
        format!("{}List", self.key.kind)
    }

    #[must_use]
    pub fn subresource(&self, name: &str) -> Option<&'static Subresource> {
        self.subresources.iter().find(|subresource| subresource.name == name)
    }

    /// Encodes an object of this resource as protobuf. Returns `None` for a custom resource.
    #[must_use]
    pub fn protobuf(&self, object: &Encoded) -> Option<Enveloped> {
        protobuf::encode::object(
            &self.key.api_version(),
            self.key.kind,
            self.type_()?,
            &object.line(),
        )
    }

    /// Type of the objects in the schema table; `None` for a custom resource.
    #[must_use]
    pub fn type_(&self) -> Option<&'static Type> {
        *self.type_.get_or_init(|| schema::find_by_key(&self.key))
    }
}

impl Subresource {
    /// Type of the request and response bodies; `None` for a kind that the schema does not
    /// describe.
    #[must_use]
    pub fn type_(&self, resource: &ResourceKey) -> Option<&'static Type> {
        let (group, version) = self.group_version.unwrap_or((resource.group, resource.version));
        schema::find(&schema::type_name(group, version, self.kind))
    }
}

impl ExpectedType<'static> {
    /// The type accepted by a resource's main endpoints.
    #[must_use]
    pub fn for_resource(resource: &Resource) -> Option<Self> {
        let key = resource.key;
        Some(Self {
            group: key.group,
            version: key.version,
            kind: key.kind,
            type_: resource.type_()?,
            is_registered,
        })
    }

    /// The type accepted by a subresource's endpoint.
    #[must_use]
    pub fn for_subresource(resource: &Resource, subresource: &Subresource) -> Option<Self> {
        let (group, version) =
            subresource.group_version.unwrap_or((resource.key.group, resource.key.version));
        Some(Self {
            group,
            version,
            kind: subresource.kind,
            type_: subresource.type_(&resource.key)?,
            is_registered,
        })
    }
}

fn is_registered(api_version: &str, kind: &str) -> bool {
    find_kind(api_version, kind).is_some()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::reference;
    use serde_json::Value;

    #[test]
    fn entries_are_found_by_path_and_by_kind() {
        for resource in all() {
            assert_eq!(find_by_key(&resource.key).unwrap().key, resource.key);
            assert_eq!(
                find_kind(&resource.key.api_version(), resource.key.kind).unwrap().key,
                resource.key
            );
        }
        assert!(find("apps", "v1", "pods").is_none());
    }

    /// Paths in v1.36's stable groups that Kontiki does not serve, each with the reason.
    const ABSENT: [(&str, &str); 0] = [];

    /// Formats the discovery entry of a resource or subresource as one line.
    fn line(entry: &Value) -> String {
        let strings = |field: &str| {
            entry[field]
                .as_array()
                .map_or_else(String::new, |list| Value::from(list.clone()).to_string())
        };
        let [name, kind, singular] =
            ["name", "kind", "singularName"].map(|field| entry[field].as_str().unwrap_or_default());
        let [group, version] =
            ["group", "version"].map(|field| entry[field].as_str().unwrap_or_default());
        let [verbs, short, categories] = ["verbs", "shortNames", "categories"].map(strings);
        format!(
            "{name} {kind} {singular} {} {group}/{version} {verbs} {short} {categories}",
            entry["namespaced"]
        )
    }

    /// Compares the entries with v1.36's discovery documents for every stable version, in both
    /// directions, so that kubectl discovers the same resources.
    #[test]
    #[ignore = "needs the Kubernetes reference documents"]
    fn entries_match_the_kubernetes_reference() {
        for (group, version) in group_versions() {
            let file = if group.is_empty() {
                "api__v1.json".to_owned()
            } else {
                format!("apis__{group}__{version}.json")
            };
            let theirs = reference::discovery(&file);
            let ours = serde_json::to_value(crate::discovery::api_resource_list(
                &with_custom(&[]),
                group,
                version,
            ))
            .unwrap();
            let lines = |document: &Value| -> Vec<String> {
                let mut lines: Vec<_> =
                    document["resources"].as_array().unwrap().iter().map(line).collect();
                lines.retain(|line| {
                    !ABSENT.iter().any(|(absent, _)| line.starts_with(&format!("{absent} ")))
                });
                lines.sort();
                lines
            };
            assert_eq!(lines(&ours), lines(&theirs), "{group}/{version}");
        }
    }

    #[test]
    #[ignore = "needs the Kubernetes reference documents"]
    fn group_versions_and_their_order_match_the_kubernetes_reference() {
        let theirs = reference::discovery("apis.json");
        let groups = theirs["groups"].as_array().unwrap().iter().flat_map(|group| {
            let name = group["name"].as_str().unwrap().to_owned();
            group["versions"]
                .as_array()
                .unwrap()
                .iter()
                .map(move |entry| (name.clone(), entry["version"].as_str().unwrap()))
        });
        let stable: Vec<(String, String)> = groups
            .filter(|(_, version)| !version.contains("alpha") && !version.contains("beta"))
            .map(|(group, version)| (group, version.to_owned()))
            .collect();
        let ours: Vec<_> = group_versions()
            .into_iter()
            .skip(1)
            .map(|(group, version)| (group.to_owned(), version.to_owned()))
            .collect();
        assert_eq!(ours, stable);
    }

    #[test]
    fn served_versions_share_one_storage_version() {
        let new = find("events.k8s.io", "v1", "events").unwrap();
        let old = find("", "v1", "events").unwrap();
        assert_eq!((new.prefix.as_str(), new.stored().key), (old.prefix.as_str(), old.key));
        assert_eq!(new.selectable_field("regarding.kind"), Some("involvedObject.kind".to_owned()));
        assert_eq!(
            (new.selectable_field("involvedObject.kind"), old.selectable_field("regarding.kind")),
            (None, None)
        );
        let v1 = find("autoscaling", "v1", "horizontalpodautoscalers").unwrap();
        assert_eq!(v1.stored().key.version, "v2");
    }
}
