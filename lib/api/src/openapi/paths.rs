//! OpenAPI paths and their operations.

use serde_json::{Map, Value, json};

use super::schemas::{
    OpenApiVersion, group_version_kind, list_type_name, meta_type_name, type_name,
};
use crate::registry::{Resource, Subresource};

/// Supported patch media types. kubectl uses strategic merge patch wherever it is advertised.
const PATCH_MEDIA_TYPES: [&str; 4] = [
    "application/json-patch+json",
    "application/merge-patch+json",
    STRATEGIC,
    "application/apply-patch+yaml",
];
/// Not supported for custom resources, whose lists have no patch merge keys.
const STRATEGIC: &str = "application/strategic-merge-patch+json";

/// A query parameter's name, type and description.
type Parameter = (&'static str, &'static str, &'static str);

const WRITE: &[Parameter] = &[
    ("dryRun", "string", "All: process the request fully but do not persist it."),
    ("fieldManager", "string", "Name of the actor that makes the change; at most 128 characters."),
    (
        "fieldValidation",
        "string",
        "How to handle unknown and duplicate fields: Strict rejects the request, Warn drops them \
         with a warning, Ignore drops them silently.",
    ),
];
const FORCE: &[Parameter] =
    &[("force", "boolean", "Take ownership of conflicting fields; only for server-side apply.")];
const DELETE: &[Parameter] = &[
    ("dryRun", "string", "All: process the request fully but do not delete anything."),
    (
        "gracePeriodSeconds",
        "integer",
        "Seconds before the object is deleted; 0 deletes it immediately.",
    ),
    (
        "ignoreStoreReadErrorWithClusterBreakingPotential",
        "boolean",
        "Delete an object whose stored data cannot be read. The resources that it represents may \
         never be cleaned up.",
    ),
    (
        "orphanDependents",
        "boolean",
        "Whether to orphan dependents. Superseded by propagationPolicy.",
    ),
    (
        "propagationPolicy",
        "string",
        "What happens to dependents: Orphan, Background or Foreground.",
    ),
];
const SELECT: &[Parameter] = &[
    ("continue", "string", "Token from a previous paginated list, to fetch the next page."),
    ("fieldSelector", "string", "Only objects with these field values."),
    ("labelSelector", "string", "Only objects with these labels."),
    ("limit", "integer", "Maximum number of objects in a page."),
    (
        "resourceVersion",
        "string",
        "Resource version to serve the list from or to start the watch from.",
    ),
    (
        "resourceVersionMatch",
        "string",
        "How resourceVersion is interpreted: Exact or NotOlderThan.",
    ),
    (
        "sendInitialEvents",
        "boolean",
        "Whether a watch begins with events for the existing objects.",
    ),
    ("timeoutSeconds", "integer", "Timeout of the request in seconds."),
];
const WATCH: &[Parameter] = &[
    ("allowWatchBookmarks", "boolean", "Whether a watch may send bookmarks."),
    ("watch", "boolean", "Send changes as they happen instead of a list."),
];
const LOG: &[Parameter] = &[
    ("container", "string", "Container whose log to read; required if there are several."),
    ("follow", "boolean", "Keep streaming the log as it is written."),
    ("limitBytes", "integer", "Maximum number of bytes to return."),
    ("previous", "boolean", "Return the log of the previous container instance."),
    ("sinceSeconds", "integer", "Return only the lines from this many seconds back."),
    ("tailLines", "integer", "Number of lines to return from the end of the log."),
    ("timestamps", "boolean", "Prefix each line with its timestamp."),
];
const COMMAND: &[Parameter] =
    &[("command", "string", "Command and arguments; repeat the parameter for each.")];
const STREAMS: &[Parameter] = &[
    ("container", "string", "Container to run in; required if there are several."),
    ("stderr", "boolean", "Send what the command writes to standard error."),
    ("stdin", "boolean", "Pass standard input to the command."),
    ("stdout", "boolean", "Send what the command writes to standard output."),
    ("tty", "boolean", "Allocate a TTY for the command."),
];
const PORTS: &[Parameter] =
    &[("ports", "integer", "Pod ports to forward; repeat the parameter for each.")];
const PATH: &[Parameter] = &[("path", "string", "URL path to request on the proxy target.")];

/// The verbs available at a collection path.
const COLLECTION_VERBS: &[&str] = &["list", "create", "deletecollection"];
const OBJECT_VERBS: &[&str] = &["get", "update", "patch", "delete"];
const SUBRESOURCE_VERBS: &[&str] = &["get", "create", "update", "patch"];
/// A proxy forwards every HTTP method. Methods without a Kubernetes verb are listed by their HTTP
/// name.
const PROXY_VERBS: &[&str] = &["get", "create", "update", "patch", "delete", "head", "options"];

/// Builds the `paths` object for these resources.
pub(super) fn build(
    resources: &[&Resource],
    openapi_version: OpenApiVersion,
) -> Map<String, Value> {
    let mut paths = Map::new();
    for resource in resources {
        let namespace = if resource.key.namespaced { "{namespace}" } else { "" };
        let collection = Endpoint {
            resource,
            subresource: None,
            openapi_version,
            all_namespaces: false,
            with_path: false,
        };
        add_path(&mut paths, resource.key.path(namespace, ""), &collection, COLLECTION_VERBS);
        if resource.key.namespaced && resource.is_stored() {
            let all_namespaces = Endpoint { all_namespaces: true, ..collection };
            add_path(&mut paths, resource.key.path("", ""), &all_namespaces, &["list"]);
        }
        let object = resource.key.path(namespace, "{name}");
        for subresource in resource.subresources {
            let endpoint = Endpoint { subresource: Some(subresource), ..collection };
            let path = format!("{object}/{}", subresource.name);
            if subresource.name == "proxy" {
                add_path(
                    &mut paths,
                    format!("{path}/{{path}}"),
                    &Endpoint { with_path: true, ..endpoint },
                    PROXY_VERBS,
                );
                add_path(&mut paths, path, &endpoint, PROXY_VERBS);
            } else {
                add_path(&mut paths, path, &endpoint, SUBRESOURCE_VERBS);
            }
        }
        add_path(&mut paths, object, &collection, OBJECT_VERBS);
    }
    paths
}

#[derive(Clone, Copy)]
struct Endpoint<'a> {
    resource: &'a Resource,
    subresource: Option<&'a Subresource>,
    openapi_version: OpenApiVersion,
    all_namespaces: bool,
    /// Whether this is the `proxy/{path}` variant.
    with_path: bool,
}

