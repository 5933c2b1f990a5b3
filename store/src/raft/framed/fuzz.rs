//! The entry point of `tools/fuzz` for peer messages.

use bytes::BytesMut;
use kontiki_proto::kontiki::store::v1 as pb;
use prost::Message;
use tokio_util::codec::Decoder;

use super::{MessageCodec, RemotePeer};
use crate::metrics::peers::Peers;
use crate::raft::{server::to_append, wire};

/// Decodes a stream as each type of message. Returns the number of valid messages.
#[must_use]
pub fn messages(stream: &[u8]) -> usize {
    let appends = decode::<pb::AppendRequest>(stream)
        .into_iter()
        .filter_map(|request| to_append(request).ok());
    let responses = decode::<pb::AppendResponse>(stream);
    appends.count()
        + responses.iter().filter(|response| wire::to_vote(response.vote.as_ref()).is_ok()).count()
        + decode::<pb::Question>(stream).len()
        + decode::<pb::Answer>(stream).len()
}

fn decode<M: Message + Default>(stream: &[u8]) -> Vec<M> {
    let mut codec = MessageCodec::<M>::new(RemotePeer::Known(Peers::default().of(1)));
    let mut bytes = BytesMut::from(stream);
    std::iter::from_fn(|| codec.decode(&mut bytes).ok().flatten()).collect()
}
