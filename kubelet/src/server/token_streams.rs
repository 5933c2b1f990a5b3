//! Ends a stream that a bearer token opened when the token becomes invalid. Other requests on its
//! connection continue.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame};
use tokio::sync::mpsc;

use super::Body;

/// Completes when a token is invalid.
type Invalidated = BoxFuture<'static, ()>;

/// Limits the responses of one connection to the lifetimes of their tokens.
#[derive(Clone)]
pub struct TokenStreams {
    upgraded: mpsc::Sender<Invalidated>,
}

impl TokenStreams {
    /// Also returns a future that completes when the connection must be closed, because it was
    /// upgraded with an invalid token.
    pub fn new() -> (Self, impl Future<Output = ()> + Send) {
        // A connection is upgraded at most once.
        let (upgraded, mut receiver) = mpsc::channel::<Invalidated>(1);
        let must_close = async move {
            match receiver.recv().await {
                Some(invalidated) => invalidated.await,
                None => std::future::pending().await,
            }
        };
        (Self { upgraded }, must_close)
    }

    pub fn bind_to_token(
        &self,
        response: Response<Body>,
        invalidated: Invalidated,
    ) -> Response<Body> {
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            drop(self.upgraded.try_send(invalidated));
            return response;
        }
        let is_buffered = response.body().size_hint().exact().is_some();
        if is_buffered {
            response
        } else {
            response
                .map(|body| TokenBoundBody { body, invalidated: Some(invalidated) }.boxed_unsync())
        }
    }
}

struct TokenBoundBody {
    body: Body,
    /// `None` once it has completed.
    invalidated: Option<Invalidated>,
}

impl hyper::body::Body for TokenBoundBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        self.invalidated.take_if(|invalidated| invalidated.poll_unpin(context).is_ready());
        if self.invalidated.is_none() {
            return Poll::Ready(Some(Err(io::Error::other(
                "the token that opened this stream is not valid any more",
            ))));
        }
        Pin::new(&mut self.body).poll_frame(context)
    }
}
