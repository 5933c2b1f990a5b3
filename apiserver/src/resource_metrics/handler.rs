//! The get and list handlers: existing nodes and pods with their resource usage.

use http::{Response, StatusCode};
use jiff::Timestamp;
use kontiki_api::{
    object::meta,
    registry::{self, Resource},
    resources,
    status::Status,
    table::{self, IncludeObject},
};
use serde_json::{Value, json};

use super::{
    api::{self, GROUP, Kind, VERSION},
    collect::Snapshot,
    rates::{Measurement, Usage},
};
use crate::{
    aggregation::Extension,
    handlers::{encode, read},
    negotiate::{self, Accepted, Representation},
    response::{self, Body},
    service::{ApiServer, Call},
    storage::ListOptions,
};

/// Handles a request for `metrics.k8s.io`.
pub async fn handle(
    server: &ApiServer,
    call: &Call,
    _: &Extension,
) -> Result<Response<Body>, Status> {
    let info = &call.info;
    if !info.is_resource {
        let document = || response::json(StatusCode::OK, &api::resource_list());
        return if info.verb == "get" || info.verb == "head" {
            Ok(document())
        } else {
            Err(Status::method_not_allowed())
        };
    }
    let kind = match info.resource.as_str() {
        "nodes" if info.namespace.is_empty() => api::NODES,
        "pods" => api::PODS,
        _ => return Err(Status::no_such_path()),
    };
    if !info.subresource.is_empty() {
        return Err(Status::no_such_path());
    }
    let key = if kind == api::NODES { resources::NODES } else { resources::PODS };
    let resource = registry::find_by_key(&key).ok_or_else(Status::no_such_path)?;
    let accepted = negotiate::accept(&call.headers, resource)?;
    let include = encode::include_object(info)?;
    let value = match info.verb.as_str() {
        "get" => {
            let (snapshot, object) = tokio::join!(
                server.resource_metrics.snapshot(),
                server.storage.get(resource, &info.namespace, &info.name)
            );
            let qualified = if kind.namespaced {
                format!("{}/{}", info.namespace, info.name)
            } else {
                info.name.clone()
            };
            let not_found = || Status::not_found(GROUP, &kind.kind.to_lowercase(), &qualified);
            let object =
                object.map_err(|status| if status.code == 404 { not_found() } else { status })?;
            let item = metrics_object(kind, &object.encoded.value(), &snapshot, Timestamp::now())
                .ok_or_else(not_found)?;
            render(kind, vec![item], &accepted, include, true)
        }
        "list" => {
            render(kind, list(server, call, resource, kind).await?, &accepted, include, false)
        }
        _ => return Err(Status::method_not_allowed()),
    };
    encode::value_response(StatusCode::OK, &value, &accepted)
}

async fn list(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
    kind: Kind,
) -> Result<Vec<Value>, Status> {
    let (labels, fields) = read::parse_selectors(resource, &call.info)?;
    let options = ListOptions {
        namespace: call.info.namespace.clone(),
        labels,
        fields,
        ..ListOptions::default()
    };
    let (snapshot, page) =
        tokio::join!(server.resource_metrics.snapshot(), server.storage.list(resource, &options));
    let now = Timestamp::now();
    Ok(page?
        .objects
        .iter()
        .filter_map(|object| metrics_object(kind, &object.encoded.value(), &snapshot, now))
        .collect())
}

