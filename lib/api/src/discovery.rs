//! Discovery: the served groups, versions and resources.
//!
//! The documents are generated from the registry, in the legacy form (one document for each group
//! and version) and in the aggregated form (two documents in total), which clients request since
//! 1.26.
//!
//! <https://kubernetes.io/docs/concepts/overview/kubernetes-api/#discovery-api>

use base64::{Engine, prelude::BASE64_STANDARD};
use serde::Serialize;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256, Sha512};

use crate::registry::{self, Resource, Subresource};

/// The served resources, in discovery order: see [`registry::with_custom`].
pub type ServedResources<'a> = &'a [&'static Resource];

/// Versions of the aggregated form.
pub const AGGREGATED_VERSIONS: [&str; 2] = ["v2", "v2beta1"];

/// `/api`: versions of the core group. `address` is where clients reach this server.
#[must_use]
pub fn api_versions(address: &str) -> Value {
    json!({
        "kind": "APIVersions",
        "versions": ["v1"],
        "serverAddressByClientCIDRs": [{ "clientCIDR": "0.0.0.0/0", "serverAddress": address }],
    })
}

/// `/apis`: every group but the core group.
#[must_use]
pub fn api_group_list(served: ServedResources<'_>) -> Value {
    let groups = group_names(served).into_iter().filter(|group| !group.is_empty());
    let groups: Value = groups.map(|group| group_entry(served, group)).collect();
    json!({ "kind": "APIGroupList", "apiVersion": "v1", "groups": groups })
}

/// `/apis/GROUP`; `None` for a group that is not served.
#[must_use]
pub fn api_group(served: ServedResources<'_>, group: &str) -> Option<Value> {
    let name = group_names(served).into_iter().find(|name| *name == group && !name.is_empty())?;
    let mut document = group_entry(served, name);
    document["kind"] = "APIGroup".into();
    document["apiVersion"] = "v1".into();
    Some(document)
}

/// `/api/v1` or `/apis/GROUP/VERSION`. Fields are serialized in the same order as in Kubernetes,
/// because scripts match substrings of the response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ResourceList {
    kind: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    api_version: &'static str,
    group_version: String,
    resources: Vec<ResourceEntry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
struct ResourceEntry {
    name: String,
    singular_name: &'static str,
    namespaced: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    group: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    version: &'static str,
    kind: &'static str,
    verbs: &'static [&'static str],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    short_names: &'static [&'static str],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    categories: &'static [&'static str],
    #[serde(skip_serializing_if = "String::is_empty")]
    storage_version_hash: String,
}

/// Returns the resources of a group version, or `None` if that version is not served.
#[must_use]
pub fn api_resource_list(
    served: ServedResources<'_>,
    group: &str,
    version: &str,
) -> Option<ResourceList> {
    let mut resources = Vec::new();
    for resource in resources_in_version(served, group, version) {
        resources.push(resource_entry(resource));
        resources.extend(
            resource
                .subresources
                .iter()
                .map(|subresource| subresource_entry(resource, subresource)),
        );
    }
    if resources.is_empty() {
        return None;
    }
    let api_version = if group.is_empty() { "" } else { "v1" };
    Some(ResourceList {
        kind: "APIResourceList",
        api_version,
        group_version: group_version(group, version),
        resources,
    })
}

/// `/api` (`core`) or `/apis` in the aggregated form, in one of [`AGGREGATED_VERSIONS`].
#[must_use]
pub fn aggregated_document(
    served: ServedResources<'_>,
    core: bool,
    discovery_version: &str,
) -> Value {
    let groups = group_names(served).into_iter().filter(|group| group.is_empty() == core);
    let items: Value = groups.map(|group| aggregated_group(served, group)).collect();
    json!({
        "kind": "APIGroupDiscoveryList",
        "apiVersion": format!("apidiscovery.k8s.io/{discovery_version}"),
        "metadata": {},
        "items": items,
    })
}

/// Hashes a document. The quoted hash is its `ETag`: clients send it in `If-None-Match` and get 304
/// if nothing changed.
#[must_use]
pub fn hash(document: &[u8]) -> String {
    Sha512::digest(document).iter().map(|byte| format!("{byte:02X}")).collect()
}

