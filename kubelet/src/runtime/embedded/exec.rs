//! Runs commands in running containers: synchronously for probes, or as sessions with streams.

use std::{
    io,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, bail};
use bytes::{Bytes, BytesMut};
use kontiki_shim::protocol::{ExecProcess, Reply, Request};
use nix::{fcntl::OFlag, unistd::pipe2};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, unix::AsyncFd},
    net::unix::pipe,
    sync::{mpsc, oneshot},
};

use super::{
    Embedded, failed,
    shim::{Replies, Shim},
};
use crate::runtime::{ExecRequest, ExecResult, ExecSession, RuntimeError};

/// Maximum bytes captured from each output stream of a synchronous command.
const OUTPUT_BYTES_MAX: usize = 16 * 1024;
/// Chunks buffered per stream for a slow reader.
pub(super) const CHUNKS_MAX: usize = 16;
/// Size of one chunk.
const CHUNK_BYTES: usize = 32 * 1024;

pub(super) fn pipe_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(pipe2(OFlag::O_CLOEXEC)?)
}

pub(super) fn reader(descriptor: OwnedFd) -> io::Result<pipe::Receiver> {
    set_nonblocking(&descriptor)?;
    pipe::Receiver::from_owned_fd(descriptor)
}

pub(super) fn set_nonblocking(descriptor: &OwnedFd) -> io::Result<()> {
    use nix::fcntl::{FcntlArg, fcntl};
    fcntl(descriptor, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok(())
}

/// Waits for the shim to report the command's exit code.
async fn exit_code(replies: &mut Replies) -> anyhow::Result<i32> {
    match replies.next().await? {
        Some(Reply::ExecExited { code }) => Ok(code),
        Some(Reply::Failed { message }) => bail!(message),
        _ => bail!("the shim exited before the command did"),
    }
}

/// Reads a stream to EOF and returns its first `OUTPUT_BYTES_MAX` bytes.
async fn capture(mut pipe: pipe::Receiver) -> Vec<u8> {
    let mut captured = Vec::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    while let Ok(read @ 1..) = pipe.read(&mut chunk).await {
        let remaining = OUTPUT_BYTES_MAX - captured.len();
        captured.extend_from_slice(&chunk[..read.min(remaining)]);
    }
    captured
}

/// Runs a command in a container of `shim` and waits for it, at most `timeout`.
pub(super) async fn run_to_completion(
    shim: &Shim,
    id: &str,
    command: Vec<String>,
    timeout: Duration,
) -> Result<ExecResult, RuntimeError> {
    let request = Request::Exec(ExecProcess {
        id: id.to_owned(),
        command,
        stdin: false,
        tty: false,
        kill_on_close: true,
    });
    let run = async {
        let (out, stdout_writer) = pipe_pair()?;
        let (err, stderr_writer) = pipe_pair()?;
        let out = reader(out)?;
        let err = reader(err)?;
        let response = shim.call(request, vec![stdout_writer, stderr_writer]).await?;
        let mut replies = Replies::new(response)?;
        // A background child may hold the streams open, so wait for the command's exit instead of
        // EOF.
        let stdout = tokio::spawn(capture(out));
        let stderr = tokio::spawn(capture(err));
        let exit_code = exit_code(&mut replies).await?;
        let drained =
            async { (stdout.await.unwrap_or_default(), stderr.await.unwrap_or_default()) };
        let (stdout, stderr) =
            tokio::time::timeout(Duration::from_secs(1), drained).await.unwrap_or_default();
        anyhow::Ok(ExecResult { stdout, stderr, exit_code })
    };
    match tokio::time::timeout(timeout, run).await {
        Ok(result) => result.map_err(|error| failed("exec", error)),
        // Dropping the connection made the shim kill the command.
        Err(_) => Err(RuntimeError::Timeout(timeout)),
    }
}

impl Embedded {
    fn exec_request(
        &self,
        id: &str,
        command: Vec<String>,
        stdin: bool,
        tty: bool,
    ) -> Result<(String, Request), RuntimeError> {
        let record = self
            .shared
            .state
            .container(id)
            .ok_or_else(|| RuntimeError::NotFound(format!("container {id}")))?;
        let process = ExecProcess { id: id.to_owned(), command, stdin, tty, kill_on_close: true };
        Ok((record.sandbox_id, Request::Exec(process)))
    }

    /// Runs a command and waits for it, at most `timeout`.
    pub(super) async fn run_command(
        &self,
        id: &str,
        command: Vec<String>,
        timeout: Duration,
    ) -> Result<ExecResult, RuntimeError> {
        let record = self
            .shared
            .state
            .container(id)
            .ok_or_else(|| RuntimeError::NotFound(format!("container {id}")))?;
        let limit = self.shared.state.command_limit(&record.sandbox_id);
        let shim = self.shim(&record.sandbox_id).with_call_limit(limit);
        run_to_completion(&shim, id, command, timeout).await
    }

    /// Runs a command with its streams attached.
    pub(super) async fn open_session(
        &self,
        id: &str,
        request: ExecRequest,
    ) -> Result<ExecSession, RuntimeError> {
        let (sandbox, shim_request) =
            self.exec_request(id, request.command, request.stdin, request.tty)?;
        let shim = self.shim(&sandbox);
        let opened = async {
            if request.tty {
                let response = shim.call(shim_request, Vec::new()).await?;
                return terminal_session(response, request.stdin);
            }
            let (out, stdout_writer) = pipe_pair()?;
            let (err, stderr_writer) = pipe_pair()?;
            let out = reader(out)?;
            let err = reader(err)?;
            let mut descriptors = Vec::new();
            let mut stdin = None;
            if request.stdin {
                let (read_end, write_end) = pipe_pair()?;
                set_nonblocking(&write_end)?;
                descriptors.push(read_end);
                stdin = Some(spawn_writer(pipe::Sender::from_owned_fd(write_end)?));
            }
            descriptors.extend([stdout_writer, stderr_writer]);
            let response = shim.call(shim_request, descriptors).await?;
            let stdout = spawn_reader(out);
            let stderr = spawn_reader(err);
            Ok(ExecSession {
                stdin,
                stdout,
                stderr,
                resize: None,
                exit: spawn_exit_waiter(Replies::new(response)?),
                ends_on_stdin_close: false,
            })
        };
        opened.await.map_err(|error: anyhow::Error| failed("exec", error))
    }
}

fn spawn_exit_waiter(mut replies: Replies) -> oneshot::Receiver<Result<i32, RuntimeError>> {
    let (mut sender, exit) = oneshot::channel();
    tokio::spawn(async move {
        let code = tokio::select! {
            code = exit_code(&mut replies) => code,
            // The session was dropped. Closing the connection kills the command.
            () = sender.closed() => return,
        };
        // The receiver may have been dropped concurrently.
        let _ = sender.send(code.map_err(|error| failed("exec", error)));
    });
    exit
}

pub(super) fn spawn_reader(mut pipe: pipe::Receiver) -> mpsc::Receiver<Bytes> {
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    tokio::spawn(async move {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(CHUNK_BYTES);
            match pipe.read_buf(&mut buffer).await {
                Ok(1..) if sender.send(buffer.split().freeze()).await.is_ok() => {}
                _ => return,
            }
        }
    });
    receiver
}

