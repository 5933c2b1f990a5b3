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
    executor::ShimExecutor,
    launch::{STATE, explain},
    report, sandbox, seccomp,
    users::Identity,
};

/// File for the OCI process spec. Commands are started one at a time, so a fixed name suffices.
const PROCESS: &str = "exec.json";

/// A started command.
pub struct ExecChild {
    pub pid: Pid,
    /// The master side of its terminal, if it has one.
    pub terminal: Option<OwnedFd>,
}

/// Starts a command. The error message is shown to the user.
pub fn exec(request: &ExecProcess, bundle: &Path, descriptors: Vec<OwnedFd>) -> Result<ExecChild> {
    let mark = report::mark();
    let started = build(request, bundle, descriptors);
    sandbox::reset_oom_score();
    clean(&request.id);
    started.map_err(|error| anyhow!(explain(error.as_ref(), mark)))
}

fn build(
    request: &ExecProcess,
    bundle: &Path,
    descriptors: Vec<OwnedFd>,
) -> Result<ExecChild, Box<dyn Error + Send + Sync>> {
    let config: Value = serde_json::from_slice(&fs::read(bundle.join("config.json"))?)?;
    let mut process = process(&config, request);
    let identity = Identity::take(&config["linux"]["namespaces"], &mut process)?;
    fs::write(PROCESS, serde_json::to_vec(&process)?)?;
    let executor = ShimExecutor { filter: seccomp::of_bundle(&config)?, identity };
    let builder = ContainerBuilder::new(request.id.clone(), SyscallType::default())
        .with_executor(executor)
        .with_root_path(STATE)?;
    if request.tty {
        let console = Console::bind()?;
        let builder = builder.with_console_socket(Some(console.path()));
        let pid = builder.as_tenant().with_process(Some(PROCESS)).with_detach(true).build()?;
        return Ok(ExecChild {
            pid: Pid::from_raw(pid.as_raw()),
            terminal: Some(console.terminal()?),
        });
    }
    let mut descriptors = descriptors.into_iter();
    let input =
        if request.stdin { descriptors.next() } else { Some(File::open("/dev/null")?.into()) };
    let (Some(input), Some(output), Some(errors)) = (input, descriptors.next(), descriptors.next())
    else {
        return Err("file descriptors are missing".into());
    };
    let builder = builder.with_stdin(input).with_stdout(output).with_stderr(errors);
    let pid = builder.as_tenant().with_process(Some(PROCESS)).build()?;
    Ok(ExecChild { pid: Pid::from_raw(pid.as_raw()), terminal: None })
}

/// The terminal type for commands with a TTY. Clients' terminals support at least xterm.
const TERMINAL: &str = "TERM=xterm";

/// The container's process spec with the command replaced. It keeps the user, environment and
/// capabilities.
fn process(config: &Value, request: &ExecProcess) -> Value {
    let mut process = config.get("process").cloned().unwrap_or_else(|| json!({}));
    if let Some(fields) = process.as_object_mut() {
        fields.insert("args".into(), json!(request.command));
        fields.insert("terminal".into(), json!(request.tty));
        if request.tty {
            let known = fields.get("env").and_then(Value::as_array).cloned().unwrap_or_default();
            let is_other =
                |entry: &Value| !entry.as_str().is_some_and(|entry| entry.starts_with("TERM="));
            let environment = known.into_iter().filter(is_other).chain([json!(TERMINAL)]);
            fields.insert("env".into(), environment.collect());
        }
    }
    process
}

/// Removes the socket that libcontainer leaves for each command; exec probes would otherwise fill
/// the directory.
fn clean(id: &str) {
    let Ok(entries) = fs::read_dir(Path::new(STATE).join(id)) else {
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
            process(&config, &request)
        };
        assert_eq!(with(false)["env"], json!(["TERM=dumb", "A=1"]));
        assert_eq!(
            with(true),
            json!({"env": ["A=1", "TERM=xterm"], "cwd": "/w", "args": ["top"], "terminal": true})
        );
    }
}