fn add_path(paths: &mut Map<String, Value>, path: String, endpoint: &Endpoint<'_>, verbs: &[&str]) {
    let served =
        endpoint.subresource.map_or(endpoint.resource.verbs, |subresource| subresource.verbs);
    let mut item = Map::new();
    for verb in
        verbs.iter().filter(|verb| served.contains(verb) || matches!(**verb, "head" | "options"))
    {
        item.insert(method(verb).to_owned(), operation(endpoint, verb));
    }
    if item.is_empty() {
        return;
    }
    let in_path = ["name", "namespace", "path"]
        .into_iter()
        .filter(|name| path.contains(&format!("{{{name}}}")));
    let parameters: Vec<Value> = in_path
        .map(|name| {
            let description = match name {
                "name" => "Name of the object.",
                "namespace" => "Namespace of the object.",
                _ => "Remainder of the URL path, passed to the proxy target.",
            };
            let mut parameter =
                typed_parameter(endpoint.openapi_version, name, "string", description, "path");
            parameter["required"] = true.into();
            parameter
        })
        .collect();
    let pretty = typed_parameter(
        endpoint.openapi_version,
        "pretty",
        "string",
        "If true, the response is pretty-printed.",
        "query",
    );
    let parameters: Vec<Value> =
        parameters.into_iter().chain((!endpoint.is_connection()).then_some(pretty)).collect();
    if !parameters.is_empty() {
        item.insert("parameters".to_owned(), parameters.into());
    }
    paths.insert(path, Value::Object(item));
}

/// HTTP method of a verb.
fn method(verb: &str) -> &str {
    match verb {
        "create" => "post",
        "update" => "put",
        "deletecollection" => "delete",
        "patch" | "delete" | "head" | "options" => verb,
        _ => "get",
    }
}

fn typed_parameter(
    openapi_version: OpenApiVersion,
    name: &str,
    type_: &str,
    description: &str,
    location: &str,
) -> Value {
    let type_ = json!({ "type": type_, "uniqueItems": true });
    let mut parameter = json!({ "name": name, "in": location, "description": description });
    match (openapi_version, type_) {
        (OpenApiVersion::V2, Value::Object(type_)) => {
            parameter.as_object_mut().into_iter().for_each(|map| map.extend(type_.clone()));
        }
        (_, type_) => parameter["schema"] = type_,
    }
    parameter
}

