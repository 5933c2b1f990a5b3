//! WebSockets on which only the server sends data, used for watches and logs.

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::protocol::{Role, WebSocketConfig},
};

/// Size limit of a client message. Clients only need to send keepalives.
const MESSAGE_BYTES_MAX: usize = 4096;
/// Write buffer limit, larger than any event. Without it, pongs to a client that does not read
/// would accumulate without bound.
const WRITE_BUFFER_BYTES_MAX: usize = 32 << 20;

/// Wraps an upgraded connection as the server side of a WebSocket.
pub async fn open<S: AsyncRead + AsyncWrite + Unpin>(connection: S) -> WebSocketStream<S> {
    let config = WebSocketConfig::default()
        .read_buffer_size(MESSAGE_BYTES_MAX)
        .max_frame_size(Some(MESSAGE_BYTES_MAX))
        .max_message_size(Some(MESSAGE_BYTES_MAX))
        .max_write_buffer_size(WRITE_BUFFER_BYTES_MAX);
    WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await
}

#[cfg(test)]
mod tests {
    use futures::{SinkExt, StreamExt};
    use tokio_tungstenite::tungstenite::{Error, Message};

    use super::*;
    use crate::testing::corruption::corrupted_copies;

    /// A client frame with an all-zero mask.
    fn frame(kind: u8, contents: &[u8]) -> Vec<u8> {
        let [high, low] = u16::try_from(contents.len()).unwrap().to_be_bytes();
        let length = if contents.len() < 126 { vec![0x80 | low] } else { vec![0xfe, high, low] };
        [vec![kind], length, vec![0; 4], contents.to_vec()].concat()
    }

    /// Returns the lengths of the messages decoded from `data`, and the error that ended the
    /// stream.
    async fn decode_messages(data: &[u8]) -> (Vec<usize>, Option<Error>) {
        let mut socket = open(tokio::io::join(data, tokio::io::sink())).await;
        let mut lengths = Vec::new();
        loop {
            match socket.next().await {
                Some(Ok(message)) if message.is_text() || message.is_binary() => {
                    lengths.push(message.len());
                }
                Some(Ok(_)) => {}
                end => return (lengths, end.and_then(Result::err)),
            }
        }
    }

    #[tokio::test]
    async fn oversized_message_is_rejected_even_if_fragmented() {
        let largest = vec![0; MESSAGE_BYTES_MAX];
        assert_eq!(decode_messages(&frame(0x82, &largest)).await.0, [MESSAGE_BYTES_MAX]);
        let oversized_header = frame(0x82, &vec![0; MESSAGE_BYTES_MAX + 1])[..8].to_vec();
        for data in [oversized_header, [frame(0x02, &largest), frame(0x00, b"x")].concat()] {
            let end = decode_messages(&data).await.1;
            assert!(matches!(end, Some(Error::Capacity(_))), "{end:?}");
        }
    }

    #[tokio::test]
    async fn write_buffer_is_bounded() {
        let mut socket = open(tokio::io::join(tokio::io::empty(), tokio::io::sink())).await;
        assert!(
            socket
                .send(Message::binary(vec![0_u8; crate::limits::BODY_BYTES_MAX * 6]))
                .await
                .is_ok()
        );
        assert!(socket.send(Message::binary(vec![0_u8; WRITE_BUFFER_BYTES_MAX])).await.is_err());
    }

    #[tokio::test]
    async fn corrupt_frames_do_not_hang_or_decode_to_more_bytes_than_received() {
        let frames = [
            frame(0x81, "grüß".as_bytes()),
            frame(0x02, &[7; 130]),
            frame(0x89, b"ping"),
            frame(0x80, b"end"),
        ];
        let valid = [frames.concat(), frame(0x88, b"\x03\xe8bye")].concat();
        assert_eq!(decode_messages(&valid).await.0, [6, 133]);
        for data in corrupted_copies(&valid, 2000) {
            assert!(decode_messages(&data).await.0.iter().sum::<usize>() <= data.len(), "{data:?}");
        }
    }
}
