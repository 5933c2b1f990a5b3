//! Encodes and decodes SPDY/3 frames. Pure.
//!
//! <https://www.chromium.org/spdy/spdy-protocol/spdy-protocol-draft3-1/>

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Maximum accepted frame size. Clients write chunks of 32 KiB.
pub const FRAME_BYTES_MAX: usize = 1 << 20;
/// Flag of the last frame that a side sends on a stream.
pub const FIN: u8 = 1;
const CONTROL: u16 = 0x8000;
const VERSION: u16 = 3;
const HEADER_BYTES: usize = 8;
const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const GO_AWAY: u16 = 7;

/// One frame; headers are still compressed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// Opens a stream.
    SynStream {
        id: u32,
        /// Whether the sender half-closes the stream immediately.
        fin: bool,
        /// The compressed header block.
        block: Bytes,
    },
    /// Accepts a stream.
    SynReply {
        id: u32,
        /// The compressed header block.
        block: Bytes,
    },
    /// Aborts a stream (`RST_STREAM`).
    Reset {
        id: u32,
        /// The SPDY status code.
        status: u32,
    },
    /// A liveness check, which the peer echoes.
    Ping(u32),
    /// Announces that the connection is closing.
    GoAway,
    /// A stream's payload.
    Data {
        id: u32,
        /// Whether this is the sender's last frame on the stream.
        fin: bool,
        contents: Bytes,
    },
    /// An ignored frame, such as `SETTINGS`, `WINDOW_UPDATE` or `HEADERS`.
    Other,
}

/// Takes one whole frame from the front of `buffer`; `None` while it is incomplete.
pub fn decode(buffer: &mut BytesMut) -> io::Result<Option<Frame>> {
    let Some(header) = buffer.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let [a, b, c, d, flags, l1, l2, l3] = *header;
    let length = u32::from_be_bytes([0, l1, l2, l3]) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "frame too long"));
    }
    if buffer.len() < HEADER_BYTES + length {
        return Ok(None);
    }
    buffer.advance(HEADER_BYTES);
    let mut body = buffer.split_to(length).freeze();
    let first = u16::from_be_bytes([a, b]);
    if first & CONTROL == 0 {
        let id = u32::from_be_bytes([a, b, c, d]);
        return Ok(Some(Frame::Data { id, fin: flags & FIN != 0, contents: body }));
    }
    if first & !CONTROL != VERSION {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "not SPDY/3"));
    }
    let too_short = || io::Error::new(io::ErrorKind::InvalidData, "frame too short");
    let read_u32 = |body: &mut Bytes| body.try_get_u32().map_err(|_| too_short());
    Ok(Some(match u16::from_be_bytes([c, d]) {
        SYN_STREAM => {
            let id = read_u32(&mut body)? & 0x7fff_ffff;
            // Skip the associated stream ID, priority and slot.
            read_u32(&mut body)?;
            body.try_get_u16().map_err(|_| too_short())?;
            Frame::SynStream { id, fin: flags & FIN != 0, block: body }
        }
        SYN_REPLY => Frame::SynReply { id: read_u32(&mut body)? & 0x7fff_ffff, block: body },
        RST_STREAM => {
            Frame::Reset { id: read_u32(&mut body)? & 0x7fff_ffff, status: read_u32(&mut body)? }
        }
        PING => Frame::Ping(read_u32(&mut body)?),
        GO_AWAY => Frame::GoAway,
        _ => Frame::Other,
    }))
}

/// Appends one frame to `buffer`.
pub fn encode(frame: &Frame, buffer: &mut BytesMut) {
    match frame {
        Frame::SynStream { id, fin, block } => {
            put_control_header(SYN_STREAM, u8::from(*fin) * FIN, 10 + block.len(), buffer);
            buffer.put_u32(*id);
            buffer.put_u32(0);
            buffer.put_u16(0);
            buffer.put_slice(block);
        }
        Frame::SynReply { id, block } => {
            put_control_header(SYN_REPLY, 0, 4 + block.len(), buffer);
            buffer.put_u32(*id);
            buffer.put_slice(block);
        }
        Frame::Reset { id, status } => {
            put_control_header(RST_STREAM, 0, 8, buffer);
            buffer.put_u32(*id);
            buffer.put_u32(*status);
        }
        Frame::Ping(id) => {
            put_control_header(PING, 0, 4, buffer);
            buffer.put_u32(*id);
        }
        Frame::GoAway => {
            put_control_header(GO_AWAY, 0, 8, buffer);
            buffer.put_u64(0);
        }
        Frame::Data { id, fin, contents } => {
            buffer.put_u32(*id);
            put_flags_and_length(u8::from(*fin) * FIN, contents.len(), buffer);
            buffer.put_slice(contents);
        }
        Frame::Other => {}
    }
}

fn put_control_header(kind: u16, flags: u8, length: usize, buffer: &mut BytesMut) {
    buffer.put_u16(CONTROL | VERSION);
    buffer.put_u16(kind);
    put_flags_and_length(flags, length, buffer);
}

fn put_flags_and_length(flags: u8, length: usize, buffer: &mut BytesMut) {
    buffer.put_u8(flags);
    // Chunk lengths are far below the 24-bit limit.
    buffer.put_uint(length as u64, 3);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn frames_round_trip_and_decode_only_when_complete() {
        let block = Bytes::from_static(b"headers");
        let frames = [
            Frame::SynStream { id: 1, fin: false, block: block.clone() },
            Frame::SynReply { id: 1, block },
            Frame::Data { id: 3, fin: true, contents: Bytes::from_static(b"hello") },
            Frame::Reset { id: 5, status: 1 },
            Frame::Ping(7),
            Frame::GoAway,
        ];
        for frame in frames {
            let mut encoded = BytesMut::new();
            encode(&frame, &mut encoded);
            let mut buffer = BytesMut::from(&encoded[..encoded.len() - 1]);
            assert_eq!(decode(&mut buffer).unwrap(), None);
            buffer.put_u8(encoded[encoded.len() - 1]);
            assert_eq!(decode(&mut buffer).unwrap(), Some(frame));
            assert!(buffer.is_empty());
        }
    }

    #[test]
    fn malformed_frames_are_rejected() {
        assert!(decode(&mut BytesMut::from(&[0_u8, 0, 0, 1, 0, 0xff, 0xff, 0xff][..])).is_err());
        assert!(decode(&mut BytesMut::from(&[0x80_u8, 2, 0, 1, 0, 0, 0, 0][..])).is_err());
        assert!(decode(&mut BytesMut::from(&[0x80_u8, 3, 0, 1, 0, 0, 0, 2, 0, 0][..])).is_err());
    }
}
