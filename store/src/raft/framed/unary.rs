//! Unary requests to peers. Each request has a connection to itself while it is in flight.

use std::collections::BTreeMap;
use std::io::{Error as IoError, ErrorKind};
use std::sync::Arc;

use futures::{SinkExt, StreamExt};
use kontiki_proto::kontiki::store::v1 as pb;
use parking_lot::Mutex;
pub use pb::answer::Answer;
pub use pb::question::Question;

use super::{FramedConnection, Purpose, dial, is_open};
use crate::raft::network::Network;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{ConnectionPool as Idle, RequestError as Unanswered, send as ask};

/// Maximum number of idle connections per peer, enough for the usual number of concurrent requests.
const IDLE_MAX: usize = 4;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The connection could not be opened, so the request was not sent.
    #[error("the peer cannot be reached: {0}")]
    Unasked(IoError),
    /// The connection was lost; the peer may have received the request.
    #[error("the connection to the peer was lost: {0}")]
    Lost(IoError),
    /// The peer rejected the request with this message.
    #[error("{0}")]
    Refused(String),
}

/// A connection and the URL that was dialed.
type PooledConnection = (String, FramedConnection<pb::Answer>);

/// A pool of idle connections, by peer.
#[derive(Clone, Default)]
pub struct ConnectionPool(Arc<Mutex<BTreeMap<u64, Vec<PooledConnection>>>>);

impl ConnectionPool {
    /// Takes a connection to `url` that still appears open.
    fn take(&self, member: u64, url: &str) -> Option<FramedConnection<pb::Answer>> {
        loop {
            let (dialed_url, mut connection) = self.0.lock().get_mut(&member)?.pop()?;
            if dialed_url == url && is_open(&mut connection) {
                return Some(connection);
            }
        }
    }

    fn put(&self, member: u64, url: &str, connection: FramedConnection<pb::Answer>) {
        let mut pool = self.0.lock();
        let idle = pool.entry(member).or_default();
        if idle.len() < IDLE_MAX {
            idle.push((url.to_owned(), connection));
        }
    }
}

/// Sends a request to a peer over a pooled or new connection.
pub async fn send(
    network: &Network,
    pool: &ConnectionPool,
    member: u64,
    url: &str,
    request: Question,
) -> Result<Answer, RequestError> {
    let mut connection = match pool.take(member, url) {
        Some(connection) => connection,
        None => dial(network, member, url, Purpose::Unary).await.map_err(RequestError::Unasked)?,
    };
    let response = send_on(&mut connection, request).await;
    if !matches!(response, Err(RequestError::Lost(_))) {
        pool.put(member, url, connection);
    }
    response
}

/// Sends a request on an open connection. After a `Lost` error, the connection must not be reused.
pub(super) async fn send_on(
    connection: &mut FramedConnection<pb::Answer>,
    request: Question,
) -> Result<Answer, RequestError> {
    connection.send(pb::Question { question: Some(request) }).await.map_err(RequestError::Lost)?;
    let response = match connection.next().await {
        Some(response) => response.map_err(RequestError::Lost)?.answer,
        None => return Err(RequestError::Lost(ErrorKind::UnexpectedEof.into())),
    };
    match response {
        Some(Answer::Refusal(message)) => Err(RequestError::Refused(message)),
        Some(response) => Ok(response),
        None => Err(RequestError::Refused(
            "the peer runs another version and does not support this request".to_owned(),
        )),
    }
}
