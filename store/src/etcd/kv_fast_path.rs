//! Fast path for the unary KV calls that make up nearly all requests. It bypasses tonic's generic
//! layers.
//!
//! Decodes a single-message request and returns a single-message response, encoded once. Any
//! unusual request (compressed, too large or undecodable) falls back to tonic, which produces the
//! appropriate response. Invariant: clients see the same behaviour on both paths.

use std::future::Future;

use bytes::{BufMut, Bytes};
use futures::StreamExt;
use http::Response;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use kontiki_proto::etcdserverpb::kv_server::Kv;
use prost::Message;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use super::Services;
use super::grpc_metrics::Call;
use super::reply::{FRAME_HEADER_BYTES, Reply};
use crate::state::shared::Encoded;

const ENCODING: &str = "grpc-encoding";

/// The calls that have a fast path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FastPath {
    Range,
    Put,
    Txn,
}

/// A request that must fall back to tonic.
pub(super) type Fallback = (http::Request<Body>, Call);

impl FastPath {
    /// The fast path for a request, if it has one.
    pub(super) fn for_request<B>(request: &http::Request<B>) -> Option<Self> {
        let fast_path = match request.uri().path() {
            "/etcdserverpb.KV/Range" => Self::Range,
            "/etcdserverpb.KV/Put" => Self::Put,
            "/etcdserverpb.KV/Txn" => Self::Txn,
            _ => return None,
        };
        (!request.headers().contains_key(ENCODING)).then_some(fast_path)
    }

    /// Handles a request whose message is at most `bytes_max` bytes.
    pub(super) async fn serve(
        self,
        services: Services,
        request: http::Request<Incoming>,
        bytes_max: usize,
        call: Call,
    ) -> Result<Response<Reply>, Fallback> {
        match self {
            Self::Range => {
                let range = |grpc_request: Request<_>| async move {
                    let (message, confirmed) = services
                        .handle_for(&grpc_request)
                        .await?
                        .range_encoded(grpc_request.into_inner(), FRAME_HEADER_BYTES)
                        .await?;
                    Ok((message, confirmed.map(Instant::into_std)))
                };
                serve_unary(request, bytes_max, call, range).await
            }
            Self::Put => {
                let put = |grpc_request| async move {
                    Ok((encode_framed(services.put(grpc_request).await?.get_ref()), None))
                };
                serve_unary(request, bytes_max, call, put).await
            }
            Self::Txn => {
                let txn = |grpc_request| async move {
                    Ok((encode_framed(services.txn(grpc_request).await?.get_ref()), None))
                };
                serve_unary(request, bytes_max, call, txn).await
            }
        }
    }
}

/// Encodes a message after space reserved for its gRPC frame header.
fn encode_framed(message: &impl Message) -> Encoded {
    let mut bytes = Vec::with_capacity(FRAME_HEADER_BYTES + message.encoded_len());
    bytes.put_bytes(0, FRAME_HEADER_BYTES);
    message.encode_raw(&mut bytes);
    vec![bytes].into()
}

/// A response and, for a linearizable read, when a quorum confirmed the read index.
type EncodedResponse = (Encoded, Option<std::time::Instant>);

async fn serve_unary<M, F>(
    request: http::Request<Incoming>,
    bytes_max: usize,
    call: Call,
    handler: impl FnOnce(Request<M>) -> F,
) -> Result<Response<Reply>, Fallback>
where
    M: Message + Default,
    F: Future<Output = Result<EncodedResponse, Status>>,
{
    let (parts, body) = request.into_parts();
    let (message, received) = match read_message(body, bytes_max).await {
        Ok(read) => read,
        Err(body) => return Err((http::Request::from_parts(parts, body), call)),
    };
    let mut completion = call.into_completion();
    let grpc_request =
        Request::from_parts(MetadataMap::from_headers(parts.headers), parts.extensions, message);
    let response = handler(grpc_request).await.map(|(message, confirmed)| {
        completion.set_confirmed_at(confirmed);
        message
    });
    completion.complete(received, response.as_ref().map(Encoded::bytes).map_err(Status::code));
    Ok(response.map_or_else(|status| status.into_http().map(Reply::Other), Reply::message))
}

/// Decodes a body that holds exactly one valid message, and returns the message and the number of
/// bytes received. Any other body is reassembled and returned as the error, for the fallback to
/// tonic.
async fn read_message<M: Message + Default>(
    mut body: Incoming,
    bytes_max: usize,
) -> Result<(M, usize), Body> {
    let mut chunks = Vec::new();
    let mut received = 0;
    while received <= FRAME_HEADER_BYTES + bytes_max
        && let Some(frame) = body.frame().await
    {
        match frame.map(Frame::into_data) {
            Ok(Ok(data)) => {
                received += data.len();
                chunks.push(data);
            }
            // Request trailers are ignored.
            Ok(Err(_)) => {}
            Err(error) => {
                return Err(reassemble_body(
                    chunks,
                    Some(Status::from_error(Box::new(error))),
                    body,
                ));
            }
        }
    }
    let bytes =
        if let [chunk] = chunks.as_slice() { chunk.clone() } else { chunks.concat().into() };
    let is_single_message = bytes.split_first_chunk().is_some_and(
        |([compressed, length @ ..], message): (&[u8; FRAME_HEADER_BYTES], _)| {
            *compressed == 0
                && u32::from_be_bytes(*length) as usize == message.len()
                && message.len() <= bytes_max
        },
    );
    if is_single_message && let Ok(message) = M::decode(bytes.slice(FRAME_HEADER_BYTES..)) {
        return Ok((message, received));
    }
    Err(reassemble_body(vec![bytes], None, body))
}

/// Reassembles a partially consumed body.
fn reassemble_body(read: Vec<Bytes>, error: Option<Status>, rest: Incoming) -> Body {
    let read = read.into_iter().map(Ok).chain(error.map(Err));
    let rest = rest
        .into_data_stream()
        .map(|data| data.map_err(|error| Status::from_error(Box::new(error))));
    Body::new(StreamBody::new(
        futures::stream::iter(read).chain(rest).map(|data| data.map(Frame::data)),
    ))
}
