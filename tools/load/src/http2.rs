//! A minimal HTTP/2 client. Clients share the CPUs with the server, so every microsecond spent here
//! distorts the measurement.
//!
//! One request is in flight at a time. Response headers are not decoded: callers determine success
//! from the body.

use std::io::{Error, ErrorKind};
use std::ops::Range;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
/// HTTP/2's default maximum frame size, which every server supports.
const FRAME_BYTES_MAX: usize = 16 * 1024;
/// Size of the receive buffer; large enough to always complete a partially received frame.
const BUFFER_BYTES: usize = 4 * FRAME_BYTES_MAX;
/// The largest flow control window that HTTP/2 allows.
const WINDOW_MAX: u32 = (1 << 31) - 1;
/// Number of bytes consumed between WINDOW_UPDATE frames.
const WINDOW_UPDATE_BYTES: u32 = 1 << 24;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// The name of a header.
#[derive(Clone, Copy)]
pub enum HeaderName<'a> {
    /// An index into the HPACK static table (RFC 7541, appendix A).
    Indexed(u8),
    /// A literal name.
    Literal(&'a str),
}

/// The static table index of `content-type`.
pub const CONTENT_TYPE: HeaderName<'static> = HeaderName::Indexed(31);
/// The static table index of `accept`.
pub const ACCEPT: HeaderName<'static> = HeaderName::Indexed(19);
/// The static table index of `accept-encoding`.
pub const ACCEPT_ENCODING: HeaderName<'static> = HeaderName::Indexed(16);
const AUTHORITY: HeaderName<'static> = HeaderName::Indexed(1);
const METHOD: HeaderName<'static> = HeaderName::Indexed(2);
const PATH: HeaderName<'static> = HeaderName::Indexed(4);
/// Fully indexed header fields (name and value) from the static table.
const GET: u8 = 0x82;
const POST: u8 = 0x83;
const HTTP: u8 = 0x86;
const HTTPS: u8 = 0x87;

/// An HTTP request.
pub struct Http2Request<'a> {
    /// The HTTP method, such as `GET`.
    pub method: &'a str,
    /// The path, including the query string.
    pub path: &'a str,
    /// Headers other than the pseudo-headers.
    pub headers: &'a [(HeaderName<'a>, &'a str)],
    /// The request body, sent together with the headers.
    pub body: &'a [u8],
    /// Omits END_STREAM, for streaming calls in which closing the request stream is significant.
    pub keep_stream_open: bool,
}

/// An HTTP/2 client connection.
pub struct Http2Connection<S> {
    stream: S,
    is_tls: bool,
    authority: String,
    /// The receive buffer; `buffer[received]` holds the unprocessed bytes.
    buffer: Vec<u8>,
    received: Range<usize>,
    /// The stream of the current request.
    stream_id: u32,
    is_ended: bool,
    /// Bytes consumed since the last WINDOW_UPDATE.
    consumed_bytes: u32,
}

fn connection_aborted(message: &str) -> Error {
    Error::new(ErrorKind::ConnectionAborted, message)
}

fn put_frame(output: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    output.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    output.extend_from_slice(&[kind, flags]);
    output.extend_from_slice(&stream.to_be_bytes());
    output.extend_from_slice(payload);
}

/// Encodes an HPACK integer with a prefix of `bits` bits (RFC 7541, 5.1).
fn put_integer(output: &mut Vec<u8>, bits: u32, value: usize) {
    let prefix_max = (1 << bits) - 1;
    if value < prefix_max {
        return output.push(value as u8);
    }
    output.push(prefix_max as u8);
    let mut rest = value - prefix_max;
    while rest >= 128 {
        output.push(rest as u8 | 128);
        rest >>= 7;
    }
    output.push(rest as u8);
}

/// Encodes a literal header field without indexing.
fn put_header(output: &mut Vec<u8>, name: HeaderName<'_>, value: &str) {
    let put_string = |output: &mut Vec<u8>, text: &str| {
        put_integer(output, 7, text.len());
        output.extend_from_slice(text.as_bytes());
    };
    match name {
        HeaderName::Indexed(index) => put_integer(output, 4, index.into()),
        HeaderName::Literal(name) => {
            output.push(0);
            put_string(output, name);
        }
    }
    put_string(output, value);
}

impl<S: AsyncRead + AsyncWrite + Unpin> Http2Connection<S> {
    /// Starts HTTP/2 on `stream` by sending the connection preface.
    pub async fn handshake(mut stream: S, is_tls: bool, authority: String) -> Result<Self, Error> {
        let mut preface = PREFACE.to_vec();
        // Raise the stream and connection windows to the maximum; the latter starts at 65,535.
        put_frame(&mut preface, SETTINGS, 0, 0, &[&[0, 4][..], &WINDOW_MAX.to_be_bytes()].concat());
        put_frame(&mut preface, WINDOW_UPDATE, 0, 0, &(WINDOW_MAX - 65_535).to_be_bytes());
        stream.write_all(&preface).await?;
        stream.flush().await?;
        // Wraps around so that the first stream ID is 1.

        let stream_id = u32::MAX;
        Ok(Self {
            stream,
            is_tls,
            authority,
            buffer: vec![0; BUFFER_BYTES],
            received: 0..0,
            stream_id,
            is_ended: true,
            consumed_bytes: 0,
        })
    }

