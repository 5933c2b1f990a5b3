//! Multiplexes the streams of one SPDY connection, with a reader task, a writer task and a queue
//! per stream.

use std::{collections::HashMap, io};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::{mpsc, oneshot},
};

use super::{
    super::{LINGER, queue},
    frame::{self, Frame},
    headers::{Headers, Reader, Writer},
};

/// Chunks buffered per stream for a slow reader.
const CHUNKS_MAX: usize = 16;
/// Limit on open streams per connection.
const STREAMS_MAX: usize = 1024;
/// The `RST_STREAM` status sent when `STREAMS_MAX` is exceeded.
const REFUSED_STREAM: u32 = 3;

/// A stream that the client has opened.
pub struct Stream {
    /// From the `SYN_STREAM` frame.
    pub headers: Headers,
    /// Data from the client. Closes when the client ends its side of the stream.
    pub contents: mpsc::Receiver<Bytes>,
    /// The sending half.
    pub sender: Sender,
    /// Resolves when the client resets the stream, which aborts both directions.
    pub reset: oneshot::Receiver<()>,
}

impl Stream {
    /// Looks up a header case-insensitively; empty if absent.
    pub fn header(&self, name: &str) -> &str {
        let header = self.headers.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        header.map_or("", |(_, value)| value.as_str())
    }
}

/// The sending half of a stream. Dropping it sends FIN.
pub struct Sender {
    /// The stream ID.
    pub(in crate::server::streams) id: u32,
    /// The connection's queue of outgoing frames.
    pub(in crate::server::streams) frames: mpsc::Sender<Frame>,
}

impl Sender {
    /// Returns false if the connection is closed.
    pub async fn send(&self, contents: Bytes) -> bool {
        self.frames.send(Frame::Data { id: self.id, fin: false, contents }).await.is_ok()
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        let end = Frame::Data { id: self.id, fin: true, contents: Bytes::new() };
        if let Err(mpsc::error::TrySendError::Full(end)) = self.frames.try_send(end)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let frames = self.frames.clone();
            // A failure means that the connection is closed, so no FIN is needed.
            runtime.spawn(async move { frames.send(end).await });
        }
    }
}

/// Serves a connection, accepting and yielding each stream that the client opens. Ends when the
/// client disconnects, or when the receiver and all streams are dropped.
pub fn serve<S>(io: S) -> mpsc::Receiver<Stream>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut reader, writer) = tokio::io::split(io);
    let (frames, outgoing) = mpsc::channel(CHUNKS_MAX);
    let (opened, streams) = mpsc::channel(CHUNKS_MAX);
    let writing = tokio::spawn(write(writer, outgoing));
    tokio::spawn(async move {
        let closed = opened.clone();
        tokio::select! {
            read = read(&mut reader, frames, opened) => if let Err(error) = read {
                tracing::debug!(%error, "an SPDY connection ended");
            },
            // The receiver was dropped. Open streams can keep sending until their senders are
            // dropped.
            () = closed.closed() => {}
        }
        // Close the channel first: that ends the sessions, and the writer task exits only after
        // they have ended.
        drop(closed);
        let linger = async {
            // The writer neither panics nor is aborted.
            let _ = writing.await;
            tokio::time::sleep(LINGER).await;
        };
        let mut discard = tokio::io::sink();
        tokio::select! {
            _ = tokio::io::copy(&mut reader, &mut discard) => {}
            () = linger => {}
        }
    });
    streams
}

pub(super) async fn write(mut writer: impl AsyncWrite + Unpin, mut frames: mpsc::Receiver<Frame>) {
    let mut buffer = BytesMut::new();
    while let Some(frame) = frames.recv().await {
        frame::encode(&frame, &mut buffer);
        if writer.write_all_buf(&mut buffer).await.is_err() {
            return;
        }
    }
    // The peer may have disconnected already.
    let _ = writer.shutdown().await;
}

