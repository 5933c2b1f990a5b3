//! gRPC calls, one at a time per connection.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kontiki_load::http2::{CONTENT_TYPE, HeaderName, Http2Connection, Http2Request};
use prost::Message;
use tokio::net::TcpStream;
use tonic::Status;

/// Timeout of one call, also sent to the server as `grpc-timeout`.
pub const TIMEOUT: Duration = Duration::from_secs(5);
const GRPC_TIMEOUT_VALUE: &str = "5S";
/// Length of the gRPC message prefix: the compression flag and the message length.
pub const PREFIX_BYTES: usize = 5;

/// A gRPC connection over the minimal HTTP/2 client.
pub struct GrpcConnection {
    http2: Http2Connection<TcpStream>,
    /// Received but unconsumed bytes of the current call.
    messages: BytesMut,
}

pub fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

impl GrpcConnection {
    /// Connects to a URL of the form `http://HOST:PORT`.
    pub async fn connect(url: &str) -> Result<Self, Status> {
        let address = url.trim_start_matches("http://").trim_end_matches('/').to_owned();
        let stream = TcpStream::connect(&address).await.map_err(unavailable)?;
        stream.set_nodelay(true).map_err(unavailable)?;
        Ok(Self {
            http2: Http2Connection::handshake(stream, false, address).await.map_err(unavailable)?,
            messages: BytesMut::new(),
        })
    }

    /// Starts a call with these messages; `keep_stream_open` keeps the request stream open.
    pub async fn start_call(
        &mut self,
        path: &str,
        requests: &[impl Message],
        keep_stream_open: bool,
    ) -> Result<(), Status> {
        self.messages.clear();
        let mut body = Vec::new();
        for request in requests {
            body.put_u8(0);
            body.put_u32(request.encoded_len() as u32);
            request.encode_raw(&mut body);
        }
        let all_headers = [
            (CONTENT_TYPE, "application/grpc"),
            (HeaderName::Literal("te"), "trailers"),
            (HeaderName::Literal("grpc-timeout"), GRPC_TIMEOUT_VALUE),
        ];
        let headers = if keep_stream_open { &all_headers[..2] } else { &all_headers };
        self.http2
            .send_request(&Http2Request {
                method: "POST",
                path,
                headers,
                body: &body,
                keep_stream_open,
            })
            .await
            .map_err(unavailable)
    }

    /// The next message of the current call, or `None` once it has ended.
    pub async fn message(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(mut length) = self.messages.get(1..PREFIX_BYTES) {
                let length = length.get_u32() as usize;
                if self.messages.len() >= PREFIX_BYTES + length {
                    self.messages.advance(PREFIX_BYTES);
                    return Ok(Some(self.messages.split_to(length).freeze()));
                }
            }
            match self.http2.next_chunk().await.map_err(unavailable)? {
                Some(chunk) => self.messages.extend_from_slice(chunk),
                None => return Ok(None),
            }
        }
    }

    /// Makes a unary call.
    pub async fn call<A: Message + Default>(
        &mut self,
        path: &str,
        request: impl Message,
    ) -> Result<A, Status> {
        with_timeout(async {
            self.start_call(path, &[request], false).await?;
            let response =
                self.message().await?.ok_or_else(|| unavailable("the server rejected the call"))?;
            // Consume the trailers, which follow the message immediately.
            while self.message().await?.is_some() {}
            A::decode(response).map_err(|error| Status::data_loss(error.to_string()))
        })
        .await
    }

    /// Makes a unary call and passes the raw response chunks to `visit` without buffering them.
    pub async fn call_raw(
        &mut self,
        path: &str,
        request: impl Message,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<(), Status> {
        with_timeout(async {
            self.start_call(path, &[request], false).await?;
            while let Some(chunk) = self.http2.next_chunk().await.map_err(unavailable)? {
                visit(chunk);
            }
            Ok(())
        })
        .await
    }
}

async fn with_timeout<A>(
    call_future: impl Future<Output = Result<A, Status>>,
) -> Result<A, Status> {
    tokio::time::timeout(TIMEOUT, call_future)
        .await
        .map_err(|_| Status::deadline_exceeded("the call timed out"))?
}
