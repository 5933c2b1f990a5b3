//! DNS over TCP: length-prefixed queries, handled one at a time on each connection.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use hickory_proto::op::MessageType;
use hickory_server::{
    net::{runtime::TokioTime, xfer::Protocol},
    server::{Request, RequestHandler},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::response::ResponseBuffer;
use crate::connections::{self, Limits};

/// Limits on concurrent connections.
const CONNECTIONS_MAX: Limits = Limits { total: 512, per_client: 32 };
/// Timeout for reading a query, and for writing its response.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves queries until `cancel` fires.
pub async fn serve(
    listener: TcpListener,
    handler: Arc<impl RequestHandler>,
    cancel: CancellationToken,
) {
    let handle_connection = move |stream, client_address| {
        let handler = Arc::clone(&handler);
        async move {
            let result = serve_connection(stream, client_address, &*handler).await;
            tracing::debug!(
                from = %client_address,
                ended = ?result,
                "DNS connection over TCP ended",
            );
        }
    };
    connections::serve(listener, CONNECTIONS_MAX, handle_connection, super::DRAIN_TIMEOUT, cancel)
        .await;
}

async fn serve_connection(
    mut stream: TcpStream,
    client_address: SocketAddr,
    handler: &impl RequestHandler,
) -> io::Result<()> {
    loop {
        let query = timeout(IO_TIMEOUT, read_query(&mut stream)).await??;
        let request =
            Request::from_bytes(query, client_address, Protocol::Tcp).map_err(io::Error::other)?;
        if request.metadata.message_type == MessageType::Response {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let response = ResponseBuffer::new(u16::MAX);
        handler.handle_request::<_, TokioTime>(&request, response.clone()).await;
        let bytes = response.take();
        let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
        timeout(IO_TIMEOUT, stream.write_all(&[&length.to_be_bytes(), bytes.as_slice()].concat()))
            .await??;
    }
}

async fn read_query(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut query = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut query).await?;
    Ok(query)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::IpAddr;

    use super::*;
    use crate::connections::{ConnectionLimiter, Permit};

    #[test]
    fn connections_are_limited_per_client_and_in_total() {
        let limiter = ConnectionLimiter::new(CONNECTIONS_MAX);
        let client = |last_octet: u8| IpAddr::from([10, 244, 0, last_octet]);
        let first_client_permits: Vec<Permit> =
            std::iter::from_fn(|| limiter.acquire(client(0))).collect();
        assert_eq!(first_client_permits.len(), CONNECTIONS_MAX.per_client);
        let other_permits: Vec<Permit> = (1..=u8::MAX)
            .flat_map(|last_octet| [client(last_octet); 32])
            .filter_map(|client| limiter.acquire(client))
            .collect();
        assert_eq!(first_client_permits.len() + other_permits.len(), CONNECTIONS_MAX.total);
        drop(first_client_permits);
        assert!(limiter.acquire(client(0)).is_some());
        drop(other_permits);
        assert!(limiter.is_empty());
    }
}
