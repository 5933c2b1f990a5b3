//! Streams appends to one peer and reads the responses on the caller's task, so that no other task
//! has to be woken.

use std::io::Error as IoError;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::Sink;
use futures::stream::{Fuse, Stream, StreamExt};
use kontiki_proto::kontiki::store::v1 as pb;

use super::{FramedConnection, Purpose, closed_error, dial, is_open};
use crate::raft::network::Network;

// Alias for backward compatibility.
#[doc(hidden)]
pub use self::AppendChannel as Way;

/// Keeps the idle connection to a peer between streams, to avoid a handshake per stream.
#[derive(Default)]
pub struct AppendChannel(Option<FramedConnection<pb::AppendResponse>>);

impl AppendChannel {
    async fn open(
        &mut self,
        network: &Network,
        member: u64,
        url: &str,
    ) -> Result<FramedConnection<pb::AppendResponse>, IoError> {
        if let Some(mut idle) = self.0.take()
            && is_open(&mut idle)
        {
            return Ok(idle);
        }
        dial(network, member, url, Purpose::Appends).await
    }

    /// Sends `requests` as fast as the peer accepts them and yields the responses. Ends after the
    /// last expected response. An outdated connection takes no further requests; openraft continues
    /// with them in a new stream.
    pub async fn stream<'s, S>(
        &'s mut self,
        network: &Network,
        member: u64,
        url: &str,
        requests: S,
    ) -> Result<impl Stream<Item = Result<pb::AppendResponse, IoError>> + use<'s, S>, IoError>
    where
        S: Stream<Item = pb::AppendRequest> + Unpin,
    {
        let connection = self.open(network, member, url).await?;
        Ok(AppendStream {
            channel: self,
            connection: Some(connection),
            requests: requests.fuse(),
            outstanding: 0,
        })
    }
}

/// An append stream in progress.
struct AppendStream<'s, S> {
    channel: &'s mut AppendChannel,
    /// `None` after an error or the end of the stream.
    connection: Option<FramedConnection<pb::AppendResponse>>,
    requests: Fuse<S>,
    /// Number of outstanding responses.
    outstanding: usize,
}

impl<S: Stream<Item = pb::AppendRequest> + Unpin> AppendStream<'_, S> {
    /// Sends ready requests until the connection applies backpressure. Returns whether everything
    /// has been flushed.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Result<bool, IoError> {
        let Some(connection) = &mut self.connection else { return Ok(true) };
        let is_current = !connection.get_ref().is_outdated();
        let mut connection = Pin::new(connection);
        while is_current
            && let Poll::Ready(readiness) =
                Sink::<pb::AppendRequest>::poll_ready(connection.as_mut(), context)
        {
            readiness?;
            let Poll::Ready(Some(request)) = self.requests.poll_next_unpin(context) else { break };
            self.outstanding += usize::from(!request.unanswered);
            connection.as_mut().start_send(request)?;
        }
        match Sink::<pb::AppendRequest>::poll_flush(connection, context) {
            Poll::Ready(sent) => sent.map(|()| true),
            Poll::Pending => Ok(false),
        }
    }
}

impl<S: Stream<Item = pb::AppendRequest> + Unpin> Stream for AppendStream<'_, S> {
    type Item = Result<pb::AppendResponse, IoError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        let is_flushed = match this.poll_send(context) {
            Ok(is_flushed) => is_flushed,
            Err(error) => {
                this.connection = None;
                return Poll::Ready(Some(Err(error)));
            }
        };
        let Some(connection) = &mut this.connection else { return Poll::Ready(None) };
        match connection.poll_next_unpin(context) {
            Poll::Ready(Some(Ok(response))) => {
                this.outstanding = this.outstanding.saturating_sub(1);
                Poll::Ready(Some(Ok(response)))
            }
            Poll::Ready(response) => {
                this.connection = None;
                Poll::Ready(Some(Err(response.and_then(Result::err).unwrap_or_else(closed_error))))
            }
            Poll::Pending
                if is_flushed
                    && this.outstanding == 0
                    && (this.requests.is_done() || connection.get_ref().is_outdated()) =>
            {
                this.channel.0 = this.connection.take();
                Poll::Ready(None)
            }
            Poll::Pending => Poll::Pending,
        }
    }
}
