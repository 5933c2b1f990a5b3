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

use super::response::ResponseBuffer;

/// Maximum response size without EDNS.
const NON_EDNS_BYTES_MAX: u16 = 512;
/// Maximum response size with EDNS, chosen to avoid IP fragmentation.
const DATAGRAM_BYTES_MAX: u16 = 1232;
const QUERY_BYTES_MAX: usize = 4096;
/// Maximum number of concurrent queries. Nearly all pending queries are waiting for upstream
/// servers.
const CONCURRENT_QUERIES_MAX: usize = 1024;
/// Socket receive buffer size. All pods of a node may start at once, and the kernel's default holds
/// only a few hundred queries.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
/// Size of the DNS message header.
const HEADER_BYTES: usize = 12;
/// Delay after a receive error.
const RECEIVE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Returns the maximum UDP response size for a request.
#[must_use]
pub fn response_bytes_max(request: &Request) -> u16 {
    request.edns.as_ref().map_or(NON_EDNS_BYTES_MAX, |edns| {
        edns.max_payload().clamp(NON_EDNS_BYTES_MAX, DATAGRAM_BYTES_MAX)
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
    let permits = Arc::new(Semaphore::new(CONCURRENT_QUERIES_MAX));
    let mut bytes = vec![0; QUERY_BYTES_MAX];
    while let Some(received) = cancel.run_until_cancelled(socket.recv_from(&mut bytes)).await {
        let Ok((length, client_address)) = received else {
            tokio::time::sleep(RECEIVE_RETRY_DELAY).await;
            continue;
        };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let query = bytes[..length].to_vec();
        let socket = Arc::clone(&socket);
        let handler = Arc::clone(&handler);
        let task = async move {
            if let Err(error) = handle_query(query, client_address, &socket, &*handler).await {
                tracing::debug!(from = %client_address, %error, "cannot answer a query");
            }
            drop(permit);
        };
        tokio::spawn(task);
    }
    drop(
        tokio::time::timeout(
            super::DRAIN_TIMEOUT,
            permits.acquire_many(CONCURRENT_QUERIES_MAX as u32),
        )
        .await,
    );
}

async fn handle_query(
    query: Vec<u8>,
    client_address: SocketAddr,
    socket: &UdpSocket,
    handler: &impl RequestHandler,
) -> io::Result<()> {
    let header: Option<[u8; HEADER_BYTES]> = query.first_chunk().copied();
    // Ignore responses, or two servers could reply to each other forever.
    let Some(header) = header.filter(|header| header[2] & QR_BIT == 0) else { return Ok(()) };
    let Ok(request) = Request::from_bytes(query, client_address, Protocol::Udp) else {
        return socket
            .send_to(&error_response(header, ResponseCode::FormErr), client_address)
            .await
            .map(drop);
    };
    let response = ResponseBuffer::new(response_bytes_max(&request));
    handler.handle_request::<_, TokioTime>(&request, response.clone()).await;
    let mut bytes = response.take();
    if bytes.is_empty() {
        bytes = error_response(header, ResponseCode::ServFail).to_vec();
    }
    socket.send_to(&bytes, client_address).await.map(drop)
}

/// In the third header byte: set in a response.
const QR_BIT: u8 = 0x80;
/// In the third header byte: the bits that a response copies from the query.
const OPCODE_AND_RD_BITS: u8 = 0x79;

/// Builds a header-only error response.
fn error_response(
    [id_high, id_low, flags, ..]: [u8; HEADER_BYTES],
    code: ResponseCode,
) -> [u8; HEADER_BYTES] {
    [id_high, id_low, QR_BIT | flags & OPCODE_AND_RD_BITS, code.low(), 0, 0, 0, 0, 0, 0, 0, 0]
}
