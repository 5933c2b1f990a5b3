//! The peer protocol for the messages that every write and every read needs: a stream of
//! length-prefixed frames.
//!
//! The dialing side sends [`PREFACE`], its identity and the purpose of the connection; the
//! accepting side responds in request order. Over HTTP/2 the same traffic took a fifth of a
//! member's CPU time and three more task switches per write. Infrequent requests use gRPC on the
//! same port: see `server`.
//! Invariant: a response is never matched with the wrong request. A connection that was abandoned
//! mid-request is not reused, unless its outstanding responses are counted, as for heartbeats.

pub mod appends;
#[doc(hidden)]
pub mod fuzz;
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

// Aliases for backward compatibility.
#[doc(hidden)]
pub use self::reverse as offers;
#[doc(hidden)]
pub use self::unary as questions;

/// The connection preface, which cannot be mistaken for the start of an HTTP or TLS connection.
const PREFACE: [u8; 8] = *b"kontiki\x01";
/// Size of the dialer's member ID and purpose byte, which follow the preface.
const DIALER_BYTES: usize = 9;
/// Size of a message's length prefix.
const LENGTH_BYTES: usize = 4;
/// Maximum bytes reserved ahead of incoming data, so that a large length prefix alone cannot force
/// a large allocation.
const RESERVE_BYTES_MAX: usize = 1 << 20;
/// Write buffer size at which messages are flushed.
const WRITE_BUFFER_BYTES: usize = 64 * 1024;
/// Read buffer capacity, except while a large message is being received.
const READ_BUFFER_BYTES: usize = 8 * 1024;

/// The kind of traffic that a connection carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// Pipelined entries and heartbeats.
    Appends = 1,
    /// Unary requests, one at a time.
    Unary = 2,
    /// A reverse connection: the accepting side sends the requests.
    Reverse = 3,
}

impl Purpose {
    fn from_byte(byte: u8) -> Option<Self> {
        [Self::Appends, Self::Unary, Self::Reverse]
            .into_iter()
            .find(|purpose| *purpose as u8 == byte)
    }
}

/// The member at the other end.
#[derive(Clone)]
enum RemotePeer {
    Known(PeerCounters),
    /// An unverified member ID. Counters are created only once the ID belongs to a known member
    /// (soon, for a joining member), so that arbitrary IDs cannot exhaust memory.
    Unverified(Network, u64),
}

impl RemotePeer {
    fn counters(&mut self) -> Option<&PeerCounters> {
        if let Self::Unverified(network, member) = self {
            *self = Self::Known(network.counters(*member)?);
        }
        match self {
            Self::Known(counters) => Some(counters),
            Self::Unverified(..) => None,
        }
    }
}

/// A codec that encodes any message, decodes messages of type `I`, and updates the peer's byte
/// counters.
struct MessageCodec<I> {
    peer: RemotePeer,
    incoming: PhantomData<fn() -> I>,
}

/// A framed connection that receives messages of type `I`.
type FramedConnection<I> = Framed<Connection, MessageCodec<I>>;

impl<I> MessageCodec<I> {
    fn new(peer: RemotePeer) -> Self {
        Self { peer, incoming: PhantomData }
    }
}

impl<O: Message, I> Encoder<O> for MessageCodec<I> {
    type Error = IoError;

    fn encode(&mut self, message: O, bytes: &mut BytesMut) -> Result<(), IoError> {
        let length = message.encoded_len();
        let prefix = u32::try_from(length).map_err(|_| IoError::from(ErrorKind::FileTooLarge))?;
        bytes.reserve(LENGTH_BYTES + length);
        bytes.put_u32(prefix);
        message.encode_raw(bytes);
        if let Some(counters) = self.peer.counters() {
            counters.sent.inc_by(length as u64);
        }
        Ok(())
    }
}

impl<I: Message + Default> Decoder for MessageCodec<I> {
    type Item = I;
    type Error = IoError;

