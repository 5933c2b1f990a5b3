//! The Unix socket through which a command suspends the kubelet before it stops the node's
//! containers.
//!
//! A request is one byte, which the kubelet echoes when it is done. The agent's DNS server and
//! proxy keep serving the terminating pods. When the command disconnects, the kubelet exits, so an
//! interrupted command leaves a node that restarts.

use std::{
    fs,
    io::{self, Read, Write},
    os::unix::{fs::PermissionsExt, net},
    path::Path,
    time::Duration,
};

use kontiki_client::events::Recorder;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
};

use super::{POLL_PERIOD, withdraw};
use crate::{Options, health::NodeHealth, lasting_failures, pods::Handle};

/// Name of the socket in the agent's run directory.
pub const SOCKET: &str = "shutdown.sock";
/// Exceeds the time that the kubelet takes for any request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A step of a shutdown. The values are the bytes on the socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Request {
    /// Report the node as shutting down, and remove its pods from their Services.
    Withdraw = b'W',
    /// Neither start containers nor report their exits.
    Suspend = b'S',
    /// Report the pods that a controller can replace on another node as terminated.
    Release = b'R',
}

/// A command's connection to the kubelet.
pub struct Session(net::UnixStream);

impl Session {
    /// Fails if the kubelet is not running, or is older than 0.4.0.
    pub fn connect(run_dir: &Path) -> io::Result<Self> {
        let stream = net::UnixStream::connect(run_dir.join(SOCKET))?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Self(stream))
    }

    /// Blocks until the kubelet has completed the step.
    pub fn send(&mut self, request: Request) -> io::Result<()> {
        self.0.write_all(&[request as u8])?;
        self.0.read_exact(&mut [0])
    }
}

/// Removes the socket's file on drop.
struct Listener<'a> {
    socket: UnixListener,
    path: &'a Path,
}

impl<'a> Listener<'a> {
    fn bind(path: &'a Path) -> io::Result<Self> {
        // A killed kubelet leaves its socket. If the removal fails, so does `bind`.
        let _ = fs::remove_file(path);
        let listener = Self { socket: UnixListener::bind(path)?, path };
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        Ok(listener)
    }

    /// Checks the peer too, because the socket has the default mode for a moment.
    async fn accept_root(&self) -> UnixStream {
        loop {
            match self.socket.accept().await {
                Ok((stream, _)) if stream.peer_cred().is_ok_and(|peer| peer.uid() == 0) => {
                    return stream;
                }
                _ => tokio::time::sleep(POLL_PERIOD).await,
            }
        }
    }
}

impl Drop for Listener<'_> {
    fn drop(&mut self) {
        // A leftover socket refuses connections, which commands treat like a missing one.
        let _ = fs::remove_file(self.path);
    }
}

/// Returns once a command that has begun a shutdown disconnects.
pub async fn serve(options: &Options, health: &NodeHealth, pods: &Handle, recorder: &Recorder) {
    let listener = match Listener::bind(&options.shutdown_socket) {
        Ok(listener) => listener,
        Err(error) => {
            lasting_failures::LISTENER.fail("shutdown requests", &error);
            tracing::warn!(
                %error,
                "cannot listen for shutdown requests; pods will terminate without DNS",
            );
            return std::future::pending().await;
        }
    };
    let mut has_started = false;
    while !has_started {
        let mut stream = listener.accept_root().await;
        while let Ok(byte) = stream.read_u8().await {
            let requests = [Request::Withdraw, Request::Suspend, Request::Release];
            let Some(request) = requests.into_iter().find(|request| *request as u8 == byte) else {
                break;
            };
            tracing::info!(?request, "a command is shutting the node down");
            has_started = true;
            match request {
                Request::Withdraw => {
                    super::announce(options, health, recorder);
                    withdraw::run(&options.client, pods, pods.active()).await;
                }
                Request::Suspend => pods.suspend(),
                Request::Release => super::release(options, health, pods).await,
            }
            if stream.write_u8(byte).await.is_err() {
                break;
            }
        }
    }
}
