//! OpenAPI paths and their operations.

use serde_json::{Map, Value, json};

use super::schemas::{Style, group_version_kind, list_type_name, meta_type_name, type_name};
use crate::registry::{Resource, Subresource};

/// Supported patch media types. kubectl uses strategic merge patch wherever it is advertised.
const PATCHES: [&str; 4] = [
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
const AT_COLLECTION: &[&str] = &["list", "create", "deletecollection"];
const AT_OBJECT: &[&str] = &["get", "update", "patch", "delete"];
const AT_PART: &[&str] = &["get", "create", "update", "patch"];
/// A proxy forwards every HTTP method. Methods without a Kubernetes verb are listed by their HTTP
/// name.
const AT_PROXY: &[&str] = &["get", "create", "update", "patch", "delete", "head", "options"];

/// Builds the `paths` object for these resources.
pub(super) fn of(resources: &[&Resource], style: Style) -> Map<String, Value> {
    let mut paths = Map::new();
    for resource in resources {
        let namespace = if resource.key.namespaced { "{namespace}" } else { "" };
        let collection =
            Endpoint { resource, part: None, style, all_namespaces: false, with_path: false };
        add(&mut paths, resource.key.path(namespace, ""), &collection, AT_COLLECTION);
        if resource.key.namespaced && resource.is_stored() {
            let everywhere = Endpoint { all_namespaces: true, ..collection };
            add(&mut paths, resource.key.path("", ""), &everywhere, &["list"]);
        }
        let object = resource.key.path(namespace, "{name}");
        for part in resource.subresources {
            let place = Endpoint { part: Some(part), ..collection };
            let path = format!("{object}/{}", part.name);
            if part.name == "proxy" {
                add(
                    &mut paths,
                    format!("{path}/{{path}}"),
                    &Endpoint { with_path: true, ..place },
                    AT_PROXY,
                );
                add(&mut paths, path, &place, AT_PROXY);
            } else {
                add(&mut paths, path, &place, AT_PART);
            }
        }
        add(&mut paths, object, &collection, AT_OBJECT);
    }
    paths
}

#[derive(Clone, Copy)]
struct Endpoint<'a> {
    resource: &'a Resource,
    part: Option<&'a Subresource>,
    style: Style,
    all_namespaces: bool,
    /// Whether this is the `proxy/{path}` variant.
    with_path: bool,
}

fn add(paths: &mut Map<String, Value>, path: String, place: &Endpoint<'_>, verbs: &[&str]) {
    let served = place.part.map_or(place.resource.verbs, |part| part.verbs);
    let mut item = Map::new();
    for verb in
        verbs.iter().filter(|verb| served.contains(verb) || matches!(**verb, "head" | "options"))
    {
        item.insert(method(verb).to_owned(), operation(place, verb));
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
            let mut parameter = typed(place.style, name, "string", description, "path");
            parameter["required"] = true.into();
            parameter
        })
        .collect();
    let pretty =
        typed(place.style, "pretty", "string", "If true, the response is pretty-printed.", "query");
    let parameters: Vec<Value> =
        parameters.into_iter().chain((!place.is_connection()).then_some(pretty)).collect();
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

fn typed(style: Style, name: &str, type_: &str, description: &str, place: &str) -> Value {
    let type_ = json!({ "type": type_, "uniqueItems": true });
    let mut parameter = json!({ "name": name, "in": place, "description": description });
    match (style, type_) {
        (Style::V2, Value::Object(type_)) => {
            parameter.as_object_mut().into_iter().for_each(|map| map.extend(type_.clone()))
        }
        (_, type_) => parameter["schema"] = type_,
    }
    parameter
}

