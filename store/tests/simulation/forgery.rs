//! A network that tampers with peer traffic, which no real network may do: it reads messages and delivers different ones.
//!
//! It parses the framed peer protocol as an eavesdropper would: the dialer's identity and purpose, then length-prefixed messages.
//! Members only write whole messages, so no reassembly is needed.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use kontiki_proto::etcdserverpb::{PutRequest, RequestOp, request_op::Request};
use kontiki_proto::kontiki::store::v1::{self as pb, answer::Answer, entry::Payload, proposal::Operation};
use parking_lot::Mutex;
use prost::Message;

/// How a connection of the members' own begins.
const BEGIN: &[u8] = b"kontiki\x01";
/// The purposes of a connection.
const APPENDS: u8 = 1;
const QUESTIONS: u8 = 2;

/// What the network does wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forgery {
    /// Who asks what a read has to wait for gets the first such answer of the connection again.
    ReplayedAnswer,
    /// A leader's own transactions reach its followers with one more write, of a key that nobody reads or watches.
    AlteredEntry,
}

/// Listens to both directions of one connection.
pub struct Tap {
    forgery: Forgery,
    /// Who has called, and for what; nobody on a connection of gRPC.
    caller: Option<(u64, u8)>,
    first_answer: Option<pb::ReadIndexResponse>,
}

/// The end of a connection that writes.
#[derive(Clone, Copy)]
pub enum Side {
    /// The one that has called.
    Caller,
    /// The other one.
    Called,
}

impl Tap {
    /// On a connection on which nothing was said yet.
    pub fn new(forgery: Forgery) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self { forgery, caller: None, first_answer: None }))
    }

    /// What arrives in the place of what a side has written.
    pub fn pass(&mut self, side: Side, written: Bytes) -> Bytes {
        let forged = match (self.forgery, side, self.caller) {
            (_, Side::Caller, None) => {
                self.caller = caller(&written);
                None
            }
            (Forgery::ReplayedAnswer, Side::Called, Some((_, QUESTIONS))) => each(&written, |answer| self.replay(answer)),
            (Forgery::AlteredEntry, Side::Caller, Some((leader, APPENDS))) => each(&written, |append| alter(append, leader)),
            _ => None,
        };
        forged.unwrap_or(written)
    }

    fn replay(&mut self, answer: &mut pb::Answer) {
        if let Some(Answer::ReadIndex(index)) = &mut answer.answer {
            *index = *self.first_answer.get_or_insert(*index);
        }
    }
}

fn caller(written: &[u8]) -> Option<(u64, u8)> {
    let (member, purpose) = written.strip_prefix(BEGIN)?.split_first_chunk()?;
    Some((u64::from_be_bytes(*member), *purpose.first()?))
}

/// The same messages, each of them changed; none if the bytes are no such messages.
fn each<M: Message + Default>(mut written: &[u8], mut change: impl FnMut(&mut M)) -> Option<Bytes> {
    let mut forged = Vec::new();
    while !written.is_empty() {
        let (length, rest) = written.split_first_chunk()?;
        let (message, rest) = rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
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
        // Not those of others: a follower would tell its client of the write.
        for proposal in batch.proposals.iter_mut().filter(|proposal| proposal.proposer == leader) {
            if let Some(Operation::Txn(transaction)) = &mut proposal.operation {
                slip_in(&mut transaction.success);
            }
        }
        *bytes = batch.encode_to_vec().into();
    }
}

/// Only beside another put, so that all members go on counting revisions alike.
fn slip_in(branch: &mut Vec<RequestOp>) {
    if branch.iter().any(|step| matches!(step.request, Some(Request::RequestPut(_)))) {
        let put = PutRequest { key: "forged".into(), ..Default::default() };
        branch.push(RequestOp { request: Some(Request::RequestPut(put)) });
    }
}
