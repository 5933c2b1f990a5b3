//! A minimal HTTP/2 client. Clients share the CPUs with the server, so every microsecond spent here
//! distorts the measurement.
//!
//! One call is in flight at a time. Response headers are not decoded: callers determine success
//! from the body.

use std::io::{Error, ErrorKind};
use std::ops::Range;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEAD: usize = 9;
/// HTTP/2's default maximum frame size, which every server supports.
const FRAME_BYTES_MAX: usize = 16 * 1024;
/// Size of the receive buffer; large enough to always complete a partially received frame.
const BUFFER_BYTES: usize = 4 * FRAME_BYTES_MAX;
/// The largest flow control window that HTTP/2 allows.
const WINDOW_MAX: u32 = (1 << 31) - 1;
/// Number of bytes consumed between WINDOW_UPDATE frames.
const READ_BYTES: u32 = 1 << 24;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// The name of a header.
#[derive(Clone, Copy)]
pub enum Name<'a> {
    /// An index into the HPACK static table (RFC 7541, appendix A).
    Number(u8),
    /// A literal name.
    Text(&'a str),
}

/// The static table index of `content-type`.
pub const CONTENT_TYPE: Name<'static> = Name::Number(31);
/// The static table index of `accept`.
pub const ACCEPT: Name<'static> = Name::Number(19);
/// The static table index of `accept-encoding`.
pub const ACCEPT_ENCODING: Name<'static> = Name::Number(16);
const AUTHORITY: Name<'static> = Name::Number(1);
const METHOD: Name<'static> = Name::Number(2);
const PATH: Name<'static> = Name::Number(4);
/// Fully indexed header fields (name and value) from the static table.
const GET: u8 = 0x82;
const POST: u8 = 0x83;
const HTTP: u8 = 0x86;
const HTTPS: u8 = 0x87;

/// An HTTP request.
pub struct Call<'a> {
    /// The HTTP method, such as `GET`.
    pub method: &'a str,
    /// The path, including the query string.
    pub path: &'a str,
    /// Headers other than the pseudo-headers.
    pub headers: &'a [(Name<'a>, &'a str)],
    /// The request body, sent together with the headers.
    pub body: &'a [u8],
    /// Omits END_STREAM, for streaming calls in which closing the request stream is significant.
    pub is_open: bool,
}

/// An HTTP/2 client connection.
pub struct Http2<S> {
    stream: S,
    is_secure: bool,
    authority: String,
    /// The receive buffer; `room[received]` holds the unprocessed bytes.
    buffer: Vec<u8>,
    received: Range<usize>,
    call: u32,
    is_ended: bool,
    /// Bytes consumed since the last WINDOW_UPDATE.
    unread: u32,
}

fn gone(why: &str) -> Error {
    Error::new(ErrorKind::ConnectionAborted, why)
}

fn put_frame(into: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    into.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    into.extend_from_slice(&[kind, flags]);
    into.extend_from_slice(&stream.to_be_bytes());
    into.extend_from_slice(payload);
}

/// Encodes an HPACK integer with a prefix of `bits` bits (RFC 7541, 5.1).
fn put_number(into: &mut Vec<u8>, bits: u32, number: usize) {
    let most = (1 << bits) - 1;
    if number < most {
        return into.push(number as u8);
    }
    into.push(most as u8);
    let mut rest = number - most;
    while rest >= 128 {
        into.push(rest as u8 | 128);
        rest >>= 7;
    }
    into.push(rest as u8);
}

/// Encodes a literal header field without indexing.
fn put_header(into: &mut Vec<u8>, name: Name<'_>, value: &str) {
    let put_text = |into: &mut Vec<u8>, text: &str| {
        put_number(into, 7, text.len());
        into.extend_from_slice(text.as_bytes());
    };
    match name {
        Name::Number(number) => put_number(into, 4, number.into()),
        Name::Text(name) => {
            into.push(0);
            put_text(into, name);
        }
    }
    put_text(into, value);
}

impl<S: AsyncRead + AsyncWrite + Unpin> Http2<S> {
    /// Starts HTTP/2 on `stream` by sending the connection preface.
    pub async fn begin(mut stream: S, is_secure: bool, authority: String) -> Result<Self, Error> {
        let mut hello = PREFACE.to_vec();
        // Raise the stream and connection windows to the maximum; the latter starts at 65,535.
        put_frame(&mut hello, SETTINGS, 0, 0, &[&[0, 4][..], &WINDOW_MAX.to_be_bytes()].concat());
        put_frame(&mut hello, WINDOW_UPDATE, 0, 0, &(WINDOW_MAX - 65_535).to_be_bytes());
        stream.write_all(&hello).await?;
        stream.flush().await?;
        // Wraps around so that the first stream ID is 1.
        let room = vec![0; BUFFER_BYTES];
        let call = u32::MAX;
        Ok(Self {
            stream,
            is_secure,
            authority,
            buffer: room,
            received: 0..0,
            call,
            is_ended: true,
            unread: 0,
        })
    }

