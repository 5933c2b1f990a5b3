//! `Get` and `List`.

use bytes::Bytes;
use http::Method;
use kontiki_api::{
    protobuf::{self, encode::Enveloped},
    status::Status,
};
use kontiki_proto::api::{self as pb, Encoding};
use prost::Message;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::{caller::Caller, object, operation::Operation, status};
use crate::executor;

pub(super) async fn get(caller: &Caller, request: pb::GetRequest) -> Result<pb::Object, Status> {
    let encoding = object::encoding(request.encoding, Encoding::Json)?;
    let operation = Operation::object(Method::GET, request.resource.as_ref(), &request.name)?;
    let body = caller
        .fetch(operation.parameter("resourceVersion", &request.resource_version).encoding(encoding))
        .await?;
    object::from_rest(body, encoding)
}

pub(super) async fn list(
    caller: &Caller,
    request: pb::ListRequest,
) -> Result<pb::ListResponse, Status> {
    let encoding = object::encoding(request.encoding, Encoding::Json)?;
    executor::move_to_own_task().await;
    split_list(&caller.fetch(list_request(&request)?.encoding(encoding)).await?, encoding)
}

pub(super) fn list_request(request: &pb::ListRequest) -> Result<Operation, Status> {
    Ok(Operation::collection(Method::GET, request.resource.as_ref())?
        .parameter("labelSelector", &request.label_selector)
        .parameter("fieldSelector", &request.field_selector)
        .integer_parameter("limit", Some(request.limit).filter(|limit| *limit > 0))
        .parameter("continue", &request.r#continue)
        .parameter("resourceVersion", &request.resource_version)
        .parameter("resourceVersionMatch", &request.resource_version_match))
}

/// `metav1.ListMeta`, in JSON and in protobuf.
#[derive(Deserialize, Message)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct ListMeta {
    #[prost(string, tag = "2")]
    pub resource_version: String,
    #[prost(string, tag = "3")]
    pub r#continue: String,
    #[prost(int64, optional, tag = "4")]
    remaining_item_count: Option<i64>,
}

#[derive(Deserialize)]
struct JsonList<'a> {
    metadata: Option<ListMeta>,
    #[serde(borrow)]
    items: Option<Vec<&'a RawValue>>,
}

/// `runtime.TypeMeta`.
#[derive(Message)]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

/// A `runtime.Unknown` that holds a list.
#[derive(Message)]
struct ListEnvelope {
    #[prost(message, required, tag = "1")]
    type_meta: TypeMeta,
    #[prost(message, required, tag = "2")]
    list: ProtobufList,
}

#[derive(Message)]
struct ProtobufList {
    #[prost(message, optional, tag = "1")]
    metadata: Option<ListMeta>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    items: Vec<Bytes>,
}

/// Splits a REST list into its items without decoding them.
pub(super) fn split_list(body: &Bytes, encoding: Encoding) -> Result<pb::ListResponse, Status> {
    let (metadata, items): (_, Result<Vec<_>, _>) = if protobuf::is_protobuf(body) {
        let ListEnvelope { type_meta, list } =
            ListEnvelope::decode(body.slice(b"k8s\0".len()..)).map_err(status::malformed)?;
        let kind = type_meta.kind.strip_suffix("List").unwrap_or(&type_meta.kind);
        let item = |item: &Bytes| {
            object::from_rest(Enveloped::new(&type_meta.api_version, kind, item).bytes(), encoding)
        };
        (list.metadata, list.items.iter().map(item).collect())
    } else {
        let list: JsonList<'_> = serde_json::from_slice(body).map_err(status::malformed)?;
        let item =
            |item: &RawValue| object::from_rest(body.slice_ref(item.get().as_bytes()), encoding);
        (list.metadata, list.items.into_iter().flatten().map(item).collect())
    };
    let ListMeta { resource_version, r#continue, remaining_item_count } =
        metadata.unwrap_or_default();
    Ok(pb::ListResponse {
        resource_version,
        r#continue,
        remaining_item_count: remaining_item_count.unwrap_or(0),
        items: items?,
    })
}