/// Builds the NodeMetrics or PodMetrics of an object, or `None` if its usage is unknown.
fn metrics_object(
    kind: Kind,
    object: &Value,
    snapshot: &Snapshot,
    now: Timestamp,
) -> Option<Value> {
    let name = meta::name(object);
    let mut metadata = json!({ "name": name, "creationTimestamp": meta::time(now) });
    if object["metadata"]["labels"].is_object() {
        metadata["labels"] = object["metadata"]["labels"].clone();
    }
    let mut metrics = json!({
        "kind": kind.kind,
        "apiVersion": format!("{GROUP}/{VERSION}"),
        "metadata": metadata,
    });
    if kind == api::NODES {
        let measurement = snapshot.nodes.get(name)?.node.as_ref()?;
        set_time_window(&mut metrics, measurement)?;
        metrics["usage"] = resource_list(&measurement.usage);
        return Some(metrics);
    }
    let node = object["spec"]["nodeName"].as_str()?;
    let measurement = snapshot
        .nodes
        .get(node)?
        .pods
        .get(&(meta::namespace(object).to_owned(), name.to_owned()))?;
    metrics["metadata"]["namespace"] = meta::namespace(object).into();
    set_time_window(&mut metrics, measurement)?;
    let containers = measurement
        .usage
        .iter()
        .map(|(name, usage)| json!({ "name": name, "usage": resource_list(usage) }));
    metrics["containers"] = containers.collect();
    Some(metrics)
}

fn set_time_window<T>(metrics: &mut Value, measurement: &Measurement<T>) -> Option<()> {
    metrics["timestamp"] =
        meta::time(Timestamp::from_millisecond(measurement.timestamp_ms).ok()?).into();
    metrics["window"] = format_window(measurement.window_ms).into();
    Some(())
}

/// Formats a duration in Go syntax, such as `1m15.25s`.
fn format_window(milliseconds: i64) -> String {
    let minutes = milliseconds / 60_000;
    let rest = milliseconds % 60_000;
    let seconds = format!("{}.{:03}", rest / 1000, rest % 1000);
    let seconds = seconds.trim_end_matches('0').trim_end_matches('.');
    if minutes == 0 { format!("{seconds}s") } else { format!("{minutes}m{seconds}s") }
}

fn resource_list(usage: &Usage) -> Value {
    json!({ "cpu": format_cpu(usage), "memory": format_memory(usage) })
}

fn format_cpu(usage: &Usage) -> String {
    if usage.cpu_nanocores == 0 { "0".to_owned() } else { format!("{}n", usage.cpu_nanocores) }
}

fn format_memory(usage: &Usage) -> String {
    format!("{}Ki", usage.memory_bytes / 1024)
}

/// Renders an object or a list in the negotiated form.
fn render(
    kind: Kind,
    mut items: Vec<Value>,
    accepted: &Accepted,
    include: IncludeObject,
    single: bool,
) -> Value {
    match &accepted.representation {
        Representation::Table(version) => to_table(&items, &encode::meta_version(version), include),
        Representation::Partial(version) => {
            let group_version = encode::meta_version(version);
            let mut partial: Vec<Value> = items
                .iter()
                .map(|item| table::partial_object_metadata(item, &group_version))
                .collect();
            if single {
                return partial.pop().unwrap_or_default();
            }
            json!({
                "kind": "PartialObjectMetadataList",
                "apiVersion": group_version,
                "metadata": {},
                "items": partial,
            })
        }
        Representation::Object if single => items.pop().unwrap_or_default(),
        Representation::Object => {
            for item in items.iter_mut().filter_map(Value::as_object_mut) {
                // List items omit their type metadata.
                item.remove("kind");
                item.remove("apiVersion");
            }
            let api_version = format!("{GROUP}/{VERSION}");
            json!({
                "kind": format!("{}List", kind.kind),
                "apiVersion": api_version,
                "metadata": {},
                "items": items,
            })
        }
    }
}

