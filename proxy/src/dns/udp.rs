//! DNS over UDP: one response datagram per query.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use hickory_proto::op::ResponseCode;
use hickory_server::{
    net::{runtime::TokioTime, xfer::Protocol},
    server::{Request, RequestHandler},
};
use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};
use tokio::{net::UdpSocket, sync::Semaphore};
use tokio_util::sync::CancellationToken;

use super::response::Response;

/// Maximum response size without EDNS.
const PLAIN_BYTES_MAX: u16 = 512;
/// Maximum response size with EDNS, chosen to avoid IP fragmentation.
const DATAGRAM_BYTES_MAX: u16 = 1232;
/// Maximum query size.
const QUESTION_BYTES_MAX: usize = 4096;
/// Maximum number of concurrent queries. Nearly all pending queries are waiting for upstream
/// servers.
const QUESTIONS_MAX: usize = 1024;
/// Socket receive buffer size. All pods of a node may start at once, and the kernel's default holds
/// only a few hundred queries.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
/// Size of the DNS message header.
const HEADER_BYTES: usize = 12;
/// Delay after a receive error.
const RETRY: Duration = Duration::from_millis(50);

/// Returns the maximum UDP response size for a request.
#[must_use]
pub fn answer_bytes_max(request: &Request) -> u16 {
    request.edns.as_ref().map_or(PLAIN_BYTES_MAX, |edns| {
        edns.max_payload().clamp(PLAIN_BYTES_MAX, DATAGRAM_BYTES_MAX)
    })
}

/// Serves queries until `cancel` fires. Queries over the concurrency limit are dropped, and the
/// client retries.
pub async fn serve(
    socket: UdpSocket,
    handler: Arc<impl RequestHandler>,
    cancel: CancellationToken,
) {
    if let Err(error) = setsockopt(&socket, RcvBufForce, &RECEIVE_BUFFER_BYTES) {
        tracing::debug!(
            %error,
            "cannot enlarge the receive buffer; bursts of queries may be dropped",
        );
    }
    let socket = Arc::new(socket);
    let room = Arc::new(Semaphore::new(QUESTIONS_MAX));
    let mut bytes = vec![0; QUESTION_BYTES_MAX];
    while let Some(received) = cancel.run_until_cancelled(socket.recv_from(&mut bytes)).await {
        let Ok((length, from)) = received else {
            tokio::time::sleep(RETRY).await;
            continue;
        };
        let Ok(place) = Arc::clone(&room).try_acquire_owned() else { continue };
        let question = bytes[..length].to_vec();
        let socket = Arc::clone(&socket);
        let handler = Arc::clone(&handler);
        let answered = async move {
            if let Err(error) = answer(question, from, &socket, &*handler).await {
                tracing::debug!(%from, %error, "cannot answer a query");
            }
            drop(place);
        };
        tokio::spawn(answered);
    }
    drop(tokio::time::timeout(super::DRAIN_TIMEOUT, room.acquire_many(QUESTIONS_MAX as u32)).await);
}

async fn answer(
    question: Vec<u8>,
    from: SocketAddr,
    socket: &UdpSocket,
    handler: &impl RequestHandler,
) -> io::Result<()> {
    let header: Option<[u8; HEADER_BYTES]> = question.first_chunk().copied();
    // Ignore responses, or two servers could reply to each other forever.
    let Some(header) = header.filter(|header| header[2] & ANSWER == 0) else { return Ok(()) };
    let Ok(request) = Request::from_bytes(question, from, Protocol::Udp) else {
        return socket.send_to(&refusal(header, ResponseCode::FormErr), from).await.map(drop);
    };
    let response = Response::new(answer_bytes_max(&request));
    handler.handle_request::<_, TokioTime>(&request, response.clone()).await;
    let mut bytes = response.take();
    if bytes.is_empty() {
        bytes = refusal(header, ResponseCode::ServFail).to_vec();
    }
    socket.send_to(&bytes, from).await.map(drop)
}

/// Masks for the third header byte. `ANSWER` is the QR bit. `REPEATED` covers the opcode and the RD
/// bit, which a response copies from the query.
const ANSWER: u8 = 0x80;
const REPEATED: u8 = 0x79;

/// Builds a header-only error response.
fn refusal(
    [first, second, flags, ..]: [u8; HEADER_BYTES],
    code: ResponseCode,
) -> [u8; HEADER_BYTES] {
    [first, second, ANSWER | flags & REPEATED, code.low(), 0, 0, 0, 0, 0, 0, 0, 0]
}