    /// Starts a call. Any remaining response data of the previous call is ignored.
    pub async fn call(&mut self, call: &Call<'_>) -> Result<(), Error> {
        self.call = self.call.wrapping_add(2);
        self.is_ended = false;
        let mut headers = Vec::with_capacity(256);
        match call.method {
            "GET" => headers.push(GET),
            "POST" => headers.push(POST),
            other => put_header(&mut headers, METHOD, other),
        }
        headers.push(if self.is_secure { HTTPS } else { HTTP });
        put_header(&mut headers, PATH, call.path);
        put_header(&mut headers, AUTHORITY, &self.authority);
        for (name, value) in call.headers {
            put_header(&mut headers, *name, value);
        }
        let mut bytes = Vec::with_capacity(headers.len() + call.body.len() + 4 * FRAME_HEAD);
        let ends = |is_last: bool| if is_last && !call.is_open { END_STREAM } else { 0 };
        put_frame(
            &mut bytes,
            HEADERS,
            END_HEADERS | ends(call.body.is_empty()),
            self.call,
            &headers,
        );
        let frames = call.body.len().div_ceil(FRAME_BYTES_MAX);
        for (number, frame) in (1..).zip(call.body.chunks(FRAME_BYTES_MAX)) {
            put_frame(&mut bytes, DATA, ends(number == frames), self.call, frame);
        }
        self.stream.write_all(&bytes).await?;
        self.stream.flush().await
    }

    /// The next chunk of the current response, or `None` at its end. An empty chunk represents a
    /// HEADERS frame.
    pub async fn next(&mut self) -> Result<Option<&[u8]>, Error> {
        let chunk = loop {
            if self.is_ended {
                return Ok(None);
            }
            match self.take_frame().await? {
                Some(chunk) => break chunk,
                None => self.receive().await?,
            }
        };
        Ok(Some(&self.buffer[chunk]))
    }

    async fn receive(&mut self) -> Result<(), Error> {
        self.buffer.copy_within(self.received.clone(), 0);
        self.received = 0..self.received.len();
        match self.stream.read(&mut self.buffer[self.received.end..]).await? {
            0 => Err(gone("the server closed the connection")),
            more => {
                self.received.end += more;
                Ok(())
            }
        }
    }

    /// Processes buffered frames until one belongs to the current response, and returns the range
    /// of that frame's payload. Returns `None` if more data is needed.
    async fn take_frame(&mut self) -> Result<Option<Range<usize>>, Error> {
        loop {
            let Some((head, rest)) =
                self.buffer[self.received.clone()].split_first_chunk::<FRAME_HEAD>()
            else {
                return Ok(None);
            };
            let [long, longer, length, kind, flags, stream @ ..] = *head;
            let length = u32::from_be_bytes([0, long, longer, length]) as usize;
            let stream = u32::from_be_bytes(stream);
            if length > FRAME_BYTES_MAX {
                return Err(gone("the server exceeded the maximum frame size"));
            }
            if rest.len() < length {
                return Ok(None);
            }
            let begin = self.received.start + FRAME_HEAD;
            let payload = begin..begin + length;
            self.received.start = payload.end;
            let is_answer = matches!(kind, DATA | HEADERS) && stream == self.call;
            self.is_ended |= is_answer && flags & END_STREAM != 0;
            self.reply(kind, flags, payload.clone()).await?;
            if is_answer {
                return Ok(Some(if kind == DATA { payload } else { begin..begin }));
            }
        }
    }

    /// Sends any acknowledgement or window update that a frame requires. Fails on RST_STREAM or
    /// GOAWAY.
    async fn reply(&mut self, kind: u8, flags: u8, payload: Range<usize>) -> Result<(), Error> {
        let mut answer = Vec::new();
        match kind {
            DATA => {
                self.unread += payload.len() as u32;
                if self.unread >= READ_BYTES {
                    put_frame(
                        &mut answer,
                        WINDOW_UPDATE,
                        0,
                        0,
                        &std::mem::take(&mut self.unread).to_be_bytes(),
                    );
                }
            }
            SETTINGS if flags & ACK == 0 => put_frame(&mut answer, SETTINGS, ACK, 0, &[]),
            PING if flags & ACK == 0 => put_frame(&mut answer, PING, ACK, 0, &self.buffer[payload]),
            RESET | GO_AWAY => return Err(gone("the server ended the call")),
            _ => {}
        }
        if answer.is_empty() {
            return Ok(());
        }
        self.stream.write_all(&answer).await?;
        self.stream.flush().await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn hpack_integers_match_rfc_7541_examples() {
        // RFC 7541, C.1.
        let written = |bits, number| {
            let mut bytes = Vec::new();
            put_number(&mut bytes, bits, number);
            bytes
        };
        assert_eq!(written(5, 10), [10]);
        assert_eq!(written(5, 1337), [31, 154, 10]);
        assert_eq!(written(8, 42), [42]);
    }

    #[tokio::test]
    async fn response_is_streamed_in_chunks_between_control_frames() {
        let (ours, mut theirs) = tokio::io::duplex(1 << 20);
        let mut observed = Vec::new();
        put_frame(&mut observed, SETTINGS, 0, 0, &[]);
        put_frame(&mut observed, HEADERS, END_HEADERS, 1, &[0x88]);
        put_frame(&mut observed, DATA, 0, 1, &[7; FRAME_BYTES_MAX]);
        put_frame(&mut observed, PING, 0, 0, b"are you?");
        put_frame(&mut observed, DATA, END_STREAM, 1, b"end");
        theirs.write_all(&observed).await.unwrap();
        let mut connection = Http2::begin(ours, false, "server".to_owned()).await.unwrap();
        connection
            .call(&Call { method: "GET", path: "/", headers: &[], body: b"", is_open: false })
            .await
            .unwrap();
        let mut chunks = Vec::new();
        while let Some(chunk) = connection.next().await.unwrap() {
            chunks.push(chunk.to_vec());
        }
        assert_eq!(chunks, [vec![], vec![7; FRAME_BYTES_MAX], b"end".to_vec()]);
        drop(connection);
        let mut received = Vec::new();
        theirs.read_to_end(&mut received).await.unwrap();
        assert!(
            received.windows(8).any(|window| window == b"are you?"),
            "the client acknowledges the server's PING"
        );
    }
}
