//! Adds aggregated APIs to discovery. Pure: takes a document that lists this server's own resources
//! and returns one that lists all of them, with groups and versions sorted by priority.

use std::cmp::Reverse;

use kontiki_api::{
    custom::versions,
    registry::priority::{self, Priority},
};
use serde_json::{Value, json};

use super::{Extension, Table};

impl Table {
    /// The priority of a local or aggregated group version.
    fn priority_of(&self, group: &str, version: &str) -> Priority {
        self.find(group, version).map_or_else(
            || priority::served_priority(group, version),
            |extension| extension.priority,
        )
    }
}

/// Adds aggregated APIs to the legacy `/apis` document. Groups of equal priority are sorted by
/// APIService name (`VERSION.GROUP`).
#[must_use]
pub fn group_list(mut document: Value, table: &Table) -> Value {
    if let Some(groups) = document["groups"].as_array_mut() {
        let name = |group: &Value| group["name"].as_str().unwrap_or_default().to_owned();
        add_extensions(groups, table, name, |name| json!({ "name": name }), legacy_version);
        for group in groups.iter_mut() {
            group["preferredVersion"] = group["versions"][0].clone();
        }
        sort_groups(groups, table, name, |group, version| format!("{version}.{group}"));
    }
    document
}

/// Builds the `/apis/GROUP` document by adding the group's aggregated versions to `local`, its
/// local document.
#[must_use]
pub fn group(local: Option<Value>, name: &str, table: &Table) -> Option<Value> {
    if table.extensions.iter().all(|extension| extension.group != name) {
        return local;
    }
    let list = group_list(json!({ "groups": local.into_iter().collect::<Vec<_>>() }), table);
    let mut found = list["groups"].as_array()?.iter().find(|group| group["name"] == name)?.clone();
    found["kind"] = "APIGroup".into();
    found["apiVersion"] = "v1".into();
    Some(found)
}

/// Adds aggregated APIs to the `/apis` document in the aggregated discovery format.
#[must_use]
pub fn aggregated(mut document: Value, table: &Table) -> Value {
    let items = document["items"].as_array_mut();
    if let Some(items) = items.filter(|_| !table.extensions.is_empty()) {
        let name =
            |group: &Value| group["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        add_extensions(
            items,
            table,
            name,
            |name| json!({ "metadata": { "name": name } }),
            aggregated_version,
        );
        sort_groups(items, table, name, |group, _| group.to_owned());
    }
    document
}

fn legacy_version(extension: &Extension) -> Value {
    json!({
        "groupVersion": format!("{}/{}", extension.group, extension.version),
        "version": extension.version,
    })
}

fn aggregated_version(extension: &Extension) -> Value {
    let documents = &extension.documents;
    let freshness = if documents.is_current { "Current" } else { "Stale" };
    let mut entry = json!({ "version": extension.version, "freshness": freshness });
    if let Some(resources) = &documents.resources {
        entry["resources"] = resources.clone();
    }
    entry
}

fn add_extensions(
    groups: &mut Vec<Value>,
    table: &Table,
    name: impl Fn(&Value) -> String,
    new_group: impl Fn(&str) -> Value,
    version: impl Fn(&Extension) -> Value,
) {
    for extension in &table.extensions {
        let position =
            groups.iter().position(|group| name(group) == extension.group).unwrap_or_else(|| {
                groups.push(new_group(&extension.group));
                groups.len() - 1
            });
        let Some(group) = groups.get_mut(position) else { continue };
        if !group["versions"].is_array() {
            group["versions"] = json!([]);
        }
        let Some(versions) = group["versions"].as_array_mut() else { continue };
        versions.retain(|entry| entry["version"] != extension.version);
        versions.push(version(extension));
        versions.sort_by_cached_key(|entry| {
            let version = entry["version"].as_str().unwrap_or_default();
            (
                Reverse(table.priority_of(&extension.group, version).1),
                versions::version_sort_key(version),
            )
        });
    }
}