async fn read(
    mut reader: impl AsyncRead + Unpin,
    frames: mpsc::Sender<Frame>,
    opened: mpsc::Sender<Stream>,
) -> io::Result<()> {
    let broken_pipe = || io::Error::from(io::ErrorKind::BrokenPipe);
    let mut buffer = BytesMut::new();
    let mut headers = Reader::new();
    let mut replies = Writer::default();
    let mut streams: HashMap<u32, mpsc::Sender<Bytes>> = HashMap::new();
    // Reset notifiers of the streams still in use, including those that the client has half-closed.
    let mut resets: HashMap<u32, oneshot::Sender<()>> = HashMap::new();
    loop {
        let Some(frame) = frame::decode(&mut buffer)? else {
            if reader.read_buf(&mut buffer).await? == 0 {
                return Ok(());
            }
            continue;
        };
        match frame {
            Frame::SynStream { id, fin, block } => {
                // Decompress even for a refused stream: the zlib context spans the connection.
                let headers = headers.read(&block)?;
                if streams.len() >= STREAMS_MAX {
                    frames
                        .send(Frame::Reset { id, status: REFUSED_STREAM })
                        .await
                        .map_err(|_| broken_pipe())?;
                    continue;
                }
                let (sender, contents) = mpsc::channel(CHUNKS_MAX);
                if !fin {
                    streams.insert(id, sender);
                }
                let block = replies.write(&Headers::new());
                frames.send(Frame::SynReply { id, block }).await.map_err(|_| broken_pipe())?;
                let sender = Sender { id, frames: frames.clone() };
                let (reset_sender, reset) = oneshot::channel();
                resets.retain(|_, reset_notifier| !reset_notifier.is_closed());
                resets.insert(id, reset_sender);
                opened
                    .send(Stream { headers, contents, sender, reset })
                    .await
                    .map_err(|_| broken_pipe())?;
            }
            Frame::Data { id, fin, contents } => {
                if let Some(stream) = streams.get(&id)
                    && !queue(&contents, stream, std::convert::identity).await
                {
                    streams.remove(&id);
                }
                if fin {
                    streams.remove(&id);
                }
            }
            Frame::Reset { id, .. } => {
                streams.remove(&id);
                // The stream's handler may have finished.
                let _ = resets.remove(&id).map(|reset_notifier| reset_notifier.send(()));
            }
            Frame::Ping(id) => frames.send(Frame::Ping(id)).await.map_err(|_| broken_pipe())?,
            Frame::GoAway => return Ok(()),
            Frame::SynReply { .. } | Frame::Other => {}
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    async fn next(io: &mut tokio::io::DuplexStream, buffer: &mut BytesMut) -> Frame {
        loop {
            if let Some(frame) = frame::decode(buffer).unwrap() {
                return frame;
            }
            assert_ne!(io.read_buf(buffer).await.unwrap(), 0, "the connection ended");
        }
    }

    #[tokio::test]
    async fn reset_is_delivered_after_client_half_close() {
        let (local_io, mut remote_io) = tokio::io::duplex(4096);
        let mut streams = serve(local_io);
        let mut out = BytesMut::new();
        let block = Writer::default().write(&vec![("StreamType".into(), "data".into())]);
        frame::encode(&Frame::SynStream { id: 1, fin: false, block }, &mut out);
        frame::encode(&Frame::Data { id: 1, fin: true, contents: Bytes::new() }, &mut out);
        frame::encode(&Frame::Reset { id: 1, status: 5 }, &mut out);
        remote_io.write_all(&out).await.unwrap();
        assert_eq!(streams.recv().await.unwrap().reset.await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_frame_ends_session() {
        let (local_io, mut remote_io) = tokio::io::duplex(4096);
        let mut streams = serve(local_io);
        let mut out = BytesMut::new();
        let block = Writer::default().write(&vec![("StreamType".into(), "stdout".into())]);
        frame::encode(&Frame::SynStream { id: 1, fin: false, block }, &mut out);
        out.extend_from_slice(&[0xff; 8]);
        remote_io.write_all(&out).await.unwrap();
        let _served = streams.recv().await.unwrap();
        assert!(matches!(tokio::time::timeout(10 * LINGER, streams.recv()).await, Ok(None)));
    }

    #[tokio::test]
    async fn client_that_keeps_sending_receives_final_data() {
        let (local_io, mut remote_io) = tokio::io::duplex(1024);
        let mut streams = serve(local_io);
        let mut out = BytesMut::new();
        let block = Writer::default().write(&vec![("StreamType".into(), "stdin".into())]);
        frame::encode(&Frame::SynStream { id: 1, fin: false, block }, &mut out);
        remote_io.write_all(&out).await.unwrap();
        let stream = streams.recv().await.unwrap();
        assert!(stream.sender.send(Bytes::from_static(b"last words")).await);
        drop((stream, streams));
        // More than the pipe's buffer holds.
        for _ in 0..64 {
            remote_io.write_all(&[0; 256]).await.unwrap();
        }
        let mut received = Vec::new();
        remote_io.read_to_end(&mut received).await.unwrap();
        assert!(String::from_utf8_lossy(&received).contains("last words"));
    }

    #[tokio::test]
    async fn stream_is_accepted_read_written_and_closed() {
        let (local_io, mut remote_io) = tokio::io::duplex(4096);
        let mut streams = serve(local_io);
        let mut out = BytesMut::new();
        let mut buffer = BytesMut::new();
        let block = Writer::default().write(&vec![("StreamType".into(), "stdin".into())]);
        frame::encode(&Frame::SynStream { id: 1, fin: false, block }, &mut out);
        frame::encode(
            &Frame::Data { id: 1, fin: true, contents: Bytes::from_static(b"hello") },
            &mut out,
        );
        frame::encode(&Frame::Ping(9), &mut out);
        remote_io.write_all(&out).await.unwrap();
        let mut stream = streams.recv().await.unwrap();
        assert_eq!(stream.header("streamtype"), "stdin");
        assert_eq!(stream.contents.recv().await.unwrap(), "hello");
        assert_eq!(stream.contents.recv().await, None);
        assert!(matches!(next(&mut remote_io, &mut buffer).await, Frame::SynReply { id: 1, .. }));
        assert_eq!(next(&mut remote_io, &mut buffer).await, Frame::Ping(9));
        assert!(stream.sender.send(Bytes::from_static(b"back")).await);
        drop(stream);
        let reply_sender = Frame::Data { id: 1, fin: false, contents: Bytes::from_static(b"back") };
        assert_eq!(next(&mut remote_io, &mut buffer).await, reply_sender);
        assert_eq!(
            next(&mut remote_io, &mut buffer).await,
            Frame::Data { id: 1, fin: true, contents: Bytes::new() }
        );
    }
}