fn to_table(items: &[Value], group_version: &str, include: IncludeObject) -> Value {
    let column = |name: &str, format: &str, description: &str| {
        json!({
            "name": name,
            "type": "string",
            "format": format,
            "description": description,
            "priority": 0,
        })
    };
    let sum = |item: &Value, resource: &str| -> String {
        let containers = item["containers"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|container| &container["usage"]);
        let usages = item.get("usage").into_iter().chain(containers);
        let parse = |usage: &Value| {
            usage[resource].as_str()?.parse::<kontiki_api::quantity::Quantity>().ok()
        };
        let total: i128 =
            usages.filter_map(parse).map(|quantity| i128::from(quantity.milli())).sum();
        if resource == "cpu" { format!("{total}m") } else { format!("{}Ki", total / 1000 / 1024) }
    };
    let row = |item: &Value| {
        let cells = json!([
            item["metadata"]["name"],
            sum(item, "cpu"),
            sum(item, "memory"),
            item["window"]
        ]);
        let object = match include {
            IncludeObject::None => Value::Null,
            IncludeObject::Object => item.clone(),
            IncludeObject::Metadata => table::partial_object_metadata(item, group_version),
        };
        json!({ "cells": cells, "object": object })
    };
    json!({
        "kind": "Table",
        "apiVersion": group_version,
        "metadata": {},
        "columnDefinitions": [
            column("Name", "name", "Name of the resource"),
            column("cpu", "quantity", "CPU usage"),
            column("memory", "quantity", "Memory usage"),
            column("Window", "duration", "Time over which usage was measured"),
        ],
        "rows": items.iter().map(row).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::{BTreeMap, HashMap};

    use super::*;
    use crate::resource_metrics::rates::NodeUsage;

    fn snapshot() -> Snapshot {
        let usage = |cpu_nanocores| Usage { cpu_nanocores, memory_bytes: 10 << 20 };
        let containers =
            BTreeMap::from([("a".to_owned(), usage(1_500_000)), ("b".to_owned(), usage(0))]);
        let pod =
            Measurement { timestamp_ms: 1_767_225_600_000, window_ms: 75_250, usage: containers };
        let node = Measurement {
            timestamp_ms: 1_767_225_600_000,
            window_ms: 10_000,
            usage: usage(250_000_000),
        };
        let pods = HashMap::from([(("n".to_owned(), "p".to_owned()), pod)]);
        Snapshot {
            nodes: BTreeMap::from([("w".to_owned(), NodeUsage { node: Some(node), pods })]),
            ..Snapshot::default()
        }
    }

    #[test]
    fn objects_and_tables_match_metrics_server() {
        let now = Timestamp::UNIX_EPOCH;
        let node = json!({ "metadata": { "name": "w", "labels": { "a": "b" } } });
        let item = metrics_object(api::NODES, &node, &snapshot(), now).unwrap();
        assert_eq!(item["usage"], json!({ "cpu": "250000000n", "memory": "10240Ki" }));
        assert_eq!(
            (&item["timestamp"], &item["window"]),
            (&json!("2026-01-01T00:00:00Z"), &json!("10s"))
        );
        assert_eq!(item["metadata"]["labels"]["a"], "b");
        let pod =
            json!({ "metadata": { "name": "p", "namespace": "n" }, "spec": { "nodeName": "w" } });
        let item = metrics_object(api::PODS, &pod, &snapshot(), now).unwrap();
        assert_eq!(item["window"], "1m15.25s");
        assert_eq!(
            item["containers"][0],
            json!({ "name": "a", "usage": { "cpu": "1500000n", "memory": "10240Ki" } })
        );
        assert_eq!(item["containers"][1]["usage"]["cpu"], "0");
        let accepted =
            Accepted { representation: Representation::Table("v1".into()), ..Accepted::default() };
        let table = render(api::PODS, vec![item.clone()], &accepted, IncludeObject::None, false);
        assert_eq!(table["rows"][0]["cells"], json!(["p", "2m", "20480Ki", "1m15.25s"]));
        let list = render(api::PODS, vec![item], &Accepted::default(), IncludeObject::None, false);
        assert_eq!((&list["kind"], list["items"][0].get("kind")), (&json!("PodMetricsList"), None));
        let unscraped_pod =
            json!({ "metadata": { "name": "p", "namespace": "n" }, "spec": { "nodeName": "x" } });
        assert_eq!(metrics_object(api::PODS, &unscraped_pod, &snapshot(), now), None);
    }
}
