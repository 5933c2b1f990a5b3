//! The lifecycle of this pod's containers, from start to exit.
//!
//! Turns container output and process exits into log entries and status files. A container's status
//! file reports its exit only after all its output is in the log.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::fs::OpenOptionsExt,
    },
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use jiff::Timestamp;
use kontiki_shim::protocol::{ContainerStatus, StartContainer};
use nix::{libc::SIGKILL, poll::PollFlags, unistd::Pid};

use crate::{
    launch,
    output::Output,
    processes::{self, ProcessExit},
    status,
};

/// Container logs are not world-readable, as in containerd.
const LOG_MODE: u32 = 0o640;

struct Container {
    status: ContainerStatus,
    bundle: PathBuf,
    status_path: PathBuf,
    memory_cgroup: Option<PathBuf>,
    log_path: PathBuf,
    log: File,
    outputs: Vec<Output>,
    /// Held so that the container's input stays open.
    stdin: Option<OwnedFd>,
    shares_processes: bool,
}

/// The pod's containers by ID.
#[derive(Default)]
pub struct Containers(BTreeMap<String, Container>);

impl Containers {
    /// Creates and starts a container. The error message is shown to the user.
    pub fn start(&mut self, request: StartContainer) -> Result<()> {
        if self.0.contains_key(&request.id) {
            bail!("the container was already started");
        }
        let log = open_log(&request.log_path)?;
        let launched = launch::launch(&request)?;
        let started_at = status::unix_nanoseconds(Timestamp::now());
        let status = ContainerStatus {
            id: request.id.clone(),
            pid: launched.pid.as_raw(),
            started_at,
            ..ContainerStatus::default()
        };
        write_status(&request.status_path, &status, false);
        let outputs = launched
            .outputs
            .into_iter()
            .map(|(stream, source)| Output::new(stream, source, request.tty))
            .collect();
        let container = Container {
            status,
            bundle: request.bundle,
            status_path: request.status_path,
            memory_cgroup: request.memory_cgroup,
            log_path: request.log_path,
            log,
            outputs,
            stdin: launched.stdin,
            shares_processes: request.shares_processes,
        };
        self.0.insert(request.id, container);
        Ok(())
    }

    /// Sends a signal to a container's init process, unless it has exited.
    pub fn kill(&self, id: &str, signal: i32) -> Result<()> {
        let Some(container) = self.0.get(id) else {
            bail!("container {id} not found");
        };
        if container.status.pid > 0 {
            let sent = processes::signal(Pid::from_raw(container.status.pid), signal);
            sent.with_context(|| format!("cannot send signal {signal}"))?;
        }
        Ok(())
    }

    /// Sends SIGKILL to every container.
    pub fn kill_all(&self) {
        for id in self.0.keys() {
            // The container may have exited already.
            let _ = self.kill(id, SIGKILL);
        }
    }

    pub fn any_running(&self) -> bool {
        self.0.values().any(|container| container.status.pid > 0)
    }

    /// A container's OCI bundle directory, if it is running.
    pub fn running_bundle(&self, id: &str) -> Option<PathBuf> {
        self.0
            .get(id)
            .filter(|container| container.status.pid > 0)
            .map(|container| container.bundle.clone())
    }

    /// Starts copying stdout and stderr to two pipes. Returns the container's stdin or terminal, if
    /// it has one.
    pub fn attach(&mut self, id: &str, pipes: Vec<OwnedFd>) -> Result<Option<OwnedFd>> {
        let container = self.0.get_mut(id).filter(|container| container.status.pid > 0);
        let Some(container) = container else {
            bail!("container {id} is not running");
        };
        for (stream, pipe) in ["stdout", "stderr"].into_iter().zip(pipes) {
            launch::set_nonblocking(&pipe).context("cannot attach")?;
            if let Some(output) =
                container.outputs.iter_mut().find(|output| output.stream() == stream)
            {
                output.attach(pipe);
            }
        }
        let terminal = || container.outputs.first().and_then(Output::terminal);
        let input = container.stdin.as_ref().map(AsFd::as_fd).or_else(terminal);
        input.map(|input| input.try_clone_to_owned()).transpose().context("cannot attach")
    }

    /// Reopens the log file after rotation, creating it if needed. Until that succeeds, output goes
    /// to the old file, so no line is lost.
    pub fn reopen_log(&mut self, id: &str) -> Result<()> {
        let container = self.0.get_mut(id).filter(|container| container.status.pid > 0);
        let Some(container) = container else {
            bail!("container {id} is not running");
        };
        container.log = open_log(&container.log_path)?;
        Ok(())
    }

    /// Closes a container's stdin.
    pub fn close_input(&mut self, id: &str) {
        if let Some(container) = self.0.get_mut(id) {
            container.stdin = None;
        }
    }

