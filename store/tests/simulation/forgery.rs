//! Tampers with peer traffic by rewriting messages in transit. This is outside the store's fault
//! model, so the consistency checks must detect it.
//!
//! Parses the framed peer protocol: the dialer's identity and purpose, then length-prefixed
//! messages. Members only write whole messages, so no reassembly is needed.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use kontiki_proto::etcdserverpb::{PutRequest, RequestOp, request_op::Request};
use kontiki_proto::kontiki::store::v1::{
    self as pb, answer::Answer, entry::Payload, proposal::Operation,
};
use parking_lot::Mutex;
use prost::Message;

/// The preamble of the framed peer protocol.
const PREAMBLE: &[u8] = b"kontiki\x01";
/// Values of the connection purpose byte.
const APPENDS: u8 = 1;
const REQUESTS: u8 = 2;

/// The kind of tampering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forgery {
    /// Every read index response is replaced by the first one on its connection.
    ReplayedResponse,
    /// The leader's own transactions reach its followers with an extra write, to a key that no
    /// client reads or watches.
    AlteredEntry,
}

/// Intercepts both directions of one connection.
pub struct Tap {
    forgery: Forgery,
    /// The dialer's member ID and the connection's purpose; `None` for gRPC connections.
    dialer: Option<(u64, u8)>,
    first_response: Option<pb::ReadIndexResponse>,
}

/// The sending end of a connection.
#[derive(Clone, Copy)]
pub enum Side {
    /// The end that dialed.
    Dialer,
    /// The end that accepted.
    Acceptor,
}

impl Tap {
    /// Creates a tap for a connection that has carried no data yet.
    pub fn new(forgery: Forgery) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self { forgery, dialer: None, first_response: None }))
    }

    /// Returns the bytes to deliver in place of those that `side` wrote.
    pub fn intercept(&mut self, side: Side, written: Bytes) -> Bytes {
        let forged = match (self.forgery, side, self.dialer) {
            (_, Side::Dialer, None) => {
                self.dialer = parse_preamble(&written);
                None
            }
            (Forgery::ReplayedResponse, Side::Acceptor, Some((_, REQUESTS))) => {
                rewrite_messages(&written, |response| self.replay(response))
            }
            (Forgery::AlteredEntry, Side::Dialer, Some((leader, APPENDS))) => {
                rewrite_messages(&written, |append| alter(append, leader))
            }
            _ => None,
        };
        forged.unwrap_or(written)
    }

    fn replay(&mut self, response: &mut pb::Answer) {
        if let Some(Answer::ReadIndex(index)) = &mut response.answer {
            *index = *self.first_response.get_or_insert(*index);
        }
    }
}

fn parse_preamble(written: &[u8]) -> Option<(u64, u8)> {
    let (member, purpose) = written.strip_prefix(PREAMBLE)?.split_first_chunk()?;
    Some((u64::from_be_bytes(*member), *purpose.first()?))
}

/// Applies `change` to each length-prefixed message. Returns `None` if the bytes cannot be decoded.
fn rewrite_messages<M: Message + Default>(
    mut written: &[u8],
    mut change: impl FnMut(&mut M),
) -> Option<Bytes> {
    let mut forged = Vec::new();
    while !written.is_empty() {
        let (length, rest) = written.split_first_chunk()?;
        let (message, rest) =
            rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
        let mut message = M::decode(message).ok()?;
        change(&mut message);
        forged.put_u32(u32::try_from(message.encoded_len()).ok()?);
        forged.extend(message.encode_to_vec());
        written = rest;
    }
    Some(forged.into())
}

fn alter(append: &mut pb::AppendRequest, leader: u64) {
    for entry in &mut append.entries {
        let Some(Payload::Batch(bytes)) = &mut entry.payload else { continue };
        let Ok(mut batch) = pb::Batch::decode(bytes.clone()) else { continue };
        // Skip followers' proposals: the extra write would appear in the response to their client.
        for proposal in batch.proposals.iter_mut().filter(|proposal| proposal.proposer == leader) {
            if let Some(Operation::Txn(transaction)) = &mut proposal.operation {
                add_forged_put(&mut transaction.success);
            }
        }
        *bytes = batch.encode_to_vec().into();
    }
}

/// Adds the forged put only to a branch that already contains a put, so that revisions stay equal
/// on all members.
fn add_forged_put(branch: &mut Vec<RequestOp>) {
    if branch.iter().any(|step| matches!(step.request, Some(Request::RequestPut(_)))) {
        let put = PutRequest { key: "forged".into(), ..Default::default() };
        branch.push(RequestOp { request: Some(Request::RequestPut(put)) });
    }
}
