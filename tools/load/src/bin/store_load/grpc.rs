//! gRPC calls, one at a time per connection.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kontiki_load::http2::{CONTENT_TYPE, Call, Http2, Name};
use prost::Message;
use tokio::net::TcpStream;
use tonic::Status;

/// How long one call may take; the server is told so.
pub const TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUT_TOLD: &str = "5S";
/// Bytes before each message: whether it is compressed, and its length.
pub const HEAD_BYTES: usize = 5;

/// A connection.
pub struct Wire {
    http2: Http2<TcpStream>,
    /// The messages of the running call, as far as they came.
    messages: BytesMut,
}

pub fn gone(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

impl Wire {
    /// To `http://HOST:PORT`.
    pub async fn connect(url: &str) -> Result<Self, Status> {
        let address = url.trim_start_matches("http://").trim_end_matches('/').to_owned();
        let stream = TcpStream::connect(&address).await.map_err(gone)?;
        stream.set_nodelay(true).map_err(gone)?;
        Ok(Self { http2: Http2::begin(stream, false, address).await.map_err(gone)?, messages: BytesMut::new() })
    }

    /// Begins a call with these messages; `is_open` leaves room for more.
    pub async fn begin(&mut self, path: &str, requests: &[impl Message], is_open: bool) -> Result<(), Status> {
        self.messages.clear();
        let mut body = Vec::new();
        for request in requests {
            body.put_u8(0);
            body.put_u32(request.encoded_len() as u32);
            request.encode_raw(&mut body);
        }
        let all =
            [(CONTENT_TYPE, "application/grpc"), (Name::Text("te"), "trailers"), (Name::Text("grpc-timeout"), TIMEOUT_TOLD)];
        let headers = if is_open { &all[..2] } else { &all };
        self.http2.call(&Call { method: "POST", path, headers, body: &body, is_open }).await.map_err(gone)
    }

    /// The next message of the running call, or none once it has ended.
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
                Some(piece) => self.messages.extend_from_slice(piece),
                None => return Ok(None),
            }
        }
    }

    /// A call of one message each way.
    pub async fn call<A: Message + Default>(&mut self, path: &str, request: impl Message) -> Result<A, Status> {
        within(async {
            self.begin(path, &[request], false).await?;
            let answer = self.message().await?.ok_or_else(|| gone("the server rejected the call"))?;
            // The end of the call comes with the message, or right behind it.
            while self.message().await?.is_some() {}
            A::decode(answer).map_err(|error| Status::data_loss(error.to_string()))
        })
        .await
    }

    /// A call whose answer is looked at as it passes by.
    pub async fn pass(&mut self, path: &str, request: impl Message, mut look: impl FnMut(&[u8])) -> Result<(), Status> {
        within(async {
            self.begin(path, &[request], false).await?;
            while let Some(piece) = self.http2.next().await.map_err(gone)? {
                look(piece);
            }
            Ok(())
        })
        .await
    }
}

async fn within<A>(calling: impl Future<Output = Result<A, Status>>) -> Result<A, Status> {
    tokio::time::timeout(TIMEOUT, calling).await.map_err(|_| Status::deadline_exceeded("the call timed out"))?
}
