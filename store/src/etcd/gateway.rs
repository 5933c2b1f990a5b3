//! etcd's gRPC gateway: JSON over HTTP for every RPC, driven by the service descriptors.
//!
//! A request such as `POST /v3/kv/put` with a JSON body is converted to the corresponding gRPC
//! request and takes the same code path. As in protobuf's JSON mapping, byte fields are base64 and
//! 64-bit integers are strings.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use futures::StreamExt;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::{Frame, Incoming};
use kontiki_proto::FILE_DESCRIPTOR_SET;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, MethodDescriptor,
    SerializeOptions,
};
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower::Service;

use super::CommonName;
use super::http::{TEXT, text_response};
use super::serve::admit;
use crate::limits::REQUEST_BYTES_MAX;
use crate::service::Handle;

/// Paths under `/v3`, with their gRPC service and method.
const PATHS: &[(&str, &str, &str)] = &[
    ("kv/range", "etcdserverpb.KV", "Range"),
    ("kv/put", "etcdserverpb.KV", "Put"),
    ("kv/deleterange", "etcdserverpb.KV", "DeleteRange"),
    ("kv/txn", "etcdserverpb.KV", "Txn"),
    ("kv/compaction", "etcdserverpb.KV", "Compact"),
    ("watch", "etcdserverpb.Watch", "Watch"),
    ("lease/grant", "etcdserverpb.Lease", "LeaseGrant"),
    ("lease/revoke", "etcdserverpb.Lease", "LeaseRevoke"),
    ("kv/lease/revoke", "etcdserverpb.Lease", "LeaseRevoke"),
    ("lease/keepalive", "etcdserverpb.Lease", "LeaseKeepAlive"),
    ("lease/timetolive", "etcdserverpb.Lease", "LeaseTimeToLive"),
    ("kv/lease/timetolive", "etcdserverpb.Lease", "LeaseTimeToLive"),
    ("lease/leases", "etcdserverpb.Lease", "LeaseLeases"),
    ("kv/lease/leases", "etcdserverpb.Lease", "LeaseLeases"),
    ("cluster/member/add", "etcdserverpb.Cluster", "MemberAdd"),
    ("cluster/member/remove", "etcdserverpb.Cluster", "MemberRemove"),
    ("cluster/member/update", "etcdserverpb.Cluster", "MemberUpdate"),
    ("cluster/member/list", "etcdserverpb.Cluster", "MemberList"),
    ("cluster/member/promote", "etcdserverpb.Cluster", "MemberPromote"),
    ("maintenance/alarm", "etcdserverpb.Maintenance", "Alarm"),
    ("maintenance/status", "etcdserverpb.Maintenance", "Status"),
    ("maintenance/defragment", "etcdserverpb.Maintenance", "Defragment"),
    ("maintenance/hash", "etcdserverpb.Maintenance", "Hash"),
    ("maintenance/hashkv", "etcdserverpb.Maintenance", "HashKV"),
    ("maintenance/snapshot", "etcdserverpb.Maintenance", "Snapshot"),
    ("maintenance/transfer-leadership", "etcdserverpb.Maintenance", "MoveLeader"),
    ("maintenance/downgrade", "etcdserverpb.Maintenance", "Downgrade"),
    ("auth/enable", "etcdserverpb.Auth", "AuthEnable"),
    ("auth/disable", "etcdserverpb.Auth", "AuthDisable"),
    ("auth/status", "etcdserverpb.Auth", "AuthStatus"),
    ("auth/authenticate", "etcdserverpb.Auth", "Authenticate"),
    ("auth/user/add", "etcdserverpb.Auth", "UserAdd"),
    ("auth/user/get", "etcdserverpb.Auth", "UserGet"),
    ("auth/user/list", "etcdserverpb.Auth", "UserList"),
    ("auth/user/delete", "etcdserverpb.Auth", "UserDelete"),
    ("auth/user/changepw", "etcdserverpb.Auth", "UserChangePassword"),
    ("auth/user/grant", "etcdserverpb.Auth", "UserGrantRole"),
    ("auth/user/revoke", "etcdserverpb.Auth", "UserRevokeRole"),
    ("auth/role/add", "etcdserverpb.Auth", "RoleAdd"),
    ("auth/role/get", "etcdserverpb.Auth", "RoleGet"),
    ("auth/role/list", "etcdserverpb.Auth", "RoleList"),
    ("auth/role/delete", "etcdserverpb.Auth", "RoleDelete"),
    ("auth/role/grant", "etcdserverpb.Auth", "RoleGrantPermission"),
    ("auth/role/revoke", "etcdserverpb.Auth", "RoleRevokePermission"),
    ("lock/lock", "v3lockpb.Lock", "Lock"),
    ("lock/unlock", "v3lockpb.Lock", "Unlock"),
    ("election/campaign", "v3electionpb.Election", "Campaign"),
    ("election/proclaim", "v3electionpb.Election", "Proclaim"),
    ("election/leader", "v3electionpb.Election", "Leader"),
    ("election/observe", "v3electionpb.Election", "Observe"),
    ("election/resign", "v3electionpb.Election", "Resign"),
];
/// Maximum body size. Exceeds the request limit because JSON is larger than the protobuf message
/// that it encodes.
const BODY_BYTES_MAX: usize = 3 * REQUEST_BYTES_MAX;
const JSON: &str = "application/json";
const NAME_IS_IGNORED: &str = "CommonName of client sending a request against gateway will be \
                               ignored and not used as expected\n";

