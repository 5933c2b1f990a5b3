//! Passes an accepted connection to a server's process as a file descriptor. The server is on the
//! same machine, so it can respond directly, without going through the supervisor and the link.
//!
//! The forwarder keeps its own descriptor of the connection, so that it can shut the connection
//! down if the server is paused.

use std::io::{Error, IoSlice, Result};
use std::mem::MaybeUninit;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::UnixStream;

/// A client connection that was handed over to a server.
pub(super) struct Handover {
    /// Open as long as the server uses the client's connection.
    control_stream: UnixStream,
}

impl Handover {
    /// Sends a client connection to the server that listens on the Unix socket `socket`.
    pub(super) async fn send(client: &TcpStream, socket: &Path) -> Result<Self> {
        let control_stream = UnixStream::connect(socket).await?;
        control_stream.async_io(Interest::WRITABLE, || send(&control_stream, client)).await?;
        Ok(Self { control_stream })
    }

    /// Waits until the server closes the connection or exits.
    pub(super) async fn closed(mut self) {
        // The server never writes, so this waits for EOF.
        let _ = self.control_stream.read(&mut [0]).await;
    }
}

fn send(control_stream: &UnixStream, client: &TcpStream) -> Result<()> {
    let mut ancillary_buffer = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut ancillary_buffer);
    let descriptors = [client.as_fd()];
    if !ancillary.push(SendAncillaryMessage::ScmRights(&descriptors)) {
        return Err(Error::other("the control message buffer is too small for a file descriptor"));
    }
    // `SCM_RIGHTS` requires at least one byte of data.
    sendmsg(control_stream, &[IoSlice::new(&[0])], &mut ancillary, SendFlags::NOSIGNAL)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::{IoSliceMut, Read, Write};

    use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn handover_passes_descriptor_and_detects_close() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("api.sock");
        let server = UnixListener::bind(&path).unwrap();
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(port.local_addr().unwrap()).unwrap();
        let (accepted, _) = port.accept().unwrap();

        let handover = Handover::send(&accepted, &path).await.unwrap();
        let (control_stream, _) = server.accept().await.unwrap();
        control_stream.readable().await.unwrap();
        let mut ancillary_buffer = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut ancillary_buffer);
        recvmsg(
            &control_stream,
            &mut [IoSliceMut::new(&mut [0])],
            &mut ancillary,
            RecvFlags::empty(),
        )
        .unwrap();
        let Some(RecvAncillaryMessage::ScmRights(mut descriptors)) = ancillary.drain().next()
        else {
            panic!("no descriptor")
        };
        let mut server_end = TcpStream::from(descriptors.next().unwrap());
        server_end.write_all(b"hello").unwrap();
        let mut received = [0; 5];
        client.read_exact(&mut received).unwrap();
        assert_eq!(&received, b"hello");

        let over = handover.closed();
        tokio::pin!(over);
        assert!(
            futures::poll!(over.as_mut()).is_pending(),
            "the handover stays open while the server uses the connection"
        );
        drop(control_stream);
        tokio::time::timeout(std::time::Duration::from_secs(5), over).await.unwrap();
    }

    #[tokio::test]
    async fn handover_to_missing_socket_fails() {
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(port.local_addr().unwrap()).unwrap();
        assert!(Handover::send(&client, Path::new("/nowhere/api.sock")).await.is_err());
    }
}
