//! Client for a shim: starts it, sends requests and receives its events.

use std::{
    fs, io,
    os::{
        fd::{OwnedFd, RawFd},
        unix::net::UnixStream,
    },
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use kontiki_shim::{
    frame,
    protocol::{ContainerStatus, READY, Reply, Request, SETTINGS, SOCKET, Settings},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    sync::Semaphore,
};

use crate::open_files;

/// Timeout for a new shim to report that it is ready.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a shim's response. Creating a container can take a while on a slow disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A client for the shim of one sandbox directory.
#[derive(Clone, Debug)]
pub struct Shim {
    directory: PathBuf,
    call_limit: Option<Arc<Semaphore>>,
}

/// The shim's first reply to a request.
pub struct Response {
    pub reply: Reply,
    /// File descriptors received with the reply.
    pub descriptors: Vec<OwnedFd>,
    /// The connection, for reading subsequent replies.
    pub stream: UnixStream,
    /// Bytes read from `stream` but not yet decoded.
    pub buffer: Vec<u8>,
}

impl Shim {
    pub fn new(directory: PathBuf) -> Self {
        Self { directory, call_limit: None }
    }

    /// Makes each call hold a permit until the shim responds, even if its caller is cancelled.
    pub fn with_call_limit(self, call_limit: Option<Arc<Semaphore>>) -> Self {
        Self { call_limit, ..self }
    }

    pub fn has_socket(&self) -> bool {
        self.directory.join(SOCKET).exists()
    }

    /// Starts the shim, waits until it listens, and returns its PID. `on_exit` is called when it
    /// exits.
    pub async fn start(
        &self,
        program: &Path,
        settings: &Settings,
        on_exit: impl FnOnce() + Send + 'static,
    ) -> Result<u32> {
        fs::write(self.directory.join(SETTINGS), serde_json::to_vec(settings)?)
            .context("write the shim's settings")?;
        // Append mode, because the shim truncates the log when it grows too large.
        let log =
            fs::File::options().append(true).create(true).open(self.directory.join("shim.log"));
        let log = log.context("create the shim's log")?;
        let mut child = kontiki_host::environment::async_command(program)
            .arg(&self.directory)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .with_context(|| format!("start {}", program.display()))?;
        let pid = child.id().context("the shim has exited")?;
        // Containers inherit the shim's open file limit. Setting it after the spawn is not racy,
        // because no container starts before the first request.
        open_files::restore_for_child(pid).context("set the shim's limit of open files")?;
        let output = child.stdout.take().context("the shim has no output")?;
        let mut line = String::new();
        let mut output = BufReader::new(output);
        let read = tokio::time::timeout(START_TIMEOUT, output.read_line(&mut line)).await;
        if !matches!(read, Ok(Ok(_))) || line.trim() != READY {
            // The shim may have exited already.
            let _ = child.start_kill();
            let log = fs::read_to_string(self.directory.join("shim.log")).unwrap_or_default();
            bail!("the shim did not start: {}", log.lines().last().unwrap_or("no message"));
        }
        tokio::spawn(async move {
            // Reap the shim. Its exit status is not needed.
            let _ = child.wait().await;
            on_exit();
        });
        Ok(pid)
    }

    /// Sends a request and waits for the first reply. `Reply::Failed` becomes an error with the
    /// shim's message.
    pub async fn call(&self, request: Request, descriptors: Vec<OwnedFd>) -> Result<Response> {
        let path = self.directory.join(SOCKET);
        let permit = match self.call_limit.clone() {
            Some(limit) => Some(limit.acquire_owned().await?),
            None => None,
        };
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            call(&path, &request, &descriptors)
        });
        let response = task.await??;
        match response.reply {
            Reply::Failed { message } => bail!(message),
            _ => Ok(response),
        }
    }

    /// Calls `on_status` with the current status of every container, then with each exit, until the
    /// shim disconnects.
    pub async fn watch(&self, on_status: impl Fn(ContainerStatus)) -> Result<()> {
        let response = self.call(Request::Watch, Vec::new()).await?;
        if let Reply::State { containers } = self.call(Request::State, Vec::new()).await?.reply {
            containers.into_iter().for_each(&on_status);
        }
        let mut replies = Replies::new(response)?;
        while let Some(reply) = replies.next().await? {
            if let Reply::Exited(status) = reply {
                on_status(status);
            }
        }
        Ok(())
    }
}

fn call(path: &Path, request: &Request, descriptors: &[OwnedFd]) -> Result<Response> {
    use std::os::fd::AsRawFd;
    let stream = frame::retry_on_eintr(Some(RESPONSE_TIMEOUT), || UnixStream::connect(path))
        .context("connect to the shim")?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
    let raw: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
    frame::send(&stream, request, &raw).context("send a request to the shim")?;
    let mut buffer = Vec::new();
    let mut received = Vec::new();
    let reply =
        frame::read(&stream, &mut buffer, &mut received).context("read the shim's response")?;
    Ok(Response { reply, descriptors: received, stream, buffer })
}

/// The subsequent replies on a connection.
pub struct Replies {
    stream: tokio::net::UnixStream,
    buffer: Vec<u8>,
}

impl Replies {
    pub fn new(response: Response) -> io::Result<Self> {
        response.stream.set_nonblocking(true)?;
        Ok(Self {
            stream: tokio::net::UnixStream::from_std(response.stream)?,
            buffer: response.buffer,
        })
    }

    /// The next reply, or `None` when the shim closes the connection. Cancel safe.
    pub async fn next(&mut self) -> io::Result<Option<Reply>> {
        loop {
            if let Some(reply) = frame::decode(&mut self.buffer)? {
                return Ok(Some(reply));
            }
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Ok(None);
            }
        }
    }
}
