//! Unary requests to peers. Each request has a connection to itself while it is in flight.

use std::collections::BTreeMap;
use std::io::{Error as IoError, ErrorKind};
use std::sync::Arc;

use futures::{SinkExt, StreamExt};
use kontiki_proto::kontiki::store::v1 as pb;
use parking_lot::Mutex;
pub use pb::answer::Answer;
pub use pb::question::Question;

use super::{Line, Purpose, dial, is_open};
use crate::raft::network::Network;

/// Maximum number of idle connections per peer, enough for the usual number of concurrent requests.
const IDLE_MAX: usize = 4;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Unanswered {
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
type Open = (String, Line<pb::Answer>);

/// A pool of idle connections, by peer.
#[derive(Clone, Default)]
pub struct Idle(Arc<Mutex<BTreeMap<u64, Vec<Open>>>>);

impl Idle {
    /// Takes a connection to `url` that still appears open.
    fn take(&self, member: u64, url: &str) -> Option<Line<pb::Answer>> {
        loop {
            let (leads_to, mut line) = self.0.lock().get_mut(&member)?.pop()?;
            if leads_to == url && is_open(&mut line) {
                return Some(line);
            }
        }
    }

    fn keep(&self, member: u64, url: &str, line: Line<pb::Answer>) {
        let mut all = self.0.lock();
        let idle = all.entry(member).or_default();
        if idle.len() < IDLE_MAX {
            idle.push((url.to_owned(), line));
        }
    }
}

/// Sends a request to a peer over a pooled or new connection.
pub async fn ask(
    network: &Network,
    idle: &Idle,
    member: u64,
    url: &str,
    question: Question,
) -> Result<Answer, Unanswered> {
    let mut line = match idle.take(member, url) {
        Some(line) => line,
        None => {
            dial(network, member, url, Purpose::Questions).await.map_err(Unanswered::Unasked)?
        }
    };
    let answer = on(&mut line, question).await;
    if !matches!(answer, Err(Unanswered::Lost(_))) {
        idle.keep(member, url, line);
    }
    answer
}

/// Sends a request on an open connection. After a `Lost` error, the connection must not be reused.
pub(super) async fn on(
    line: &mut Line<pb::Answer>,
    request: Question,
) -> Result<Answer, Unanswered> {
    line.send(pb::Question { question: Some(request) }).await.map_err(Unanswered::Lost)?;
    let answer = match line.next().await {
        Some(answer) => answer.map_err(Unanswered::Lost)?.answer,
        None => return Err(Unanswered::Lost(ErrorKind::UnexpectedEof.into())),
    };
    match answer {
        Some(Answer::Refusal(why)) => Err(Unanswered::Refused(why)),
        Some(answer) => Ok(answer),
        None => Err(Unanswered::Refused(
            "the peer runs another version and does not support this request".to_owned(),
        )),
    }
}
