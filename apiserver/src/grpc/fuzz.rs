//! The entry point of `tools/fuzz` for gRPC framing.

use std::sync::Arc;

use bytes::Bytes;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use kontiki_proto::api::CreateRequest;

use super::{object::Payload, requests::Requests, target::Target};
use crate::{auth::UserInfo, response::BodyError};

/// Decodes a stream of create requests from its HTTP/2 frames. Returns the number of valid
/// requests. Never waits.
pub async fn count_valid_requests(frames: Vec<Vec<u8>>) -> usize {
    let frames =
        frames.into_iter().map(|frame| Ok::<_, BodyError>(Frame::data(Bytes::from(frame))));
    let body = StreamBody::new(futures::stream::iter(frames)).boxed_unsync();
    let mut requests = Requests::new(body, Arc::default(), UserInfo::anonymous().into());
    let mut valid = 0;
    while !requests.is_broken() {
        let Some(request) = requests.next::<CreateRequest>().await.transpose() else { break };
        let target = request.and_then(|request| {
            Target::new(request.resource, request.name, &Payload::new(request.object)?, false)
        });
        valid += usize::from(target.is_ok());
    }
    valid
}
