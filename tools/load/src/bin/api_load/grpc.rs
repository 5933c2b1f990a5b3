//! The gRPC equivalents of the REST requests, with the same objects in the same encoding.

use bytes::BufMut;
use kontiki_proto::api::{CreateRequest, Encoding, GetRequest, Object, Resource, WatchRequest};
use prost::Message;

use crate::{connection::Request, kinds::JSON, workloads::Run};

/// The name prefix of the gRPC workloads.
pub const PREFIX: &str = "grpc-";
/// The workloads that can use gRPC.
pub const WORKLOADS: [&str; 3] = ["create", "get", "watch"];
/// The content type of a gRPC request.
pub const MEDIA_TYPE: &str = "application/grpc";

/// Builds a `Create` request for an already encoded object.
pub fn create(run: &Run, bytes: Vec<u8>) -> Request {
    let object = match encoding(run) {
        Encoding::Json => Object { json: bytes.into(), ..Default::default() },
        _ => Object { protobuf: bytes.into(), ..Default::default() },
    };
    call(
        "Create",
        &CreateRequest { resource: resource(run), object: Some(object), ..Default::default() },
    )
}

/// Builds a `Get` request for one object.
pub fn get(run: &Run, name: String) -> Request {
    call(
        "Get",
        &GetRequest {
            resource: resource(run),
            name,
            encoding: encoding(run).into(),
            ..Default::default()
        },
    )
}

/// Builds a `Watch` request for the objects that match a label selector.
pub fn watch(run: &Run, selector: &str) -> Request {
    let label_selector = selector.to_owned();
    let encoding = encoding(run).into();
    call(
        "Watch",
        &WatchRequest { resource: resource(run), label_selector, encoding, ..Default::default() },
    )
}

fn resource(run: &Run) -> Option<Resource> {
    let key = run.kind.key();
    let group = key.group.to_owned();
    let version = key.version.to_owned();
    let resource = key.plural.to_owned();
    Some(Resource {
        group,
        version,
        resource,
        namespace: run.namespace.clone(),
        ..Default::default()
    })
}

fn encoding(run: &Run) -> Encoding {
    if run.kind.media_type() == JSON { Encoding::Json } else { Encoding::Protobuf }
}

/// Frames a message as a gRPC request. A failed call has no response body, which the connection
/// reports as an error.
fn call(method: &str, message: &impl Message) -> Request {
    let length = message.encoded_len();
    let mut body = Vec::with_capacity(5 + length);
    body.put_u8(0);
    body.put_u32(length as u32);
    message.encode_raw(&mut body);
    let path = format!("/kontiki.api.v1.Resources/{method}");
    Request {
        method: "POST",
        path,
        media_type: MEDIA_TYPE,
        body,
        accept: MEDIA_TYPE,
        is_compressed: false,
    }
}
