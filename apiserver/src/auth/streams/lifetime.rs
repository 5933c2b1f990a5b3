//! Limits a stream's bodies and tasks to the lifetime of its token.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use kontiki_api::status::Status;
use tokio::sync::watch;

use crate::{
    grpc,
    response::{Body, BodyError},
};

const INVALIDATED: &str = "the token that opened this stream is not valid any more";

/// The error of a request whose token became invalid while it ran.
#[must_use]
pub fn invalidated() -> Status {
    Status { message: INVALIDATED.to_owned(), ..Status::unauthorized() }
}

/// Ends when the token that opened a stream becomes invalid.
#[derive(Clone)]
pub struct Lifetime(pub(super) watch::Receiver<bool>);

/// How a body ends with its token. A watch ends in the way that makes every client resume it with
/// its current credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// A normal end, like a watch's timeout.
    Watch,
    /// An error, so that truncated data is not taken for complete.
    Abort,
    /// UNAVAILABLE.
    GrpcWatch,
    /// UNAUTHENTICATED.
    GrpcSession,
}

impl Lifetime {
    async fn ended(mut self) {
        drop(self.0.wait_for(|is_invalidated| *is_invalidated).await);
    }

    /// Runs `task`, or cancels it and returns `None` when the lifetime ends.
    pub async fn run<T>(self, task: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.ended() => None,
            output = task => Some(output),
        }
    }

    /// Wraps a body, which is dropped when the lifetime ends.
    #[must_use]
    pub fn limit(self, body: Body, ending: Ending) -> Body {
        if body.is_end_stream() {
            body
        } else {
            LimitedBody { body: Some(body), ended: self.ended().boxed(), ending }.boxed_unsync()
        }
    }
}

struct LimitedBody {
    /// `None` once `ended` has completed.
    body: Option<Body>,
    ended: BoxFuture<'static, ()>,
    ending: Ending,
}

impl http_body::Body for LimitedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let Some(body) = &mut this.body else { return Poll::Ready(None) };
        if this.ended.poll_unpin(context).is_pending() {
            return Pin::new(body).poll_frame(context);
        }
        this.body = None;
        Poll::Ready(match this.ending {
            Ending::Watch => None,
            Ending::Abort => Some(Err(INVALIDATED.into())),
            Ending::GrpcWatch => Some(Ok(Frame::trailers(grpc::error_trailers(
                &Status::service_unavailable(INVALIDATED),
            )))),
            Ending::GrpcSession => Some(Ok(Frame::trailers(grpc::error_trailers(&invalidated())))),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}
