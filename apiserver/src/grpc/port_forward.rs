//! `PortForward`: relays one TCP connection through the kubelet.
//!
//! The kubelet's WebSocket protocol cannot half-close a connection, so this is a minimal SPDY/3
//! client. It opens one error stream and one data stream.
//! <https://www.chromium.org/spdy/spdy-protocol/spdy-protocol-draft3-1/>

use bytes::{BufMut, Bytes};
use http::{HeaderName, HeaderValue, Method, header};
use kontiki_api::status::Status;
use kontiki_proto::api::{self as pb, port_forward_request::Message as Input};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::{
    caller::Caller,
    operation::Operation,
    pods::{self, CHUNK_BYTES, KUBELET_MESSAGE_BYTES_MAX, disconnected},
    reply::{self, Reply},
    requests::Requests,
};

const ERROR_STREAM: u32 = 1;
const DATA_STREAM: u32 = 3;
/// First 32 bits of control frames: the control bit, version 3, and the type. A data frame starts
/// with its stream ID instead.
const SYN_STREAM: u32 = 0x8003_0001;
const RST_STREAM: u32 = 0x8003_0003;
/// Flag of the last frame that one side sends on a stream.
const FIN: u8 = 1;

pub(super) async fn start(caller: &Caller, mut requests: Requests) -> Result<Reply, Status> {
    let Some(Input::Start(start)) = requests.first::<pb::PortForwardRequest>().await?.message
    else {
        return Err(Status::bad_request("the first message must be start"));
    };
    if !(1..=u16::MAX.into()).contains(&start.port) {
        return Err(Status::bad_request(format!(
            "invalid port {}: must be between 1 and 65535",
            start.port
        )));
    }
    let resource = pods::subresource(start.namespace, "portforward")?;
    let operation = Operation::stream(Method::POST, &resource, &start.pod)?
        .integer_parameter("ports", Some(start.port.into()))
        .header(header::UPGRADE, HeaderValue::from_static("SPDY/3.1"))
        .header(
            HeaderName::from_static("x-stream-protocol-version"),
            HeaderValue::from_static("portforward.k8s.io"),
        );
    let (connection, audit_guard) = pods::connect(caller, operation).await?;
    let (reader, mut writer) = tokio::io::split(connection);
    send(&mut writer, &open_streams(start.port)).await.map_err(disconnected)?;
    let receiver = Receiver { reader, open: vec![ERROR_STREAM, DATA_STREAM] };
    let output = futures::stream::try_unfold(receiver, |mut receiver| async move {
        let data = receiver.next().await?;
        Ok::<_, Status>(
            data.map(|data| (reply::frame(&pb::PortForwardResponse { data }), receiver)),
        )
    });
    Ok(pods::relay(caller, audit_guard, send_input(requests, writer), output))
}

/// Forwards the client's data to the kubelet. Stops silently on a write error: the output side
/// reports the lost connection after it has delivered the data already received.
async fn send_input(
    mut requests: Requests,
    mut writer: impl AsyncWrite + Unpin,
) -> Result<(), Status> {
    while let Some(request) = requests.next::<pb::PortForwardRequest>().await? {
        let Some(Input::Data(data)) = request.message else {
            return Err(Status::bad_request("expected data"));
        };
        for chunk in data.chunks(CHUNK_BYTES) {
            if send(&mut writer, &frame(DATA_STREAM, 0, chunk)).await.is_err() {
                return Ok(());
            }
        }
    }
    let _ = send(&mut writer, &frame(DATA_STREAM, FIN, &[])).await;
    Ok(())
}

async fn send(writer: &mut (impl AsyncWrite + Unpin), frames: &[u8]) -> std::io::Result<()> {
    writer.write_all(frames).await?;
    writer.flush().await
}

fn frame(first_word: u32, flags: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(8 + payload.len());
    frame.put_u32(first_word);
    frame.put_u8(flags);
    frame.put_uint(payload.len() as u64, 3);
    frame.put_slice(payload);
    frame
}

/// Builds the frames that open the error and data streams. SPDY header blocks form a single zlib
/// stream, which is written here with uncompressed blocks.
fn open_streams(port: u32) -> Vec<u8> {
    let port = port.to_string();
    let mut frames = Vec::new();
    for (id, stream_type, zlib_header) in
        [(ERROR_STREAM, "error", &[0x78, 0x01][..]), (DATA_STREAM, "data", &[][..])]
    {
        let mut headers = Vec::new();
        headers.put_u32(3);
        for text in ["streamtype", stream_type, "port", &port, "requestid", "0"] {
            headers.put_u32(text.len() as u32);
            headers.put_slice(text.as_bytes());
        }
        let mut payload = Vec::new();
        payload.put_u32(id);
        // No associated stream, priority or slot.
        payload.put_bytes(0, 6);
        payload.put_slice(zlib_header);
        // The empty block is a sync flush.
        for block in [&headers[..], &[]] {
            payload.put_u8(0);
            payload.put_u16_le(block.len() as u16);
            payload.put_u16_le(!(block.len() as u16));
            payload.put_slice(block);
        }
        frames.extend(frame(SYN_STREAM, 0, &payload));
    }
    frames
}

/// Reads the kubelet's frames.
struct Receiver<R> {
    reader: R,
    /// IDs of the streams that the kubelet has not closed. Both are tracked because an error can
    /// arrive after the data stream ends.
    open: Vec<u32>,
}

impl<R: AsyncRead + Unpin> Receiver<R> {
    /// Returns the next data from the pod; `None` once the pod has closed the connection.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        while !self.open.is_empty() {
            let (first_word, flags, payload) = self.frame().await.map_err(disconnected)?;
            let closed_stream = match first_word {
                RST_STREAM => payload.first_chunk().copied().map(u32::from_be_bytes),
                stream => Some(stream).filter(|_| flags & FIN != 0),
            };
            self.open.retain(|stream| Some(*stream) != closed_stream);
            match first_word {
                _ if payload.is_empty() => {}
                DATA_STREAM => return Ok(Some(payload.into())),
                ERROR_STREAM => {
                    return Err(Status::failure(
                        412,
                        "PreconditionFailed",
                        String::from_utf8_lossy(&payload),
                    ));
                }
                _ => {}
            }
        }
        Ok(None)
    }

    async fn frame(&mut self) -> std::io::Result<(u32, u8, Vec<u8>)> {
        let header = self.reader.read_u64().await?;
        let first_word = (header >> 32) as u32;
        let flags = (header >> 24) as u8;
        let length = (header & 0xff_ffff) as usize;
        if length > KUBELET_MESSAGE_BYTES_MAX {
            return Err(std::io::Error::other("an SPDY frame is too large"));
        }
        let mut payload = vec![0; length];
        self.reader.read_exact(&mut payload).await?;
        Ok((first_word, flags, payload))
    }
}