/// Group names in discovery order.
fn group_names(served: ServedResources<'_>) -> Vec<&'static str> {
    let mut groups: Vec<_> =
        registry::distinct_group_versions(served).into_iter().map(|(group, _)| group).collect();
    groups.dedup();
    groups
}

fn versions_in_group(
    served: ServedResources<'_>,
    group: &str,
) -> impl Iterator<Item = &'static str> {
    registry::distinct_group_versions(served)
        .into_iter()
        .filter(move |(name, _)| *name == group)
        .map(|(_, version)| version)
}

fn resources_in_version<'a>(
    served: ServedResources<'a>,
    group: &'a str,
    version: &'a str,
) -> impl Iterator<Item = &'static Resource> + 'a {
    served
        .iter()
        .copied()
        .filter(move |resource| resource.key.group == group && resource.key.version == version)
}

fn group_version(group: &str, version: &str) -> String {
    if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") }
}

fn group_entry(served: ServedResources<'_>, group: &'static str) -> Value {
    let entry = |version: &str| {
        json!({
            "groupVersion": group_version(group, version),
            "version": version,
        })
    };
    let versions: Vec<Value> = versions_in_group(served, group).map(entry).collect();
    json!({ "name": group, "versions": versions, "preferredVersion": versions.first() })
}

fn set_if_non_empty(entry: &mut Value, field: &str, values: &[&str]) {
    if !values.is_empty() {
        entry[field] = values.into();
    }
}

/// Hash that lets clients compare a resource's storage version between servers. Empty if there is
/// no served storage version.
fn storage_version_hash(resource: &Resource) -> String {
    let key = resource.stored_as;
    let version = match resource.strategy.custom() {
        Some(served) => served
            .crd
            .storage_version()
            .filter(|version| version.served)
            .map(|version| version.name.clone()),
        None => resource.is_stored().then(|| key.version.to_owned()),
    };
    let hash = |version| {
        BASE64_STANDARD
            .encode(&Sha256::digest(format!("{}/{version}/{}", key.group, key.kind))[..8])
    };
    version.map(hash).unwrap_or_default()
}

/// The supported verbs. A terminating CRD allows only reads and deletes.
fn verbs(resource: &Resource) -> &'static [&'static str] {
    let is_terminating = resource.strategy.custom().is_some_and(|served| served.crd.is_terminating);
    if is_terminating {
        &["delete", "deletecollection", "get", "list", "watch"]
    } else {
        resource.verbs
    }
}

fn resource_entry(resource: &Resource) -> ResourceEntry {
    ResourceEntry {
        name: resource.key.plural.to_owned(),
        singular_name: resource.singular,
        namespaced: resource.key.namespaced,
        group: "",
        version: "",
        kind: resource.key.kind,
        verbs: verbs(resource),
        short_names: resource.short_names,
        categories: resource.categories,
        storage_version_hash: storage_version_hash(resource),
    }
}

fn subresource_entry(resource: &Resource, subresource: &Subresource) -> ResourceEntry {
    let (group, version) = subresource.group_version.unwrap_or_default();
    ResourceEntry {
        name: format!("{}/{}", resource.key.plural, subresource.name),
        singular_name: "",
        namespaced: resource.key.namespaced,
        group,
        version,
        kind: subresource.kind,
        verbs: subresource.verbs,
        short_names: &[],
        categories: &[],
        storage_version_hash: String::new(),
    }
}

fn aggregated_group(served: ServedResources<'_>, group: &'static str) -> Value {
    let version_entry = |version: &'static str| {
        let resources: Value =
            resources_in_version(served, group, version).map(aggregated_resource).collect();
        json!({ "version": version, "freshness": "Current", "resources": resources })
    };
    let versions: Value = versions_in_group(served, group).map(version_entry).collect();
    let mut metadata = Map::new();
    if !group.is_empty() {
        metadata.insert("name".to_owned(), group.into());
    }
    json!({ "metadata": metadata, "versions": versions })
}

