//! gRPC behaviour without a REST equivalent: invalid messages, deadlines, reflection, and stream
//! termination at shutdown.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use http_body_util::BodyExt;
use kontiki_chaos_tests::machine::Machine;
use kontiki_proto::api as pb;
use nix::sys::signal::Signal;
use prost::Message;
use serde_json::json;
use tonic::Code;

use super::cases::{MAPS, object};
use crate::grpc::server::{Server, fails, json_object, request, resource};

pub async fn check(server: &Server) -> Result<()> {
    invalid_fields(server).await?;
    invalid_messages(server).await?;
    reflection(server).await
}

fn frame(message: &[u8]) -> Vec<u8> {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

/// Sends raw bytes to a method, and returns the bytes of its response.
async fn call(
    server: &Server,
    method: &str,
    timeout: &str,
    body: Vec<u8>,
) -> Result<Result<Bytes, tonic::Status>> {
    let request =
        server.http("admin", Method::POST, method).header("content-type", "application/grpc");
    let (head, body) = server
        .send(request.header("te", "trailers").header("grpc-timeout", timeout), body)
        .await?
        .into_parts();
    let body = body.collect().await?;
    let status = tonic::Status::from_header_map(body.trailers().unwrap_or(&head.headers))
        .context("no gRPC status")?;
    Ok(if status.code() == Code::Ok { Ok(body.to_bytes()) } else { Err(status) })
}

async fn invalid_fields(server: &Server) -> Result<()> {
    let mut client = server.resources();
    for (kind, namespace, name, code, text) in [
        (MAPS, "reads", "", Code::InvalidArgument, "name is required"),
        (MAPS, "reads", "../secrets/a", Code::InvalidArgument, "may not contain '/'"),
        (MAPS, "reads/secrets", "a", Code::InvalidArgument, "may not contain '/'"),
        (MAPS, "reads", "a?dryRun=All", Code::NotFound, "\"a?dryRun=All\" not found"),
        (
            "v1 namespaces/configmaps",
            "",
            "reads",
            Code::NotFound,
            "could not find the requested resource",
        ),
        ("v1 pods/exec", "reads", "a", Code::InvalidArgument, "kontiki.api.v1.Pods"),
        ("", "reads", "a", Code::InvalidArgument, "resource and its version are required"),
    ] {
        let delete = pb::DeleteRequest {
            resource: Some(resource(kind, namespace)),
            name: name.into(),
            ..Default::default()
        };
        fails(client.delete(request("admin", delete)).await, code, text)?;
    }
    server.get_json("/api/v1/namespaces/reads/configmaps/a").await?;

    let create =
        |object| pb::CreateRequest { object: Some(json_object(&object)), ..Default::default() };
    let map = || create(object("v1", "ConfigMap", "reads", "x", json!({})));
    let many_keys: serde_json::Value =
        (0..500).map(|number| (format!("not valid {number}"), "")).collect();
    for (create, code, text) in [
        (pb::CreateRequest::default(), Code::InvalidArgument, "exactly one of"),
        (pb::CreateRequest { encoding: 9, ..map() }, Code::InvalidArgument, "unknown encoding 9"),
        (pb::CreateRequest { name: "y".into(), ..map() }, Code::InvalidArgument, "does not match"),
        (create(json!({})), Code::InvalidArgument, "apiVersion and kind are required"),
        (
            create(object("example.com/v1", "Gizmo", "reads", "x", json!({}))),
            Code::NotFound,
            "no matches for kind \"Gizmo\"",
        ),
        (
            create(object("v1", "ConfigMap", "reads", "x", json!({ "data": many_keys }))),
            Code::InvalidArgument,
            "is invalid",
        ),
        (create(json!("x".repeat(5 << 20))), Code::ResourceExhausted, "the limit is 4194304"),
    ] {
        fails(client.create(request("admin", create)).await, code, text)?;
    }
    Ok(())
}

async fn invalid_messages(server: &Server) -> Result<()> {
    let watch = pb::WatchRequest { resource: Some(resource(MAPS, "reads")), ..Default::default() };
    let watch = frame(&watch.encode_to_vec());
    for (method, timeout, body, code, text) in [
        ("Get", "1M", frame(b"\xff\xff"), Code::InvalidArgument, "malformed request message"),
        ("Get", "1M", Vec::new(), Code::InvalidArgument, "no message"),
        (
            "Get",
            "1M",
            b"\0\0\0\0\x09short".to_vec(),
            Code::InvalidArgument,
            "in the middle of a message",
        ),
        ("Get", "1M", b"\0\xff\xff\xff\xff".to_vec(), Code::ResourceExhausted, "too large"),
        ("Get", "1M", b"\x01\0\0\0\0".to_vec(), Code::Unimplemented, "compressed"),
        ("Watch", "1M", watch.repeat(2), Code::InvalidArgument, "exactly one"),
        ("Watch", "soon", watch.clone(), Code::InvalidArgument, "grpc-timeout"),
        ("Watch", "50m", watch, Code::DeadlineExceeded, "deadline"),
        ("Destroy", "1M", frame(b""), Code::Unimplemented, "unknown method"),
    ] {
        fails(
            call(server, &format!("/kontiki.api.v1.Resources/{method}"), timeout, body).await?,
            code,
            text,
        )?;
    }
    Ok(())
}

async fn reflection(server: &Server) -> Result<()> {
    // Fields 3 and 4 of ServerReflectionRequest: a file by its name, and the file that contains a
    // symbol.
    let queries = [
        (3, "google/protobuf/struct.proto", "ListValue"),
        (4, "kontiki.api.v1.Resources", "ApplyMany"),
        (4, "kontiki.api.v1.Pods", "PortForward"),
    ];
    for version in ["v1", "v1alpha"] {
        for (field, name, expected) in queries {
            let query = frame(&[&[(field << 3) | 2, name.len() as u8], name.as_bytes()].concat());
            let method =
                format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
            let response = call(server, &method, "1M", query).await??;
            ensure!(
                String::from_utf8_lossy(&response).contains(expected),
                "{version} does not describe {name}"
            );
        }
    }
    Ok(())
}

pub async fn shutdown(server: &Server, machine: &mut Machine<'_>) -> Result<()> {
    let mut client = server.resources();
    let watch =
        pb::WatchRequest { resource: Some(resource("v1 secrets", "reads")), ..Default::default() };
    let mut events = client.watch(request("admin", watch.clone())).await?.into_inner();
    let mut rows = client.watch_table(request("admin", watch)).await?.into_inner();
    let mut applied = client
        .apply_many(request("admin", futures::stream::pending::<pb::ApplyRequest>()))
        .await?
        .into_inner();
    machine.stop(Signal::SIGTERM)?;
    fails(events.message().await, Code::Unavailable, "shutting down")?;
    fails(rows.message().await, Code::Unavailable, "shutting down")?;
    fails(applied.message().await, Code::Unavailable, "shutting down")
}
