//! Streams appends to one peer and reads the responses on the caller's task, so that no other task
//! has to be woken.

use std::io::Error as IoError;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::Sink;
use futures::stream::{Fuse, Stream, StreamExt};
use kontiki_proto::kontiki::store::v1 as pb;

use super::{Line, Purpose, dial, ended, is_open};
use crate::raft::network::Network;

// Alias for backward compatibility.
#[doc(hidden)]
pub use self::AppendChannel as Way;

/// Keeps the idle connection to a peer between streams, to avoid a handshake per stream.
#[derive(Default)]
pub struct AppendChannel(Option<Line<pb::AppendResponse>>);

impl AppendChannel {
    async fn open(
        &mut self,
        network: &Network,
        member: u64,
        url: &str,
    ) -> Result<Line<pb::AppendResponse>, IoError> {
        if let Some(mut open) = self.0.take()
            && is_open(&mut open)
        {
            return Ok(open);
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
        let line = self.open(network, member, url).await?;
        Ok(Appends { way: self, line: Some(line), requests: requests.fuse(), due: 0 })
    }
}

/// An append stream in progress.
struct Appends<'s, S> {
    way: &'s mut AppendChannel,
    /// `None` after an error or the end of the stream.
    line: Option<Line<pb::AppendResponse>>,
    requests: Fuse<S>,
    /// Number of outstanding responses.
    due: usize,
}

impl<S: Stream<Item = pb::AppendRequest> + Unpin> Appends<'_, S> {
    /// Sends ready requests until the connection applies backpressure. Returns whether everything
    /// has been flushed.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Result<bool, IoError> {
        let Some(line) = &mut self.line else { return Ok(true) };
        let is_current = !line.get_ref().is_outdated();
        let mut line = Pin::new(line);
        while is_current
            && let Poll::Ready(room) = Sink::<pb::AppendRequest>::poll_ready(line.as_mut(), context)
        {
            room?;
            let Poll::Ready(Some(request)) = self.requests.poll_next_unpin(context) else { break };
            self.due += usize::from(!request.unanswered);
            line.as_mut().start_send(request)?;
        }
        match Sink::<pb::AppendRequest>::poll_flush(line, context) {
            Poll::Ready(sent) => sent.map(|()| true),
            Poll::Pending => Ok(false),
        }
    }
}

impl<S: Stream<Item = pb::AppendRequest> + Unpin> Stream for Appends<'_, S> {
    type Item = Result<pb::AppendResponse, IoError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        let sent = match this.poll_send(context) {
            Ok(sent) => sent,
            Err(error) => {
                this.line = None;
                return Poll::Ready(Some(Err(error)));
            }
        };
        let Some(line) = &mut this.line else { return Poll::Ready(None) };
        match line.poll_next_unpin(context) {
            Poll::Ready(Some(Ok(answer))) => {
                this.due = this.due.saturating_sub(1);
                Poll::Ready(Some(Ok(answer)))
            }
            Poll::Ready(answer) => {
                this.line = None;
                Poll::Ready(Some(Err(answer.and_then(Result::err).unwrap_or_else(ended))))
            }
            Poll::Pending
                if sent
                    && this.due == 0
                    && (this.requests.is_done() || line.get_ref().is_outdated()) =>
            {
                this.way.0 = this.line.take();
                Poll::Ready(None)
            }
            Poll::Pending => Poll::Pending,
        }
    }
}
