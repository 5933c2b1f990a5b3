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
struct Begun {
    turn: ActiveMember,
    /// Keeps the request stream open, which keeps the watch alive.
    _requests: mpsc::Sender<pb::WatchRequest>,
    answers: Streaming<pb::WatchResponse>,
    refusal: Option<Error>,
}

/// Creates a watch and spawns a task that forwards its responses.
pub(super) async fn start(
    endpoints: &Endpoints,
    create: pb::WatchCreateRequest,
) -> Result<mpsc::Receiver<pb::WatchResponse>, Error> {
    let begun: Begun = endpoints.ask(READ, create, begin).await?;
    if let Some(refusal) = begun.refusal {
        return Err(refusal);
    }
    let (sender, receiver) = mpsc::channel(WATCH_QUEUE_MAX);
    let over = endpoints.over(&begun.turn);
    tokio::spawn(async move {
        tokio::select! {
            () = pass_on(begun, &sender) => {}
            () = over => {}
            () = sender.closed() => {}
        }
    });
    Ok(receiver)
}

async fn begin(
    turn: ActiveMember,
    request: Request<pb::WatchCreateRequest>,
) -> Result<Response<Begun>, Status> {
    let (metadata, extensions, create) = request.into_parts();
    let (requests, receiver) = mpsc::channel(1);
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let ended = || Status::from(Error::Stopped);
    requests.send(create).await.map_err(|_| ended())?;
    let mut client =
        WatchClient::new(turn.watches.clone()).max_decoding_message_size(CLIENT_RESPONSE_BYTES_MAX);
    let stream = Request::from_parts(metadata, extensions, ReceiverStream::new(receiver));
    let mut answers = client.watch(stream).await?.into_inner();
    let first = answers.message().await?.ok_or_else(ended)?;
    let refusal = first.canceled.then(|| refusal(&first.cancel_reason));
    Ok(Response::new(Begun { turn, _requests: requests, answers, refusal }))
}

/// Parses the cancel reason of a rejected watch, which may be a gRPC error in Go's format.
fn refusal(reason: &str) -> Error {
    Error::from_message(reason.split_once(" desc = ").map_or(reason, |(_, message)| message))
}

async fn pass_on(mut begun: Begun, sender: &mpsc::Sender<pb::WatchResponse>) {
    loop {
        // Reserve channel capacity before reading, to apply backpressure to the stream.
        let Ok(room) = sender.reserve().await else { return };
        let Ok(Some(response)) = begun.answers.message().await else { return };
        let ended = response.canceled;
        room.send(response);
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
            refusal("rpc error: code = PermissionDenied desc = etcdserver: permission denied"),
            Error::PermissionDenied
        );
        assert_eq!(
            refusal("etcdserver: mvcc: required revision has been compacted"),
            Error::Compacted
        );
    }
}
