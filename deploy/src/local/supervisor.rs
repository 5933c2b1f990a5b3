//! The one process of a local cluster that lives outside its nodes: makes the link, starts and
//! restarts the nodes, and leads 127.0.0.1 to them.
//!
//! Nodes outlive it: one that is started after another was killed finds them running and goes on watching over them.

use std::{
    fs::{self, File, OpenOptions},
    io::{BufRead, BufReader, Read, Seek, Write},
    os::{fd::AsFd, unix::process::CommandExt},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use futures::future::BoxFuture;
use kontiki_kubelet::open_files;
use nix::{
    fcntl::{Flock, FlockArg},
    poll::{PollFd, PollFlags, PollTimeout, poll},
    unistd::dup2_stdout,
};
use tokio_util::sync::CancellationToken;

use super::{
    cgroup, egress, forwarder,
    launch::this_program,
    link,
    paths::{Paths, STATE, state_root},
    provision, trouble,
};
use crate::shape::Node;

/// First and longest wait before a node that ended is started again.
const RESTART_DELAY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// How often a file or a process that another process changes is looked at.
const POLL: Duration = Duration::from_millis(10);
/// How often a node that is nobody's child, or was stopped, is looked at.
const LOOK: Duration = Duration::from_millis(200);

/// Milliseconds that a supervisor may take until it serves.
const START_DEADLINE: u16 = 30_000;
/// What it says then.
const READY: &str = "ready";

/// Starts a supervisor that outlives this process, and waits until it serves. The error is what it died of.
pub fn start(paths: &Paths, name: &str) -> Result<()> {
    let log = OpenOptions::new().create(true).append(true).open(paths.supervisor_log());
    let log = log.with_context(|| format!("open {}", paths.supervisor_log().display()))?;
    let mut child = Command::new(this_program())
        .args(["supervise", "--cluster", name])
        .env(STATE, state_root()?)
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log)
        .process_group(0)
        .spawn()
        .context("start the supervisor")?;
    let output = child.stdout.take().context("the supervisor has no output")?;
    let heard = poll(&mut [PollFd::new(output.as_fd(), PollFlags::POLLIN)], PollTimeout::from(START_DEADLINE));
    let mut said = String::new();
    if heard.context("wait for the supervisor")? > 0 {
        BufReader::new(output).read_line(&mut said).context("listen to the supervisor")?;
    }
    if said.trim() == READY {
        return Ok(());
    }
    // It may have ended by itself.
    let _ = child.kill();
    child.wait().context("wait for the supervisor's end")?;
    let log = fs::read_to_string(paths.supervisor_log()).unwrap_or_default();
    bail!("{}", log.lines().last().unwrap_or("the supervisor does not start").trim_start_matches("kontiki: "))
}

/// Tells who started this process, who may be gone, that it serves. What is printed later goes to the log.
fn announce() -> Result<()> {
    let _ = writeln!(std::io::stdout(), "{READY}");
    dup2_stdout(std::io::stderr()).context("lead the output to the log")
}

/// Process identifier of a cluster's supervisor, if one runs.
pub fn running(paths: &Paths) -> Result<Option<i32>> {
    let Ok(mut file) = OpenOptions::new().read(true).write(true).open(paths.supervisor_lock()) else {
        return Ok(None);
    };
    let mut text = String::new();
    file.read_to_string(&mut text).context("read the supervisor's lock file")?;
    // Shared: another one who looks must not be taken for the supervisor, whose number may be any process's by now.
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Ok(_) => Ok(None),
        Err(_) => Ok(text.trim().parse().ok()),
    }
}

/// Waits until no supervisor runs, at most `deadline`.
pub fn wait_until_gone(paths: &Paths, deadline: Duration) {
    let end = Instant::now() + deadline;
    while Instant::now() < end && matches!(running(paths), Ok(Some(_))) {
        std::thread::sleep(POLL);
    }
}

fn take_lock(paths: &Paths) -> Result<Flock<File>> {
    let path = paths.supervisor_lock();
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
    let file = file.with_context(|| format!("open {}", path.display()))?;
    let Ok(mut lock) = Flock::lock(file, FlockArg::LockExclusiveNonblock) else {
        bail!("another supervisor of this cluster runs");
    };
    lock.set_len(0)?;
    lock.rewind()?;
    write!(lock, "{}", std::process::id())?;
    Ok(lock)
}

/// Runs a cluster until `cancel`.
pub fn run(name: &str, cancel: CancellationToken) -> BoxFuture<'_, Result<()>> {
    Box::pin(supervise(name, cancel))
}