    /// Sends a request. Any remaining data of the previous response is ignored.
    pub async fn send_request(&mut self, request: &Http2Request<'_>) -> Result<(), Error> {
        self.stream_id = self.stream_id.wrapping_add(2);
        self.is_ended = false;
        let mut headers = Vec::with_capacity(256);
        match request.method {
            "GET" => headers.push(GET),
            "POST" => headers.push(POST),
            other => put_header(&mut headers, METHOD, other),
        }
        headers.push(if self.is_tls { HTTPS } else { HTTP });
        put_header(&mut headers, PATH, request.path);
        put_header(&mut headers, AUTHORITY, &self.authority);
        for (name, value) in request.headers {
            put_header(&mut headers, *name, value);
        }
        let mut bytes =
            Vec::with_capacity(headers.len() + request.body.len() + 4 * FRAME_HEADER_BYTES);
        let end_stream_flag =
            |is_last: bool| if is_last && !request.keep_stream_open { END_STREAM } else { 0 };
        put_frame(
            &mut bytes,
            HEADERS,
            END_HEADERS | end_stream_flag(request.body.is_empty()),
            self.stream_id,
            &headers,
        );
        let frames = request.body.len().div_ceil(FRAME_BYTES_MAX);
        for (index, frame) in (1..).zip(request.body.chunks(FRAME_BYTES_MAX)) {
            put_frame(&mut bytes, DATA, end_stream_flag(index == frames), self.stream_id, frame);
        }
        self.stream.write_all(&bytes).await?;
        self.stream.flush().await
    }

    /// The next chunk of the current response, or `None` at its end. An empty chunk represents a
    /// HEADERS frame.
    pub async fn next_chunk(&mut self) -> Result<Option<&[u8]>, Error> {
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
            0 => Err(connection_aborted("the server closed the connection")),
            read_bytes => {
                self.received.end += read_bytes;
                Ok(())
            }
        }
    }

    /// Processes buffered frames until one belongs to the current response, and returns the range
    /// of that frame's payload. Returns `None` if more data is needed.
    async fn take_frame(&mut self) -> Result<Option<Range<usize>>, Error> {
        loop {
            let Some((header, rest)) =
                self.buffer[self.received.clone()].split_first_chunk::<FRAME_HEADER_BYTES>()
            else {
                return Ok(None);
            };
            let [high, middle, low, kind, flags, stream @ ..] = *header;
            let length = u32::from_be_bytes([0, high, middle, low]) as usize;
            let stream = u32::from_be_bytes(stream);
            if length > FRAME_BYTES_MAX {
                return Err(connection_aborted("the server exceeded the maximum frame size"));
            }
            if rest.len() < length {
                return Ok(None);
            }
            let start = self.received.start + FRAME_HEADER_BYTES;
            let payload = start..start + length;
            self.received.start = payload.end;
            let is_response = matches!(kind, DATA | HEADERS) && stream == self.stream_id;
            self.is_ended |= is_response && flags & END_STREAM != 0;
            self.acknowledge(kind, flags, payload.clone()).await?;
            if is_response {
                return Ok(Some(if kind == DATA { payload } else { start..start }));
            }
        }
    }

    /// Sends any acknowledgement or window update that a frame requires. Fails on RST_STREAM or
    /// GOAWAY.
    async fn acknowledge(
        &mut self,
        kind: u8,
        flags: u8,
        payload: Range<usize>,
    ) -> Result<(), Error> {
        let mut frames = Vec::new();
        match kind {
            DATA => {
                self.consumed_bytes += payload.len() as u32;
                if self.consumed_bytes >= WINDOW_UPDATE_BYTES {
                    put_frame(
                        &mut frames,
                        WINDOW_UPDATE,
                        0,
                        0,
                        &std::mem::take(&mut self.consumed_bytes).to_be_bytes(),
                    );
                }
            }
            SETTINGS if flags & ACK == 0 => put_frame(&mut frames, SETTINGS, ACK, 0, &[]),
            PING if flags & ACK == 0 => put_frame(&mut frames, PING, ACK, 0, &self.buffer[payload]),
            RST_STREAM | GOAWAY => return Err(connection_aborted("the server ended the call")),
            _ => {}
        }
        if frames.is_empty() {
            return Ok(());
        }
        self.stream.write_all(&frames).await?;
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
        let encode = |bits, value| {
            let mut bytes = Vec::new();
            put_integer(&mut bytes, bits, value);
            bytes
        };
        assert_eq!(encode(5, 10), [10]);
        assert_eq!(encode(5, 1337), [31, 154, 10]);
        assert_eq!(encode(8, 42), [42]);
    }

    #[tokio::test]
    async fn response_is_streamed_in_chunks_between_control_frames() {
        let (client_stream, mut server_stream) = tokio::io::duplex(1 << 20);
        let mut server_frames = Vec::new();
        put_frame(&mut server_frames, SETTINGS, 0, 0, &[]);
        put_frame(&mut server_frames, HEADERS, END_HEADERS, 1, &[0x88]);
        put_frame(&mut server_frames, DATA, 0, 1, &[7; FRAME_BYTES_MAX]);
        put_frame(&mut server_frames, PING, 0, 0, b"are you?");
        put_frame(&mut server_frames, DATA, END_STREAM, 1, b"end");
        server_stream.write_all(&server_frames).await.unwrap();
        let mut connection =
            Http2Connection::handshake(client_stream, false, "server".to_owned()).await.unwrap();
        connection
            .send_request(&Http2Request {
                method: "GET",
                path: "/",
                headers: &[],
                body: b"",
                keep_stream_open: false,
            })
            .await
            .unwrap();
        let mut chunks = Vec::new();
        while let Some(chunk) = connection.next_chunk().await.unwrap() {
            chunks.push(chunk.to_vec());
        }
        assert_eq!(chunks, [vec![], vec![7; FRAME_BYTES_MAX], b"end".to_vec()]);
        drop(connection);
        let mut received = Vec::new();
        server_stream.read_to_end(&mut received).await.unwrap();
        assert!(
            received.windows(8).any(|window| window == b"are you?"),
            "the client acknowledges the server's PING"
        );
    }
}