impl Endpoint<'_> {
    /// Name of the request and response type.
    fn type_name(&self) -> Option<String> {
        match self.part {
            Some(part)
                if part.kind != self.resource.key.kind
                    || self.resource.strategy.custom().is_none() =>
            {
                part.type_(&self.resource.key).map(|type_| type_.name.to_owned())
            }
            _ => type_name(self.resource),
        }
    }

    /// Whether this is a connect subresource, such as exec, attach or proxy.
    fn is_connection(&self) -> bool {
        self.part.is_some_and(|part| part.kind.ends_with("Options"))
    }

    fn is_log(&self) -> bool {
        self.part.is_some_and(|part| part.name == "log")
    }

    fn parameters(&self, verb: &str) -> Vec<Value> {
        let groups: &[&[Parameter]] = match verb {
            _ if self.is_connection() => match self.part.map(|part| part.name) {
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
        let all = groups.iter().flat_map(|group| group.iter());
        all.map(|(name, type_, text)| typed(self.style, name, type_, text, "query")).collect()
    }

    /// An ID such as `patchAppsV1NamespacedDeploymentStatus`, from which generated clients derive
    /// their method names.
    fn operation_id(&self, verb: &str) -> String {
        let key = self.resource.key;
        let group = capital(&camel_case_group(key.group));
        let version = capital(key.version);
        let namespaced = if key.namespaced && !self.all_namespaces { "Namespaced" } else { "" };
        let everywhere = if self.all_namespaces { "ForAllNamespaces" } else { "" };
        let part = self.part.map(|part| capital(part.name)).unwrap_or_default();
        let (action, before) = match verb {
            _ if self.is_connection() => ("connect", capital(method(verb))),
            "get" => ("read", String::new()),
            "update" => ("replace", String::new()),
            "deletecollection" => ("delete", "Collection".to_owned()),
            other => (other, String::new()),
        };
        let behind = if self.with_path { "WithPath" } else { "" };
        format!(
            "{action}{group}{version}{before}{namespaced}{}{part}{behind}{everywhere}",
            key.kind
        )
    }
}

/// Converts a group name to camel case, such as `rbacAuthorization`.
fn camel_case_group(group: &str) -> String {
    let mut words = group.strip_suffix(".k8s.io").unwrap_or(group).split('.');
    let first = words.next().filter(|word| !word.is_empty()).unwrap_or("core");
    words.fold(first.to_owned(), |name, word| name + &capital(word))
}

fn capital(word: &str) -> String {
    let mut letters = word.chars();
    letters
        .next()
        .map(|first| first.to_ascii_uppercase().to_string() + letters.as_str())
        .unwrap_or_default()
}

fn operation(place: &Endpoint<'_>, verb: &str) -> Value {
    let key = place.resource.key;
    let action = match verb {
        _ if place.is_connection() => "connect",
        "create" => "post",
        "update" => "put",
        other => other,
    };
    let (group_version, kind) = match place.part {
        Some(part) => (part.group_version.unwrap_or((key.group, key.version)), part.kind),
        None => ((key.group, key.version), key.kind),
    };
    let tag = format!("{}_{}", camel_case_group(key.group), key.version);
    let mut operation = json!({
        "operationId": place.operation_id(verb),
        "tags": [tag],
        "x-kubernetes-action": action,
        "x-kubernetes-group-version-kind": group_version_kind(group_version, kind),
    });
    let mut parameters = place.parameters(verb);
    let body = body_of(place, verb);
    let is_custom = place.resource.strategy.custom().is_some();
    let patches = PATCHES.into_iter().filter(|media| !(is_custom && *media == STRATEGIC));
    let media: Vec<&str> = if verb == "patch" { patches.collect() } else { vec!["*/*"] };
    match (place.style, body) {
        (_, None) => {}
        (Style::V2, Some(schema)) => {
            parameters.push(json!({
                "name": "body",
                "in": "body",
                "required": !verb.starts_with("delete"),
                "schema": schema,
            }));
            operation["consumes"] = json!(media);
        }
        (Style::V3, Some(schema)) => {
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
    operation["responses"] = responses(place, verb);
    if place.style == Style::V2 {
        operation["produces"] = json!(response_media(place, verb));
    }
    operation
}

/// Schema of a request's body.
fn body_of(place: &Endpoint<'_>, verb: &str) -> Option<Value> {
    match verb {
        _ if place.is_connection() => None,
        "create" | "update" => place.type_name().map(|name| place.style.reference(&name)),
        "patch" => Some(place.style.reference(&meta_type_name("Patch"))),
        "delete" | "deletecollection" => {
            Some(place.style.reference(&meta_type_name("DeleteOptions")))
        }
        _ => None,
    }
}

fn response_media(place: &Endpoint<'_>, verb: &str) -> &'static [&'static str] {
    match verb {
        _ if place.is_connection() => &["*/*"],
        _ if place.is_log() => &["text/plain"],
        _ if place.resource.strategy.custom().is_some() => {
            &["application/json", "application/yaml"]
        }
        "list" if place.resource.is_stored() => &[
            "application/json",
            "application/json;stream=watch",
            "application/vnd.kubernetes.protobuf",
            "application/vnd.kubernetes.protobuf;stream=watch",
            "application/yaml",
        ],
        _ => &["application/json", "application/vnd.kubernetes.protobuf", "application/yaml"],
    }
}

fn responses(place: &Endpoint<'_>, verb: &str) -> Value {
    let schema = match verb {
        _ if place.is_connection() || place.is_log() => json!({ "type": "string" }),
        "list" => place.style.reference(&list_type_name(place.resource)),
        "delete" | "deletecollection" => place.style.reference(&meta_type_name("Status")),
        _ => place
            .type_name()
            .map_or_else(|| json!({ "type": "object" }), |name| place.style.reference(&name)),
    };
    let codes: &[(&str, &str)] = match verb {
        _ if place.is_connection() => &[("200", "OK")],
        "create" => &[("200", "OK"), ("201", "Created"), ("202", "Accepted")],
        "update" | "patch" => &[("200", "OK"), ("201", "Created")],
        "delete" => &[("200", "OK"), ("202", "Accepted")],
        _ => &[("200", "OK")],
    };
    let mut responses: Map<String, Value> = codes
        .iter()
        .map(|(code, text)| {
            let response = match place.style {
                Style::V2 => json!({ "description": text, "schema": schema }),
                Style::V3 => {
                    let media = response_media(place, verb).iter();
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