    /// Removes the state of an exited container.
    pub fn delete(&mut self, id: &str) -> Result<()> {
        if self.0.get(id).is_some_and(|container| container.status.pid > 0) {
            bail!("container {id} is running");
        }
        self.0.remove(id);
        launch::remove_state(id);
        Ok(())
    }

    pub fn statuses(&self) -> Vec<ContainerStatus> {
        self.0.values().map(|container| container.status.clone()).collect()
    }

    /// The streams to poll: container ID, stream index, and the descriptor and events to wait for.
    pub fn outputs(&self) -> impl Iterator<Item = (&str, usize, (BorrowedFd<'_>, PollFlags))> {
        self.0.iter().flat_map(|(id, container)| {
            let outputs = container.outputs.iter().enumerate();
            outputs.map(move |(index, output)| (id.as_str(), index, output.poll_interest()))
        })
    }

    /// Copies one chunk of a stream, and removes the stream at EOF.
    pub fn pump(&mut self, id: &str, index: usize) {
        let Some(container) = self.0.get_mut(id) else {
            return;
        };
        let Some(output) = container.outputs.get_mut(index) else {
            return;
        };
        if !output.pump(&mut container.log) {
            container.outputs.remove(index).finish(&mut container.log);
        }
    }

    /// Records the exit and returns the final status, if the process was a container's init.
    pub fn record_exit(&mut self, exit: ProcessExit) -> Option<ContainerStatus> {
        let container =
            self.0.values_mut().find(|container| container.status.pid == exit.pid.as_raw())?;
        if let (true, Some(cgroup)) = (container.shares_processes, &container.memory_cgroup) {
            kill_cgroup(cgroup);
        }
        container.outputs.drain(..).for_each(|output| output.finish(&mut container.log));
        container.stdin = None;
        let oom_kills = container.memory_cgroup.as_deref().map_or(0, status::oom_kills);
        status::set_exited(
            &mut container.status,
            exit.code,
            exit.signal,
            oom_kills,
            Timestamp::now(),
        );
        write_status(&container.status_path, &container.status, true);
        Some(container.status.clone())
    }
}

/// Kills the remaining processes in a cgroup.
fn kill_cgroup(cgroup: &Path) {
    let processes = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    for pid in processes.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 1) {
        // The process may have exited already.
        let _ = processes::signal(Pid::from_raw(pid), SIGKILL);
    }
}

fn open_log(path: &Path) -> Result<File> {
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    let opened =
        created.and_then(|()| File::options().append(true).create(true).mode(LOG_MODE).open(path));
    opened.with_context(|| format!("cannot open {}", path.display()))
}

fn write_status(path: &Path, status: &ContainerStatus, durable: bool) {
    if let Err(error) = status::write(path, status, durable) {
        eprintln!("cannot write {}: {error}", path.display());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{io::Write, os::unix::fs::MetadataExt};

    use super::*;

    /// Writes before the rename, between the rename and the reopen, and afterwards, with a partial
    /// line pending at each step.
    #[test]
    fn log_rotation_loses_no_lines() {
        let directory = tempfile::tempdir().unwrap();
        let log_path = directory.path().join("c/0.log");
        let old = directory.path().join("c/0.log.1");
        let source = directory.path().join("output");
        let mut writer = File::create(&source).unwrap();
        let output = Output::new("stdout", File::open(&source).unwrap().into(), false);
        let container = Container {
            status: ContainerStatus { pid: i32::MAX, ..ContainerStatus::default() },
            bundle: PathBuf::new(),
            status_path: PathBuf::new(),
            memory_cgroup: None,
            log: open_log(&log_path).unwrap(),
            log_path: log_path.clone(),
            outputs: vec![output],
            stdin: None,
            shares_processes: false,
        };
        let mut containers = Containers(BTreeMap::from([("c".to_owned(), container)]));
        let mut write = |containers: &mut Containers, text: &str| {
            writer.write_all(text.as_bytes()).unwrap();
            let Container { log, outputs, .. } = containers.0.get_mut("c").unwrap();
            while outputs[0].pump(log) {}
        };
        write(&mut containers, "one\ntw");
        fs::rename(&log_path, &old).unwrap();
        write(&mut containers, "o\nthree\nfo");
        containers.reopen_log("c").unwrap();
        write(&mut containers, "ur\n");
        let lines = |path: &Path| -> Vec<String> {
            let text = fs::read_to_string(path).unwrap();
            text.lines().filter_map(|line| line.split(' ').nth(3).map(str::to_owned)).collect()
        };
        assert_eq!(
            (lines(&old), lines(&log_path)),
            (vec!["one".into(), "two".into(), "three".into()], vec!["four".into()])
        );
        assert!(containers.reopen_log("other").is_err());
    }

    #[test]
    fn log_is_not_world_readable() {
        let directory = tempfile::tempdir().unwrap();
        let log = open_log(&directory.path().join("c/0.log")).unwrap();
        assert_eq!(log.metadata().unwrap().mode() & 0o007, 0);
    }
}
