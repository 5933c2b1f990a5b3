//! gRPC calls, one at a time per connection.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kontiki_load::http2::{CONTENT_TYPE, Call, Http2, Name};
use prost::Message;
use tokio::net::TcpStream;
use tonic::Status;

/// Timeout of one call, also sent to the server as `grpc-timeout`.
pub const TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUT_HEADER: &str = "5S";
/// Length of the gRPC message prefix: the compression flag and the message length.
pub const HEAD_BYTES: usize = 5;

/// A gRPC connection over the minimal HTTP/2 client.
pub struct Wire {
    http2: Http2<TcpStream>,
    /// Received but unconsumed bytes of the current call.
    messages: BytesMut,
}

pub fn gone(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

impl Wire {
    /// Connects to a URL of the form `http://HOST:PORT`.
    pub async fn connect(url: &str) -> Result<Self, Status> {
        let address = url.trim_start_matches("http://").trim_end_matches('/').to_owned();
        let stream = TcpStream::connect(&address).await.map_err(gone)?;
        stream.set_nodelay(true).map_err(gone)?;
        Ok(Self {
            http2: Http2::begin(stream, false, address).await.map_err(gone)?,
            messages: BytesMut::new(),
        })
    }

    /// Starts a call with these messages; `is_open` keeps the request stream open.
    pub async fn begin(
        &mut self,
        path: &str,
        requests: &[impl Message],
        is_open: bool,
    ) -> Result<(), Status> {
        self.messages.clear();
        let mut body = Vec::new();
        for request in requests {
            body.put_u8(0);
            body.put_u32(request.encoded_len() as u32);
            request.encode_raw(&mut body);
        }
        let all = [
            (CONTENT_TYPE, "application/grpc"),
            (Name::Text("te"), "trailers"),
            (Name::Text("grpc-timeout"), TIMEOUT_HEADER),
        ];
        let headers = if is_open { &all[..2] } else { &all };
        self.http2
            .call(&Call { method: "POST", path, headers, body: &body, is_open })
            .await
            .map_err(gone)
    }

    /// The next message of the current call, or `None` once it has ended.
    pub async fn message(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(mut length) = self.messages.get(1..HEAD_BYTES) {
                let length = length.get_u32() as usize;
                if self.messages.len() >= HEAD_BYTES + length {
                    self.messages.advance(HEAD_BYTES);
                    return Ok(Some(self.messages.split_to(length).freeze()));
                }
            }
            match self.http2.next().await.map_err(gone)? {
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
        within(async {
            self.begin(path, &[request], false).await?;
            let answer =
                self.message().await?.ok_or_else(|| gone("the server rejected the call"))?;
            // Consume the trailers, which follow the message immediately.
            while self.message().await?.is_some() {}
            A::decode(answer).map_err(|error| Status::data_loss(error.to_string()))
        })
        .await
    }

    /// Makes a unary call and passes the raw response chunks to `look` without buffering them.
    pub async fn pass(
        &mut self,
        path: &str,
        request: impl Message,
        mut look: impl FnMut(&[u8]),
    ) -> Result<(), Status> {
        within(async {
            self.begin(path, &[request], false).await?;
            while let Some(chunk) = self.http2.next().await.map_err(gone)? {
                look(chunk);
            }
            Ok(())
        })
        .await
    }
}

async fn within<A>(calling: impl Future<Output = Result<A, Status>>) -> Result<A, Status> {
    tokio::time::timeout(TIMEOUT, calling)
        .await
        .map_err(|_| Status::deadline_exceeded("the call timed out"))?
}
