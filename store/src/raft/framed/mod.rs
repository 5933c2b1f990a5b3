//! The peer protocol for the messages that every write and every read needs: a stream of length-prefixed frames.
//!
//! The dialing side sends [`BEGIN`], its identity and the purpose of the connection; the accepting side responds in request
//! order. Over HTTP/2 the same traffic took a fifth of a member's CPU time and three more task switches per write. Infrequent
//! requests use gRPC on the same port: see `server`.
//! Invariant: a response is never matched with the wrong request. A connection that was abandoned mid-request is not reused,
//! unless its outstanding responses are counted, as for heartbeats.

pub mod appends;
pub mod heartbeats;
pub mod reverse;
pub mod serve;
pub mod unary;

use std::io::{Error as IoError, ErrorKind};
use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::{FutureExt, StreamExt};
use prost::Message;
use tokio::io::AsyncWriteExt;
use tokio_util::codec::{Decoder, Encoder, Framed};

use super::network::Network;
use crate::limits::PEER_MESSAGE_BYTES_MAX;
use crate::metrics::peers::PeerCounters;
use crate::tls::Connection;

// Aliases that keep the earlier public paths working.
#[doc(hidden)]
pub use self::reverse as offers;
#[doc(hidden)]
pub use self::unary as questions;

/// How such a connection begins: neither HTTP nor TLS does so.
const BEGIN: [u8; 8] = *b"kontiki\x01";
/// Then come the caller's identifier and its purpose.
const CALLER_BYTES: usize = 9;
/// Bytes of the length before a message.
const LENGTH_BYTES: usize = 4;
/// Bytes that are made room for before they have come: whoever only says that a message is long costs no more.
const EXPECTED_BYTES_MAX: usize = 1 << 20;
/// Bytes of messages that leave together at most.
const TOGETHER_BYTES: usize = 64 * 1024;
/// Room for what comes in, where nothing large is on its way.
const READ_BYTES: usize = 8 * 1024;

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// Entries and heartbeats, many under way at once.
    Appends = 1,
    /// Questions, one after the other.
    Questions = 2,
    /// The one who is called may ask questions.
    Answers = 3,
}

impl Purpose {
    fn of(byte: u8) -> Option<Self> {
        [Self::Appends, Self::Questions, Self::Answers].into_iter().find(|purpose| *purpose as u8 == byte)
    }
}

/// The member at the other end.
#[derive(Clone)]
enum Other {
    Known(PeerCounters),
    /// Who it says that it is. One that joins is known a moment later; names that somebody made up must not fill the memory.
    Claimed(Network, u64),
}

impl Other {
    fn counters(&mut self) -> Option<&PeerCounters> {
        if let Self::Claimed(network, member) = self {
            *self = Self::Known(network.counters(*member)?);
        }
        match self {
            Self::Known(counters) => Some(counters),
            Self::Claimed(..) => None,
        }
    }
}

/// Messages of any kind out, of one kind in; counted for the member at the other end.
struct Messages<I> {
    other: Other,
    incoming: PhantomData<fn() -> I>,
}

/// A connection on which messages of a kind come in.
type Line<I> = Framed<Connection, Messages<I>>;

impl<I> Messages<I> {
    fn new(other: Other) -> Self {
        Self { other, incoming: PhantomData }
    }
}

impl<O: Message, I> Encoder<O> for Messages<I> {
    type Error = IoError;

    fn encode(&mut self, message: O, bytes: &mut BytesMut) -> Result<(), IoError> {
        let length = message.encoded_len();
        let head = u32::try_from(length).map_err(|_| IoError::from(ErrorKind::FileTooLarge))?;
        bytes.reserve(LENGTH_BYTES + length);
        bytes.put_u32(head);
        message.encode_raw(bytes);
        if let Some(counters) = self.other.counters() {
            counters.sent.inc_by(length as u64);
        }
        Ok(())
    }
}

impl<I: Message + Default> Decoder for Messages<I> {
    type Item = I;
    type Error = IoError;