/// Sorts groups by the highest priority of their versions, then by `label(group, version)`.
fn sort_groups(
    groups: &mut [Value],
    table: &Table,
    name: impl Fn(&Value) -> String,
    tie_breaker: impl Fn(&str, &str) -> String,
) {
    groups.sort_by_cached_key(|group| {
        let group_name = name(group);
        let versions = group["versions"].as_array().into_iter().flatten();
        let sort_key = |entry: &Value| {
            let version = entry["version"].as_str().unwrap_or_default();
            (Reverse(table.priority_of(&group_name, version).0), tie_breaker(&group_name, version))
        };
        versions.map(sort_key).min()
    });
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use kontiki_api::{discovery, registry};

    use super::*;
    use crate::aggregation::{Backend, Documents};

    fn extension(
        group: &str,
        version: &str,
        priority: Priority,
        resources: Option<Value>,
    ) -> Extension {
        let documents =
            Documents { is_current: resources.is_some(), resources, ..Documents::default() };
        let group = group.to_owned();
        let version = version.to_owned();
        Extension {
            group,
            version,
            priority,
            backend: Backend::Metrics,
            documents: Arc::new(documents),
        }
    }

    fn names(document: &Value, list: &str, pointer: &str) -> Vec<String> {
        let groups = document[list].as_array().unwrap().iter();
        groups
            .map(|group| {
                group.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
            })
            .collect()
    }

    #[test]
    fn local_groups_keep_their_order() {
        let served = registry::with_custom(&[]);
        let local = discovery::api_group_list(&served);
        let table =
            Table::new(vec![extension("wardle.example.com", "v1alpha1", (2000, 200), None)]);
        let merged = group_list(local.clone(), &table);
        let local = names(&local, "groups", "/name");
        let mut merged = names(&merged, "groups", "/name");
        assert_eq!(merged.pop().unwrap(), "wardle.example.com");
        assert_eq!(merged, local);
    }

    #[test]
    fn equal_priority_groups_sort_by_version_only_in_legacy_discovery() {
        let group = |name: &str, version: &str| {
            json!({
                "name": name,
                "versions": [{ "version": version }],
            })
        };
        let local = json!({ "groups": [group("a.example", "v1beta1"), group("b.example", "v1")] });
        assert_eq!(
            names(&group_list(local, &Table::default()), "groups", "/name"),
            ["b.example", "a.example"]
        );
        let group = |name: &str, version: &str| {
            json!({
                "metadata": { "name": name },
                "versions": [{ "version": version }],
            })
        };
        let local = json!({ "items": [group("a.example", "v1beta1"), group("b.example", "v1")] });
        let table = Table::new(vec![extension("c.example", "v1", (1000, 100), None)]);
        assert_eq!(
            names(&aggregated(local, &table), "items", "/metadata/name"),
            ["a.example", "b.example", "c.example"]
        );
    }

    #[test]
    fn versions_and_groups_are_sorted_by_priority() {
        let resources = json!([{ "resource": "flunders" }]);
        let table = Table::new(vec![
            extension("b.example", "v1alpha1", (2000, 10), Some(resources.clone())),
            extension("b.example", "v1", (900, 10), None),
            extension("a.example", "v1", (2000, 10), None),
            extension("batch", "v9", (100, 99), None),
            extension("first.example", "v1", (19_000, 1), None),
        ]);
        let served = registry::with_custom(&[]);
        let merged = group_list(discovery::api_group_list(&served), &table);
        let found = names(&merged, "groups", "/name");
        assert_eq!(
            (found[0].as_str(), found[1].as_str(), found[2].as_str()),
            ("apiregistration.k8s.io", "first.example", "apps")
        );
        assert_eq!(&found[found.len() - 2..], ["a.example", "b.example"]);
        let batch = group(discovery::api_group(&served, "batch"), "batch", &table).unwrap();
        assert_eq!(
            (&batch["preferredVersion"]["version"], &batch["kind"]),
            (&json!("v9"), &json!("APIGroup"))
        );
        let merged = aggregated(discovery::aggregated_document(&served, false, "v2"), &table);
        let last = merged["items"].as_array().unwrap().last().unwrap();
        assert_eq!(last["versions"][0], json!({ "version": "v1", "freshness": "Stale" }));
        assert_eq!(
            last["versions"][1],
            json!({ "version": "v1alpha1", "freshness": "Current", "resources": resources })
        );
    }
}