impl Endpoint<'_> {
    /// Name of the request and response type.
    fn type_name(&self) -> Option<String> {
        match self.subresource {
            Some(subresource)
                if subresource.kind != self.resource.key.kind
                    || self.resource.strategy.custom().is_none() =>
            {
                subresource.type_(&self.resource.key).map(|type_| type_.name.to_owned())
            }
            _ => type_name(self.resource),
        }
    }

    /// Whether this is a connect subresource, such as exec, attach or proxy.
    fn is_connection(&self) -> bool {
        self.subresource.is_some_and(|subresource| subresource.kind.ends_with("Options"))
    }

    fn is_log(&self) -> bool {
        self.subresource.is_some_and(|subresource| subresource.name == "log")
    }

    fn parameters(&self, verb: &str) -> Vec<Value> {
        let groups: &[&[Parameter]] = match verb {
            _ if self.is_connection() => match self.subresource.map(|subresource| subresource.name)
            {
                Some("exec") => &[COMMAND, STREAMS],
                Some("attach") => &[STREAMS],
                Some("portforward") => &[PORTS],
                _ => &[PATH],
            },
            _ if self.is_log() => &[LOG],
            "create" | "update" => &[WRITE],
            "patch" => &[WRITE, FORCE],
            "delete" => &[DELETE],
            "deletecollection" => &[DELETE, SELECT],
            "list" => &[SELECT, WATCH],
            _ => &[],
        };
        let parameters = groups.iter().flat_map(|group| group.iter());
        parameters
            .map(|(name, type_, text)| {
                typed_parameter(self.openapi_version, name, type_, text, "query")
            })
            .collect()
    }

    /// An ID such as `patchAppsV1NamespacedDeploymentStatus`, from which generated clients derive
    /// their method names.
    fn operation_id(&self, verb: &str) -> String {
        let key = self.resource.key;
        let group = capitalize(&camel_case_group(key.group));
        let version = capitalize(key.version);
        let namespaced = if key.namespaced && !self.all_namespaces { "Namespaced" } else { "" };
        let namespaces_suffix = if self.all_namespaces { "ForAllNamespaces" } else { "" };
        let subresource =
            self.subresource.map(|subresource| capitalize(subresource.name)).unwrap_or_default();
        let (action, infix) = match verb {
            _ if self.is_connection() => ("connect", capitalize(method(verb))),
            "get" => ("read", String::new()),
            "update" => ("replace", String::new()),
            "deletecollection" => ("delete", "Collection".to_owned()),
            other => (other, String::new()),
        };
        let path_suffix = if self.with_path { "WithPath" } else { "" };
        format!(
            "{action}{group}{version}{infix}{namespaced}{}{subresource}{path_suffix}{namespaces_suffix}",
            key.kind
        )
    }
}

/// Converts a group name to camel case, such as `rbacAuthorization`.
fn camel_case_group(group: &str) -> String {
    let mut labels = group.strip_suffix(".k8s.io").unwrap_or(group).split('.');
    let first = labels.next().filter(|label| !label.is_empty()).unwrap_or("core");
    labels.fold(first.to_owned(), |name, label| name + &capitalize(label))
}

fn capitalize(label: &str) -> String {
    let mut characters = label.chars();
    characters
        .next()
        .map(|first| first.to_ascii_uppercase().to_string() + characters.as_str())
        .unwrap_or_default()
}