fn aggregated_resource(resource: &Resource) -> Value {
    // For built-in resources, Kubernetes leaves group and version empty if they equal those of the
    // enclosing entry.
    let custom_group_version =
        resource.strategy.custom().map(|_| (resource.key.group, resource.key.version));
    let kind = |kind: &str, other: Option<(&str, &str)>| {
        let (group, version) = other.or(custom_group_version).unwrap_or_default();
        json!({ "group": group, "version": version, "kind": kind })
    };
    let mut entry = json!({
        "resource": resource.key.plural,
        "responseKind": kind(resource.key.kind, None),
        "scope": if resource.key.namespaced { "Namespaced" } else { "Cluster" },
        "singularResource": resource.singular,
        "verbs": verbs(resource),
    });
    set_if_non_empty(&mut entry, "shortNames", resource.short_names);
    set_if_non_empty(&mut entry, "categories", resource.categories);
    if !resource.subresources.is_empty() {
        let subresources = resource.subresources.iter().map(|subresource| {
            json!({
                "subresource": subresource.name,
                "responseKind": kind(subresource.kind, subresource.group_version),
                "verbs": subresource.verbs,
            })
        });
        entry["subresources"] = subresources.collect();
    }
    entry
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use super::*;
    use crate::{custom::crd::Crd, reference, registry::custom::Entries};

    fn is_stable(version: &Value) -> bool {
        version["version"]
            .as_str()
            .is_some_and(|version| !version.contains("alpha") && !version.contains("beta"))
    }

    fn sorted(mut list: Value, key: &str) -> Value {
        if let Some(list) = list.as_array_mut() {
            list.sort_by_key(|entry| entry[key].to_string());
        }
        list
    }

    #[test]
    #[ignore = "needs the Kubernetes reference documents"]
    fn documents_match_the_kubernetes_reference() {
        for (group, version) in registry::group_versions() {
            let mut ours = serde_json::to_value(
                api_resource_list(&registry::with_custom(&[]), group, version).unwrap(),
            )
            .unwrap();
            let file = match group {
                "" => "api__v1.json".to_owned(),
                group => format!("apis__{group}__{version}.json"),
            };
            let mut theirs = reference::discovery(&file);
            for document in [&mut ours, &mut theirs] {
                document["resources"] = sorted(document["resources"].take(), "name");
                for entry in document["resources"].as_array_mut().unwrap() {
                    // v1.36 still stores these as v1beta1, which we do not serve.
                    let name = entry["name"].as_str().unwrap();
                    if name.starts_with("mutatingadmissionpolic")
                        || name == "customresourcedefinitions"
                    {
                        entry.as_object_mut().unwrap().remove("storageVersionHash");
                    }
                }
            }
            assert_eq!(ours, theirs);
            if !group.is_empty() {
                let mut theirs = reference::discovery(&format!("apis__{group}.json"));
                theirs["versions"].as_array_mut().unwrap().retain(is_stable);
                assert_eq!(api_group(&registry::with_custom(&[]), group), Some(theirs));
            }
        }
    }

    #[test]
    fn fields_are_serialized_in_kubernetes_order() {
        let text = serde_json::to_string(&api_resource_list(&registry::with_custom(&[]), "", "v1"))
            .unwrap();
        let prefix = r#"{"name":"configmaps","singularName":"configmap","namespaced":true,"kind":"ConfigMap","verbs":["create","#;
        assert!(
            text.contains(prefix)
                && text.contains(r#"],"shortNames":["cm"],"storageVersionHash":""#),
            "{text}"
        );
    }

    #[test]
    #[ignore = "needs the Kubernetes reference documents"]
    fn aggregated_documents_match_the_kubernetes_reference() {
        let ours = aggregated_document(&registry::with_custom(&[]), false, "v2");
        let mut theirs = reference::discovery("aggregated_v2.json");
        let groups = theirs["items"].as_array_mut().unwrap();
        for group in groups.iter_mut() {
            group["versions"].as_array_mut().unwrap().retain(is_stable);
        }
        groups.retain(|group| group["versions"] != json!([]));
        let in_order = |mut document: Value| {
            for group in document["items"].as_array_mut().unwrap() {
                for version in group["versions"].as_array_mut().unwrap() {
                    version["resources"] = sorted(version["resources"].take(), "resource");
                    for resource in version["resources"].as_array_mut().unwrap() {
                        if resource.get("subresources").is_some() {
                            resource["subresources"] =
                                sorted(resource["subresources"].take(), "subresource");
                        }
                    }
                }
            }
            document
        };
        let ours = in_order(ours);
        let theirs = in_order(theirs);
        for (ours, theirs) in
            ours["items"].as_array().unwrap().iter().zip(theirs["items"].as_array().unwrap())
        {
            assert_eq!(ours, theirs);
        }
        assert_eq!(ours, theirs);
    }

    #[test]
    fn custom_resource_discovery_matches_kubernetes() {
        let version = |name: &str, storage: bool| {
            json!({
                "name": name,
                "served": true,
                "storage": storage,
                "subresources": {
                    "status": {},
                    "scale": {
                        "specReplicasPath": ".spec.size",
                        "statusReplicasPath": ".status.size",
                    },
                },
            })
        };
        let crd = |is_terminating: &str| {
            json!({
                "spec": {
                    "group": "g",
                    "scope": "Cluster",
                    "names": {"plural": "foos", "singular": "foo", "kind": "Foo"},
                    "versions": [version("v1", true), version("v1beta1", false)],
                },
                "status": {"conditions": [{"type": "Terminating", "status": is_terminating}]},
            })
        };
        let entries = Entries::default();
        let served =
            registry::with_custom(&entries.served_resources(&Arc::new(Crd::parse(&crd("False")))));
        let document_for = |version: &str| {
            serde_json::to_value(api_resource_list(&served, "g", version).unwrap()).unwrap()
        };
        let names: Vec<Value> = document_for("v1")["resources"]
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| entry["name"].clone())
            .collect();
        assert_eq!(names, ["foos", "foos/status", "foos/scale"]);
        let hash =
            |version: &str| document_for(version)["resources"][0]["storageVersionHash"].clone();
        assert_eq!(hash("v1beta1"), hash("v1"), "both are stored as v1");

        let discovered = || {
            aggregated_document(&served, false, "v2")["items"].as_array().unwrap().last().unwrap()["versions"][1]["resources"][0].clone()
        };
        let custom_group_version = json!({"group": "g", "version": "v1beta1", "kind": "Foo"});
        assert_eq!(
            (&discovered()["responseKind"], &discovered()["subresources"][0]["responseKind"]),
            (&custom_group_version, &custom_group_version)
        );
        assert_eq!(
            discovered()["subresources"][1]["responseKind"],
            json!({"group": "autoscaling", "version": "v1", "kind": "Scale"})
        );
        assert_eq!(
            discovered()["verbs"],
            json!([
                "delete",
                "deletecollection",
                "get",
                "list",
                "patch",
                "create",
                "update",
                "watch"
            ])
        );
        entries.served_resources(&Arc::new(Crd::parse(&crd("True"))));
        assert_eq!(
            discovered()["verbs"],
            json!(["delete", "deletecollection", "get", "list", "watch"])
        );
    }

    #[test]
    fn groups_are_listed_once_and_core_separately() {
        let groups = api_group_list(&registry::with_custom(&[]));
        let names: Vec<_> = groups["groups"]
            .as_array()
            .unwrap()
            .iter()
            .map(|group| group["name"].as_str().unwrap())
            .collect();
        let mut distinct = names.clone();
        distinct.sort_unstable();
        distinct.dedup();
        assert_eq!(distinct.len(), names.len());
        assert!(!names.contains(&""));
        assert_eq!(
            aggregated_document(&registry::with_custom(&[]), true, "v2")["items"]
                .as_array()
                .unwrap()
                .len(),
            1
        );
        assert!(
            api_group(&registry::with_custom(&[]), "").is_none()
                && api_group(&registry::with_custom(&[]), "x").is_none()
                && api_resource_list(&registry::with_custom(&[]), "apps", "v2").is_none()
        );
        assert_eq!(hash(b"").len(), 128);
    }
}