pub(super) struct Gateway {
    routes: Routes,
    methods: BTreeMap<&'static str, MethodDescriptor>,
}

impl Gateway {
    /// Creates a gateway to the gRPC `routes`; `None` if the service descriptors cannot be decoded.
    pub(super) fn new(routes: Routes) -> Option<Self> {
        let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).ok()?;
        let mut methods = BTreeMap::new();
        for (path, service, method) in PATHS {
            let service = pool.get_service_by_name(service)?;
            methods.insert(*path, service.methods().find(|candidate| candidate.name() == *method)?);
        }
        Some(Self { routes, methods })
    }

    /// Handles one request.
    pub(super) async fn serve(
        &self,
        handle: &Handle,
        request: Request<Incoming>,
    ) -> Response<Body> {
        // The gateway does not authenticate by client certificate, so reject clients whose
        // certificate has a common name while auth is enabled.
        let has_common_name =
            request.extensions().get::<CommonName>().is_some_and(|name| !name.0.is_empty());
        if has_common_name && handle.core.state.auth().enabled {
            return text_response(StatusCode::BAD_REQUEST, TEXT, NAME_IS_IGNORED.to_owned());
        }
        let path = request.uri().path();
        let rest = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"));
        let Some(method) = rest.and_then(|rest| self.methods.get(rest)) else {
            return error_response(&Status::new(Code::NotFound, "Not Found"));
        };
        if request.method() != Method::POST {
            return error_response(&Status::new(Code::Unimplemented, "Method Not Allowed"));
        }
        match self.call(handle, method, request).await {
            Ok(response) => response,
            Err(status) => error_response(&status),
        }
    }

    async fn call(
        &self,
        handle: &Handle,
        method: &MethodDescriptor,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        let body = http_body_util::Limited::new(body, BODY_BYTES_MAX).collect().await;
        let body = body.map_err(|error| Status::invalid_argument(error.to_string()))?.to_bytes();
        let messages = parse_messages(&method.input(), &body)?;
        let service = method.parent_service().full_name().to_owned();
        // A watch stream stays open after the last request message; a keep-alive stream is closed.
        let keep_open = method.name() == "Watch";
        let mut call = Request::new(request_body(&messages, keep_open));
        *call.method_mut() = Method::POST;
        let uri = format!("/{service}/{}", method.name()).parse();
        *call.uri_mut() = uri.map_err(|_| Status::internal("invalid method name"))?;
        *call.version_mut() = http::Version::HTTP_2;
        call.headers_mut()
            .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        call.headers_mut().extend(metadata(&parts.headers));
        admit(handle, &call)?;
        let Ok(response) = self.routes.clone().call(call).await;
        if let Some(status) =
            Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok)
        {
            return Err(status);
        }
        let frames = decode_frames(response.into_body(), method.output());
        if method.is_server_streaming() {
            return Ok(stream(frames));
        }
        let mut frames = std::pin::pin!(frames);
        let mut message = None;
        while let Some(frame) = frames.next().await {
            message = Some(frame?);
        }
        let message = message.ok_or_else(|| Status::internal("no response"))?;
        Ok(text_response(StatusCode::OK, JSON, json(&message)?))
    }
}