fn operation(endpoint: &Endpoint<'_>, verb: &str) -> Value {
    let key = endpoint.resource.key;
    let action = match verb {
        _ if endpoint.is_connection() => "connect",
        "create" => "post",
        "update" => "put",
        other => other,
    };
    let (group_version, kind) = match endpoint.subresource {
        Some(subresource) => {
            (subresource.group_version.unwrap_or((key.group, key.version)), subresource.kind)
        }
        None => ((key.group, key.version), key.kind),
    };
    let tag = format!("{}_{}", camel_case_group(key.group), key.version);
    let mut operation = json!({
        "operationId": endpoint.operation_id(verb),
        "tags": [tag],
        "x-kubernetes-action": action,
        "x-kubernetes-group-version-kind": group_version_kind(group_version, kind),
    });
    let mut parameters = endpoint.parameters(verb);
    let body = request_body_schema(endpoint, verb);
    let is_custom = endpoint.resource.strategy.custom().is_some();
    let patches = PATCH_MEDIA_TYPES.into_iter().filter(|media| !(is_custom && *media == STRATEGIC));
    let media: Vec<&str> = if verb == "patch" { patches.collect() } else { vec!["*/*"] };
    match (endpoint.openapi_version, body) {
        (_, None) => {}
        (OpenApiVersion::V2, Some(schema)) => {
            parameters.push(json!({
                "name": "body",
                "in": "body",
                "required": !verb.starts_with("delete"),
                "schema": schema,
            }));
            operation["consumes"] = json!(media);
        }
        (OpenApiVersion::V3, Some(schema)) => {
            let content: Map<_, _> = media
                .into_iter()
                .map(|media| (media.to_owned(), json!({ "schema": schema })))
                .collect();
            operation["requestBody"] = json!({ "content": content });
            if !verb.starts_with("delete") {
                operation["requestBody"]["required"] = true.into();
            }
        }
    }
    if !parameters.is_empty() {
        operation["parameters"] = parameters.into();
    }
    operation["responses"] = responses(endpoint, verb);
    if endpoint.openapi_version == OpenApiVersion::V2 {
        operation["produces"] = json!(response_media(endpoint, verb));
    }
    operation
}

/// Schema of a request's body.
fn request_body_schema(endpoint: &Endpoint<'_>, verb: &str) -> Option<Value> {
    match verb {
        _ if endpoint.is_connection() => None,
        "create" | "update" => {
            endpoint.type_name().map(|name| endpoint.openapi_version.reference(&name))
        }
        "patch" => Some(endpoint.openapi_version.reference(&meta_type_name("Patch"))),
        "delete" | "deletecollection" => {
            Some(endpoint.openapi_version.reference(&meta_type_name("DeleteOptions")))
        }
        _ => None,
    }
}

fn response_media(endpoint: &Endpoint<'_>, verb: &str) -> &'static [&'static str] {
    match verb {
        _ if endpoint.is_connection() => &["*/*"],
        _ if endpoint.is_log() => &["text/plain"],
        _ if endpoint.resource.strategy.custom().is_some() => {
            &["application/json", "application/yaml"]
        }
        "list" if endpoint.resource.is_stored() => &[
            "application/json",
            "application/json;stream=watch",
            "application/vnd.kubernetes.protobuf",
            "application/vnd.kubernetes.protobuf;stream=watch",
            "application/yaml",
        ],
        _ => &["application/json", "application/vnd.kubernetes.protobuf", "application/yaml"],
    }
}

fn responses(endpoint: &Endpoint<'_>, verb: &str) -> Value {
    let schema = match verb {
        _ if endpoint.is_connection() || endpoint.is_log() => json!({ "type": "string" }),
        "list" => endpoint.openapi_version.reference(&list_type_name(endpoint.resource)),
        "delete" | "deletecollection" => {
            endpoint.openapi_version.reference(&meta_type_name("Status"))
        }
        _ => endpoint.type_name().map_or_else(
            || json!({ "type": "object" }),
            |name| endpoint.openapi_version.reference(&name),
        ),
    };
    let codes: &[(&str, &str)] = match verb {
        _ if endpoint.is_connection() => &[("200", "OK")],
        "create" => &[("200", "OK"), ("201", "Created"), ("202", "Accepted")],
        "update" | "patch" => &[("200", "OK"), ("201", "Created")],
        "delete" => &[("200", "OK"), ("202", "Accepted")],
        _ => &[("200", "OK")],
    };
    let mut responses: Map<String, Value> = codes
        .iter()
        .map(|(code, text)| {
            let response = match endpoint.openapi_version {
                OpenApiVersion::V2 => json!({ "description": text, "schema": schema }),
                OpenApiVersion::V3 => {
                    let media = response_media(endpoint, verb).iter();
                    let content: Map<_, _> = media
                        .map(|media| ((*media).to_owned(), json!({ "schema": schema })))
                        .collect();
                    json!({ "description": text, "content": content })
                }
            };
            ((*code).to_owned(), response)
        })
        .collect();
    responses.insert("401".to_owned(), json!({ "description": "Unauthorized" }));
    Value::Object(responses)
}
