//! TCP and Unix socket listeners, and the lifecycle of socket files.
//!
//! Binds an [`Address`] and accepts connections.
//! Invariant: a socket file is removed when its listener is dropped. A stale socket file left by a
//! killed process does not block startup, and other files and sockets in use are never removed.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixListener as StdUnixListener;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit};
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixSocket, UnixStream};

use crate::address::Address;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{canonical_address as caller, check_fd_limit as with_room};

/// The kernel's limit on the length of a Unix socket path.
const PATH_BYTES_MAX: usize = 107;

/// Listen backlog: Linux's default maximum. With Rust's default of 128, a burst of a few hundred
/// clients would leave some waiting a second for a SYN retransmission.
pub const BACKLOG: u32 = 4096;

/// File descriptors reserved for internal use, as in etcd.
const RESERVED_FDS: u64 = 150;

/// Listens on a TCP port with a large backlog. A wildcard address is dual-stack, as in Go; use
/// [`canonical_address`] to normalize remote addresses.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    if address.ip() == Ipv4Addr::UNSPECIFIED
        && let Ok(dual_stack) = listen_on((Ipv6Addr::UNSPECIFIED, address.port()).into())
    {
        return Ok(dual_stack);
    }
    // A specific address, or the fallback for a host without IPv6.
    listen_on(address)
}

/// Converts an IPv4-mapped remote address from a dual-stack socket to plain IPv4.
#[must_use]
pub fn canonical_address(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => (ip, address.port()).into(),
        IpAddr::V6(_) => address,
    }
}

fn listen_on(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    // After a restart, the previous process's connections may still be in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// `TCP_USER_TIMEOUT` of connections with keepalive, in milliseconds.
const USER_TIMEOUT_MS: u32 = 2000;

/// Enables TCP keepalive, so that the connection closes soon after the remote host fails. A hung
/// remote process is not detected, because its kernel acknowledges the probes.
pub(crate) fn enable_keepalive(stream: &TcpStream) {
    let second = std::time::Duration::from_secs(1);
    let set = || {
        sockopt::set_socket_keepalive(stream, true)?;
        sockopt::set_tcp_keepidle(stream, second)?;
        sockopt::set_tcp_keepintvl(stream, second)?;
        sockopt::set_tcp_user_timeout(stream, USER_TIMEOUT_MS)
    };
    // The connection still works; failures are just detected later.
    if let Err(error) = set() {
        tracing::debug!(%error, "cannot enable keepalive on a connection");
    }
}

/// An error binding an address.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The port is in use, or the address is not local.
    #[error(transparent)]
    Port(#[from] io::Error),
    /// The path exists and is not a socket, so it must not be removed automatically.
    #[error("the path exists and is not a socket: move it away, or choose another path")]
    NoSocket,
    /// Another process is listening on the socket.
    #[error("another process is listening on the socket: stop it, or choose another path")]
    Taken,
    /// The path exceeds the kernel's length limit.
    #[error(
        "a socket path can have at most {PATH_BYTES_MAX} bytes: choose a shorter one, or one in \
         the working directory"
    )]
    TooLong,
    /// The socket file cannot be created.
    #[error("cannot create the socket file: its directory must exist and be writable by this user")]
    File(#[source] io::Error),
}

/// A bound socket. It accepts connections on the runtime that calls [`Bound::listen`].
pub enum Bound {
    /// A TCP socket.
    Port(std::net::TcpListener),
    /// A Unix socket.
    File(StdUnixListener, SocketFile),
}

impl Bound {
    /// Binds `address`, removing a stale socket file first.
    pub async fn bind(address: &Address) -> Result<Self, BindError> {
        match address {
            Address::Port(address) => {
                Ok(Self::Port(resolve_and_listen(address).await?.into_std()?))
            }
            Address::File(path) => {
                remove_stale_socket(path).await?;
                // As in etcd, the process's umask controls access.
                let listener = listen_unix(path).map_err(BindError::File)?;
                let file = SocketFile::new(path).map_err(BindError::File)?;
                Ok(Self::File(listener, file))
            }
        }
    }

    /// Registers the socket with the current runtime, ready to accept connections.
    pub fn listen(self) -> io::Result<Listener> {
        match self {
            Self::Port(listener) => TcpListener::from_std(listener).map(Listener::Port),
            Self::File(listener, file) => {
                Ok(Listener::File(UnixListener::from_std(listener)?, file))
            }
        }
    }
}

/// Resolves `name` and listens on the first address that can be bound.
async fn resolve_and_listen(name: &str) -> io::Result<TcpListener> {
    let mut last_error = io::Error::new(io::ErrorKind::InvalidInput, "the host has no address");
    for address in tokio::net::lookup_host(name).await? {
        match listen(address) {
            Ok(listener) => return Ok(listener),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn listen_unix(path: &Path) -> io::Result<StdUnixListener> {
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    socket.listen(BACKLOG)?.into_std()
}

/// Removes a stale socket file left by a dead process.
async fn remove_stale_socket(path: &Path) -> Result<(), BindError> {
    if path.as_os_str().len() > PATH_BYTES_MAX {
        return Err(BindError::TooLong);
    }
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(BindError::File(error)),
        // etcd removes any file at the path, so a typo could destroy data.
        Ok(metadata) if !metadata.file_type().is_socket() => return Err(BindError::NoSocket),
        Ok(_) => {}
    }
    match UnixStream::connect(path).await {
        // A full backlog (`WouldBlock`) also means that a process is listening.
        Ok(_) => Err(BindError::Taken),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(BindError::Taken),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            remove(path).map_err(BindError::File)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(BindError::File(error)),
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Guard that removes this process's Unix socket file when dropped.
pub struct SocketFile {
    path: PathBuf,
    /// Used to detect that another process has replaced the file.
    id: FileId,
}

#[derive(PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl SocketFile {
    fn new(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), id: file_id(path)? })
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if file_id(&self.path).is_ok_and(|id| id == self.id)
            && let Err(error) = remove(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove a socket file");
        }
    }
}