    fn decode(&mut self, bytes: &mut BytesMut) -> Result<Option<I>, IoError> {
        let Some(length) = bytes.first_chunk().map(|length| u32::from_be_bytes(*length) as usize) else { return Ok(None) };
        if length > PEER_MESSAGE_BYTES_MAX {
            return Err(IoError::new(ErrorKind::InvalidData, "peer message exceeds the maximum length"));
        }
        let Some(message) = bytes.get(LENGTH_BYTES..LENGTH_BYTES + length) else {
            bytes.reserve((LENGTH_BYTES + length - bytes.len()).min(EXPECTED_BYTES_MAX));
            return Ok(None);
        };
        // A copy of its own: whoever keeps a key of it keeps nothing of other messages.
        let message = I::decode(Bytes::copy_from_slice(message));
        bytes.advance(LENGTH_BYTES + length);
        if bytes.is_empty() && length > READ_BYTES {
            *bytes = BytesMut::with_capacity(READ_BYTES);
        }
        if let Some(counters) = self.other.counters() {
            counters.received.inc_by(length as u64);
        }
        message.map(Some).map_err(|error| IoError::new(ErrorKind::InvalidData, error))
    }
}

fn framed<I: Message + Default>(connection: Connection, other: Other) -> Line<I> {
    let mut line = Framed::with_capacity(connection, Messages::new(other), READ_BYTES);
    line.set_backpressure_boundary(TOGETHER_BYTES);
    line
}

/// Whether the other end of a connection is still there, as far as this member has heard. Nothing is due on it: what comes
/// can only be its end.
fn is_there<I: Message + Default>(line: &mut Line<I>) -> bool {
    line.next().now_or_never().is_none()
}

fn ended() -> IoError {
    IoError::new(ErrorKind::UnexpectedEof, "the peer closed the connection")
}

/// Calls a peer.
async fn call<I: Message + Default>(network: &Network, member: u64, url: &str, purpose: Purpose) -> Result<Line<I>, IoError> {
    let mut connection = network.connect(url).await?;
    let mut begin = BytesMut::with_capacity(BEGIN.len() + CALLER_BYTES);
    begin.put_slice(&BEGIN);
    begin.put_u64(network.own());
    begin.put_u8(purpose as u8);
    connection.write_all(&begin).await?;
    Ok(framed(connection, Other::Known(network.counters_of(member))))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_proto::kontiki::store::v1 as pb;

    use super::*;
    use crate::metrics::peers::Peers;

    fn messages() -> Messages<pb::ProposeRequest> {
        Messages::new(Other::Known(Peers::default().of(1)))
    }

    #[test]
    fn messages_arrive_whole_however_they_are_cut() {
        let request = |bytes| pb::ProposeRequest { term: 3, leader: 1, batch: vec![7; bytes].into() };
        let (mut codec, mut sent) = (messages(), BytesMut::new());
        for bytes in [0, 5, 3 * READ_BYTES] {
            codec.encode(request(bytes), &mut sent).unwrap();
        }
        for piece in [1, 2, 4096, sent.len()] {
            let (mut arrived, mut found) = (BytesMut::new(), Vec::new());
            for piece in sent.chunks(piece) {
                arrived.extend_from_slice(piece);
                while let Some(message) = codec.decode(&mut arrived).unwrap() {
                    found.push(message.batch.len());
                }
            }
            assert_eq!(found, [0, 5, 3 * READ_BYTES], "in pieces of {piece} bytes");
        }
    }

    #[test]
    fn who_only_claims_to_say_much_gets_little_room() {
        let mut claimed = BytesMut::from(&u32::try_from(PEER_MESSAGE_BYTES_MAX).unwrap().to_be_bytes()[..]);
        assert!(messages().decode(&mut claimed).unwrap().is_none());
        assert!(claimed.capacity() <= 2 * EXPECTED_BYTES_MAX);
        assert!(messages().decode(&mut BytesMut::from(&[0xff; 4][..])).is_err());
    }
}
