//! Reads of the same objects over both protocols: protobuf bytes, watches, tables and discovery.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use http_body_util::BodyExt;
use kontiki_proto::{
    api::{self as pb, Encoding, Outcome},
    kontiki::api::v1 as released,
};
use prost::Message;
use serde_json::{Value, json};
use tonic::Code;

use super::{
    cases::{MAPS, WIDGETS, object},
    transports::{PROTOBUF, ProtobufList, from_struct, unwrap_envelope},
};
use crate::grpc::server::{Server, audited, fails, request, resource};

const NAMESPACE: &str = "reads";
const PATH: &str = "/api/v1/namespaces/reads/configmaps";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

pub async fn check(server: &Server) -> Result<()> {
    server.create_namespace(NAMESPACE).await?;
    watches(server).await.context("watches")?;
    protobuf(server).await.context("protobuf")?;
    tables(server).await.context("tables")?;
    first_release(server).await.context("a client of release 0.1.0")?;
    discovery(server).await.context("discovery")
}

fn map(name: &str, value: &str) -> Value {
    object(
        "v1",
        "ConfigMap",
        NAMESPACE,
        name,
        json!({ "metadata": { "labels": { "test": "yes" } }, "data": { "key": value } }),
    )
}

fn watch_request(encoding: Encoding) -> pb::WatchRequest {
    let resource = Some(resource(MAPS, NAMESPACE));
    let label_selector = "test".to_owned();
    pb::WatchRequest {
        resource,
        label_selector,
        send_initial_events: true,
        encoding: encoding.into(),
        ..Default::default()
    }
}

