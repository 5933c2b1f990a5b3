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
    _receipt: UnixStream,
}

impl PassedConnection {
    /// Receives a client's file descriptor over the Unix connection `from`.
    pub async fn receive(from: UnixStream) -> Result<Self> {
        let client = from.async_io(Interest::READABLE, || descriptor(&from)).await?;
        let client = std::net::TcpStream::from(client);
        client.set_nonblocking(true)?;
        Ok(Self { client: TcpStream::from_std(client)?, _receipt: from })
    }

    /// The underlying TCP stream.
    #[must_use]
    pub fn client(&self) -> &TcpStream {
        &self.client
    }
}

fn descriptor(from: &UnixStream) -> Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut beside = RecvAncillaryBuffer::new(&mut space);
    // `SCM_RIGHTS` must accompany at least one byte of data.
    recvmsg(from, &mut [IoSliceMut::new(&mut [0])], &mut beside, RecvFlags::CMSG_CLOEXEC)?;
    let descriptor = beside.drain().find_map(|message| match message {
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
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut beside = SendAncillaryBuffer::new(&mut space);
        let descriptors = [accepted.as_fd()];
        assert!(beside.push(SendAncillaryMessage::ScmRights(&descriptors)));
        sendmsg(&ours, &[IoSlice::new(&[0])], &mut beside, SendFlags::empty()).unwrap();
        drop(accepted);

        let mut handed = PassedConnection::receive(theirs).await.unwrap();
        assert_eq!(handed.client().peer_addr().ok(), client.local_addr().ok());
        client.write_all(b"question").await.unwrap();
        let mut received = [0; 8];
        handed.read_exact(&mut received).await.unwrap();
        handed.write_all(b"answer").await.unwrap();
        drop(handed);
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert_eq!((&received, answer.as_str()), (b"question", "answer"));
        assert_eq!(ours.read(&mut [0]).await.unwrap(), 0, "the sender of the connection sees EOF");
    }

    #[tokio::test]
    async fn handover_without_descriptor_is_rejected() {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        ours.write_all(b"x").await.unwrap();
        assert!(PassedConnection::receive(theirs).await.is_err());
        let (ours, theirs) = UnixStream::pair().unwrap();
        drop(ours);
        assert!(PassedConnection::receive(theirs).await.is_err());
    }
}