/// Converts HTTP headers to gRPC metadata: the supported `Grpc-Metadata-*` headers and
/// `Authorization`.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let forwarded = ["authorization", "token", "hasleader"].into_iter().filter_map(|name| {
        let bare = headers.get(name).filter(|_| name == "authorization");
        let value = headers.get(format!("grpc-metadata-{name}")).or(bare)?;
        Some((HeaderName::from_static(name), value.clone()))
    });
    forwarded.collect()
}

/// Parses each JSON value in the body as a protobuf message of type `descriptor`.
fn parse_messages(
    descriptor: &MessageDescriptor,
    body: &[u8],
) -> Result<Vec<DynamicMessage>, Status> {
    let body = if body.iter().all(u8::is_ascii_whitespace) { b"{}" } else { body };
    let values = serde_json::Deserializer::from_slice(body).into_iter::<serde_json::Value>();
    let message = |value: Result<serde_json::Value, serde_json::Error>| {
        let invalid = |error: &dyn std::fmt::Display| Status::invalid_argument(error.to_string());
        let value = value.map_err(|error| invalid(&error))?;
        // etcd's gateway ignores unknown fields.
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        DynamicMessage::deserialize_with_options(descriptor.clone(), value, &options)
            .map_err(|error| invalid(&error))
    };
    values.map(message).collect()
}

/// Frames messages as a gRPC request body. If `keep_open` is set, the stream stays open after the
/// last message.
fn request_body(messages: &[DynamicMessage], keep_open: bool) -> Body {
    use prost::Message;
    let mut framed = BytesMut::new();
    for message in messages {
        let bytes = message.encode_to_vec();
        framed.put_u8(0);
        framed.put_u32(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
        framed.put_slice(&bytes);
    }
    let first = futures::stream::iter([Ok::<_, Status>(Frame::data(framed.freeze()))]);
    if keep_open {
        return Body::new(http_body_util::StreamBody::new(first.chain(futures::stream::pending())));
    }
    Body::new(http_body_util::StreamBody::new(first))
}

/// Decodes the messages of a gRPC response. An error ends the stream.
fn decode_frames(
    mut body: Body,
    descriptor: MessageDescriptor,
) -> impl futures::Stream<Item = Result<DynamicMessage, Status>> + Send {
    async_stream(move |sender| async move {
        let mut buffer = BytesMut::new();
        loop {
            let frame = tokio::select! {
                frame = body.frame() => frame,
                // Stop when the client disconnects, or a watch on an idle key would never end.
                () = sender.closed() => None,
            };
            let Some(frame) = frame else { return };
            let sent = match frame {
                Ok(frame) => match frame.into_data() {
                    Ok(data) => {
                        buffer.extend_from_slice(&data);
                        send_complete_messages(&mut buffer, &descriptor, &sender).await
                    }
                    Err(frame) => match frame.trailers_ref().and_then(Status::from_header_map) {
                        Some(status) if status.code() != Code::Ok => {
                            sender.send(Err(status)).await.is_ok()
                        }
                        _ => true,
                    },
                },
                Err(error) => sender.send(Err(Status::internal(error.to_string()))).await.is_ok(),
            };
            if !sent {
                return;
            }
        }
    })
}

type Frames = tokio::sync::mpsc::Sender<Result<DynamicMessage, Status>>;

/// Sends the complete messages in `buffer`. Returns `false` if the receiver was dropped.
async fn send_complete_messages(
    buffer: &mut BytesMut,
    descriptor: &MessageDescriptor,
    sender: &Frames,
) -> bool {
    while let Some(length) = buffer.get(1..5).and_then(|length| length.first_chunk::<4>()) {
        let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
        if buffer.len() < length.saturating_add(5) {
            break;
        }
        let message: Bytes = buffer.split_to(5 + length).freeze().slice(5..);
        let message = DynamicMessage::decode(descriptor.clone(), message)
            .map_err(|error| Status::internal(error.to_string()));
        if sender.send(message).await.is_err() {
            return false;
        }
    }
    true
}

/// Spawns `task` and returns the stream of items that it sends.
fn async_stream<T, F, Fut>(task: F) -> tokio_stream::wrappers::ReceiverStream<T>
where
    T: Send + 'static,
    F: FnOnce(tokio::sync::mpsc::Sender<T>) -> Fut,
    Fut: std::future::Future<Output = ()> + Send + 'static,
{
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    tokio::spawn(task(sender));
    tokio_stream::wrappers::ReceiverStream::new(receiver)
}

fn json(message: &DynamicMessage) -> Result<String, Status> {
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .skip_default_fields(true)
        .stringify_64_bit_integers(true);
    let mut text = Vec::new();
    let mut serializer = serde_json::Serializer::new(&mut text);
    message
        .serialize_with_options(&mut serializer, &options)
        .map_err(|error| Status::internal(error.to_string()))?;
    String::from_utf8(text).map_err(|error| Status::internal(error.to_string()))
}

/// A streaming response with one JSON object per line, each message wrapped in `result`.
fn stream(
    frames: impl futures::Stream<Item = Result<DynamicMessage, Status>> + Send + 'static,
) -> Response<Body> {
    let line = |frame: Result<DynamicMessage, Status>| {
        let text = match frame.and_then(|message| json(&message)) {
            Ok(text) => format!("{{\"result\":{text}}}\n"),
            Err(status) => format!("{}\n", serde_json::json!({ "error": error_body(&status) })),
        };
        Ok::<_, Status>(Frame::data(Bytes::from(text)))
    };
    let mut response = Response::new(Body::new(http_body_util::StreamBody::new(frames.map(line))));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(JSON));
    response
}

