//! Copies between two TCP connections so that each peer sees the other's half-close and reset.

use std::{io, net::Shutdown, pin::pin, time::Duration};

use futures::future::select;
use socket2::SockRef;
use tokio::{io::Interest, net::TcpStream, time::timeout};

use crate::egress::link_sockets::set_stream_options;

const CHUNK_BYTES: usize = 64 * 1024;
/// How long the data that a peer sent before its reset may take to be delivered.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How one direction ended.
enum CopyOutcome<'a> {
    /// The given source stream reached EOF.
    Finished(&'a TcpStream),
    /// Writing to the destination failed. Data that the destination sent earlier may still be
    /// waiting to be read.
    WriteFailed(io::Error),
    ReadFailed(io::Error),
}

/// Returns when both directions have ended. After an error, dropping the streams resets them.
pub async fn bidirectional(left: &TcpStream, right: &TcpStream) -> io::Result<()> {
    set_stream_options(left)?;
    set_stream_options(right)?;
    let forward = pin!(copy(left, right));
    let backward = pin!(copy(right, left));
    let (first, remaining) = select(forward, backward).await.factor_first();
    let end = match first {
        CopyOutcome::Finished(source) => tokio::select! {
            end = remaining => end,
            // The finished source is not read again, so watch it for errors. Otherwise a reset or
            // keepalive timeout would go unnoticed.
            _ = source.ready(Interest::ERROR) => CopyOutcome::ReadFailed(io::ErrorKind::ConnectionReset.into()),
        },
        CopyOutcome::WriteFailed(_) => {
            // Drain with a timeout, because the remaining peer may be blocked in a write and never
            // read.
            let _ = timeout(DRAIN_TIMEOUT, remaining).await;
            first
        }
        CopyOutcome::ReadFailed(_) => first,
    };
    match end {
        CopyOutcome::Finished(_) => Ok(()),
        CopyOutcome::WriteFailed(error) | CopyOutcome::ReadFailed(error) => {
            left.set_zero_linger().and(right.set_zero_linger()).and(Err(error))
        }
    }
}

async fn copy<'a>(from: &'a TcpStream, to: &TcpStream) -> CopyOutcome<'a> {
    loop {
        let chunk = match read(from).await {
            Ok(chunk) => chunk,
            Err(error) => return CopyOutcome::ReadFailed(error),
        };
        if chunk.is_empty() {
            return SockRef::from(to)
                .shutdown(Shutdown::Write)
                .map_or_else(CopyOutcome::WriteFailed, |()| CopyOutcome::Finished(from));
        }
        if let Err(error) = write_all(to, &chunk).await {
            return CopyOutcome::WriteFailed(error);
        }
        tokio::task::coop::consume_budget().await;
    }
}

/// Allocates only when data has arrived, so an idle connection holds no buffer.
async fn read(stream: &TcpStream) -> io::Result<Vec<u8>> {
    loop {
        stream.readable().await?;
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        match stream.try_read_buf(&mut chunk) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return result.map(|_| chunk),
        }
    }
}

async fn write_all(stream: &TcpStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        stream.writable().await?;
        match stream.try_write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            written => bytes = &bytes[written?..],
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
        task::JoinHandle,
    };

    use super::*;

    async fn relayed() -> (TcpStream, TcpStream, JoinHandle<io::Result<()>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let pair = async || {
            (
                TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(),
                listener.accept().await.unwrap().0,
            )
        };
        let (client, left) = pair().await;
        let (right, server) = pair().await;
        (client, server, tokio::spawn(async move { bidirectional(&left, &right).await }))
    }

    #[tokio::test]
    async fn reset_is_propagated_as_reset() {
        let (mut client, server, relay) = relayed().await;
        server.set_zero_linger().unwrap();
        drop(server);
        assert_eq!(client.read(&mut [0]).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        assert!(relay.await.unwrap().is_err());
    }

    #[tokio::test]
    async fn a_half_closed_connection_carries_data_until_its_client_is_gone() {
        let (mut client, mut server, relay) = relayed().await;
        client.shutdown().await.unwrap();
        assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
        server.write_u8(7).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 7);
        client.set_zero_linger().unwrap();
        drop(client);
        assert!(relay.await.unwrap().is_err());
    }
}
