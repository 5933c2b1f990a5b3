//! Executes a command in a running container.
//!
//! Takes the command, the container's bundle and the file descriptors of its streams; returns the
//! process and its terminal, if it has one.

use std::{
    error::Error,
    fs::{self, File},
    os::fd::OwnedFd,
    path::Path,
};

use anyhow::{Result, anyhow};
use kontiki_shim::protocol::ExecProcess;
use libcontainer::{container::builder::ContainerBuilder, syscall::syscall::SyscallType};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::{
    console::Console,
    error_log,
    executor::ShimExecutor,
    launch::{STATE_DIRECTORY, describe_error},
    sandbox, seccomp,
    users::Credentials,
};

/// File for the OCI process spec. Commands are started one at a time, so a fixed name suffices.
const PROCESS_SPEC_FILE: &str = "exec.json";

/// A started command.
pub struct ExecChild {
    pub pid: Pid,
    /// The master side of its terminal, if it has one.
    pub terminal: Option<OwnedFd>,
}

/// Starts a command. The error message is shown to the user.
pub fn exec(request: &ExecProcess, bundle: &Path, descriptors: Vec<OwnedFd>) -> Result<ExecChild> {
    let log_offset = error_log::log_offset();
    let started = spawn(request, bundle, descriptors);
    sandbox::reset_oom_score();
    remove_tenant_sockets(&request.id);
    started.map_err(|error| anyhow!(describe_error(error.as_ref(), log_offset)))
}

fn spawn(
    request: &ExecProcess,
    bundle: &Path,
    descriptors: Vec<OwnedFd>,
) -> Result<ExecChild, Box<dyn Error + Send + Sync>> {
    let config: Value = serde_json::from_slice(&fs::read(bundle.join("config.json"))?)?;
    let mut process = process_spec(&config, request);
    let identity = Credentials::extract(&config["linux"]["namespaces"], &mut process)?;
    fs::write(PROCESS_SPEC_FILE, serde_json::to_vec(&process)?)?;
    let executor =
        ShimExecutor { filter: seccomp::compile_from_config(&config)?, credentials: identity };
    let builder = ContainerBuilder::new(request.id.clone(), SyscallType::default())
        .with_executor(executor)
        .with_root_path(STATE_DIRECTORY)?;
    if request.tty {
        let console = Console::bind()?;
        let builder = builder.with_console_socket(Some(console.path()));
        let pid =
            builder.as_tenant().with_process(Some(PROCESS_SPEC_FILE)).with_detach(true).build()?;
        return Ok(ExecChild {
            pid: Pid::from_raw(pid.as_raw()),
            terminal: Some(console.receive_terminal()?),
        });
    }
    let mut descriptors = descriptors.into_iter();
    let input =
        if request.stdin { descriptors.next() } else { Some(File::open("/dev/null")?.into()) };
    let (Some(input), Some(stdout), Some(stderr)) = (input, descriptors.next(), descriptors.next())
    else {
        return Err("file descriptors are missing".into());
    };
    let builder = builder.with_stdin(input).with_stdout(stdout).with_stderr(stderr);
    let pid = builder.as_tenant().with_process(Some(PROCESS_SPEC_FILE)).build()?;
    Ok(ExecChild { pid: Pid::from_raw(pid.as_raw()), terminal: None })
}

/// The terminal type for commands with a TTY. Clients' terminals support at least xterm.
const TERM_VARIABLE: &str = "TERM=xterm";

/// The container's process spec with the command replaced. It keeps the user, environment and
/// capabilities.
fn process_spec(config: &Value, request: &ExecProcess) -> Value {
    let mut process = config.get("process").cloned().unwrap_or_else(|| json!({}));
    if let Some(fields) = process.as_object_mut() {
        fields.insert("args".into(), json!(request.command));
        fields.insert("terminal".into(), json!(request.tty));
        if request.tty {
            let existing = fields.get("env").and_then(Value::as_array).cloned().unwrap_or_default();
            let is_other =
                |entry: &Value| !entry.as_str().is_some_and(|entry| entry.starts_with("TERM="));
            let environment = existing.into_iter().filter(is_other).chain([json!(TERM_VARIABLE)]);
            fields.insert("env".into(), environment.collect());
        }
    }
    process
}

/// Removes the socket that libcontainer leaves for each command; exec probes would otherwise fill
/// the directory.
fn remove_tenant_sockets(id: &str) {
    let Ok(entries) = fs::read_dir(Path::new(STATE_DIRECTORY).join(id)) else {
        return;
    };
    for entry in entries.flatten() {
        if entry.file_name().to_string_lossy().starts_with("tenant-") {
            // Retried with the next command.
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_with_tty_sets_term() {
        let config = json!({"process": {"env": ["TERM=dumb", "A=1"], "cwd": "/w"}});
        let with = |tty| {
            let command = vec!["top".to_owned()];
            let request =
                ExecProcess { id: "c".into(), command, stdin: false, tty, kill_on_close: true };
            process_spec(&config, &request)
        };
        assert_eq!(with(false)["env"], json!(["TERM=dumb", "A=1"]));
        assert_eq!(
            with(true),
            json!({"env": ["A=1", "TERM=xterm"], "cwd": "/w", "args": ["top"], "terminal": true})
        );
    }
}
