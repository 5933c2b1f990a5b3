//! The console socket: libcontainer creates a terminal inside the container, and the new process
//! sends its file descriptor here.

use std::{
    fs, io,
    os::{
        fd::OwnedFd,
        unix::net::{UnixListener, UnixStream},
    },
    path::PathBuf,
};

use kontiki_shim::frame;

const SOCKET: &str = "console.sock";

/// A Unix socket that receives one terminal descriptor.
pub struct Console {
    listener: UnixListener,
    path: PathBuf,
}

impl Console {
    /// Listens in the sandbox directory.
    pub fn bind() -> io::Result<Console> {
        // Remove the socket of a failed attempt.
        let _ = fs::remove_file(SOCKET);
        let listener = UnixListener::bind(SOCKET)?;
        // The path must be absolute, because libcontainer symlinks to it from another directory.
        Ok(Console { listener, path: std::env::current_dir()?.join(SOCKET) })
    }

    /// The socket path to pass to libcontainer.
    pub fn path(&self) -> PathBuf {
        self.path.clone()
    }

    /// Receives the terminal without blocking. Call it after the container is created, when the
    /// message is already queued.
    pub fn receive_terminal(&self) -> io::Result<OwnedFd> {
        self.listener.set_nonblocking(true)?;
        let (stream, _): (UnixStream, _) = self.listener.accept()?;
        stream.set_nonblocking(true)?;
        let mut descriptors = Vec::new();
        frame::receive(&stream, &mut Vec::new(), &mut descriptors)?;
        descriptors.pop().ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidData, "no terminal descriptor was received")
        })
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        // If this fails, the next `bind` removes it.
        let _ = fs::remove_file(SOCKET);
    }
}
