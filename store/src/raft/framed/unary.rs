//! Unary requests to peers. Each request has a connection to itself while it is in flight.

use std::collections::BTreeMap;
use std::io::{Error as IoError, ErrorKind};
use std::sync::Arc;

use futures::{SinkExt, StreamExt};
use kontiki_proto::kontiki::store::v1 as pb;
use parking_lot::Mutex;
pub use pb::answer::Answer;
pub use pb::question::Question;

use super::{Line, Purpose, call, is_there};
use crate::raft::network::Network;

/// Connections to one peer that wait for the next question: as many as are asked at once mostly.
const IDLE_MAX: usize = 4;

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub enum Unanswered {
    /// The peer was not reached, and knows nothing of the question.
    #[error("the peer cannot be reached: {0}")]
    Unasked(IoError),
    /// The peer may have heard it.
    #[error("the connection to the peer was lost: {0}")]
    Lost(IoError),
    /// The peer says why not.
    #[error("{0}")]
    Refused(String),
}

/// The URL that a connection leads to, and the connection.
type Open = (String, Line<pb::Answer>);

/// Connections to each peer that nothing is under way on.
#[derive(Clone, Default)]
pub struct Idle(Arc<Mutex<BTreeMap<u64, Vec<Open>>>>);

impl Idle {
    /// One whose other end is still there, as far as this member has heard.
    fn take(&self, member: u64, url: &str) -> Option<Line<pb::Answer>> {
        loop {
            let (leads_to, mut line) = self.0.lock().get_mut(&member)?.pop()?;
            if leads_to == url && is_there(&mut line) {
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

/// Asks a peer.
pub async fn ask(network: &Network, idle: &Idle, member: u64, url: &str, question: Question) -> Result<Answer, Unanswered> {
    let mut line = match idle.take(member, url) {
        Some(line) => line,
        None => call(network, member, url, Purpose::Questions).await.map_err(Unanswered::Unasked)?,
    };
    let answer = on(&mut line, question).await;
    if !matches!(answer, Err(Unanswered::Lost(_))) {
        idle.keep(member, url, line);
    }
    answer
}

/// Asks on an open connection, which is of no more use if it is lost.
pub(super) async fn on(line: &mut Line<pb::Answer>, question: Question) -> Result<Answer, Unanswered> {
    line.send(pb::Question { question: Some(question) }).await.map_err(Unanswered::Lost)?;
    let answer = match line.next().await {
        Some(answer) => answer.map_err(Unanswered::Lost)?.answer,
        None => return Err(Unanswered::Lost(ErrorKind::UnexpectedEof.into())),
    };
    match answer {
        Some(Answer::Refusal(why)) => Err(Unanswered::Refused(why)),
        Some(answer) => Ok(answer),
        None => Err(Unanswered::Refused("the peer runs another version and does not support this request".to_owned())),
    }
}