fn spawn_writer(mut pipe: pipe::Sender) -> mpsc::Sender<Bytes> {
    let (sender, mut receiver) = mpsc::channel::<Bytes>(CHUNKS_MAX);
    tokio::spawn(async move {
        while let Some(chunk) = receiver.recv().await {
            if pipe.write_all(&chunk).await.is_err() {
                return;
            }
        }
    });
    sender
}

/// A session whose streams share one TTY.
fn terminal_session(
    mut response: super::shim::Response,
    stdin: bool,
) -> anyhow::Result<ExecSession> {
    let descriptor =
        response.descriptors.pop().context("the shim's response contains no terminal")?;
    set_nonblocking(&descriptor)?;
    let terminal = Arc::new(register_async(descriptor)?);
    let (output, stdout) = mpsc::channel(CHUNKS_MAX);
    let shared_terminal = terminal.clone();
    tokio::spawn(async move {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(read @ 1..) = read_terminal(&shared_terminal, &mut chunk).await {
            if output.send(Bytes::copy_from_slice(&chunk[..read])).await.is_err() {
                return;
            }
        }
    });
    let (input, resize) = terminal_channels(terminal, stdin);
    let (_, stderr) = mpsc::channel(1);
    Ok(ExecSession {
        stdin: input,
        stdout,
        stderr,
        resize: Some(resize),
        exit: spawn_exit_waiter(Replies::new(response)?),
        ends_on_stdin_close: false,
    })
}

/// Returns channels for a terminal's input (if `stdin` is set) and for resizing it.
pub(super) fn terminal_channels(
    terminal: Arc<AsyncFd<OwnedFd>>,
    stdin: bool,
) -> (Option<mpsc::Sender<Bytes>>, mpsc::Sender<(u16, u16)>) {
    let (resize, mut sizes) = mpsc::channel::<(u16, u16)>(CHUNKS_MAX);
    let shared_terminal = Arc::clone(&terminal);
    tokio::spawn(async move {
        while let Some((columns, rows)) = sizes.recv().await {
            set_window_size(shared_terminal.get_ref(), columns, rows);
        }
    });
    let input = stdin.then(|| {
        let (sender, mut receiver) = mpsc::channel::<Bytes>(CHUNKS_MAX);
        tokio::spawn(async move {
            while let Some(chunk) = receiver.recv().await {
                if write_terminal(&terminal, &chunk).await.is_err() {
                    return;
                }
            }
        });
        sender
    });
    (input, resize)
}

#[allow(unsafe_code)]
pub(super) fn register_async(descriptor: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the `AsyncFd` owns the descriptor, so it stays open while it is registered.
    unsafe { AsyncFd::register(descriptor) }.map_err(Into::into)
}

async fn read_terminal(terminal: &AsyncFd<OwnedFd>, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        let mut ready = terminal.readable().await?;
        match ready.try_io(|terminal| Ok(nix::unistd::read(terminal.get_ref().as_fd(), buffer)?)) {
            Ok(result) => return result,
            Err(_) => continue,
        }
    }
}

async fn write_terminal(terminal: &AsyncFd<OwnedFd>, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        let mut ready = terminal.writable().await?;
        if let Ok(written) =
            ready.try_io(|terminal| Ok(nix::unistd::write(terminal.get_ref().as_fd(), bytes)?))
        {
            bytes = &bytes[written?..];
        }
    }
    Ok(())
}

#[allow(unsafe_code)]
fn set_window_size(terminal: &OwnedFd, columns: u16, rows: u16) {
    let size = nix::libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: TIOCSWINSZ reads one winsize from the pointer, which outlives the call; the
    // descriptor is open because it is borrowed. On failure the terminal keeps its size, which is
    // harmless.
    let _ = unsafe { nix::libc::ioctl(terminal.as_raw_fd(), nix::libc::TIOCSWINSZ, &size) };
}
