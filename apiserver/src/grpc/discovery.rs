//! `Discover`: the server's version and its aggregated discovery documents, in one response.

use http::{HeaderValue, header};
use kontiki_api::status::Status;
use kontiki_proto::api as pb;
use serde::Deserialize;

use super::{caller::Caller, operation::Operation, status};

const ACCEPT: HeaderValue = HeaderValue::from_static(
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
);

/// `APIGroupDiscoveryList`. Parts of it come from aggregated API servers, so any list may be null.
#[derive(Deserialize)]
struct GroupList {
    items: Option<Vec<Group>>,
}

#[derive(Deserialize)]
struct Group {
    metadata: GroupMetadata,
    versions: Option<Vec<Version>>,
}

#[derive(Deserialize)]
struct GroupMetadata {
    #[serde(default)]
    name: String,
}

#[derive(Deserialize)]
struct Version {
    version: String,
    resources: Option<Vec<Resource>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Resource {
    resource: String,
    response_kind: Option<ResponseKind>,
    scope: String,
    singular_resource: Option<String>,
    verbs: Option<Vec<String>>,
    short_names: Option<Vec<String>>,
    categories: Option<Vec<String>>,
    subresources: Option<Vec<Subresource>>,
}

#[derive(Deserialize)]
struct ResponseKind {
    kind: Option<String>,
}

#[derive(Deserialize)]
struct Subresource {
    subresource: String,
}

pub(super) async fn discover(caller: &Caller) -> Result<pb::Discovery, Status> {
    let version = caller.for_operation(0).fetch(Operation::path("/version")).await?;
    let mut resources = Vec::new();
    for (index, path) in [(1, "/api"), (2, "/apis")] {
        let document = caller
            .for_operation(index)
            .fetch(Operation::path(path).header(header::ACCEPT, ACCEPT))
            .await?;
        let groups: GroupList = serde_json::from_slice(&document).map_err(status::malformed)?;
        for Group { metadata, versions } in groups.items.unwrap_or_default() {
            for Version { version, resources: served } in versions.unwrap_or_default() {
                resources.extend(
                    served
                        .into_iter()
                        .flatten()
                        .map(|resource| resource.into_info(&metadata.name, &version)),
                );
            }
        }
    }
    Ok(pb::Discovery { version: String::from_utf8_lossy(&version).into_owned(), resources })
}

impl Resource {
    fn into_info(self, group: &str, version: &str) -> pb::ResourceInfo {
        pb::ResourceInfo {
            group: group.to_owned(),
            version: version.to_owned(),
            resource: self.resource,
            singular: self.singular_resource.unwrap_or_default(),
            kind: self.response_kind.and_then(|kind| kind.kind).unwrap_or_default(),
            namespaced: self.scope == "Namespaced",
            verbs: self.verbs.unwrap_or_default(),
            short_names: self.short_names.unwrap_or_default(),
            categories: self.categories.unwrap_or_default(),
            subresources: self
                .subresources
                .into_iter()
                .flatten()
                .map(|entry| entry.subresource)
                .collect(),
        }
    }
}