async fn supervise(name: &str, cancel: CancellationToken) -> Result<()> {
    let paths = Paths::new(name)?;
    let _lock = take_lock(&paths)?;
    let shape = provision::read_shape(&paths)?;
    // A port that is taken is the usual obstacle: it is found before anything is made.
    let listeners = forwarder::listen(&shape)?;
    let (link, ip_family) = (paths.link(), shape.ip_family);
    tokio::task::spawn_blocking(move || link::create(&link, ip_family)).await.context("prepare the link")??;
    let forwarder = forwarder::start(listeners, &paths, &shape, &cancel);
    let egress = egress::start(&paths, &shape, &cancel).await?;
    announce()?;
    let mut nodes = tokio::task::JoinSet::new();
    for node in shape.nodes() {
        nodes.spawn(run_node(paths.clone(), name.to_owned(), node, cancel.clone()));
    }
    while nodes.join_next().await.is_some() {}
    forwarder.join().await;
    egress.await.context("stop the egress services")?;
    let (left, link_path) = (paths.clone(), paths.link());
    tokio::task::spawn_blocking(move || {
        cgroup::destroy(&left.cgroup())?;
        link::remove(&link_path)
    })
    .await
    .context("remove the link")?
}

/// Starts a node again and again until `cancel`.
async fn run_node(paths: Paths, cluster: String, node: Node, cancel: CancellationToken) {
    watch_over_what_runs(&paths, &node, &cancel).await;
    let mut delay = RESTART_DELAY.0;
    while !cancel.is_cancelled() {
        if trouble::is_stopped(&paths, &node) {
            delay = RESTART_DELAY.0;
            tokio::select! {
                () = cancel.cancelled() => {}
                () = tokio::time::sleep(LOOK) => {}
            }
            continue;
        }
        let started = Instant::now();
        if let Err(error) = run_node_once(&paths, &cluster, &node, &cancel).await {
            tracing::error!(node = %node.name, "{error:#}");
        }
        if started.elapsed() > RESTART_DELAY.1 {
            delay = RESTART_DELAY.0;
        }
        tokio::select! {
            () = cancel.cancelled() => {}
            () = tokio::time::sleep(delay) => {}
        }
        delay = (delay * 2).min(RESTART_DELAY.1);
    }
}

/// Waits for the end of a node that a supervisor before this one has started, if it runs.
async fn watch_over_what_runs(paths: &Paths, node: &Node, cancel: &CancellationToken) {
    let mut is_found = false;
    while !cancel.is_cancelled() && trouble::running(paths, node).is_some() {
        if !is_found {
            tracing::info!(node = %node.name, "node found running");
            is_found = true;
        }
        tokio::select! {
            () = cancel.cancelled() => {}
            () = tokio::time::sleep(LOOK) => {}
        }
    }
    if is_found && !cancel.is_cancelled() {
        tracing::warn!(node = %node.name, "node ended; it is started again");
    }
}

async fn run_node_once(paths: &Paths, cluster: &str, node: &Node, cancel: &CancellationToken) -> Result<()> {
    let group = paths.node_cgroup(&node.name);
    // A node that died may have left containers and groups; a machine that is switched on has none.
    tokio::task::spawn_blocking(move || cgroup::destroy(&group)).await.context("clean up the node")??;
    fs::create_dir_all(paths.node(&node.name)).context("make the node's folder")?;
    let log_path = paths.node(&node.name).join("init.log");
    let log = OpenOptions::new().create(true).append(true).open(&log_path).context("open the node's log")?;
    // This process has raised its own.
    let open_files = open_files::before().map(|files| format!("--open-files={files}"));
    let mut child = tokio::process::Command::new(this_program())
        .args(["node-launch", "--cluster", cluster, "--node", &node.name])
        .args(open_files)
        .stdin(Stdio::null())
        .stdout(log.try_clone().context("share the node's log")?)
        .stderr(log)
        .spawn()
        .context("start the node")?;
    tracing::info!(node = %node.name, "node started");
    tokio::select! {
        status = child.wait() => {
            tracing::warn!(node = %node.name, status = ?status.context("wait for the node")?, "node ended; it is started again");
            Ok(())
        }
        () = cancel.cancelled() => stop_node(paths, node, &mut child).await,
    }
}

/// A cluster that goes away needs no orderly end of each pod: the power is switched off.
async fn stop_node(paths: &Paths, node: &Node, child: &mut tokio::process::Child) -> Result<()> {
    let group = paths.node_cgroup(&node.name);
    tokio::task::spawn_blocking(move || cgroup::destroy(&group)).await.context("stop the node")??;
    child.wait().await.context("wait for the node")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn somebody_else_who_looks_is_no_supervisor() {
        let folder = tempfile::tempdir().unwrap();
        let paths = Paths::below(folder.path(), "c").unwrap();
        fs::create_dir(paths.root()).unwrap();
        let held = take_lock(&paths).unwrap();
        assert_eq!(running(&paths).unwrap(), i32::try_from(std::process::id()).ok());
        drop(held);
        let _looks = Flock::lock(File::open(paths.supervisor_lock()).unwrap(), FlockArg::LockSharedNonblock).unwrap();
        assert_eq!(running(&paths).unwrap(), None);
    }
}