async fn watches(server: &Server) -> Result<()> {
    server.apply([map("a", "1")]).await?;
    let query = "watch=true&labelSelector=test&allowWatchBookmarks=true&sendInitialEvents=true&\
                 resourceVersionMatch=NotOlderThan";
    let mut body = server
        .send(server.http("admin", Method::GET, &format!("{PATH}?{query}")), "")
        .await?
        .into_body();
    let mut streams = Vec::new();
    for encoding in [Encoding::Json, Encoding::Value, Encoding::Protobuf] {
        let request = audited("admin", &format!("watch-{encoding:?}"), watch_request(encoding));
        streams.push((encoding, server.resources().watch(request).await?.into_inner()));
    }
    let mut rows = server
        .resources()
        .watch_table(request("admin", watch_request(Encoding::Json)))
        .await?
        .into_inner();
    server.apply([map("b", "1"), map("b", &"2".repeat(100_000))]).await?;
    let delete = pb::DeleteRequest {
        resource: Some(resource(MAPS, NAMESPACE)),
        name: "b".into(),
        ..Default::default()
    };
    server.resources().delete(request("admin", delete)).await?;

    let mut lines = Vec::new();
    while lines.iter().filter(|byte| **byte == b'\n').count() < 5 {
        lines.extend(
            body.frame()
                .await
                .context("the REST watch has ended")??
                .into_data()
                .unwrap_or_default(),
        );
    }
    let events = serde_json::Deserializer::from_slice(&lines).into_iter::<Value>();
    for (index, (expected, kind)) in
        events.zip(["ADDED", "BOOKMARK", "ADDED", "MODIFIED", "DELETED"]).enumerate()
    {
        let expected = expected?;
        let is_bookmark = kind == "BOOKMARK";
        let metadata = &expected["object"]["metadata"];
        for (encoding, stream) in &mut streams {
            let event = stream.message().await?.context("the watch has ended")?;
            ensure!(event.r#type == kind && expected["type"] == kind, "{event:?}");
            let object = event.object.context("no object")?;
            let decoded = match (encoding, object.value) {
                (Encoding::Value, Some(value)) => from_struct(&value),
                (Encoding::Json, None) => serde_json::from_slice(&object.json)?,
                _ => {
                    ensure!(unwrap_envelope(&object.protobuf)?.type_meta.kind == "ConfigMap");
                    continue;
                }
            };
            ensure!(decoded["metadata"]["resourceVersion"] == event.resource_version, "{decoded}");
            // Compare only the annotations of bookmarks: each watch started at a different
            // resourceVersion.
            ensure!(decoded["metadata"]["annotations"] == metadata["annotations"], "{decoded}");
            ensure!(is_bookmark || decoded == expected["object"], "{decoded}");
        }
        let event = rows.message().await?.context("the table watch has ended")?;
        let table = event.table.context("no table")?;
        let names: Vec<_> = table.rows.iter().map(|row| row.cells[0].as_str()).collect();
        ensure!(
            event.r#type == kind && names == Vec::from_iter(metadata["name"].as_str()),
            "{table:?}"
        );
        ensure!(
            table.columns.is_empty() == (index > 0) && !table.resource_version.is_empty(),
            "{table:?}"
        );
    }
    // A watch's final audit event is logged only after the server closes the stream.
    drop(streams);
    ensure!(server.audit_event("watch-Json").await?["requestURI"] == format!("{PATH}?{query}"));

    fails(
        server.resources().watch(request("ann", watch_request(Encoding::Json))).await,
        Code::PermissionDenied,
        "cannot watch",
    )?;
    let future = pb::WatchRequest {
        resource_version: "999999999".into(),
        send_initial_events: false,
        ..watch_request(Encoding::Json)
    };
    let mut events = server.resources().watch(request("admin", future.clone())).await?.into_inner();
    fails(events.message().await, Code::OutOfRange, "Too large resource version")?;
    let mut rows = server.resources().watch_table(request("admin", future)).await?.into_inner();
    fails(rows.message().await, Code::OutOfRange, "Too large resource version")
}

async fn protobuf(server: &Server) -> Result<()> {
    let mut client = server.resources();
    let encoding = Encoding::Protobuf.into();
    let get = pb::GetRequest {
        resource: Some(resource(MAPS, NAMESPACE)),
        name: "a".into(),
        encoding,
        ..Default::default()
    };
    let stored = client.get(request("admin", get.clone())).await?.into_inner();
    ensure!(stored.protobuf == server.get(&format!("{PATH}/a"), PROTOBUF).await?);

    let list = pb::ListRequest {
        resource: Some(resource("v1 namespaces", "")),
        limit: 2,
        encoding,
        ..Default::default()
    };
    let page = client.list(request("admin", list)).await?.into_inner();
    let items: Vec<Bytes> = page
        .items
        .iter()
        .map(|item| Ok(unwrap_envelope(&item.protobuf)?.raw))
        .collect::<Result<_>>()?;
    let expected = unwrap_envelope(&server.get("/api/v1/namespaces?limit=2", PROTOBUF).await?)?;
    ensure!(items == ProtobufList::decode(expected.raw)?.items);
    ensure!(
        page.remaining_item_count > 0
            && !page.r#continue.is_empty()
            && !page.resource_version.is_empty(),
        "{page:?}"
    );

    // The resource, namespace and name are read from the protobuf, and the response has the
    // request's encoding.
    let update = |object: &pb::Object| {
        request("admin", pb::UpdateRequest { object: Some(object.clone()), ..Default::default() })
    };
    let written = client.update(update(&stored)).await?.into_inner();
    ensure!(
        written.outcome() == Outcome::Unchanged && written.object.as_ref() == Some(&stored),
        "{written:?}"
    );
    let create = pb::CreateRequest { object: Some(stored.clone()), ..Default::default() };
    let dry_run = Some(pb::WriteOptions { dry_run: true, ..Default::default() });
    fails(
        client.create(request("admin", pb::CreateRequest { options: dry_run, ..create })).await,
        Code::AlreadyExists,
        "\"a\"",
    )?;
    let apply = pb::ApplyRequest { object: Some(stored.clone()), ..Default::default() };
    fails(
        client.apply(request("admin", apply)).await,
        Code::InvalidArgument,
        "apply requires object.json or object.value",
    )?;
    let truncated = pb::Object { protobuf: stored.protobuf.slice(..40), ..Default::default() };
    fails(
        client.update(update(&truncated)).await,
        Code::InvalidArgument,
        "unexpected end of the protobuf message",
    )
}

async fn tables(server: &Server) -> Result<()> {
    let widget = |name, fields| object("example.com/v1", "Widget", NAMESPACE, name, fields);
    server
        .apply([widget("none", json!({})), widget("two", json!({ "spec": { "replicas": 2 } }))])
        .await?;
    let list =
        pb::ListRequest { resource: Some(resource(WIDGETS, NAMESPACE)), ..Default::default() };
    let path = format!("/apis/example.com/v1/namespaces/{NAMESPACE}/widgets");
    for (name, include, suffix, cells) in [
        ("", "", "", json!([["none", ""], ["two", "2"]])),
        ("", "None", "?includeObject=None", json!([["none", ""], ["two", "2"]])),
        ("two", "Object", "/two?includeObject=Object", json!([["two", "2"]])),
    ] {
        let requested = pb::TableRequest {
            list: Some(list.clone()),
            name: name.into(),
            include_object: include.into(),
        };
        let table = server.resources().get_table(request("admin", requested)).await?.into_inner();
        let expected: Value =
            serde_json::from_slice(&server.get(&format!("{path}{suffix}"), TABLE).await?)?;
        ensure!(
            json!(table.rows.iter().map(|row| &row.cells).collect::<Vec<_>>()) == cells,
            "{table:?}"
        );
        ensure!(table.columns.len() == 2 && !table.resource_version.is_empty(), "{table:?}");
        for (index, column) in table.columns.iter().enumerate() {
            let expected = &expected["columnDefinitions"][index];
            ensure!(
                expected["name"] == column.name && expected["type"] == column.r#type,
                "{column:?}"
            );
        }
        for (index, row) in table.rows.iter().enumerate() {
            let object = row
                .object
                .as_ref()
                .map_or(Ok(Value::Null), |object| serde_json::from_slice(&object.json))?;
            ensure!(object == expected["rows"][index]["object"], "{object}");
        }
    }
    let denied = pb::TableRequest { list: Some(list), ..Default::default() };
    fails(
        server.resources().get_table(request("ann", denied)).await,
        Code::PermissionDenied,
        "cannot list",
    )
}

async fn first_release(server: &Server) -> Result<()> {
    let mut client = released::resources_client::ResourcesClient::new(server.channel());
    let version = "v1".into();
    let resource = "configmaps".into();
    let namespace = NAMESPACE.into();
    let resource = Some(released::Resource { group: String::new(), version, resource, namespace });
    let get = released::GetRequest {
        resource: resource.clone(),
        name: "a".into(),
        resource_version: String::new(),
    };
    let stored = server.get(&format!("{PATH}/a"), "application/json").await?;
    ensure!(client.get(request("admin", get)).await?.into_inner().json == stored);
    let list = released::ListRequest {
        resource: resource.clone(),
        label_selector: "test".into(),
        ..Default::default()
    };
    let item: Value = serde_json::from_slice(
        &client.list(request("admin", list)).await?.into_inner().items[0].json,
    )?;
    ensure!(item == server.get_json(&format!("{PATH}?labelSelector=test")).await?["items"][0]);
    let watch =
        released::WatchRequest { resource, label_selector: "test".into(), ..Default::default() };
    let event = client
        .watch(request("admin", watch))
        .await?
        .into_inner()
        .message()
        .await?
        .context("no event")?;
    ensure!(
        event.r#type == "ADDED"
            && event.object.context("no object")?.json == stored.trim_ascii_end()
    );
    Ok(())
}

async fn discovery(server: &Server) -> Result<()> {
    let discovery =
        server.resources().discover(request("ann", pb::DiscoverRequest {})).await?.into_inner();
    ensure!(
        serde_json::from_str::<Value>(&discovery.version)? == server.get_json("/version").await?
    );
    let groups = server.get_json("/apis").await?;
    let versions = groups["groups"]
        .as_array()
        .into_iter()
        .flatten()
        .flat_map(|group| group["versions"].as_array())
        .flatten();
    let paths =
        versions.filter_map(|version| Some(format!("/apis/{}", version["groupVersion"].as_str()?)));
    let mut expected = Vec::new();
    for path in std::iter::once("/api/v1".to_owned()).chain(paths) {
        let list = server.get_json(&path).await?;
        for entry in list["resources"].as_array().into_iter().flatten() {
            let name = entry["name"].as_str().unwrap_or_default();
            let details = json!([
                entry["kind"],
                entry["namespaced"],
                entry["shortNames"].as_array().unwrap_or(&Vec::new())
            ]);
            expected.push(if name.contains('/') {
                format!("{path}/{name}")
            } else {
                format!("{path}/{name} {details}")
            });
        }
    }
    let mut found = Vec::new();
    for info in &discovery.resources {
        let root =
            if info.group.is_empty() { "/api".to_owned() } else { format!("/apis/{}", info.group) };
        let path = format!("{root}/{}/{}", info.version, info.resource);
        found.push(format!("{path} {}", json!([info.kind, info.namespaced, info.short_names])));
        found.extend(info.subresources.iter().map(|subresource| format!("{path}/{subresource}")));
    }
    expected.sort();
    found.sort();
    ensure!(
        found == expected && found.iter().any(|line| line.contains("widgets/scale")),
        "{found:#?} != {expected:#?}"
    );
    fails(
        server.resources().discover(request("", pb::DiscoverRequest {})).await,
        Code::PermissionDenied,
        "/api",
    )
}
