//! Reverse connections, on which the dialing side serves requests, for networks that let members
//! connect in one direction only.
//!
//! The leader, which dials its followers anyway, opens an extra connection to each follower. A
//! follower that cannot dial the leader sends its requests over this connection;
//! `service::reachability` detects that case.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Error as IoError;
use std::sync::Arc;

use kontiki_proto::kontiki::store::v1 as pb;
use parking_lot::Mutex;

use super::unary::{Answer, Question, Unanswered};
use super::{Line, Purpose, dial, is_open, serve, unary};
use crate::service::core::Core;

/// The reverse connections that peers have opened to this member.
#[derive(Clone, Default)]
pub struct Offers(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    lines: BTreeMap<u64, Line<pb::Answer>>,
    /// The members that cannot be dialed.
    wanted: BTreeSet<u64>,
}

impl Offers {
    /// Stores a reverse connection from `member`. One connection per member is enough, because
    /// callers retry while it is in use.
    pub(super) fn add(&self, member: u64, line: Line<pb::Answer>) {
        self.0.lock().lines.insert(member, line);
    }

    /// Records whether a member can be dialed.
    pub fn note(&self, member: u64, is_callable: bool) {
        let wanted = &mut self.0.lock().wanted;
        if is_callable {
            wanted.remove(&member)
        } else {
            wanted.insert(member)
        };
    }

    fn take(&self, member: u64) -> Option<Line<pb::Answer>> {
        let mut known = self.0.lock();
        let mut line = known.wanted.contains(&member).then(|| known.lines.remove(&member))??;
        is_open(&mut line).then_some(line)
    }

    /// Sends a request over a reverse connection. `None` if the member can be dialed or no
    /// connection is available.
    pub async fn ask(
        &self,
        member: u64,
        question: &Question,
    ) -> Option<Result<Answer, Unanswered>> {
        let mut line = self.take(member)?;
        let answer = unary::on(&mut line, question.clone()).await;
        if !matches!(answer, Err(Unanswered::Lost(_))) {
            self.add(member, line);
        }
        Some(answer)
    }
}

/// Opens a reverse connection to a follower and serves its requests until either side closes it.
pub async fn offer(core: &Core, member: u64, url: &str) -> Result<(), IoError> {
    let line = dial(&core.network, member, url, Purpose::Answers).await?;
    serve::questions(core, line, None).await
}
