//! Reads the request messages of a call: each is a compression flag, a 32-bit length, and protobuf.
//!
//! REST reads a body only after authorization, but a gRPC message has to be read to learn what to
//! authorize. The memory that a user can occupy with large messages is therefore limited.

use std::{collections::HashMap, sync::Arc};

use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use kontiki_api::status::Status;
use parking_lot::Mutex;
use prost::Message;

use super::{reply::HEADER_BYTES, status};
use crate::{
    auth::{UserInfo, user::USER_ANONYMOUS},
    handlers::body,
    limits::BODY_TIMEOUT,
    response::Body,
};

/// Maximum message size, equal to the gRPC default. The object in a message is also subject to the
/// REST body size limit.
pub(super) const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Messages up to this size do not count against a user's limit.
const SMALL_BYTES_MAX: usize = 64 << 10;
const USER_BYTES_MAX: usize = 256 << 20;
const ANONYMOUS_BYTES_MAX: usize = 16 << 20;

/// Bytes of the large messages that are being received or processed, by user name.
#[derive(Default)]
pub(super) struct BufferUsage(Mutex<HashMap<String, usize>>);

/// A message's share of its user's limit, released on drop.
struct Reservation {
    buffers: Arc<BufferUsage>,
    user: Arc<UserInfo>,
    bytes: usize,
}

impl Reservation {
    fn new(buffers: &Arc<BufferUsage>, user: &Arc<UserInfo>, bytes: usize) -> Result<Self, Status> {
        let limit = if user.name == USER_ANONYMOUS { ANONYMOUS_BYTES_MAX } else { USER_BYTES_MAX };
        let mut users = buffers.0.lock();
        let used = users.entry(user.name.clone()).or_default();
        if *used + bytes > limit {
            return Err(Status::too_many_requests(
                "Too many large requests in progress, please try again later.",
                1,
            ));
        }
        *used += bytes;
        Ok(Self { buffers: Arc::clone(buffers), user: Arc::clone(user), bytes })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut users = self.buffers.0.lock();
        match users.get_mut(&self.user.name) {
            Some(used) if *used > self.bytes => *used -= self.bytes,
            _ => drop(users.remove(&self.user.name)),
        }
    }
}

/// A large message. Its reservation lasts as long as any slice of it.
struct ReservedMessage {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedMessage {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Parser state: the next expected part of the stream.
enum State {
    Header,
    Message(usize, Option<Reservation>),
    /// Number of bytes of a rejected message that remain to be discarded.
    Skip(usize),
    /// The stream has failed and cannot be read further.
    Broken,
}

/// The request stream of a call.
pub(super) struct Requests {
    body: Body,
    /// The unread part of the last frame.
    chunk: Bytes,
    /// The beginning of a header or message that spans frames.
    partial: Vec<u8>,
    state: State,
    buffers: Arc<BufferUsage>,
    user: Arc<UserInfo>,
}

impl Requests {
    pub fn new(body: Body, buffers: Arc<BufferUsage>, user: Arc<UserInfo>) -> Self {
        Self { body, chunk: Bytes::new(), partial: Vec::new(), state: State::Header, buffers, user }
    }

    /// Reads the request of a method without client streaming. Fails unless there is exactly one
    /// message.
    pub async fn single<M: Message + Default>(mut self) -> Result<M, Status> {
        let read = async {
            let message = self.next_bytes().await?.ok_or_else(missing_message_error)?;
            match self.next_bytes().await? {
                None => Ok(message),
                Some(_) => {
                    Err(Status::bad_request("this method takes exactly one request message"))
                }
            }
        };
        let read =
            tokio::time::timeout(BODY_TIMEOUT, read).await.map_err(|_| read_timeout_error())?;
        if matches!(self.state, State::Skip(_)) {
            body::drain(self.body).await;
        }
        decode(read?)
    }

    /// Reads the message that starts a stream.
    pub async fn first<M: Message + Default>(&mut self) -> Result<M, Status> {
        tokio::time::timeout(BODY_TIMEOUT, self.next())
            .await
            .map_err(|_| read_timeout_error())??
            .ok_or_else(missing_message_error)
    }

    /// Reads the next message; `None` once the client has closed the stream. Cancel safe.
    ///
    /// After an error, the following message can be read unless [`Self::is_broken`].
    pub async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        self.next_bytes().await?.map(decode).transpose()
    }

    pub fn is_broken(&self) -> bool {
        matches!(self.state, State::Broken)
    }

    async fn next_bytes(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(message) = self.parse()? {
                return Ok(Some(message));
            }
            let failure = match self.body.frame().await {
                Some(Ok(frame)) => {
                    self.chunk = frame.into_data().unwrap_or_default();
                    continue;
                }
                None if matches!(self.state, State::Header) && self.partial.is_empty() => {
                    return Ok(None);
                }
                None => "the request stream ends in the middle of a message".to_owned(),
                Some(Err(error)) => format!("cannot read the request stream: {error}"),
            };
            self.state = State::Broken;
            return Err(Status::bad_request(failure));
        }
    }

