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

use super::unary::{Answer, Question, RequestError};
use super::{FramedConnection, Purpose, dial, is_open, serve, unary};
use crate::service::core::Core;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{ReverseConnections as Offers, open_and_serve as offer};

/// The reverse connections that peers have opened to this member.
#[derive(Clone, Default)]
pub struct ReverseConnections(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    connections: BTreeMap<u64, FramedConnection<pb::Answer>>,
    /// The members that cannot be dialed.
    undialable: BTreeSet<u64>,
}

impl ReverseConnections {
    /// Stores a reverse connection from `member`. One connection per member is enough, because
    /// callers retry while it is in use.
    pub(super) fn add(&self, member: u64, connection: FramedConnection<pb::Answer>) {
        self.0.lock().connections.insert(member, connection);
    }

    /// Records whether a member can be dialed.
    pub fn set_dialable(&self, member: u64, is_dialable: bool) {
        let undialable = &mut self.0.lock().undialable;
        if is_dialable {
            undialable.remove(&member)
        } else {
            undialable.insert(member)
        };
    }

    fn take(&self, member: u64) -> Option<FramedConnection<pb::Answer>> {
        let mut inner = self.0.lock();
        let mut connection =
            inner.undialable.contains(&member).then(|| inner.connections.remove(&member))??;
        is_open(&mut connection).then_some(connection)
    }

    /// Sends a request over a reverse connection. `None` if the member can be dialed or no
    /// connection is available.
    pub async fn send(
        &self,
        member: u64,
        request: &Question,
    ) -> Option<Result<Answer, RequestError>> {
        let mut connection = self.take(member)?;
        let response = unary::send_on(&mut connection, request.clone()).await;
        if !matches!(response, Err(RequestError::Lost(_))) {
            self.add(member, connection);
        }
        Some(response)
    }
}

/// Opens a reverse connection to a follower and serves its requests until either side closes it.
pub async fn open_and_serve(core: &Core, member: u64, url: &str) -> Result<(), IoError> {
    let connection = dial(&core.network, member, url, Purpose::Reverse).await?;
    serve::serve_unary(core, connection, None).await
}