    fn decode(&mut self, bytes: &mut BytesMut) -> Result<Option<I>, IoError> {
        let Some(length) = bytes.first_chunk().map(|length| u32::from_be_bytes(*length) as usize)
        else {
            return Ok(None);
        };
        if length > PEER_MESSAGE_BYTES_MAX {
            return Err(IoError::new(
                ErrorKind::InvalidData,
                "peer message exceeds the maximum length",
            ));
        }
        let Some(message) = bytes.get(LENGTH_BYTES..LENGTH_BYTES + length) else {
            bytes.reserve((LENGTH_BYTES + length - bytes.len()).min(RESERVE_BYTES_MAX));
            return Ok(None);
        };
        // Copy the message, so that retaining one of its keys does not keep the shared read buffer
        // alive.
        let message = I::decode(Bytes::copy_from_slice(message));
        bytes.advance(LENGTH_BYTES + length);
        if bytes.is_empty() && length > READ_BUFFER_BYTES {
            *bytes = BytesMut::with_capacity(READ_BUFFER_BYTES);
        }
        if let Some(counters) = self.peer.counters() {
            counters.received.inc_by(length as u64);
        }
        message.map(Some).map_err(|error| IoError::new(ErrorKind::InvalidData, error))
    }
}

fn framed<I: Message + Default>(connection: Connection, peer: RemotePeer) -> FramedConnection<I> {
    let mut framed = Framed::with_capacity(connection, MessageCodec::new(peer), READ_BUFFER_BYTES);
    framed.set_backpressure_boundary(WRITE_BUFFER_BYTES);
    framed
}

/// Whether an idle connection can be reused. No response is outstanding, so readability can only
/// mean that it was closed.
fn is_open<I: Message + Default>(connection: &mut FramedConnection<I>) -> bool {
    !connection.get_ref().is_outdated() && connection.next().now_or_never().is_none()
}

fn closed_error() -> IoError {
    IoError::new(ErrorKind::UnexpectedEof, "the peer closed the connection")
}

/// Dials a peer and sends the preface.
async fn dial<I: Message + Default>(
    network: &Network,
    member: u64,
    url: &str,
    purpose: Purpose,
) -> Result<FramedConnection<I>, IoError> {
    let mut connection = network.connect(url).await?;
    let mut preface = BytesMut::with_capacity(PREFACE.len() + DIALER_BYTES);
    preface.put_slice(&PREFACE);
    preface.put_u64(network.member_id());
    preface.put_u8(purpose as u8);
    connection.write_all(&preface).await?;
    Ok(framed(connection, RemotePeer::Known(network.counters_or_create(member))))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_proto::kontiki::store::v1 as pb;

    use super::*;
    use crate::metrics::peers::Peers;

    fn messages() -> MessageCodec<pb::ProposeRequest> {
        MessageCodec::new(RemotePeer::Known(Peers::default().of(1)))
    }

    #[test]
    fn messages_are_decoded_across_chunk_boundaries() {
        let request =
            |bytes| pb::ProposeRequest { term: 3, leader: 1, batch: vec![7; bytes].into() };
        let mut codec = messages();
        let mut sent = BytesMut::new();
        for bytes in [0, 5, 3 * READ_BUFFER_BYTES] {
            codec.encode(request(bytes), &mut sent).unwrap();
        }
        for chunk in [1, 2, 4096, sent.len()] {
            let mut arrived = BytesMut::new();
            let mut decoded = Vec::new();
            for chunk in sent.chunks(chunk) {
                arrived.extend_from_slice(chunk);
                while let Some(message) = codec.decode(&mut arrived).unwrap() {
                    decoded.push(message.batch.len());
                }
            }
            assert_eq!(decoded, [0, 5, 3 * READ_BUFFER_BYTES], "in chunks of {chunk} bytes");
        }
    }

    #[test]
    fn large_length_prefix_does_not_cause_large_allocation() {
        let mut claimed =
            BytesMut::from(&u32::try_from(PEER_MESSAGE_BYTES_MAX).unwrap().to_be_bytes()[..]);
        assert!(messages().decode(&mut claimed).unwrap().is_none());
        assert!(claimed.capacity() <= 2 * RESERVE_BYTES_MAX);
        assert!(messages().decode(&mut BytesMut::from(&[0xff; 4][..])).is_err());
    }
}
