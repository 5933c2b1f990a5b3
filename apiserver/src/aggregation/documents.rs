//! Fetches an aggregated API server's documents for a group version and converts them to the form
//! that this server merges.

use std::sync::Arc;

use bytes::Bytes;
use rustls::ClientConfig;
use serde_json::{Map, Value, json};

use super::{Documents, check};
use crate::outbound::Target;

/// `Accept` header for aggregated discovery.
const ACCEPT_AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;\
                                 as=APIGroupDiscoveryList,application/json;g=apidiscovery.k8s.io;\
                                 v=v2beta1;as=APIGroupDiscoveryList";

/// Fetches a group version's documents from a reachable address. `list` is its APIResourceList.
pub async fn fetch_all(
    address: &str,
    target: &Target,
    tls: &Arc<ClientConfig>,
    (group, version): (&str, &str),
    list: &Bytes,
    previous: &Documents,
) -> Documents {
    let get = async |path: &str, accept: &str| {
        let response = check::fetch(address, target, Arc::clone(tls), path, accept).await.ok()?;
        (response.code == 200).then_some(response)
    };
    let (aggregated, v3, v2) = tokio::join!(
        get("/apis", ACCEPT_AGGREGATED),
        get("/openapi/v3", "application/json"),
        get("/openapi/v2", "application/json"),
    );
    let parse = |body: &Bytes| serde_json::from_slice::<Value>(body).ok();
    let is_aggregated = |response: &crate::outbound::BufferedResponse| {
        let media_type =
            response.headers.get(http::header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
        media_type.is_some_and(|media_type| media_type.contains("as=APIGroupDiscoveryList"))
    };
    let aggregated = aggregated.filter(is_aggregated).and_then(|response| parse(&response.body));
    let resources = aggregated
        .and_then(|document| resources_from_aggregated(&document, group, version))
        .or_else(|| parse(list).map(|document| resources_from_legacy(&document)));
    let path = format!("apis/{group}/{version}");
    Documents {
        is_current: resources.is_some(),
        resources: resources.or_else(|| previous.resources.clone()),
        openapi_v2: v2
            .and_then(|response| parse(&response.body))
            .map(|document| extract_openapi_v2(&document, &path)),
        openapi_v3: v3.and_then(|response| parse(&response.body)).and_then(|index| {
            index["paths"][&path]["serverRelativeURL"].as_str().map(str::to_owned)
        }),
    }
}

/// The resources of a group version in an aggregated document.
fn resources_from_aggregated(document: &Value, group: &str, version: &str) -> Option<Value> {
    let groups = document["items"].as_array()?;
    let entry = groups.iter().find(|candidate| candidate["metadata"]["name"] == group)?;
    let entry =
        entry["versions"].as_array()?.iter().find(|candidate| candidate["version"] == version)?;
    let mut resources = entry["resources"].as_array().cloned().unwrap_or_default();
    resources.retain(Value::is_object);
    for resource in &mut resources {
        default_response_kind(resource);
        resource["subresources"]
            .as_array_mut()
            .into_iter()
            .flatten()
            .for_each(default_response_kind);
        if resource["subresources"].is_null() {
            resource.as_object_mut().map(|members| members.remove("subresources"));
        }
    }
    Some(Value::Array(resources))
}

/// Fills in an empty `responseKind`; some clients fail if it is missing.
fn default_response_kind(entry: &mut Value) {
    if entry.is_object() && !entry["responseKind"].is_object() {
        entry["responseKind"] = json!({ "group": "", "version": "", "kind": "" });
    }
}

/// Converts an APIResourceList to the aggregated form, nesting subresources under their resource.
fn resources_from_legacy(document: &Value) -> Value {
    let mut resources: Vec<Value> = Vec::new();
    let entries = document["resources"].as_array().into_iter().flatten();
    for entry in entries {
        let name = entry["name"].as_str().unwrap_or_default();
        let kind = json!({
            "group": entry["group"].as_str().unwrap_or_default(),
            "version": entry["version"].as_str().unwrap_or_default(),
            "kind": entry["kind"],
        });
        let verbs = entry["verbs"].clone();
        let scope = if entry["namespaced"] == true { "Namespaced" } else { "Cluster" };
        let Some((resource, subresource)) = name.split_once('/') else {
            let mut converted = json!({
                "resource": name,
                "responseKind": kind,
                "scope": scope,
                "singularResource": entry["singularName"],
                "verbs": verbs,
            });
            for field in ["shortNames", "categories"] {
                if entry[field].is_array() {
                    converted[field] = entry[field].clone();
                }
            }
            resources.push(converted);
            continue;
        };
        let subresource =
            json!({ "subresource": subresource, "responseKind": kind, "verbs": verbs });
        let parent = resources.iter_mut().find(|candidate| candidate["resource"] == resource);
        match parent.map(|candidate| &mut candidate["subresources"]) {
            Some(Value::Array(subresources)) => subresources.push(subresource),
            Some(none) => *none = json!([subresource]),
            // A subresource whose parent is not listed.
            None => resources.push(
                json!({ "resource": resource, "scope": scope, "subresources": [subresource] }),
            ),
        }
    }
    Value::Array(resources)
}

/// Extracts a group version's part of OpenAPI v2: its paths, the shared parameters, and the
/// definitions they reference.
fn extract_openapi_v2(document: &Value, path: &str) -> Value {
    let prefix = format!("/{path}/");
    let paths = document["paths"].as_object().into_iter().flatten();
    let matching_paths: Map<String, Value> = paths
        .filter(|(key, _)| key.starts_with(&prefix) || format!("{key}/") == prefix)
        .map(|(key, item)| (key.clone(), item.clone()))
        .collect();
    let mut definitions = Map::new();
    let mut pending = Vec::new();
    collect_references(&Value::Object(matching_paths.clone()), &mut pending);
    collect_references(&document["parameters"], &mut pending);
    while let Some(name) = pending.pop() {
        if let Some(definition) =
            document["definitions"].get(&name).filter(|_| !definitions.contains_key(&name))
        {
            collect_references(definition, &mut pending);
            definitions.insert(name, definition.clone());
        }
    }
    json!({
        "paths": matching_paths,
        "parameters": document["parameters"],
        "definitions": definitions,
    })
}

/// Collects the names of the definitions that a value references with `$ref`.
pub fn collect_references(value: &Value, names: &mut Vec<String>) {
    match value {
        Value::Object(members) => {
            for (name, member) in members {
                match member.as_str().and_then(|text| text.strip_prefix("#/definitions/")) {
                    Some(target) if name == "$ref" => names.push(target.to_owned()),
                    _ => collect_references(member, names),
                }
            }
        }
        Value::Array(items) => items.iter().for_each(|item| collect_references(item, names)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn legacy_and_aggregated_discovery_yield_same_resources() {
        let legacy = json!({
            "resources": [
                {
                    "name": "flunders",
                    "singularName": "flunder",
                    "namespaced": true,
                    "kind": "Flunder",
                    "verbs": ["get"],
                    "shortNames": ["fl"],
                },
                {
                    "name": "flunders/status",
                    "singularName": "",
                    "namespaced": true,
                    "kind": "Flunder",
                    "verbs": ["patch"],
                },
            ],
        });
        let kind = json!({ "group": "", "version": "", "kind": "Flunder" });
        let expected = json!([{
            "resource": "flunders",
            "responseKind": kind,
            "scope": "Namespaced",
            "singularResource": "flunder",
            "verbs": ["get"],
            "shortNames": ["fl"],
            "subresources": [{ "subresource": "status", "responseKind": kind, "verbs": ["patch"] }],
        }]);
        assert_eq!(resources_from_legacy(&legacy), expected);
        let aggregated = json!({
            "items": [{
                "metadata": { "name": "g" },
                "versions": [{ "version": "v1", "resources": expected }],
            }],
        });
        assert_eq!(resources_from_aggregated(&aggregated, "g", "v1"), Some(expected));
        assert_eq!(resources_from_aggregated(&aggregated, "g", "v2"), None);
        let broken = json!({
            "items": [{
                "metadata": { "name": "g" },
                "versions": [{ "version": "v1", "resources": ["x", [], null] }],
            }],
        });
        assert_eq!(
            resources_from_aggregated(&broken, "g", "v1"),
            Some(json!([])),
            "malformed resource entries are dropped"
        );
    }

    #[test]
    fn openapi_part_includes_transitively_referenced_definitions() {
        let document = json!({
            "paths": {
                "/apis/g/v1/": { "get": { "schema": { "$ref": "#/definitions/A" } } },
                "/apis/other/v1/": { "get": { "schema": { "$ref": "#/definitions/C" } } },
            },
            "definitions": {
                "A": { "items": [{ "$ref": "#/definitions/B" }] },
                "B": { "a": { "$ref": "#/definitions/A" } },
                "C": {},
            },
        });
        let part = extract_openapi_v2(&document, "apis/g/v1");
        assert_eq!(part["paths"].as_object().unwrap().len(), 1);
        assert_eq!(part["definitions"].as_object().unwrap().keys().collect::<Vec<_>>(), ["A", "B"]);
    }

    #[test]
    fn openapi_part_includes_shared_parameters() {
        let document = json!({
            "paths": {
                "/apis/g/v1/a": { "patch": { "parameters": [{ "$ref": "#/parameters/body-1" }] } },
            },
            "parameters": {
                "body-1": { "in": "body", "schema": { "$ref": "#/definitions/Patch" } },
            },
            "definitions": { "Patch": { "type": "object" } },
        });
        assert_eq!(extract_openapi_v2(&document, "apis/g/v1"), document);
    }
}