    /// Parses the current chunk until a message is complete. Returns `None` if the chunk runs out
    /// first.
    fn parse(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            match self.state {
                State::Header => {
                    let Some(mut header) = self.take(HEADER_BYTES) else { return Ok(None) };
                    let flag = header.get_u8();
                    let length = header.get_u32() as usize;
                    self.state = State::Skip(length);
                    self.state = State::Message(length, self.accept(flag, length)?);
                }
                State::Message(length, _) => {
                    let Some(bytes) = self.take(length) else { return Ok(None) };
                    return Ok(Some(match std::mem::replace(&mut self.state, State::Header) {
                        State::Message(_, Some(_reservation)) => {
                            Bytes::from_owner(ReservedMessage { bytes, _reservation })
                        }
                        _ => bytes,
                    }));
                }
                State::Skip(length) if length > self.chunk.len() => {
                    self.state = State::Skip(length - std::mem::take(&mut self.chunk).len());
                    return Ok(None);
                }
                State::Skip(length) => {
                    self.chunk.advance(length);
                    self.state = State::Header;
                }
                State::Broken => return Err(Status::bad_request("the request stream has failed")),
            }
        }
    }

    /// Validates a message's header, and reserves memory for a large message.
    fn accept(&self, flag: u8, length: usize) -> Result<Option<Reservation>, Status> {
        match flag {
            0 if length <= SMALL_BYTES_MAX => Ok(None),
            0 if length <= MESSAGE_BYTES_MAX => {
                Reservation::new(&self.buffers, &self.user, length).map(Some)
            }
            0 => {
                let message = format!(
                    "the request message is too large: {length} bytes, the limit is \
                     {MESSAGE_BYTES_MAX}"
                );
                Err(Status::failure(413, "RequestEntityTooLarge", message))
            }
            1 => Err(status::unimplemented("compressed messages are not supported")),
            _ => Err(Status::bad_request(format!(
                "malformed request message: invalid compression flag {flag}"
            ))),
        }
    }

    /// Returns the next `length` bytes once they have all arrived. Bytes that arrive in one frame
    /// are not copied.
    fn take(&mut self, length: usize) -> Option<Bytes> {
        if self.partial.is_empty() && self.chunk.len() >= length {
            return Some(self.chunk.split_to(length));
        }
        let available = self.chunk.len().min(length - self.partial.len());
        self.partial.extend_from_slice(&self.chunk.split_to(available));
        (self.partial.len() == length).then(|| std::mem::take(&mut self.partial).into())
    }
}

fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes)
        .map_err(|error| Status::bad_request(format!("malformed request message: {error}")))
}

fn missing_message_error() -> Status {
    Status::bad_request("the request has no message")
}

fn read_timeout_error() -> Status {
    Status::timeout("timed out reading the request message", 0)
}

#[cfg(test)]
mod tests {
    use kontiki_proto::api::PortForwardResponse as Data;

    use super::{super::reply::frame, *};
    use crate::response;

    fn message(length: usize) -> Bytes {
        frame(&Data { data: vec![7; length].into() })
    }

    fn requests(bytes: &[u8], chunk: usize) -> Requests {
        let frames: Vec<_> = bytes
            .chunks(chunk)
            .map(|chunk| Ok(http_body::Frame::data(Bytes::copy_from_slice(chunk))))
            .collect();
        let body = http_body_util::StreamBody::new(futures::stream::iter(frames)).boxed_unsync();
        Requests::new(body, Arc::default(), UserInfo::anonymous().into())
    }

    #[tokio::test]
    async fn messages_are_reassembled_across_frame_boundaries() {
        let lengths = [3, 0, 200, SMALL_BYTES_MAX, 1];
        for chunk in [1, 4, 7, 1000, 1 << 20] {
            let mut requests = requests(&lengths.map(message).concat(), chunk);
            for length in lengths {
                assert_eq!(requests.next::<Data>().await.unwrap().unwrap().data.len(), length);
            }
            assert_eq!(requests.next::<Data>().await, Ok(None));
        }
    }

    #[tokio::test]
    async fn rejected_message_is_skipped_and_truncated_message_fails_the_stream() {
        let compressed = Bytes::from_static(b"\x01\0\0\0\x01x");
        let garbage = Bytes::from_static(b"\0\0\0\0\x01\xff");
        let stream =
            [message(MESSAGE_BYTES_MAX), compressed, garbage, message(1), message(9).slice(..8)]
                .concat();
        let mut requests = requests(&stream, 16 << 10);
        for expected in [Some(413), Some(501), Some(400), None, Some(400)] {
            assert!(!requests.is_broken());
            assert_eq!(requests.next::<Data>().await.err().map(|status| status.code), expected);
        }
        assert!(requests.is_broken());
    }

    #[tokio::test]
    async fn large_messages_count_against_user_memory_limit_until_dropped() {
        let buffers = Arc::<BufferUsage>::default();
        let read = async |user: UserInfo| {
            Requests::new(response::full(message(3 << 20)), Arc::clone(&buffers), user.into())
                .single::<Data>()
                .await
        };
        let mut held = Vec::new();
        for _ in 0..ANONYMOUS_BYTES_MAX / (3 << 20) {
            held.push(read(UserInfo::anonymous()).await.unwrap());
        }
        assert_eq!(read(UserInfo::anonymous()).await.unwrap_err().code, 429);
        assert!(read(UserInfo::apiserver()).await.is_ok());
        drop(held);
        assert!(buffers.0.lock().is_empty());
    }
}
