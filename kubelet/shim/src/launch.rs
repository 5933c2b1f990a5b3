//! Creates and starts a container with libcontainer in one step.
//!
//! Takes a bundle; returns the init process and the file descriptors of its output.

use std::{
    error::Error,
    fs::{self, File},
    os::fd::OwnedFd,
    path::Path,
};

use anyhow::{Result, anyhow};
use kontiki_shim::protocol::StartContainer;
use libcontainer::{
    container::{Container, builder::ContainerBuilder},
    syscall::syscall::SyscallType,
};
use nix::{
    fcntl::{FcntlArg, OFlag, fcntl},
    sys::signal::{Signal, kill},
    unistd::{Pid, pipe2},
};
use serde_json::Value;

use crate::{console::Console, error_log, executor::ShimExecutor, sandbox, seccomp};

/// libcontainer's state directory, relative to the sandbox directory.
pub const STATE_DIRECTORY: &str = "oci";

/// A started container.
pub struct StartedContainer {
    /// The container's init process.
    pub pid: Pid,
    /// Name and read end of each output stream.
    pub outputs: Vec<(&'static str, OwnedFd)>,
    /// Write end of stdin, if it stays open.
    pub stdin: Option<OwnedFd>,
}

/// Creates and starts a container. The error message is shown to the user.
pub fn launch(request: &StartContainer) -> Result<StartedContainer> {
    let log_offset = error_log::log_offset();
    let launched = create_and_start(request);
    sandbox::reset_oom_score();
    launched.map_err(|error| {
        remove_state(&request.id);
        anyhow!(describe_error(error.as_ref(), log_offset))
    })
}

/// Removes libcontainer's state for a container.
pub fn remove_state(id: &str) {
    // The directory does not exist if creation failed early.
    let _ = fs::remove_dir_all(Path::new(STATE_DIRECTORY).join(id));
}

fn create_and_start(
    request: &StartContainer,
) -> Result<StartedContainer, Box<dyn Error + Send + Sync>> {
    fs::create_dir_all(STATE_DIRECTORY)?;
    remove_state(&request.id);
    let config: Value = serde_json::from_slice(&fs::read(request.bundle.join("config.json"))?)?;
    let executor =
        ShimExecutor { filter: seccomp::compile_from_config(&config)?, credentials: None };
    let builder = ContainerBuilder::new(request.id.clone(), SyscallType::default())
        .with_executor(executor)
        .with_root_path(STATE_DIRECTORY)?;
    if request.tty {
        let console = Console::bind()?;
        let builder = builder.with_console_socket(Some(console.path()));
        let mut container = builder.as_init(&request.bundle).with_systemd(false).build()?;
        let pid = init_pid(&container)?;
        let terminal = console.receive_terminal().map_err(|error| kill_init(pid, error.into()))?;
        container.start().map_err(|error| kill_init(pid, error.into()))?;
        set_nonblocking(&terminal)?;
        return Ok(StartedContainer { pid, outputs: vec![("stdout", terminal)], stdin: None });
    }
    let (stdout, stdout_writer) = pipe2(OFlag::O_CLOEXEC)?;
    let (stderr, stderr_writer) = pipe2(OFlag::O_CLOEXEC)?;
    let (input_reader, input) = open_stdin(request.stdin)?;
    set_nonblocking(&stdout)?;
    set_nonblocking(&stderr)?;
    let builder =
        builder.with_stdin(input_reader).with_stdout(stdout_writer).with_stderr(stderr_writer);
    let mut container = builder.as_init(&request.bundle).with_systemd(false).build()?;
    let pid = init_pid(&container)?;
    container.start().map_err(|error| kill_init(pid, error.into()))?;
    Ok(StartedContainer {
        pid,
        outputs: vec![("stdout", stdout), ("stderr", stderr)],
        stdin: input,
    })
}

/// Returns the container's stdin, and its write end if `keep_open` is set.
fn open_stdin(keep_open: bool) -> Result<(OwnedFd, Option<OwnedFd>), Box<dyn Error + Send + Sync>> {
    if keep_open {
        let (reader, writer) = pipe2(OFlag::O_CLOEXEC)?;
        return Ok((reader, Some(writer)));
    }
    Ok((File::open("/dev/null")?.into(), None))
}

fn init_pid(container: &Container) -> Result<Pid, Box<dyn Error + Send + Sync>> {
    let pid = container.pid().ok_or("the container has no process")?;
    Ok(Pid::from_raw(pid.as_raw()))
}

/// Kills the init process of a container that failed to start, and returns `error`.
fn kill_init(pid: Pid, error: Box<dyn Error + Send + Sync>) -> Box<dyn Error + Send + Sync> {
    // The process may have exited already.
    let _ = kill(pid, Signal::SIGKILL);
    error
}

/// Sets `O_NONBLOCK`: the shim is single-threaded and must not block.
pub fn set_nonblocking(descriptor: &OwnedFd) -> nix::Result<()> {
    fcntl(descriptor, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).map(drop)
}

/// Formats an error with its causes. Appends the first line that the cloned child logged after
/// offset `log_offset`, because the error lacks that detail.
pub fn describe_error(error: &(dyn Error + 'static), log_offset: u64) -> String {
    let mut message = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let text = inner.to_string();
        if !message.contains(&text) {
            message = format!("{message}: {text}");
        }
        cause = inner.source();
    }
    if let Some(start) = message.find("exec: \"") {
        return message[start..].trim_end_matches([')', ';']).to_owned();
    }
    match error_log::first_since(log_offset) {
        Some(detail) if !message.contains(&detail) => format!("{message}: {detail}"),
        _ => message,
    }
}
