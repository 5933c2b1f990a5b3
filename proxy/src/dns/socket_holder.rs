//! Client of the socket holder, a small process that outlives the agent and keeps the DNS server's
//! sockets open across agent restarts.
//!
//! The socket holder is the shim binary run with `--hold-sockets`. It is executed from a memfd,
//! because `/run` is often mounted `noexec`.

use std::{
    fs,
    io::{self, IoSliceMut, Write},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::{fs::PermissionsExt, net::UnixListener},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use nix::sys::memfd::{MFdFlags, memfd_create};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use tokio::{
    io::{AsyncWriteExt, Interest},
    net::{TcpListener, UdpSocket, UnixStream},
};

use crate::lasting_failures;

const SOCKET_NAME: &str = "dns.sock";
const HOLDER_TIMEOUT: Duration = Duration::from_secs(2);
const RESTART_BACKOFF: Duration = Duration::from_secs(10);

/// The run directory and the executable of the socket holder process.
#[derive(Clone)]
pub struct SocketHolder {
    /// The agent's run directory.
    pub directory: PathBuf,
    /// Contents of the shim executable.
    pub program: &'static [u8],
}

/// Stops the socket holder that uses this run directory, if one is running. The agent must not be
/// connected to the holder.
pub async fn release_sockets(directory: &Path) {
    let stop = async {
        let mut holder = UnixStream::connect(directory.join(SOCKET_NAME)).await?;
        holder.write_all(&[0]).await?;
        wait_for_exit(holder).await
    };
    drop(tokio::time::timeout(HOLDER_TIMEOUT, stop).await);
    drop(fs::remove_file(directory.join(SOCKET_NAME)));
}

async fn wait_for_exit(mut holder: UnixStream) -> io::Result<()> {
    tokio::io::copy(&mut holder, &mut tokio::io::sink()).await.map(drop)
}

impl SocketHolder {
    /// Receives the previous agent's DNS sockets from the socket holder.
    pub(super) async fn inherit(&self) -> io::Result<(UdpSocket, TcpListener)> {
        let holder = UnixStream::connect(self.directory.join(SOCKET_NAME)).await?;
        let receive = || {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            rustix::net::recvmsg(
                &holder,
                &mut [IoSliceMut::new(&mut [0])],
                &mut control,
                RecvFlags::CMSG_CLOEXEC,
            )?;
            let Some(RecvAncillaryMessage::ScmRights(mut sockets)) = control.drain().next() else {
                return Ok(None);
            };
            Ok(sockets.next().zip(sockets.next()))
        };
        let received =
            tokio::time::timeout(HOLDER_TIMEOUT, holder.async_io(Interest::READABLE, receive))
                .await??;
        let (udp_socket, tcp_listener) = received.ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok((UdpSocket::from_std(udp_socket.into())?, TcpListener::from_std(tcp_listener.into())?))
    }

    /// Returns a future that keeps a socket holder running with these sockets. The future never
    /// completes.
    pub(super) fn hold(
        &self,
        udp_socket: &UdpSocket,
        tcp_listener: &TcpListener,
    ) -> io::Result<impl Future<Output = ()> + use<'_>> {
        let sockets =
            [udp_socket.as_fd().try_clone_to_owned()?, tcp_listener.as_fd().try_clone_to_owned()?];
        Ok(async move {
            loop {
                let error = self
                    .attach(&sockets)
                    .await
                    .err()
                    .map_or_else(|| "it has exited".to_owned(), |error| error.to_string());
                lasting_failures::DNS_SOCKETS.fail("", &error);
                tracing::warn!(
                    error,
                    "no process holds the DNS sockets, so lookups would fail during a restart; \
                     retrying",
                );
                tokio::time::sleep(RESTART_BACKOFF.mul_f64(0.5 + rand::random::<f64>())).await;
            }
        })
    }

    /// Starts the socket holder unless it is already running, and stays connected to it until it
    /// exits.
    async fn attach(&self, [udp_socket, tcp_listener]: &[OwnedFd; 2]) -> io::Result<()> {
        let path = self.directory.join(SOCKET_NAME);
        if let Ok(holder) = UnixStream::connect(&path).await {
            return wait_for_exit(holder).await;
        }
        drop(fs::remove_file(&path));
        let listener = UnixListener::bind(&path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
        let mut program = fs::File::from(memfd_create("kontiki-sockets", MFdFlags::MFD_CLOEXEC)?);
        program.write_all(self.program)?;
        let mut child = kontiki_host::environment::async_command(format!(
            "/proc/self/fd/{}",
            program.as_raw_fd()
        ))
        .arg0("kontiki-sockets")
        .arg("--hold-sockets")
        .env_clear()
        .current_dir("/")
        .process_group(0)
        .stdin(OwnedFd::from(listener))
        .stdout(udp_socket.try_clone()?)
        .stderr(tcp_listener.try_clone()?)
        .spawn()?;
        wait_for_exit(UnixStream::connect(&path).await?).await?;
        child.wait().await.map(drop)
    }
}
