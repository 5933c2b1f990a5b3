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

use super::response::Response;
use crate::connections::{self, Limits};

/// Limits on concurrent connections.
const CONNECTIONS_MAX: Limits = Limits { all: 512, each: 32 };
/// Timeout for reading a query, and for writing its response.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves queries until `cancel` fires.
pub async fn serve(
    listener: TcpListener,
    handler: Arc<impl RequestHandler>,
    cancel: CancellationToken,
) {
    let converse = move |stream, from| {
        let handler = Arc::clone(&handler);
        async move {
            let ended = serve_connection(stream, from, &*handler).await;
            tracing::debug!(%from, ?ended, "DNS connection over TCP ended");
        }
    };
    connections::serve(listener, CONNECTIONS_MAX, converse, super::DRAIN_TIMEOUT, cancel).await;
}

async fn serve_connection(
    mut stream: TcpStream,
    from: SocketAddr,
    handler: &impl RequestHandler,
) -> io::Result<()> {
    loop {
        let question = timeout(IO_TIMEOUT, read(&mut stream)).await??;
        let request =
            Request::from_bytes(question, from, Protocol::Tcp).map_err(io::Error::other)?;
        if request.metadata.message_type == MessageType::Response {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let response = Response::new(u16::MAX);
        handler.handle_request::<_, TokioTime>(&request, response.clone()).await;
        let answer = response.take();
        let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
        timeout(IO_TIMEOUT, stream.write_all(&[&length.to_be_bytes(), answer.as_slice()].concat()))
            .await??;
    }
}

async fn read(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut question = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut question).await?;
    Ok(question)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::IpAddr;

    use super::*;
    use crate::connections::{ConnectionLimiter, Permit};

    #[test]
    fn connections_are_limited_per_client_and_in_total() {
        let guests = ConnectionLimiter::new(CONNECTIONS_MAX);
        let client = |number: u8| IpAddr::from([10, 244, 0, number]);
        let own: Vec<Permit> = std::iter::from_fn(|| guests.acquire(client(0))).collect();
        assert_eq!(own.len(), CONNECTIONS_MAX.each);
        let all: Vec<Permit> = (1..=u8::MAX)
            .flat_map(|number| [client(number); 32])
            .filter_map(|client| guests.acquire(client))
            .collect();
        assert_eq!(own.len() + all.len(), CONNECTIONS_MAX.all);
        drop(own);
        assert!(guests.acquire(client(0)).is_some());
        drop(all);
        assert!(guests.is_empty());
    }
}