fn file_id(path: &Path) -> io::Result<FileId> {
    path.symlink_metadata().map(|metadata| FileId { device: metadata.dev(), inode: metadata.ino() })
}

/// A TCP or Unix socket listener.
pub enum Listener {
    /// A TCP listener.
    Port(TcpListener),
    /// A Unix socket listener.
    File(UnixListener, SocketFile),
}

/// An accepted connection.
pub enum Accepted {
    /// A TCP connection.
    Port(TcpStream),
    /// A Unix socket connection.
    File(UnixStream),
}

impl Listener {
    /// The local address, including the assigned port if port 0 was requested.
    pub fn address(&self) -> io::Result<Address> {
        match self {
            Self::Port(listener) => {
                listener.local_addr().map(|address| Address::Port(address.to_string()))
            }
            Self::File(_, file) => Ok(Address::File(file.path.clone())),
        }
    }

    /// Accepts the next connection. Fails if it would use a reserved file descriptor.
    pub async fn accept(&self) -> io::Result<Accepted> {
        match self {
            Self::Port(listener) => check_fd_limit(listener.accept().await?.0).map(Accepted::Port),
            Self::File(listener, _) => {
                check_fd_limit(listener.accept().await?.0).map(Accepted::File)
            }
        }
    }
}

/// Closes the connection and returns `EMFILE` if its file descriptor is near the process's limit.
/// The remaining descriptors are reserved for the log.
pub fn check_fd_limit<S: AsFd>(stream: S) -> io::Result<S> {
    let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
    // The kernel allocates the lowest free descriptor.
    let fd = u64::try_from(stream.as_fd().as_raw_fd()).unwrap_or(u64::MAX);
    if fd < limit.saturating_sub(RESERVED_FDS).max(limit / 2) {
        Ok(stream)
    } else {
        Err(Errno::EMFILE.into())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use super::*;

    async fn bind_error(path: &Path) -> BindError {
        match Bound::bind(&Address::File(path.to_owned())).await {
            Ok(_) => panic!("{} was taken", path.display()),
            Err(error) => error,
        }
    }

    #[tokio::test]
    async fn backlog_holds_a_thousand_connections_without_retransmission() {
        let listener = listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let mut connected = Vec::new();
        // Nothing accepts, so connections stay in the backlog. A client that does not fit retries
        // after a second.
        for fd in 0..1_000 {
            let connecting =
                tokio::time::timeout(Duration::from_millis(800), TcpStream::connect(address)).await;
            connected
                .push(connecting.unwrap_or_else(|_| panic!("client {fd} has no place")).unwrap());
        }
    }

    #[tokio::test]
    async fn wildcard_address_is_dual_stack() {
        let listener = listen("0.0.0.0:0".parse().unwrap()).unwrap();
        let port = listener.local_addr().unwrap().port();
        // A machine may have no IPv6.
        let is_dual_stack = std::net::TcpListener::bind("[::1]:0").is_ok();
        for from in ["127.0.0.1", "::1"].into_iter().take(if is_dual_stack { 2 } else { 1 }) {
            let ip: IpAddr = from.parse().unwrap();
            let _client = TcpStream::connect((ip, port)).await.unwrap();
            assert_eq!(canonical_address(listener.accept().await.unwrap().1).ip(), ip);
        }
    }

    #[tokio::test]
    async fn connection_using_a_reserved_file_descriptor_is_rejected() {
        let (near, _far) = UnixStream::pair().unwrap();
        let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        let last = i32::try_from(limit).unwrap() - 10;
        let high = rustix::io::fcntl_dupfd_cloexec(&near, last).unwrap();
        assert!(check_fd_limit(near).is_ok());
        assert_eq!(check_fd_limit(high).unwrap_err().raw_os_error(), Some(Errno::EMFILE as i32));
    }

    #[tokio::test]
    async fn socket_file_is_removed_when_listener_is_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("s");
        let listener = Bound::bind(&Address::File(path.clone())).await.unwrap().listen().unwrap();
        assert_eq!(listener.address().unwrap(), Address::File(path.clone()));
        assert!(matches!(bind_error(&path).await, BindError::Taken));
        drop(listener);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn stale_socket_is_removed_and_other_files_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("s");
        // The standard library leaves the file behind, like a killed process.
        drop(StdUnixListener::bind(&path).unwrap());
        assert!(path.exists());
        let listener = Bound::bind(&Address::File(path.clone())).await.unwrap();
        // The listener must not remove another socket that has replaced its socket file.
        std::fs::remove_file(&path).unwrap();
        let other = StdUnixListener::bind(&path).unwrap();
        drop(listener);
        assert!(path.exists());
        drop(other);

        let text = directory.path().join("text");
        std::fs::write(&text, "precious").unwrap();
        assert!(matches!(bind_error(&text).await, BindError::NoSocket));
        assert_eq!(std::fs::read_to_string(&text).unwrap(), "precious");
        assert!(matches!(bind_error(&directory.path().join("none/s")).await, BindError::File(_)));
        assert!(matches!(
            bind_error(&directory.path().join("s".repeat(PATH_BYTES_MAX))).await,
            BindError::TooLong
        ));
    }
}
