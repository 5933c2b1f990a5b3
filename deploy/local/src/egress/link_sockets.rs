//! Creates sockets in the link namespace for tasks that run in the host's network namespace.
//!
//! A socket stays in the namespace it was created in, so only `socket(2)` has to run on a thread in
//! the link namespace.

use std::{fs::File, io, net::SocketAddr, path::Path, time::Duration};

use anyhow::{Context, Result};
use nix::sched::{CloneFlags, setns};
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::{
    net::{TcpListener, TcpStream, UdpSocket},
    sync::{mpsc, oneshot},
};

const BACKLOG: i32 = 4096;
const QUEUED_JOBS_MAX: usize = 64;
/// Pause after a failed `accept` or `recv`, which would otherwise spin while descriptors or memory
/// are exhausted.
const ERROR_BACKOFF: Duration = Duration::from_millis(50);
/// Detects a peer that vanished, such as a deleted pod, within about two minutes.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(60))
    .with_interval(Duration::from_secs(15))
    .with_retries(4);

type Job = Box<dyn FnOnce() + Send>;

/// A handle to a thread in the link namespace. The thread exits when the last clone is dropped.
#[derive(Clone)]
pub struct LinkSockets {
    jobs: mpsc::Sender<Job>,
}

impl LinkSockets {
    /// Starts the thread in the namespace that is pinned at `path`.
    pub fn new(path: &Path) -> Result<Self> {
        let namespace = File::open(path)
            .with_context(|| format!("open network namespace {}", path.display()))?;
        let (jobs, mut queue) = mpsc::channel::<Job>(QUEUED_JOBS_MAX);
        let work = move || match setns(&namespace, CloneFlags::CLONE_NEWNET) {
            Ok(()) => std::iter::from_fn(|| queue.blocking_recv()).for_each(|job| job()),
            Err(error) => tracing::error!("enter the link's network namespace: {error}"),
        };
        std::thread::Builder::new()
            .name("link-sockets".into())
            .spawn(work)
            .context("start a thread")?;
        Ok(Self { jobs })
    }

    /// Runs a short function in the link namespace.
    pub async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let thread_exited =
            || io::Error::other("the thread in the link's network namespace has ended");
        let (sender, result) = oneshot::channel();
        self.jobs
            .send(Box::new(move || drop(sender.send(job()))))
            .await
            .map_err(|_| thread_exited())?;
        result.await.map_err(|_| thread_exited())?
    }

    /// Creates a non-blocking socket.
    pub async fn socket(
        &self,
        domain: Domain,
        kind: Type,
        protocol: Option<Protocol>,
    ) -> io::Result<Socket> {
        self.run(move || Socket::new(domain, kind.nonblocking(), protocol)).await
    }

    /// Listens for TCP connections.
    pub async fn listen(&self, address: SocketAddr) -> io::Result<TcpListener> {
        let socket = self.bind(address, Type::STREAM).await?;
        socket.listen(BACKLOG)?;
        TcpListener::from_std(socket.into())
    }

    /// Binds a UDP socket. Several sockets may be bound to the same address.
    pub async fn bind_udp(&self, address: SocketAddr) -> io::Result<UdpSocket> {
        UdpSocket::from_std(self.bind(address, Type::DGRAM).await?.into())
    }

    /// Binds a socket with `IP_TRANSPARENT`, so that it can be the target of a `tproxy` rule and
    /// can use an address outside the cluster.
    async fn bind(&self, address: SocketAddr, kind: Type) -> io::Result<Socket> {
        let socket = self.socket(Domain::for_address(address), kind, None).await?;
        socket.set_reuse_address(address.port() != 0)?;
        if address.is_ipv4() {
            socket.set_ip_transparent_v4(true)?;
        } else {
            socket.set_ip_transparent_v6(true)?;
        }
        socket.bind(&address.into())?;
        Ok(socket)
    }
}

/// Returns the next connection and its peer, retrying after errors.
pub async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => back_off("accept a connection", &error).await,
        }
    }
}

/// Logs the failure of a listening socket and pauses.
pub async fn back_off(action: &str, error: &io::Error) {
    tracing::warn!("egress: {action}: {error}");
    tokio::time::sleep(ERROR_BACKOFF).await;
}

/// Enables keepalive and disables Nagle's algorithm, which is left to the two endpoints of a
/// relayed connection.
pub fn set_stream_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(stream).set_tcp_keepalive(&KEEPALIVE)
}