fn error_body(status: &Status) -> serde_json::Value {
    serde_json::json!({
        "error": status.message(),
        "code": i32::from(status.code()),
        "message": status.message(),
    })
}

fn error_response(status: &Status) -> Response<Body> {
    let code = match status.code() {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    text_response(code, JSON, error_body(status).to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn json_round_trips_through_protobuf_messages() {
        let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap();
        let descriptor = pool.get_message_by_name("etcdserverpb.PutRequest").unwrap();
        let put = parse_messages(
            &descriptor,
            br#"{"key":"Zm9v","value":"YmFy","lease":"7","prev_kv":true}"#,
        )
        .unwrap();
        assert_eq!(
            json(&put[0]).unwrap(),
            r#"{"key":"Zm9v","value":"YmFy","lease":"7","prev_kv":true}"#
        );
        assert_eq!(
            parse_messages(&descriptor, b" ").unwrap().len(),
            1,
            "an empty body is an empty message"
        );
        assert!(parse_messages(&descriptor, br#"{"key":"not base64!"}"#).is_err());
        assert!(
            Gateway::new(Routes::default()).is_some(),
            "every gateway path maps to a gRPC method"
        );
    }
    #[test]
    fn supported_headers_are_forwarded_as_grpc_metadata() {
        let check = |name: &'static str, expected: &[&str]| {
            let headers = [(HeaderName::from_static(name), HeaderValue::from_static("x"))]
                .into_iter()
                .collect();
            assert_eq!(
                metadata(&headers).keys().map(HeaderName::as_str).collect::<Vec<_>>(),
                expected,
                "{name}"
            );
        };
        check("authorization", &["authorization"]);
        check("grpc-metadata-token", &["token"]);
        check("grpc-metadata-hasleader", &["hasleader"]);
        check("hasleader", &[]);
        check("grpc-metadata-content-type", &[]);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_stream_ends_when_client_disconnects() {
        let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap();
        let descriptor = pool.get_message_by_name("etcdserverpb.WatchResponse").unwrap();
        let (call, receiver) = tokio::sync::mpsc::channel::<Result<Frame<Bytes>, Status>>(1);
        let body = Body::new(http_body_util::StreamBody::new(
            tokio_stream::wrappers::ReceiverStream::new(receiver),
        ));
        drop(stream(decode_frames(body, descriptor)));
        tokio::time::timeout(std::time::Duration::from_secs(60), call.closed()).await.unwrap();
    }
}
