//! Remote watches. Each has its own stream, which ends when its member fails.

use kontiki_proto::etcdserverpb as pb;
use pb::{watch_client::WatchClient, watch_request::RequestUnion};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{
    endpoints::{ActiveMember, Endpoints},
    request::READ,
};
use crate::{
    error::Error,
    limits::{CLIENT_RESPONSE_BYTES_MAX, WATCH_QUEUE_MAX},
};

/// A watch stream whose create response has been received.
struct WatchStream {
    member: ActiveMember,
    /// Keeps the request stream open, which keeps the watch alive.
    _requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
    rejection: Option<Error>,
}

/// Creates a watch and spawns a task that forwards its responses.
pub(super) async fn start(
    endpoints: &Endpoints,
    create: pb::WatchCreateRequest,
) -> Result<mpsc::Receiver<pb::WatchResponse>, Error> {
    let watch: WatchStream = endpoints.send_with_failover(READ, create, create_watch).await?;
    if let Some(rejection) = watch.rejection {
        return Err(rejection);
    }
    let (sender, receiver) = mpsc::channel(WATCH_QUEUE_MAX);
    let failover = endpoints.wait_for_failover(&watch.member);
    tokio::spawn(async move {
        tokio::select! {
            () = forward(watch, &sender) => {}
            () = failover => {}
            () = sender.closed() => {}
        }
    });
    Ok(receiver)
}

async fn create_watch(
    member: ActiveMember,
    request: Request<pb::WatchCreateRequest>,
) -> Result<Response<WatchStream>, Status> {
    let (metadata, extensions, create) = request.into_parts();
    let (requests, receiver) = mpsc::channel(1);
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let ended = || Status::from(Error::Stopped);
    requests.send(create).await.map_err(|_| ended())?;
    let mut client = WatchClient::new(member.watches.clone())
        .max_decoding_message_size(CLIENT_RESPONSE_BYTES_MAX);
    let stream = Request::from_parts(metadata, extensions, ReceiverStream::new(receiver));
    let mut responses = client.watch(stream).await?.into_inner();
    let first = responses.message().await?.ok_or_else(ended)?;
    let rejection = first.canceled.then(|| parse_cancel_reason(&first.cancel_reason));
    Ok(Response::new(WatchStream { member, _requests: requests, responses, rejection }))
}

/// Parses the cancel reason of a rejected watch, which may be a gRPC error in Go's format.
fn parse_cancel_reason(reason: &str) -> Error {
    Error::from_message(reason.split_once(" desc = ").map_or(reason, |(_, message)| message))
}

async fn forward(mut watch: WatchStream, sender: &mpsc::Sender<pb::WatchResponse>) {
    loop {
        // Reserve channel capacity before reading, to apply backpressure to the stream.
        let Ok(permit) = sender.reserve().await else { return };
        let Ok(Some(response)) = watch.responses.message().await else { return };
        let ended = response.canceled;
        permit.send(response);
        if ended {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancel_reason_is_parsed_into_an_error() {
        assert_eq!(
            parse_cancel_reason(
                "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
            ),
            Error::PermissionDenied
        );
        assert_eq!(
            parse_cancel_reason("etcdserver: mvcc: required revision has been compacted"),
            Error::Compacted
        );
    }
}
