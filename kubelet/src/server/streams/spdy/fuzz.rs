//! The entry point of `tools/fuzz` for SPDY.

use std::io;

use bytes::BytesMut;

use super::{
    frame::{self, Frame},
    headers::Reader,
};

/// Decodes the frames and header blocks of a connection.
pub fn spdy(stream: &[u8]) -> io::Result<()> {
    let mut buffer = BytesMut::from(stream);
    let mut headers = Reader::new();
    while let Some(frame) = frame::decode(&mut buffer)? {
        if let Frame::SynStream { block, .. } | Frame::SynReply { block, .. } = frame {
            headers.read(&block)?;
        }
    }
    if buffer.is_empty() { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}
