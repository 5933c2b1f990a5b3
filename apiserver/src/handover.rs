//! Receives client connections that another process has accepted. A port forwarder passes the
//! connection's file descriptor to the server, so that the forwarder does not have to proxy the
//! traffic.
//!
//! For each client the forwarder connects to a Unix socket and sends the client's descriptor.
//! Invariant: the Unix connection stays open exactly as long as the server uses the client's
//! connection. The forwarder keeps a copy of the descriptor so that it can disconnect the client
//! from a stalled server, and closes the copy when the Unix connection ends.

use std::io::{Error, IoSlice, IoSliceMut, Result};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll};

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

/// A client connection received from the forwarder.
pub struct PassedConnection {
    client: TcpStream,
    /// The Unix connection that delivered the descriptor. Closing it notifies the forwarder.
    _unix_stream: UnixStream,
}

impl PassedConnection {
    /// Receives a client's file descriptor over the Unix connection `unix_stream`.
    pub async fn receive(unix_stream: UnixStream) -> Result<Self> {
        let client =
            unix_stream.async_io(Interest::READABLE, || receive_descriptor(&unix_stream)).await?;
        let client = std::net::TcpStream::from(client);
        client.set_nonblocking(true)?;
        Ok(Self { client: TcpStream::from_std(client)?, _unix_stream: unix_stream })
    }

    /// The underlying TCP stream.
    #[must_use]
    pub fn client(&self) -> &TcpStream {
        &self.client
    }
}

fn receive_descriptor(unix_stream: &UnixStream) -> Result<OwnedFd> {
    let mut ancillary_space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut ancillary_space);
    // `SCM_RIGHTS` must accompany at least one byte of data.
    recvmsg(
        unix_stream,
        &mut [IoSliceMut::new(&mut [0])],
        &mut ancillary,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    let descriptor = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    descriptor.ok_or_else(|| Error::other("no file descriptor was received"))
}

impl AsyncRead for PassedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<Result<()>> {
        Pin::new(&mut self.client).poll_read(context, buffer)
    }
}

impl AsyncWrite for PassedConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<Result<usize>> {
        Pin::new(&mut self.client).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.client).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.client).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        Pin::new(&mut self.client).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.client.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
    use std::os::fd::AsFd;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn passed_connection_exchanges_data_with_the_client() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        let (mut forwarder, server) = UnixStream::pair().unwrap();
        let mut ancillary_space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut ancillary_space);
        let descriptors = [accepted.as_fd()];
        assert!(ancillary.push(SendAncillaryMessage::ScmRights(&descriptors)));
        sendmsg(&forwarder, &[IoSlice::new(&[0])], &mut ancillary, SendFlags::empty()).unwrap();
        drop(accepted);

        let mut passed = PassedConnection::receive(server).await.unwrap();
        assert_eq!(passed.client().peer_addr().ok(), client.local_addr().ok());
        client.write_all(b"question").await.unwrap();
        let mut received = [0; 8];
        passed.read_exact(&mut received).await.unwrap();
        passed.write_all(b"answer").await.unwrap();
        drop(passed);
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert_eq!((&received, response.as_str()), (b"question", "answer"));
        assert_eq!(
            forwarder.read(&mut [0]).await.unwrap(),
            0,
            "the sender of the connection sees EOF"
        );
    }

    #[tokio::test]
    async fn handover_without_descriptor_is_rejected() {
        let (mut forwarder, server) = UnixStream::pair().unwrap();
        forwarder.write_all(b"x").await.unwrap();
        assert!(PassedConnection::receive(server).await.is_err());
        let (forwarder, server) = UnixStream::pair().unwrap();
        drop(forwarder);
        assert!(PassedConnection::receive(server).await.is_err());
    }
}
