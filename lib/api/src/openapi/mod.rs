//! OpenAPI documents, which kubectl reads to explain fields, to discover server capabilities and to
//! determine how lists merge.
//!
//! They are generated on request from the registry and the schema table. OpenAPI v3 has one
//! document for each group version, and v2 has a single document. Field descriptions are written
//! for Kontiki, not copied from Kubernetes.
//!
//! <https://kubernetes.io/docs/concepts/overview/kubernetes-api/#openapi-interface-definition>

mod custom;
mod describe;
mod paths;
pub mod protobuf;
mod schemas;
#[cfg(test)]
mod tests;

use serde_json::{Map, Value, json};

use crate::registry::{self, Resource};
use schemas::OpenApiVersion;

/// The Kubernetes version in `info.version`.
const VERSION: &str = "v1.36.2";

/// `/openapi/v3`: the index of documents, each given as `(group, version, hash)`. The URL includes
/// the content hash.
#[must_use]
pub fn index<'a>(documents: impl IntoIterator<Item = (&'a str, &'a str, &'a str)>) -> Value {
    let entry = |(group, version, hash): (&str, &str, &str)| {
        let path = document_path(group, version);
        let url = format!("/openapi/v3/{path}?hash={hash}");
        (path, json!({ "serverRelativeURL": url }))
    };
    json!({ "paths": documents.into_iter().map(entry).collect::<Map<_, _>>() })
}

/// `/openapi/v3/api/VERSION` and `/openapi/v3/apis/GROUP/VERSION`. Returns `None` if the group
/// version is not served.
#[must_use]
pub fn document(custom: &[&'static Resource], group: &str, version: &str) -> Option<Value> {
    let mut served: Vec<&Resource> = registry::with_custom(custom);
    served.retain(|resource| resource.key.group == group && resource.key.version == version);
    if served.is_empty() {
        return None;
    }
    Some(json!({
        "openapi": "3.0.0",
        "info": { "title": "Kubernetes", "version": VERSION },
        "paths": paths::build(&served, OpenApiVersion::V3),
        "components": {
            "schemas": schemas::build(&served, OpenApiVersion::V3),
            "securitySchemes": {
                "BearerToken": {
                    "type": "apiKey",
                    "name": "authorization",
                    "in": "header",
                    "description": "Bearer token.",
                },
            },
        },
    }))
}

/// `/openapi/v2`: all served resources in one Swagger 2.0 document.
#[must_use]
pub fn document_v2(custom: &[&'static Resource]) -> Value {
    let served: Vec<&Resource> = registry::with_custom(custom);
    json!({
        "swagger": "2.0",
        "info": { "title": "Kubernetes", "version": VERSION },
        "paths": paths::build(&served, OpenApiVersion::V2),
        "definitions": schemas::build(&served, OpenApiVersion::V2),
        "securityDefinitions": {
            "BearerToken": {
                "type": "apiKey",
                "name": "authorization",
                "in": "header",
                "description": "Bearer token.",
            },
        },
        "security": [{ "BearerToken": [] }],
    })
}

fn document_path(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}
