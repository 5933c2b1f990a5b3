//! Adds aggregated APIs to OpenAPI. v3 has one document per group version, which is fetched from
//! its server; v2 is a single document into which their parts are merged. Pure except for
//! [`document`].

use std::sync::Arc;

use http::{Response, StatusCode};
use kontiki_api::status::Status;
use serde_json::{Map, Value, json};

use super::{Backend, Extension, Table, check};
use crate::{
    documents::tagged,
    outbound, resource_metrics,
    response::Body,
    service::{ApiServer, Call},
};

/// Adds aggregated group versions to the OpenAPI v3 index.
#[must_use]
pub fn merge_v3_index(mut local: Value, table: &Table) -> Value {
    for extension in &table.extensions {
        let url = match &extension.backend {
            Backend::Metrics => Some(format!(
                "/openapi/v3/{}?hash={}",
                extension.path(),
                resource_metrics::api::openapi_hash()
            )),
            Backend::Remote(_) => extension.documents.openapi_v3.clone(),
        };
        if let Some(url) = url {
            local["paths"][extension.path()] = json!({ "serverRelativeURL": url });
        }
    }
    local
}

/// Serves the OpenAPI v3 document of an aggregated group version.
pub async fn serve_v3_document(
    server: &ApiServer,
    call: &Call,
    extension: &Extension,
) -> Result<Response<Body>, Status> {
    let remote = match &extension.backend {
        Backend::Metrics => {
            return Ok(tagged(
                call,
                "application/json",
                resource_metrics::api::openapi_v3().to_string(),
            ));
        }
        Backend::Remote(remote) => remote,
    };
    let unavailable =
        || Status::service_unavailable("the server is currently unable to handle the request");
    if extension.documents.openapi_v3.is_none() {
        return Err(Status::no_such_path());
    }
    let tls = remote.tls.as_ref().map_err(|_| unavailable())?;
    let addresses = outbound::resolve_addresses(&server.storage, &remote.target)
        .await
        .map_err(|_| unavailable())?;
    let address = addresses.first().ok_or_else(unavailable)?;
    let path = format!("/openapi/v3/{}", extension.path());
    let response =
        check::fetch(address, &remote.target, Arc::clone(tls), &path, "application/json").await;
    match response {
        Ok(response) if response.code == StatusCode::OK => {
            Ok(tagged(call, "application/json", response.body))
        }
        _ => Err(unavailable()),
    }
}

/// Merges aggregated APIs into the OpenAPI v2 document. A conflicting definition name gets a
/// numeric suffix.
#[must_use]
pub fn merge_v2(mut local: Value, table: &Table) -> Value {
    for extension in &table.extensions {
        let part = match &extension.backend {
            Backend::Metrics => Some(resource_metrics::api::openapi_v2()),
            Backend::Remote(_) => extension.documents.openapi_v2.as_ref(),
        };
        if let Some(part) = part {
            merge(&mut local, part);
        }
    }
    local
}

fn merge(local: &mut Value, part: &Value) {
    let mut renamed = Map::new();
    let definitions = part["definitions"].as_object().cloned().unwrap_or_default();
    for (name, definition) in &definitions {
        let mut unique_name = name.clone();
        let mut suffix = 1;
        while local["definitions"].get(&unique_name).is_some_and(|existing| existing != definition)
        {
            suffix += 1;
            unique_name = format!("{name}_v{suffix}");
        }
        if unique_name != *name {
            renamed.insert(
                format!("#/definitions/{name}"),
                json!(format!("#/definitions/{unique_name}")),
            );
        }
    }
    let rename = |value: &Value| {
        let mut value = value.clone();
        if !renamed.is_empty() {
            rewrite_references(&mut value, &renamed);
        }
        value
    };
    for (name, definition) in &definitions {
        let unique_name = renamed.get(&format!("#/definitions/{name}")).and_then(Value::as_str);
        let unique_name = unique_name
            .and_then(|unique_name| unique_name.strip_prefix("#/definitions/"))
            .unwrap_or(name);
        insert_if_absent(&mut local["definitions"][unique_name], rename(definition));
    }
    // Parameter names include a content hash, so they do not conflict.
    for (name, parameter) in part["parameters"].as_object().into_iter().flatten() {
        insert_if_absent(&mut local["parameters"][name], rename(parameter));
    }
    for (path, item) in part["paths"].as_object().into_iter().flatten() {
        local["paths"][path] = rename(item);
    }
}

/// Inserts `new` only if `slot` is empty. An existing entry is kept because the references in
/// `new` may have been renamed to point to an aggregated server's types.
fn insert_if_absent(slot: &mut Value, new: Value) {
    if slot.is_null() {
        *slot = new;
    }
}

fn rewrite_references(value: &mut Value, renamed: &Map<String, Value>) {
    match value {
        Value::Object(members) => {
            for (name, member) in members {
                match member.as_str().and_then(|text| renamed.get(text)) {
                    Some(other) if name == "$ref" => *member = other.clone(),
                    _ => rewrite_references(member, renamed),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| rewrite_references(item, renamed)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicting_definition_is_renamed_with_suffix() {
        let reference = |name: &str| json!({ "$ref": format!("#/definitions/{name}") });
        let mut local = json!({
            "paths": { "/a": {} },
            "definitions": { "Meta": { "type": "object" }, "Same": { "x": 1 } },
        });
        let part = json!({
            "paths": { "/apis/g/v1/": { "schema": reference("Flunder") } },
            "definitions": {
                "Flunder": { "metadata": reference("Meta"), "same": reference("Same") },
                "Meta": { "type": "object", "other": true },
                "Same": { "x": 1 },
            },
        });
        merge(&mut local, &part);
        assert_eq!(local["definitions"]["Meta"], json!({ "type": "object" }));
        assert_eq!(local["definitions"]["Meta_v2"]["other"], true);
        assert_eq!(
            local["definitions"]["Flunder"],
            json!({ "metadata": reference("Meta_v2"), "same": reference("Same") })
        );
        assert_eq!(local["paths"]["/apis/g/v1/"]["schema"], reference("Flunder"));
    }

    #[test]
    fn merge_adds_parameters_and_keeps_existing_definitions() {
        let pod = json!({ "spec": { "$ref": "#/definitions/Spec" } });
        let mut local = json!({ "paths": {}, "definitions": { "Pod": pod, "Spec": { "x": 1 } } });
        let parameters = json!({ "pretty-1": { "name": "pretty", "in": "query" } });
        merge(
            &mut local,
            &json!({ "parameters": parameters, "definitions": { "Pod": pod, "Spec": { "x": 2 } } }),
        );
        assert_eq!((&local["definitions"]["Pod"], &local["parameters"]), (&pod, &parameters));
    }
}
